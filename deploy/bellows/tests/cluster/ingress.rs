//! The ingress as a process of its own: confined, outliving its agent, and replaced without a gap.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::support::cli::{BELLOWS, text};
use super::support::cluster_processes::{ClusterProcesses, free_port};
use super::support::{http, machine};
use super::*;

const WEB: &str = "name: web\nimage: busybox\ncommand: [/bin/httpd, -f, -p, \"8080\", -h, /www]\nports: [8080]\nroutes: [{path: /}]\n";

const INGRESS_USER: u32 = (1 << 28) + 65_536;

/// One node with a web server, and a TCP server that echoes.
struct Node {
    parts: ClusterProcesses,
    echo: SocketAddr,
}

impl Node {
    fn start(agent_flags: &[&str], more_for_echo: &str) -> Self {
        machine(&["busybox", "curl", "nsenter", "ss"]);
        let parts = ClusterProcesses::with_own_stores(1, agent_flags);
        load_busybox(&parts.cli);
        let echo = SocketAddr::new(parts.ingresses[0].ip(), free_port());
        let command = "[/bin/busybox, nc, -ll, -p, \"7\", -e, /bin/busybox, cat]";
        let ports = format!("ports: [{{port: 7, protocol: tcp}}]\nroutes: [{{listen: {}, to: 7}}]", echo.port());
        parts
            .cli
            .apply(&format!("name: echo\nimage: busybox\ncommand: {command}\n{ports}\n{more_for_echo}\n"), &["--wait"]);
        parts.cli.apply(WEB, &["--wait"]);
        super::traffic::faults::served(parts.ingresses[0]);
        Self { parts, echo }
    }

    /// Makes one attempt only.
    fn assert_serves(&self) {
        assert_eq!(http::body(self.parts.ingresses[0], "/"), "busybox serves\n");
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect_timeout(&self.echo, TIMEOUT).expect("the port is open");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        stream
    }

    fn only(&self, name: &str) -> i32 {
        eventually(|| match Vec::from_iter(processes(name))[..] {
            [pid] => Ok(pid),
            ref other => Err(format!("{name}: {other:?}{}", self.parts.log_tail())),
        })
    }

    fn ingress(&self) -> i32 {
        self.only("bellows-ingress")
    }

    fn upgrade(&mut self, version: &str) {
        let next = self.parts.state().join(version);
        fs::copy(BELLOWS, &next).expect("copied");
        self.parts.replace("node-1", &next);
    }

    /// Waits until the previous ingress accepts no more connections.
    fn wait_for_handover(&self, old: i32) {
        let sockets = || text(&std::process::Command::new("ss").args(["-Hltnp"]).output().expect("ss runs").stdout);
        eventually(|| Some(sockets()).filter(|all| all.contains(&format!("pid={old},"))).map_or(Ok(()), Err));
    }
}

/// Returns the processes with this name that run as the ingress's user in the test's network.
pub fn processes(name: &str) -> BTreeSet<i32> {
    let own_network = fs::read_link("/proc/thread-self/ns/net").expect("readable");
    let is_wanted = |pid: &i32| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|comm| comm.trim() == name)
            && fs::read_link(format!("/proc/{pid}/ns/net")).is_ok_and(|network| network == own_network)
    };
    let entries = fs::read_dir("/proc").expect("readable").flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_wanted).collect()
}

fn echoes(mut stream: &TcpStream) -> std::io::Result<()> {
    stream.write_all(b"x")?;
    stream.read_exact(&mut [0])
}

pub fn signal(pid: i32, signal: Signal) {
    kill(Pid::from_raw(pid), signal).expect("it runs");
}

/// After `kill` has returned, threads still run until each has received SIGSTOP.
fn wait_until_stopped(pid: i32) {
    eventually(|| {
        let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("it exists").flatten();
        let mut states = threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok());
        states.find(|status| !status.contains("State:\tT")).map_or(Ok(()), Err)
    });
}

