//! `bellows stats` shows what replicas use. Parked replicas can be frozen and thawed.

use super::support::cli::{Cli, text};
use super::support::events::Events;
use super::support::machine;
use super::*;

fn only(cli: &Cli) -> Value {
    cli.replicas("app").remove(0)
}

/// Returns the row of the only replica.
fn stats(cli: &Cli, interval: &str) -> Value {
    let document = cli.json(&["stats", "app", "--interval", interval]);
    assert_eq!(document["unheard"], Value::Array(Vec::new()));
    document["replicas"][0].clone()
}

fn number(row: &Value, name: &str) -> u64 {
    row[name].as_u64().unwrap_or_else(|| panic!("{name} in {row}"))
}

#[test]
fn usage_is_measured_between_two_readings() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "2"]);
    let cli = &bench.dev.cli;
    cli.apply(&app("app", "[sh, -c, \"while :; do :; done\"]", "replicas: 1"), &["--wait"]);
    cli.apply(&sleeper("idle", 3), &["--wait"]);
    // The limit applies when its start-up CPU has ended.
    let is_throttled = |row: &Value| row["app"] == "app" && row["reason"]["code"] == "throttled";
    Events::follow(cli).until("it is throttled", TIMEOUT, |_| cli.rows(&["apps"]).into_iter().find(is_throttled));
    let row = stats(cli, "2s");
    // The limit is 20m. The kernel makes up for a short excess in the following periods.
    let rate = number(&row["rates"], "cpu_milli");
    assert!((5..=100).contains(&rate), "{row}");
    assert!(number(&row, "cpu_us") > 0 && number(&row, "memory_bytes") > 0 && number(&row, "processes") == 2, "{row}");
    assert!(number(&row, "memory_peak_bytes") >= number(&row, "memory_bytes"), "{row}");
    assert_eq!((number(&row, "cpu_limit_milli"), number(&row, "memory_limit_bytes")), (20, 16 << 20));
    assert_eq!(row["frozen"], false);
    let of =
        |subject: &str| cli.json(&["stats", subject, "--interval", "0s"])["replicas"].as_array().map_or(0, Vec::len);
    let node = field(&only(cli), "node");
    let on_node = cli.rows(&["replicas"]).iter().filter(|row| field(row, "node") == node).count();
    assert_eq!((of("idle"), of(&field(&only(cli), "id")), of(&node)), (3, 1, on_node));
    assert_eq!(cli.json(&["stats", "--interval", "0s"])["replicas"].as_array().map_or(0, Vec::len), 4);
    assert_eq!(cli.run(&["stats", "nobody"]).status.code(), Some(5));
    bench.end();
}

