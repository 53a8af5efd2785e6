//! `bellows shutdown-notice`, as a spot server's start-up script and the agent's unit run it.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};

use super::support::cli::{BELLOWS, Cli, text};
use super::support::cluster_processes::ClusterProcesses;
use super::support::{http, machine};
use super::*;

const AGENT_UNIT: &str = include_str!("../../../systemd/bellows-agent.service");

/// Its requests to `/cgi-bin/slow` take 300 ms.
fn web(more: &str) -> String {
    let server = "mkdir -p /tmp/cgi-bin; printf '#!/bin/sh\\\\nbusybox usleep 300000; echo; echo done' >/tmp/cgi-bin/slow; \
        busybox chmod +x /tmp/cgi-bin/slow; exec httpd -f -p 8080 -h /tmp";
    let rest = format!("ports: [8080]\nroutes: [{{path: /}}]\nstop_grace: 1s\n{more}");
    app("web", &format!("[sh, -c, \"{server}\"]"), &rest)
        .replace("processes: 16", "processes: 64")
        .replace("20m", "200m")
}

fn start(agents: u8) -> ClusterProcesses {
    machine(&["busybox"]);
    let cluster = ClusterProcesses::start(agents);
    load_busybox(&cluster.cli);
    cluster
}

/// Returns a field of the line with which the first agent has started.
fn first_agent(cluster: &ClusterProcesses, name: &str) -> String {
    field(&cluster.agents[0].ready, name)
}

/// The command gets no credential.
fn notice(cluster: &ClusterProcesses, arguments: &[&str]) -> Command {
    let mut command = Command::new(BELLOWS);
    command.env_clear().args(["shutdown-notice", "--state", &first_agent(cluster, "state")]).args(arguments);
    command
}

fn assert_result(output: &Output, code: i32, expected: &str) {
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.code() == Some(code) && printed.contains(expected), "{}: {printed}", output.status);
}

fn state_of(cli: &Cli, node: &str) -> String {
    field(cli.rows(&["nodes"]).iter().find(|row| row["node"] == node).expect("the node is listed"), "state")
}

fn until_state(cli: &Cli, node: &str, expected: &str) {
    eventually(|| Some(state_of(cli, node)).filter(|state| state != expected).map_or(Ok(()), Err));
}

fn until_health(cluster: &ClusterProcesses, status: &str) {
    let address = SocketAddr::new(cluster.ingresses[0].ip(), bellows_types::ports::HEALTH_PORT);
    eventually(|| match http::get(address, "/").map_err(|error| error.to_string())? {
        answer if answer.starts_with(&format!("HTTP/1.1 {status}")) => Ok(()),
        answer => Err(answer),
    });
}

/// Keeps requests in flight at each ingress while `work` runs. Returns the answers.
fn with_requests(ingresses: &[SocketAddr], work: impl FnOnce() -> Output) -> (Output, Vec<String>) {
    let is_done = AtomicBool::new(false);
    let ask = |ingress| {
        let more = std::iter::repeat(()).take_while(|()| !is_done.load(Ordering::Relaxed)).take(1_000);
        let answers = more.map(|()| http::get_within(ingress, "/cgi-bin/slow", TIMEOUT));
        answers.map(|answer| answer.unwrap_or_else(|error| error.to_string())).collect::<Vec<_>>()
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> =
            ingresses.repeat(3).into_iter().map(|ingress| scope.spawn(move || ask(ingress))).collect();
        let output = work();
        is_done.store(true, Ordering::Relaxed);
        (output, clients.into_iter().flat_map(|client| client.join().expect("no panic")).collect())
    })
}

