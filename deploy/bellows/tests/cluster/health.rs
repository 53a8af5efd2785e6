//! Health checks decide when a replica is ready and when it is restarted.

use super::support::cli::{Cli, text};
use super::support::events::Events;
use super::support::machine;
use super::*;

/// Listens immediately. Responds 200 on port 8080 while /www/ok exists.
const SERVER: &str = "\
name: web
image: busybox
replicas: 1
ports: [8080]
stop_grace: 1s
resources: {cpu: 500m, memory: 32Mi, processes: 32, scratch: 1Mi, log: 64Ki}
command: [sh, -c, \"exec httpd -f -p 8080 -h /www\"]
health:
";

fn server(health: &str) -> String {
    let lines: String = health.lines().map(|line| format!("  {line}\n")).collect();
    format!("{SERVER}{lines}")
}

/// Runs a script in the only replica.
fn run(cli: &Cli, script: &str) {
    let output = cli.run(&["exec", &only(cli, "id"), "--", "sh", "-c", script]);
    assert!(output.status.success(), "{script}: {}", text(&output.stderr));
}

fn only(cli: &Cli, name: &str) -> String {
    field(&cli.replicas("web")[0], name)
}

fn until(cli: &Cli, what: &str, reached: impl Fn(&Value) -> bool) -> Value {
    let mut events = Events::follow(cli);
    events.until(what, TIMEOUT, |_| cli.replicas("web").into_iter().find(&reached))
}

fn is_ready(row: &Value) -> bool {
    row["ready"] == Value::Bool(true)
}

fn explained(cli: &Cli) -> String {
    text(&cli.run(&["explain", &only(cli, "id")]).stdout)
}

#[test]
fn an_http_check_decides_readiness() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "1"]);
    let cli = &bench.dev.cli;
    let check = "readiness: {http: {port: 8080, path: /ok}, period: 100ms, failure_threshold: 2}";
    cli.apply(&server(check), &[]);
    until(cli, "it runs and listens", |row| field(row, "state") == "running");
    let received = |word: &str| {
        let mut events = Events::follow(cli);
        events
            .until(&format!("explain tells {word}"), TIMEOUT, |_| Some(()).filter(|()| explained(cli).contains(word)));
    };
    received("GET /ok on port 8080) failed 2 times in a row: status 404");
    assert!(!is_ready(&cli.replicas("web")[0]), "it listens, but the check decides");
    run(cli, "echo yes > /www/ok");
    let row = until(cli, "it is ready", is_ready);
    assert_eq!(row["attempt"], 1);
    run(cli, "busybox rm /www/ok");
    until(cli, "it is not ready any more", |row| !is_ready(row));
    let events = cli.json_lines(&["events", "--app", "web"]);
    let unhealthy = events.iter().find(|event| event["kind"] == "unhealthy").expect("an event tells of it");
    assert!(field(&unhealthy["reason"], "text").contains("readiness check"), "{unhealthy}");
    bench.end();
}

#[test]
fn a_failed_liveness_check_restarts_the_replica() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "1"]);
    let cli = &bench.dev.cli;
    let check = "startup: {tcp: 8080, period: 100ms}\n\
                 liveness: {exec: [sh, -c, \"! busybox test -e /dev/shm/sick || { echo it is sick; exit 3; }\"], period: 100ms, failure_threshold: 2}";
    cli.apply(&server(check), &["--wait"]);
    let before = only(cli, "id");
    // A restart empties /dev/shm, so the second attempt stays healthy.
    run(cli, "echo yes > /dev/shm/sick");
    let row = until(cli, "the second attempt is ready", |row| row["attempt"] == 2 && is_ready(row));
    assert_eq!(field(&row, "id"), before, "in place");
    let events = cli.json_lines(&["events", "--app", "web"]);
    let restarted = events.iter().find(|event| event["kind"] == "restarted").expect("an event tells of it");
    let why = field(&restarted["reason"], "text");
    assert!(why.contains("liveness check") && why.contains("exit code 3, it is sick"), "{why}");
    bench.end();
}

/// A check that hangs fails after its timeout and does not delay the others.
#[test]
fn a_hanging_check_times_out() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "1"]);
    let cli = &bench.dev.cli;
    let check = "startup: {exec: [sleep, \"1000\"], period: 100ms, timeout: 50ms, failure_threshold: 2}";
    cli.apply(&server(check), &[]);
    cli.apply(&sleeper("other", 1), &["--wait"]);
    until(cli, "it is started again", |row| row["attempt"].as_u64() > Some(1));
    assert!(
        explained(cli).contains("startup check (sleep 1000) failed 2 times in a row: no answer within 50 ms"),
        "{}",
        explained(cli)
    );
    assert!(!is_ready(&cli.replicas("web")[0]), "the startup check gates it");
    bench.end();
}