/// Parked by a scale-down. An open connection keeps it alive until its drain deadline.
#[test]
fn parked_replicas_are_frozen_and_thawed_when_needed() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "1"]);
    let cli = &bench.dev.cli;
    let busy = "name: app\nimage: busybox\nreplicas: 1\nports: [8080]\ndrain_deadline: 10m\n\
                command: [sh, -c, \"httpd -p 8080 -h /www; while :; do :; done\"]\n\
                resources: {cpu: 300m, memory: 32Mi, processes: 16, scratch: 1Mi, log: 64Ki}\n";
    cli.apply(busy, &["--wait"]);
    let id = field(&only(cli), "id");
    let refused = cli.run(&["freeze", &id]);
    assert!(!refused.status.success() && text(&refused.stderr).contains("in rotation"), "{}", text(&refused.stderr));
    let _connection = std::net::TcpStream::connect_timeout(&address(&only(cli), 8080), TIMEOUT).expect("it listens");
    // It must count as busy before it is parked, or it would end immediately.
    let mut events = Events::follow(cli);
    events.until("it is busy", TIMEOUT, |_| (only(cli)["activity"] == "busy").then_some(()));
    cli.json(&["scale", "app", "0"]);
    events.until("it is parked", TIMEOUT, |_| (only(cli)["parked"] == true).then_some(()));
    let frozen = cli.json(&["freeze", &id]);
    assert!(number(&frozen, "memory_after_bytes") <= number(&frozen, "memory_before_bytes"), "{frozen}");
    let row = stats(cli, "200ms");
    assert_eq!((&row["frozen"], number(&row["rates"], "cpu_milli")), (&Value::Bool(true), 0));
    let entered = cli.run(&["exec", &id, "--", "true"]);
    assert!(
        entered.status.code() == Some(125) && text(&entered.stderr).contains("frozen"),
        "{}",
        text(&entered.stderr)
    );
    cli.json(&["thaw", &id]);
    events.until("it works again", TIMEOUT, |_| (number(&stats(cli, "200ms")["rates"], "cpu_milli") > 0).then_some(()));
    cli.json(&["freeze", &id]);
    // It is needed again, so it is unparked and thawed.
    cli.json(&["scale", "app", "1", "--wait"]);
    events.until("it works again", TIMEOUT, |_| (number(&stats(cli, "200ms")["rates"], "cpu_milli") > 0).then_some(()));
    assert_eq!(field(&only(cli), "id"), id);
    // Frozen with --force while in rotation. It can still be removed.
    cli.json(&["freeze", &id, "--force"]);
    bench.end();
}

/// An idle replica with a busy mark is not stopped until it removes the mark.
#[test]
fn a_busy_mark_prevents_a_stop_until_the_drain_deadline() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "1"]);
    let cli = &bench.dev.cli;
    let hold = "[sh, -c, \"busybox httpd -p 8000; exec 9>/dev/bellows/busy; while ! [ -e /tmp/done ]; do sleep 1; done; exec 9>&-; exec sleep 100000\"]";
    cli.apply(&app("app", hold, "replicas: 1\ndrain_deadline: 10m\nports: [8000]"), &["--wait"]);
    let id = field(&only(cli), "id");
    let mut events = Events::follow(cli);
    events.until("it is busy", TIMEOUT, |_| (only(cli)["activity"] == "busy").then_some(()));
    cli.json(&["scale", "app", "0"]);
    events.until("it is parked", TIMEOUT, |_| (only(cli)["parked"] == true).then_some(()));
    let why = events.until("its park is told", TIMEOUT, |seen| {
        let parked = seen.iter().find(|event| event["kind"] == "parked")?;
        Some(parked["reason"]["text"].to_string())
    });
    assert!(why.contains("none is idle"), "{why}");
    assert_eq!((only(cli)["activity"].clone(), only(cli)["parked"].clone()), ("busy".into(), true.into()));
    let done = cli.run(&["exec", &id, "--", "sh", "-c", "mkdir -p /tmp; touch /tmp/done"]);
    assert!(done.status.success(), "{}", text(&done.stderr));
    events.until("it has ended", TIMEOUT, |_| cli.replicas("app").is_empty().then_some(()));
    bench.end();
}

#[test]
fn a_worker_that_hangs_after_rm_can_be_killed() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "1"]);
    let cli = &bench.dev.cli;
    let hang = "[sh, -c, \"trap '' TERM; while :; do sleep 1; done\"]";
    cli.apply(&app("app", hang, "replicas: 1\ndrain_deadline: 1h\nstop_grace: 10m"), &["--wait"]);
    let id = field(&only(cli), "id");
    cli.fails(&["kill", &id], "is not being stopped");
    let mut events = Events::follow(cli);
    cli.json(&["rm", "app"]);
    cli.json(&["kill", &id]);
    let is_killed = |event: &&Value| event["kind"] == "stopping" && event["reason"]["code"] == "killed";
    events.until("the order is shown", TIMEOUT, |seen| seen.iter().find(is_killed).map(drop));
    assert_eq!(cli.json(&["replicas"]), Value::Array(Vec::new()));
    bench.end();
}
