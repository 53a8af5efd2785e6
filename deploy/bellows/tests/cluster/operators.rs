//! What operators use: the dashboard in a browser, alerts in Prometheus, and the commands for releases.

use std::process::Command;

use super::support::cli::{field, text};
use super::support::machine;
use super::{BusyboxCluster, app, sleeper, with_busybox};

/// Runs a script of this folder against a cluster with a healthy app and several that are in trouble.
fn run_script(name: &str) {
    let cluster: BusyboxCluster = with_busybox(&["--nodes", "2"]);
    let cli = &cluster.dev.cli;
    cli.apply(&sleeper("web", 2), &["--wait"]);
    cli.apply(&super::together::server(""), &["--wait"]);
    super::together::until_prints(cli, "web", "busybox wget -qO- http://api:8080/", "welcome");
    cli.apply(&app("broken", "[sh, -c, 'echo \"<b id=markup>no database</b>\"; exit 3']", ""), &[]);
    cli.apply(&(sleeper("deaf", 1) + "ports: [80]"), &[]);
    cli.apply(&sleeper("huge", 1).replace("16Mi", "900Gi"), &[]);
    let output = Command::new("python3")
        .arg(format!("{}/tests/cluster/{name}", env!("CARGO_MANIFEST_DIR")))
        .env("BELLOWS", env!("CARGO_BIN_EXE_bellows"))
        .env("BELLOWS_CREDENTIAL", field(&cluster.dev.ready, "credential"))
        .env("DASHBOARD", field(&cluster.dev.ready, "dashboard"))
        .env("ARTEFACTS", env!("CARGO_TARGET_TMPDIR"))
        .output()
        .expect("python3 is installed");
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    cluster.end();
}

#[test]
fn every_view_and_action_works_in_chromium() {
    let Some(_machine) = machine(&["busybox", "python3", "chromedriver"]) else { return };
    run_script("browser.py");
}

#[test]
fn prometheus_raises_alerts_and_answers_the_queries_of_the_grafana_board() {
    let Some(_machine) = machine(&["busybox", "python3", "prometheus", "promtool"]) else { return };
    run_script("monitoring.py");
}

#[test]
fn a_declared_file_can_be_read_compared_and_rolled_back() {
    let Some(_machine) = machine(&["busybox"]) else { return };
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    cli.apply(&(sleeper("web", 1) + "labels: {team: shop}\nenv: {COLOUR: blue}"), &["--wait"]);
    cli.apply(&sleeper("other", 1), &["--wait"]);
    assert_eq!(cli.rows(&["apps", "-l", "team=shop"]).len(), 1);
    let declared = field(&cli.json(&["get", "web"]), "file");
    let edited = declared.replace("blue", "green");
    let difference = text(&cli.run_with_input(&["diff", "-f", "-"], &edited).stdout);
    assert!(difference.contains("blue") && difference.contains("green"), "{difference}");
    cli.apply(&edited, &["--wait"]);
    assert_eq!(cli.rows(&["history", "web"]).len(), 2);
    cli.json(&["rollback", "web", "--wait"]);
    assert_eq!(field(&cli.json(&["get", "web"]), "file"), declared);
    cluster.end();
}