#[test]
fn the_ingress_has_no_root_no_files_and_a_filter() {
    let node = Node::start(&["--ingress-port", "80"], "");
    assert_eq!(http::body(SocketAddr::new(node.echo.ip(), 80), "/"), "busybox serves\n");
    // CAP_SYS_ADMIN and CAP_NET_RAW for the helper.
    for (pid, capabilities) in [(node.ingress(), 0), (node.only("bellows-sockets"), 1 << 21 | 1 << 13)] {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let id = INGRESS_USER;
        for thread in fs::read_dir(process.join("task")).expect("readable").flatten() {
            let status = fs::read_to_string(thread.path().join("status")).expect("readable");
            let ids = ["Uid", "Gid"].map(|kind| format!("{kind}:\t{id}\t{id}\t{id}\t{id}\n"));
            let rest = [format!("CapPrm:\t{capabilities:016x}\n"), "Seccomp:\t2\n".into(), "NoNewPrivs:\t1\n".into()];
            ids.iter().chain(&rest).for_each(|line| assert!(status.contains(line), "{line}{status}"));
        }
        assert_eq!(fs::read_dir(process.join("root")).expect("readable").count(), 0);
        let environment = text(&fs::read(process.join("environ")).expect("readable"));
        assert!(environment.split_terminator('\0').all(|one| one.starts_with("BELLOWS_LOG=")), "{environment}");
        for descriptor in fs::read_dir(process.join("fd")).expect("readable").flatten() {
            let target = fs::read_link(descriptor.path()).unwrap_or_default();
            let is_own_socket = target.parent().is_some_and(|folder| folder.ends_with("node-1/ingress"));
            assert!(target.is_relative() || target.as_os_str() == "/dev/null" || is_own_socket, "{target:?}");
        }
    }
    node.parts.clean_up();
}

#[test]
fn connections_ports_and_names_outlast_the_agent() {
    let mut node = Node::start(&[], "");
    let (ingress, open) = (node.ingress(), node.connect());
    echoes(&open).expect("it serves");
    let init = node.parts.replica_processes().inits.into_iter().next().expect("a replica").pid.to_string();
    assert!(node.parts.agents[0].end().success());
    node.assert_serves();
    echoes(&open).and_then(|()| echoes(&node.connect())).expect("old and new connections work without an agent");
    let call = ["-t", &init, "-n", "-m", "-r", "/bin/busybox", "wget", "-qO-", "http://web:8080/"];
    let called = std::process::Command::new("nsenter").args(call).output().expect("nsenter runs");
    assert_eq!(text(&called.stdout), "busybox serves\n", "{called:?}");
    node.parts.agents[0].start_again();
    node.parts.until_ready(1);
    echoes(&open).expect("it stays open");
    assert_eq!(node.ingress(), ingress);
    node.parts.clean_up();
}

#[test]
fn limits_and_counts_hold_across_upgrades() {
    let mut node = Node::start(&[], "concurrency: {limit: 1}\nhold: {time: 5m}");
    let (first, open) = (node.ingress(), node.connect());
    echoes(&open).expect("it serves");
    for version in ["second", "third"] {
        node.upgrade(version);
        node.wait_for_handover(first);
        node.assert_serves();
    }
    let waiting = node.connect();
    eventually(|| {
        let dashboard = field(&node.parts.controller.ready, "dashboard");
        let metrics = http::curl(&[&format!("{}/metrics", dashboard.trim_end_matches('/'))]);
        let is_held =
            |line: &str| line.starts_with("bellows_app_requests_held") && line.contains("echo") && line.ends_with(" 1");
        let replica = node.parts.cli.replicas("echo").remove(0);
        (metrics.lines().any(is_held) && replica["requests"] == 1).then_some(()).ok_or(format!("{replica}\n{metrics}"))
    });
    // The place is also passed on while no agent runs.
    node.parts.agents[0].kill();
    echoes(&open).expect("the first ingress still serves it");
    drop(open);
    echoes(&waiting).expect("it gets the place");
    assert_ne!(node.ingress(), first, "an ingress ends with its last connection");
    node.parts.clean_up();
}

