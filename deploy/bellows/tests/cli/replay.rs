//! `bellows sim replay` and `bellows bench policies`, which need no cluster.

use std::path::{Path, PathBuf};

use bellows_testkit::needs;
use serde_json::{Value, json};

use crate::executable::{Outcome, bellows, command, outcome};

const WEB: &str = "name: web\nimage: web:1\nports: [8080]\nroutes: [{host: web.test}]\nconcurrency: {limit: 4}\n\
                   policy: {min: 1, max: 20, concurrency: {target: 3}}\n";
/// One request a second, then twenty.
const COUNTS: &str = "time,requests\n2026-03-31 14:05:00,30\n2026-03-31 14:05:30,600\n";
/// Two requests that a replica worked on for 100 ms and for 3 s.
const ACCESS_LOG: &str = "2026-03-31T14:05:01.000Z 1-2-57 | 203.0.113.7 GET web.test/ 200 took=900.0ms held=800.0ms\n\
                          2026-03-31T14:05:08.000Z 1-2-57 | 203.0.113.7 GET web.test/ 200 took=3000.0ms held=0.0ms\n";
const REPLAY: [&str; 6] = ["sim", "replay", "-f", "app.yaml", "--start-time", "2s"];

/// Runs a replay in a folder with `app.yaml` and `load.csv`. The latter is also standard input.
fn run_in(folder: &Path, app: &str, trace: &str, flags: &[&str]) -> Outcome {
    std::fs::write(folder.join("app.yaml"), app).expect("a temporary file");
    std::fs::write(folder.join("load.csv"), trace).expect("a temporary file");
    let mut command = command(folder, &[&REPLAY, flags].concat());
    if !flags.contains(&"--trace") {
        command.args(["--trace", "load.csv"]);
    }
    command.current_dir(folder).stdin(std::fs::File::open(folder.join("load.csv")).expect("it was just written"));
    outcome(command)
}

fn replay_in(folder: &Path, app: &str, trace: &str, flags: &[&str]) -> Outcome {
    run_in(folder, app, trace, &[&["--service-time", "500ms"], flags].concat())
}

fn replay_with_durations(trace: &str, flags: &[&str]) -> Outcome {
    run_in(tempfile::tempdir().expect("a temporary folder").path(), WEB, trace, flags)
}

fn replay(app: &str, trace: &str, flags: &[&str]) -> Outcome {
    replay_in(tempfile::tempdir().expect("a temporary folder").path(), app, trace, flags)
}

fn world_cup() -> PathBuf {
    let beside_repository =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../shared/data/worldcup98_requests_per_minute.csv");
    let path = std::env::var_os("BELLOWS_WORLD_CUP").map_or(beside_repository, PathBuf::from);
    if !path.exists() {
        needs::ignore("no World Cup trace in ../shared/data or at $BELLOWS_WORLD_CUP");
    }
    path
}

#[test]
fn a_light_load_costs_one_replica_under_all_three() {
    let trace: String = (0..36).map(|second| format!("{second}.5\n")).collect();
    insta::assert_snapshot!(replay(WEB, &trace, &[]).full_output());
}

#[test]
fn a_burst_adds_replicas_and_repeats_exactly() {
    let document = replay(WEB, COUNTS, &["-o", "json"]).json();
    let trace = json!({
        "format": "counts per 30 s", "requests": 630, "duration_ms": 60_000, "start_unix_ms": 1_774_965_900_000_u64, "skipped_lines": 0,
    });
    assert_eq!((&document["trace"], &document["late_ms"], &document["threads"]), (&trace, &json!(1_000), &json!(4)));
    for (index, name) in ["bellows", "hpa_model", "knative_model"].into_iter().enumerate() {
        let result = &document["results"][index];
        let number = |field: &str| result[field].as_u64().unwrap_or_else(|| panic!("{field}: {result}"));
        assert_eq!((result["autoscaler"].as_str(), number("failed")), (Some(name), 0));
        assert!(number("peak_replicas") >= 3 && (1..630).contains(&number("late")), "{result}");
        assert!(number("replica_ms") > 60_000 && number("p50_ms") >= 500, "{result}");
    }
    assert_eq!(replay(WEB, COUNTS, &["-o", "json", "--trace", "-"]).json(), document);
    assert_ne!(replay(WEB, COUNTS, &["-o", "json", "--seed", "2"]).json(), document);
}

#[test]
fn requests_take_as_long_as_the_log_says_unless_a_service_time_is_given() {
    let fields = |outcome: Outcome| {
        let document = outcome.json();
        json!(["service_time_ms", "late_ms", "late_rule", "durations"].map(|field| &document[field]))
    };
    let durations = json!({"source": "took - held in milliseconds", "missing": 0, "p50_ms": 100, "max_ms": 3_000});
    assert_eq!(fields(replay_with_durations(ACCESS_LOG, &["-o", "json"])), json!([1_550, 3_100, "waited", durations]));
    let with_limit = replay_with_durations(ACCESS_LOG, &["-o", "json", "--late", "1s"]);
    assert_eq!(fields(with_limit), json!([1_550, 1_000, "after", durations]));
    assert_eq!(fields(replay(WEB, ACCESS_LOG, &["-o", "json"])), json!([500, 1_000, "after", null]));
}

