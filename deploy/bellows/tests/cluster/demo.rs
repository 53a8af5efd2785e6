//! The demo app starts from zero, grows under load and shrinks again.

use super::support::events::Events;
use super::support::{http, machine};
use super::*;

/// Long enough for the measurement windows, the idle grace and the load itself.
const SHRINK: Duration = Duration::from_secs(150);

#[test]
fn the_printed_commands_wake_the_demo_and_show_it_grow_and_return_to_zero() {
    machine(&[]);
    let state = tempfile::tempdir().expect("a temporary folder");
    let dev = DevCluster::start(state.path(), &["--demo"]);
    let run_printed = |index: usize, flags: &str| {
        let command = format!("{} {flags}", field(&dev.ready["commands"][index], "command"));
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &command]).env("BELLOWS_CREDENTIAL", field(&dev.ready, "credential")).env("no_proxy", "*");
        let output = shell.output().expect("a shell");
        assert!(output.status.success(), "{command}: {output:?}");
        support::cli::text(&output.stdout)
    };
    assert_eq!(dev.ready["demo"], "http://127.0.0.1:8080");
    assert_eq!(dev.cli.replicas("demo"), Vec::<Value>::new());
    assert!(run_printed(0, "").contains("of app demo on node-"));

    let printed = run_printed(1, "--output json");
    let rows: Vec<Value> = printed.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let column = |name: &'static str| rows.iter().filter_map(move |row| row[name].as_u64());
    assert!(column("replicas").max() >= Some(5) && column("replicas").next_back() == Some(0), "{printed}");
    assert!((500..=3_480).contains(&column("requests").sum::<u64>()), "{printed}");
    assert!(column("failed").max() == Some(0) && column("median_ms").min() >= Some(100), "{printed}");
    BusyboxCluster { dev, state }.end();
}

#[test(alone)]
fn a_cpu_policy_grows_the_app_and_shrinks_it_again() {
    machine(&[]);
    let state = tempfile::tempdir().expect("a temporary folder");
    let dev = DevCluster::start(state.path(), &["--nodes", "3", "--demo"]);
    let cli = &dev.cli;
    // One replica that burns all of its CPU needs 100 / 20 = 5 replicas.
    let policy = "policy: {min: 1, max: 5, idle_grace: 10s, cpu: {target: 20%}}";
    cli.json(&["rm", "demo", "--wait"]);
    cli.apply(&format!("name: demo\nimage: demo\nports: [8080]\nresources: {{cpu: 200m}}\n{policy}"), &["--wait"]);
    let replicas = cli.replicas("demo");
    assert_eq!(ready(&replicas), 1, "the demo begins with one copy: {replicas:#?}");
    let first = address(&replicas[0], 8080);
    assert!(http::body(first, "/").contains("Requests:"));
    assert!(http::body(first, "/burn?seconds=25").contains("burns 100%"));
    let mut events = Events::follow(cli);
    events.until("five replicas under load", TIMEOUT, |_| (ready(&cli.replicas("demo")) == 5).then_some(()));
    let why = cli.json(&["explain", "demo"]).to_string().to_lowercase();
    assert!(why.contains("cpu"), "the explanation names what decided: {why}");
    events.until("one copy when idle", SHRINK, |_| {
        let replicas = cli.replicas("demo");
        (replicas.len() == 1 && ready(&replicas) == 1).then_some(())
    });
    drop(events);
    BusyboxCluster { dev, state }.end();
}