#[test]
fn an_earlier_ingress_ends_at_the_handover_time() {
    let mut node = Node::start(&["--handover-time", "1s"], "");
    let (first, mut open) = (node.ingress(), node.connect());
    echoes(&open).expect("it serves");
    node.upgrade("second");
    assert!(
        open.read(&mut [0]).map_or_else(|error| error.kind() != std::io::ErrorKind::WouldBlock, |count| count == 0)
    );
    assert_ne!(node.ingress(), first);
    echoes(&node.connect()).expect("the new one serves");
    node.parts.clean_up();
}

#[test]
fn a_trusted_proxy_sends_a_proxy_header() {
    let node =
        Node::start(&["--trusted-proxy", "0.0.0.0/0", "--trusted-proxy", "::1", "--proxy-protocol-port", "7007"], "");
    let ports = "ports: [{port: 7, protocol: tcp, proxy_protocol: true}]\nroutes: [{listen: 7007, to: 7}]";
    node.parts.cli.apply(&app("named", "[busybox, nc, -ll, -p, '7', -e, /bin/busybox, cat]", ports), &["--wait"]);
    let address = SocketAddr::new(node.echo.ip(), 7007);
    let mut stream = eventually(|| TcpStream::connect_timeout(&address, TIMEOUT).map_err(|error| error.to_string()));
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    stream.write_all(b"PROXY TCP4 192.0.2.7 192.0.2.8 1 2\r\nx").expect("sent");
    let mut echoed = [0; 29];
    stream.read_exact(&mut echoed).expect("the app echoes its header");
    assert_eq!(echoed[16..], [192, 0, 2, 7, 192, 0, 2, 8, 0, 1, 0, 2, b'x']);
    drop(stream);
    node.parts.clean_up();
}

#[test]
fn a_failed_ingress_is_replaced_while_new_connections_wait() {
    let node = Node::start(&[], "");
    let failures = [
        ("bellows-ingress", Signal::SIGKILL),
        ("bellows-ingress", Signal::SIGTERM),
        ("bellows-ingress", Signal::SIGSTOP),
        ("bellows-sockets", Signal::SIGKILL),
    ];
    for (name, sent) in failures {
        let before = node.ingress();
        signal(node.only(name), sent);
        let waiting = (sent == Signal::SIGSTOP).then(|| {
            wait_until_stopped(before);
            node.connect()
        });
        eventually(|| (!processes("bellows-ingress").contains(&before)).then_some(()).ok_or(format!("{name} {sent}")));
        node.assert_serves();
        waiting.iter().for_each(|stream| echoes(stream).expect("the next ingress accepts it"));
    }
    node.parts.clean_up();
}

#[test]
fn a_node_serves_its_stored_routes_without_a_controller() {
    let mut node = Node::start(&[], "");
    assert!(node.parts.agents[0].end().success());
    node.parts.controller.kill();
    let state = node.parts.state().join("node-1");
    let stopped = node.parts.cli.json(&["agent", "--stop-ingress", "--state", &state.to_string_lossy()]);
    assert_eq!(stopped["ended_ingresses"], 1);
    assert!(TcpStream::connect_timeout(&node.echo, TIMEOUT).is_err(), "the ports are free");
    node.parts.agents[0].start_again();
    super::traffic::faults::served(node.parts.ingresses[0]);
    echoes(&node.connect()).expect("it serves");
    node.parts.clean_up();
}