#[test]
fn a_column_of_tokens_gives_the_durations() {
    let trace = "TIMESTAMP,ContextTokens,GeneratedTokens\n2023-11-16 18:15:46.6805900,374,4\n";
    let outcome = replay_with_durations(trace, &["--duration-column", "GeneratedTokens", "--duration-unit", "50ms"]);
    let text = outcome.full_output();
    assert!(text.contains("Durations from GeneratedTokens in units of 50ms: median 200 ms"), "{text}");
}

#[test]
fn a_trace_without_durations_needs_a_service_time() {
    let outcome = replay_with_durations(COUNTS, &[]);
    let message = "load.csv (counts per 30 s) does not say how long its requests take";
    assert!(
        outcome.code == 2 && outcome.err.contains(message) && outcome.err.contains("--service-time"),
        "{outcome:?}"
    );
}

#[test]
fn apps_of_every_kind_answer_all_requests() {
    let with = |lines: &str| format!("name: web\nimage: web:1\nports: [8080]\n{lines}\n");
    let apps = [
        with("replicas: 3"),
        with("policy: {min: 0, max: 20, concurrency: {target: 3}}"),
        with("policy: {max: 20, requests_per_second: {target: 5}}"),
        with("policy: {max: 20, cpu: {target: 60%}}"),
        with("replicas: 3\nconstraints: [{label: zone, in: [x]}]\nspread: {by: rack}\nmax_per_node: 1"),
        format!("{}---\n{WEB}", WEB.replace("web", "other")),
    ];
    for app in apps {
        let outcome = replay(&app, COUNTS, &["-o", "json", "--app", "web", "--threads", "4"]);
        let bellows = &outcome.json()["results"][0];
        assert!(bellows["failed"] == 0 && bellows["peak_replicas"].as_u64() >= Some(2), "{app}{bellows}");
    }
}

#[test]
fn the_page_is_self_contained_and_escapes_names() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    std::fs::write(folder.path().join("<i>.csv"), COUNTS).expect("a temporary file");
    let outcome = replay_in(folder.path(), WEB, "", &["--trace", "<i>.csv", "--html", "replay.html"]);
    assert_eq!(outcome.code, 0, "{outcome:?}");
    let page = std::fs::read_to_string(folder.path().join("replay.html")).expect("the page was written");
    for expected in
        ["&lt;i&gt;.csv", "HPA (model)", "Knative (model)", "Cost against lateness", "<path class=\"bellows\""]
    {
        assert!(page.contains(expected), "{expected}");
    }
    for unexpected in ["<i>", "<script", "src=", "href=", "url(", "NaN"] {
        assert!(!page.contains(unexpected), "{unexpected}");
    }
    let unwritable = replay_in(folder.path(), WEB, COUNTS, &["--html", "missing/replay.html"]);
    assert!(unwritable.code == 1 && unwritable.err.contains("cannot write missing/replay.html"), "{unwritable:?}");
}

#[test]
fn mistakes_say_what_to_do() {
    let two_apps = format!("{WEB}---\n{}", WEB.replace("web", "other"));
    let cases: [(&str, &str, &[&str]); 12] = [
        (WEB, "time,requests\n0,5\n60,many\n120,5\n", &[]),
        (WEB, "0.5\nsoon\n", &["-o", "json"]),
        (WEB, COUNTS, &["--trace", "missing.csv"]),
        (WEB, COUNTS, &["--from", "2h"]),
        (WEB, COUNTS, &["--scale", "1000000"]),
        (WEB, COUNTS, &["--scale", "0"]),
        (WEB, COUNTS, &["--late", "100ms"]),
        (&two_apps, COUNTS, &[]),
        (&two_apps, COUNTS, &["--app", "api"]),
        ("{name: web, image: web:1, ports: [80], policy: {max: 5, memory: {target: 60%}}}", COUNTS, &[]),
        ("{name: web, image: web:1, ports: [80], policy: {max: 5, cpu: {target: 60%}}}", COUNTS, &[]),
        ("{name: web, image: web:1}", COUNTS, &[]),
    ];
    let errors: String =
        cases.iter().map(|(app, trace, flags)| replay(app, trace, flags).error_snapshot(&[])).collect();
    insta::assert_snapshot!(errors);
}

#[test]
fn the_world_cup_is_replayed_in_parts() {
    let path = world_cup();
    let path = path.to_str().expect("the path is text");
    assert!(replay(WEB, "", &["--trace", path]).err.contains("the replay would cover 88 days"));
    let part = replay(WEB, "", &["--trace", path, "--from", "1998-05-12 06:32", "--duration", "2m", "-o", "json"]);
    assert_eq!(part.json()["trace"]["requests"], 1_013 + 1_084);
}

/// Returns the rows of `bellows bench policies`.
fn benchmark_rows(flags: &[&str]) -> Vec<Value> {
    let outcome = bellows(Path::new("/nonexistent"), &[&["bench", "policies", "-o", "json"], flags].concat());
    outcome.json().as_array().expect("a list of rows").clone()
}

/// Each mix and start time has four rows for each load and for their sum, and four that count loads.
#[test(slow)]
fn the_benchmark_runs_the_generated_loads_without_a_trace() {
    assert_eq!(benchmark_rows(&[]).len(), 9 * (4 * 5 + 4));
}

#[test(slow)]
fn the_benchmark_runs_ten_windows_of_the_world_cup() {
    assert_eq!(benchmark_rows(&["--trace", world_cup().to_str().expect("the path is text")]).len(), 9 * (4 * 15 + 4));
}
