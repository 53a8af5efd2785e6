//! The app files of `docs/canaries.md` and the sticky sessions of `docs/networking.md`, on two nodes.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use bellows_testkit::needs;

use super::guide;
use super::official_images::PYTHON_PACKAGES;
use super::page::block;
use crate::ordinary::image_of;
use crate::support::cluster_processes::ClusterProcesses;
use crate::support::{http, machine};
use crate::*;

const SOCKET_IO: &str = include_str!("socket_io.py");

fn web(status: u16, version: &str, more: &str) -> String {
    let response = format!(r#"printf "HTTP/1.0 {status} X\r\n\r\n{version}""#);
    let script = "mkdir -p /tmp/cgi-bin; cd /tmp; echo \"#!/bin/sh\n$PAGE\" >cgi-bin/index.cgi; chmod +x cgi-bin/*; exec httpd -f";
    let command = serde_json::json!(["sh", "-c", script]).to_string();
    let env = serde_json::json!({ "PAGE": response });
    app(
        "web",
        &command,
        &format!("env: {env}\nreplicas: 2\nports: [80]\nroutes: [{{path: /}}]\nmin_ready: 200ms\n{more}"),
    )
}

#[test]
fn a_failing_revision_is_stopped_and_a_canary_gets_its_share() {
    machine(&["busybox"]);
    let (cluster, work) = (ClusterProcesses::start(2), tempfile::tempdir().expect("a temporary folder"));
    let cli = &cluster.cli;
    cli.json(&["image", "load", &images::busybox(work.path()).to_string_lossy(), "--name", "busybox"]);
    let responses = |count: usize, ending: &str| {
        let all = cluster.ingresses.iter().cycle().take(count).map(|node| http::get(*node, "/").expect("it answers"));
        all.filter(|response| response.ends_with(ending)).count()
    };
    cli.apply(&web(200, "one", ""), &["--wait"]);
    assert_eq!(responses(40, "one"), 40);

    std::thread::scope(|scope| {
        let apply = scope.spawn(|| cli.run_with_input(&["apply", "-f", "-", "--wait"], &web(500, "broken", "")));
        let mut failed = 0;
        while !apply.is_finished() {
            failed += responses(2, "broken");
        }
        let said = support::cli::text(&apply.join().expect("it ends").stderr);
        assert!(said.contains("revision 2 failed 100 %") && said.contains("revision 1 failed 0 %"), "{said}");
        assert!(failed > 0);
    });

    let steps = block(&guide("canaries"), "Release in steps", "yaml").replace("10m", "1s");
    cli.apply(&web(200, "two", &steps), &["--wait"]);
    let share = responses(80, "two");
    assert!((16..=24).contains(&share), "{share} of 80 requests");
    cli.json(&["promote", "web", "--full", "--wait"]);
    assert_eq!(responses(10, "two"), 10);

    let ids = || cli.replicas("web").iter().map(|replica| field(replica, "id")).collect::<Vec<_>>();
    let before = ids();
    cli.json(&["restart", &before[0], "--wait"]);
    assert_eq!(ids().iter().filter(|id| before.contains(id)).collect::<Vec<_>>(), [&before[1]]);
    cli.json(&["rm", "web", "--wait"]);
    cluster.end();
}

#[test]
fn socket_io_sessions_survive_growth_and_move_when_the_app_shrinks() {
    machine(&["python3"]);
    let packages = ["socketio", "engineio", "bidict"].map(|name| Path::new(PYTHON_PACKAGES).join(name));
    if !packages[0].exists() || !Path::new(PYTHON_PACKAGES).join("requests").exists() {
        needs::missing("not installed: python3-socketio, python3-requests");
    }
    let (cluster, work) = (ClusterProcesses::start(2), tempfile::tempdir().expect("a temporary folder"));
    let cli = &cluster.cli;
    let files = [images::python_files(), packages.into()].concat();
    let layout =
        image_of(&files.iter().map(PathBuf::as_path).collect::<Vec<_>>(), &[("/chat.py", SOCKET_IO)])(work.path());
    cli.json(&["image", "load", &layout.to_string_lossy(), "--name", "chat:1"]);
    let file = block(&guide("networking"), "Keep a session on one replica", "yaml")
        .replace("host: chat.example.org", "path: /");
    cli.apply(&format!("{file}command: [python3, /chat.py]\nresources: {{cpu: 100m, memory: 64Mi}}\n"), &["--wait"]);

    let mut command = Command::new("/usr/bin/python3");
    command.args(["-c", SOCKET_IO]).args(cluster.ingresses.iter().map(ToString::to_string));
    let mut clients = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("Python starts");
    let mut input = clients.stdin.take().expect("it is piped");
    let mut lines = BufReader::new(clients.stdout.take().expect("it is piped")).lines();
    let mut sessions = move || {
        writeln!(input).expect("the clients run");
        lines.next().expect("the clients answer").expect("it is text")
    };
    let replicas_in =
        |line: &str| line.split(' ').filter_map(|session| session.split('@').nth(1)).collect::<BTreeSet<_>>().len();

    let first = sessions();
    assert_eq!(replicas_in(&first), 3, "{first}");
    cli.json(&["scale", "chat", "4", "--wait"]);
    assert_eq!(sessions(), first);
    cli.json(&["scale", "chat", "1", "--wait", "--timeout", "60s"]);
    let last = sessions();
    assert_eq!((replicas_in(&last), last.split(' ').count()), (1, 10), "{last}");
    assert!(last.split(' ').any(|session| first.contains(session)), "the remaining replica has kept its sessions");

    drop(sessions);
    assert!(clients.wait().expect("the clients end").success());
    cli.json(&["rm", "chat", "--wait"]);
    cluster.end();
}
