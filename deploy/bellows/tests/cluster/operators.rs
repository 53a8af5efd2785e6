//! The commands with which operators look at a cluster and look after its servers.

use std::io::{BufRead, BufReader};

use super::support::cli::{BackgroundProcess, Cli, field, text};
use super::support::cluster_processes::ClusterProcesses;
use super::support::machine;
use super::together::{server, set_secret, until_prints};
use super::{app, distinct, eventually, load_busybox, sleeper, with_busybox};

/// `web` and `api` are healthy.
pub fn declare_apps_in_trouble(cli: &Cli) {
    cli.apply(&app("broken", "[sh, -c, 'echo \"<b id=markup>no database</b>\"; exit 3']", ""), &[]);
    cli.apply(&(sleeper("deaf", 1) + "ports: [80]"), &[]);
    cli.apply(&sleeper("huge", 1).replace("16Mi", "900Gi"), &[]);
    cli.apply(&sleeper("released", 3), &["--wait"]);
    cli.apply(&sleeper("web", 2), &["--wait"]);
    cli.apply(&server(""), &["--wait"]);
    until_prints(cli, "web", "busybox wget -qO- http://api:8080/", "welcome");
    cli.apply(&app("released", "['false']", "replicas: 3"), &[]);
}

#[test]
fn a_declared_file_can_be_read_compared_and_rolled_back() {
    machine(&["busybox"]);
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

#[test]
fn lists_logs_and_events_can_be_sorted_filtered_and_watched() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "2"]);
    let cli = &cluster.dev.cli;
    cli.apply(&app("idle", "[sh, -c, 'echo waiting; exec sleep 1000']", "replicas: 2"), &["--wait"]);
    cli.apply(&app("worker", "[sh, -c, 'echo working; while :; do :; done']", ""), &["--wait"]);
    eventually(|| match cli.rows(&["top", "-n", "1"]).as_slice() {
        [row] if row["app"] == "worker" => Ok(()),
        rows => Err(format!("{rows:?}")),
    });
    eventually(|| match text(&cli.run(&["logs", "idle", "worker"]).stdout) {
        logs if ["waiting", "working"].map(|line| logs.matches(line).count()) == [2, 1] => Ok(()),
        logs => Err(logs),
    });
    let node = field(&cli.replicas("worker")[0], "node");
    for (flag, value) in [("app", "worker"), ("node", &node), ("kind", "ready")] {
        let events = cli.json_lines(&["events", "--since", "1h", &format!("--{flag}"), value]);
        assert_eq!(distinct(&events, flag), [value.to_owned()].into());
    }
    assert!(cli.json_lines(&["events", "--kind", "leader", "--since", "1ms"]).is_empty());
    cli.fails(&["events", "--kind", "node-lost"], "node_lost");

    let mut watch = BackgroundProcess::start(&mut cli.command(&["apps", "--watch", "-l", "wanted=3"]));
    let mut lines = BufReader::new(watch.0.stdout.take().expect("it is piped")).lines().map_while(Result::ok);
    assert_eq!(lines.next().as_deref(), Some("[]"));
    cli.json(&["scale", "idle", "3"]);
    assert!(lines.next().is_some_and(|line| line.contains("idle") && !line.contains("worker")));
    drop(watch);
    cluster.end();
}

#[test]
fn doctor_names_the_remedy_and_its_bundle_has_no_secrets() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    set_secret(cli, "password", "private-1");
    let fields = "secrets: [{name: password, env: PASSWORD}]\nenv: {KEY: private-2}";
    cli.apply(&app("leaky", "[sh, -c, 'echo $PASSWORD private-3; exit 3']", fields), &[]);
    cli.apply(&sleeper("huge", 1).replace("16Mi", "900Gi"), &["--tenant", "shop"]);
    let bundle = cluster.state.path().join("support.tar");
    let remedies = ["bellows logs leaky --previous", "bellows explain huge --tenant shop"];
    let output = eventually(|| match cli.run(&["doctor", "--bundle", &bundle.to_string_lossy()]) {
        output if remedies.iter().all(|remedy| text(&output.stdout).contains(remedy)) => Ok(output),
        output => Err(format!("{output:?}")),
    });
    assert_eq!(output.status.code(), Some(1));
    let checks = distinct(&serde_json::from_slice::<Vec<_>>(&output.stdout).expect("a list"), "check");
    for check in ["kernel", "firewall", "disk", "swap", "clock", "port 7400", "credential", "versions"] {
        assert!(checks.contains(check), "{check}: {checks:?}");
    }
    let bundle = text(&std::fs::read(bundle).expect("written"));
    assert!(bundle.contains("leaky") && !bundle.to_lowercase().contains("private"), "{bundle}");
    cluster.end();
}

#[test]
fn contexts_switch_between_clusters() {
    machine(&[]);
    let clusters = [ClusterProcesses::start(0), ClusterProcesses::start(0)];
    let run = |arguments: &[&str]| {
        let mut command = clusters[0].cli.command(arguments);
        let output = command.env_remove("BELLOWS_CREDENTIAL").env("XDG_CONFIG_HOME", clusters[0].state()).output();
        output.map(|output| text(&output.stdout) + &text(&output.stderr)).expect("the executable was built")
    };
    for (name, cluster) in ["staging", "live"].into_iter().zip(&clusters) {
        set_secret(&cluster.cli, &format!("of-{name}"), "x");
        run(&["context", "add", name, &field(&cluster.controller.ready, "credential")]);
        run(&["context", "use", name]);
        assert!(run(&["secret", "ls"]).contains(&format!("of-{name}")));
    }
    assert!(run(&["secret", "ls", "--context", "staging"]).contains("of-staging"));
    run(&["context", "rm", "staging"]);
    assert!(run(&["secret", "ls", "--context", "staging"]).contains("there is no context staging"));
    assert!(run(&["context", "use", "../live"]).contains("not a valid name"));
}

#[test]
fn a_node_renews_its_certificate_without_losing_replicas_and_cleans_up_when_it_leaves() {
    machine(&["busybox"]);
    let mut cluster = ClusterProcesses::start(1);
    load_busybox(&cluster.cli);
    cluster.cli.apply(&sleeper("web", 2), &["--wait"]);
    let (replicas, agent) = (distinct(&cluster.cli.replicas("web"), "id"), &mut cluster.agents[0]);
    assert!(text(&agent.clean_up().stderr).contains("is in use by process"));
    let (before, certificate) = (agent.ready.clone(), field(&agent.ready, "state") + "/identity/certificate.pem");
    std::fs::remove_file(&certificate).expect("it has joined");
    agent.kill();
    agent.restart();
    assert_eq!(agent.wait_until_ready()["id"], before["id"]);
    assert!(std::fs::metadata(certificate).is_ok());
    until_prints(&cluster.cli, "web", "echo adopted", "adopted");
    assert_eq!(distinct(&cluster.cli.replicas("web"), "id"), replicas);
    cluster.clean_up();
}
