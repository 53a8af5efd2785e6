//! `apps`, `--wait` and the page name the cause when an app is not ready.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use super::support::cli::text;
use super::support::cluster_processes::ClusterProcesses;
use super::support::machine;
use super::*;

/// Name, script, and the cause that must be shown.
const CASES: [(&str, &str, &str); 3] = [
    ("crashes", "exit 3", "3"),
    ("other-port", "httpd -f -p 9999", "nothing listens on port 8000; the app listens on 9999"),
    ("loopback", "httpd -f -p 127.0.0.1:8000", "listens only on 127.0.0.1:8000"),
];

#[test]
fn the_cause_is_shown_with_the_last_log_line() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    for (name, script, _) in CASES {
        cli.apply(
            &app(name, &format!("[sh, -c, 'echo first; echo {name} wrote this; {script}']"), "ports: [8000]"),
            &[],
        );
    }
    for (name, _, cause) in CASES {
        let explains = |text: String| match text.contains(cause) && text.contains(&format!("{name} wrote this")) {
            true => Ok(()),
            false => Err(text),
        };
        eventually(|| {
            explains(field(cli.rows(&["apps"]).iter().find(|row| row["app"] == name).expect("declared"), "reason"))
        });
        eventually(|| explains(page_state(&cluster.dev)));
        eventually(|| explains(text(&cli.run(&["scale", name, "1", "--wait", "--timeout", "3s"]).stderr)));
    }
    cluster.end();
}

#[test]
fn a_program_that_returns_at_once_is_neither_ready_nor_crashed() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    let file = "name: once\nimage: busybox\ncommand: ['true']\nresources: {cpu: 200m}\n";
    let applied = cli.run_with_input(&["apply", "-f", "-", "--wait", "--timeout", "3s"], file);
    assert!(applied.status.code() == Some(4) && text(&applied.stderr).contains("code 0"), "{applied:?}");
    for command in [&["apps"][..], &["explain", "once"], &["events"], &["replicas", "--ended"]] {
        let output = text(&cli.run(command).stdout);
        assert!(!output.contains("crash"), "{output}");
    }
    cluster.end();
}

#[test]
fn a_child_that_ran_out_of_memory_is_reported() {
    machine(&["busybox"]);
    let cluster = with_busybox(&["--nodes", "1"]);
    let cli = &cluster.dev.cli;
    for (name, afterwards) in [("survives", "sleep 1000"), ("fails", "exit 1")] {
        let command = format!("[sh, -c, 'dd if=/dev/zero of=/dev/null bs=64M count=1; {afterwards}']");
        cli.apply(
            &format!("name: {name}\nimage: busybox\ncommand: {command}\nresources: {{cpu: 500m, memory: 16Mi}}\n"),
            &[],
        );
        for command in [&["apps"][..], &["explain", name], &["events"]] {
            eventually(|| {
                let output = text(&cli.run(command).stdout);
                output.contains("out of memory").then_some(()).ok_or(output)
            });
        }
        cli.json(&["rm", name, "--wait"]);
    }
    cluster.end();
}

#[test]
fn a_node_without_file_descriptors_says_so_and_still_scales_down() {
    machine(&["busybox", "prlimit", "setpriv"]);
    let (mut cluster, work) = (ClusterProcesses::start(1), tempfile::tempdir().expect("a temporary folder"));
    assert!(cluster.agents[0].end().success());
    cluster.agents[0].restart_through(&["prlimit", "--nofile=1024:1024", "setpriv", "--bounding-set=-sys_resource"]);
    cluster.agents[0].wait_until_ready();
    let cli = &cluster.cli;
    cli.json(&["image", "load", &images::busybox(work.path()).to_string_lossy(), "--name", "busybox"]);
    cli.apply(&sleeper("many", 100), &[]);
    eventually(|| {
        let (node, running) = (cli.rows(&["nodes"]).remove(0), ready(&cli.replicas("many")));
        (node["headroom"] == 0 && node["limited_by"] == "file descriptors" && running >= 20)
            .then_some(())
            .ok_or(format!("{running} ready: {node}"))
    });
    cli.json(&["rm", "many", "--wait", "--timeout", "60s"]);
    cli.apply(&sleeper("few", 10), &["--wait", "--timeout", "60s"]);
    cli.json(&["rm", "few", "--wait"]);
    cluster.end();
}

fn page_state(dev: &DevCluster) -> String {
    let url = field(&dev.ready, "dashboard");
    let address = url.trim_start_matches("http://").trim_end_matches('/').parse().expect("an address");
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT).expect("the page is served");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    write!(stream, "GET /live HTTP/1.0\r\nHost: localhost\r\n\r\n").expect("connected");
    BufReader::new(stream).lines().map_while(Result::ok).find(|line| line.starts_with("data:")).expect("a snapshot")
}