#[test]
fn a_notice_drains_the_node_without_a_failed_request_and_holds_until_the_next_boot() {
    let mut cluster = start(2);
    let (cli, node) = (cluster.cli.clone(), first_agent(&cluster, "node"));
    cli.apply(&web("replicas: 4\nspread: {by: node, when_full: relax}\ndisruption_budget: 1"), &["--wait"]);
    assert!(distinct(&cli.replicas("web"), "node").contains(&node));
    until_health(&cluster, "200");

    let (output, answers) =
        with_requests(&cluster.ingresses, || notice(&cluster, &["--in", "120s"]).output().expect("it starts"));
    assert_result(&output, 0, "the node is drained\n");
    let failed: Vec<_> =
        answers.iter().filter(|answer| !answer.contains(" 200 ") || !answer.contains("done")).collect();
    assert!(answers.len() >= 6 && failed.is_empty(), "of {}: {failed:?}", answers.len());
    let replicas = cli.replicas("web");
    assert!(ready(&replicas) == 4 && !distinct(&replicas, "node").contains(&node), "{replicas:?}");
    until_health(&cluster, "503");

    // The command gets its answer only from a new agent that has told a new leader.
    cluster.agents[0].kill();
    cluster.controller.kill();
    cluster.controller.restart();
    cluster.controller.wait_until_ready();
    cluster.agents[0].start_again();
    assert_result(&notice(&cluster, &["--in", "1h"]).output().expect("it starts"), 0, "the node is drained\n");
    assert_eq!(state_of(&cli, &node), "draining");
    assert_eq!(cli.json(&["uncordon", &node])["state"], "draining");
    assert!(cli.json(&["explain", &node]).to_string().contains("It is active after the next boot"));

    let boot = cluster.state().join("boot_id");
    fs::write(&boot, "00000000-0000-4000-8000-000000000002\n").expect("writable");
    let script = format!("mount --bind {} /proc/sys/kernel/random/boot_id && exec \"$0\" \"$@\"", boot.display());
    cluster.agents[0].kill();
    cluster.agents[0].restart_through(&["unshare", "--mount", "sh", "-c", &script]);
    until_state(&cli, &node, "active");
    until_health(&cluster, "200");
    cluster.clean_up();
}

/// Runs the unit's `ExecStop=` with a `systemctl` that reports this state of the system. Also returns what systemd is told.
fn stop_unit(cluster: &ClusterProcesses, system: &str) -> (Output, Option<String>) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (systemctl, socket) = (folder.path().join("systemctl"), folder.path().join("notify"));
    fs::write(&systemctl, format!("#!/bin/sh\necho {system}\nexit 1\n")).expect("writable");
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)).expect("writable");
    let systemd = UnixDatagram::bind(&socket).expect("the path is free");
    systemd.set_nonblocking(true).expect("a socket");

    let line = AGENT_UNIT.lines().find_map(|line| line.strip_prefix("ExecStop=-/usr/local/bin/bellows "));
    let line =
        line.expect("the unit has the command").replace("/var/lib/bellows/agent", &first_agent(cluster, "state"));
    let mut command = Command::new(BELLOWS);
    command.env_clear().env("PATH", folder.path()).env("NOTIFY_SOCKET", socket).args(line.split(' '));
    let (output, mut message) = (command.output().expect("it starts"), [0; 64]);
    (output, systemd.recv(&mut message).ok().map(|length| text(&message[..length])))
}

#[test]
fn the_unit_drains_only_for_a_system_shutdown_and_does_not_wait_in_vain() {
    let mut cluster = start(1);
    let (cli, node) = (cluster.cli.clone(), first_agent(&cluster, "node"));
    let run = |cluster: &ClusterProcesses, arguments: &[&str]| notice(cluster, arguments).output().expect("it starts");
    cli.apply(&web("replicas: 1"), &["--wait"]);
    assert_result(&stop_unit(&cluster, "degraded").0, 0, "no drain");
    assert_result(&run(&cluster, &["--cancel"]), 0, "there is no shutdown notice");
    assert_result(&run(&cluster, &["--in", "25h"]), 2, "expected 1s to 24h");
    cli.fails(
        &["shutdown-notice", "--state", &cluster.state().to_string_lossy()],
        "is not the state folder of an agent",
    );

    cli.json(&["cordon", &node]);
    let (output, extension) = stop_unit(&cluster, "stopping");
    assert_result(&output, 0, "except for 1 replica that no other node can take");
    assert_eq!(extension.as_deref(), Some("EXTEND_TIMEOUT_USEC=70000000"));
    assert_result(&run(&cluster, &["--cancel"]), 0, "the shutdown notice is cancelled");
    until_state(&cli, &node, "cordoned");
    assert_eq!(ready(&cli.replicas("web")), 1);

    cluster.controller.kill();
    assert_result(&stop_unit(&cluster, "stopping").0, 3, "no controller reports");
    cluster.controller.restart();
    cluster.controller.wait_until_ready();
    cluster.clean_up();
}