#[test]
fn an_upgrade_without_a_controller_takes_the_routes_of_the_earlier_ingress() {
    let mut node = Node::start(&[], "");
    let first = node.ingress();
    assert!(node.parts.agents[0].end().success());
    node.parts.controller.kill();
    fs::remove_file(node.parts.state().join("node-1/routes")).expect("they were stored");
    let log = node.parts.state().join("log-changed");
    node.parts.agents[0] = node.parts.agents[0].like("node-1", &log, &[("--ingress-port", "8081")]);
    eventually(|| (!processes("bellows-ingress").contains(&first)).then_some(()).ok_or("it still runs".to_owned()));
    assert_eq!(http::body(SocketAddr::new(node.echo.ip(), 8081), "/"), "busybox serves\n");
    node.parts.clean_up();
}

#[test]
fn an_unready_replica_gets_no_request_after_a_restart_of_its_agent() {
    let mut node = Node::start(&[], "");
    let check = "health: {readiness: {exec: [/bin/busybox, sleep, '900'], timeout: 1m}}\nhold: {time: 50ms}";
    let rest = format!("ports: [8080]\nroutes: [{{path: /unready}}]\n{check}");
    node.parts.cli.apply(&app("unready", "[/bin/httpd, -f, -p, '8080']", &rest), &[]);
    let answer = |node: &Node| http::curl(&[&format!("http://{}/unready", node.parts.ingresses[0])]);
    eventually(|| Some(answer(&node)).filter(|text| !text.contains("(1 starting")).map_or(Ok(()), Err));
    assert!(node.parts.agents[0].end().success());
    node.parts.agents[0].start_again();
    node.parts.until_ready(1);
    assert!(answer(&node).contains("no replica is ready"), "{}", answer(&node));
    node.parts.clean_up();
}

#[test]
fn clients_cannot_use_up_the_descriptors_that_new_replicas_need() {
    let mut node = Node::start(&[], "");
    let first = node.ingress();
    node.parts.agents[0].kill();
    signal(first, Signal::SIGKILL);
    node.parts.agents[0].restart_through(&["prlimit", "--nofile=600"]);
    node.parts.until_ready(1);
    let ingress = node.ingress();
    let connect = |_| TcpStream::connect_timeout(&node.parts.ingresses[0], TIMEOUT).expect("the port is open");
    let mut idle: Vec<_> = (0..650).map(connect).collect();
    idle[649].set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    assert_eq!(idle[649].read(&mut [0]).ok(), Some(0), "the last client is refused");
    let echo = |name, port: u16| {
        let ports = format!("ports: [{{port: 7, protocol: tcp}}]\nroutes: [{{listen: {port}, to: 7}}]");
        node.parts.cli.apply(&app(name, "[busybox, nc, -ll, -p, '7', -e, /bin/busybox, cat]", &ports), &["--wait"]);
        SocketAddr::new(node.echo.ip(), port)
    };
    let answers = |address| {
        let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT)).and_then(|()| echoes(&stream))
    };
    let during = echo("during", 7007);
    idle.clear();
    eventually(|| answers(during).map_err(|error| error.to_string()));
    assert_eq!(node.ingress(), ingress);

    // An ingress that runs out of descriptors nevertheless gets a successor.
    let mut lower = std::process::Command::new("prlimit");
    lower.args([&format!("--pid={ingress}"), "--nofile=8"]).uid(INGRESS_USER).gid(INGRESS_USER);
    assert!(lower.status().expect("prlimit runs").success());
    let after = echo("after", 7008);
    eventually(|| answers(after).map_err(|error| error.to_string()));
    assert_ne!(node.ingress(), ingress);
    node.parts.clean_up();
}

/// Runs alone, because its clients have time limits. A local cluster of another test has 100 times the CPU weight of
/// its ingresses (see `favour_cluster`), and can keep them from running for seconds.
#[test(alone)]
fn no_request_of_any_protocol_fails_in_restarts_and_upgrades() {
    machine(&["pg_createcluster"]);
    let rows = super::bench::rows(&["adopt", "--only", "traffic", "--rounds", "2"]);
    let failures: Vec<_> = rows.iter().filter(|row| row["unit"] == "failures").collect();
    assert!(failures.len() == 4 * 5 && failures.iter().all(|row| row["met"] == true), "{rows:#?}");
}
