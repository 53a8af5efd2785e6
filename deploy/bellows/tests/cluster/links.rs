//! Nodes on real network interfaces: what is said when they cannot reach each other, and the address for load balancers.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use super::support::cli::{BELLOWS, BackgroundProcess, Cli, text};
use super::support::cluster_processes::ClusterProcess;
use super::support::local_cluster::Local;
use super::support::{http, machine};
use super::*;

const WEB: &str = "name: web\nimage: busybox\ncommand: [/bin/httpd, -f, -p, \"8080\", -h, /www]\nports: [8080]\nroutes: [{path: /}]\n\
    hold: {time: 5s}\nconstraints: [{label: role, in: [web]}]\n";

fn port_of(local: &Local, host: &str, port: u16) -> SocketAddr {
    SocketAddr::new(field(&local.host(host), "address").parse().expect("an address"), port)
}

fn firewall(local: &Local, host: &str, rules: &str) {
    let output = local.exec(host, &["nft", rules]);
    assert!(output.status.success(), "{output:?}");
}

/// Waits until `bellows nodes` gives this cause for the link from n1 to n2.
fn wait_for_cause(local: &Local, cause: Option<&str>) {
    eventually(|| {
        let nodes = local.cli.rows(&["nodes"]);
        let broken = &nodes.iter().find(|node| node["node"] == "n2").expect("it exists")["broken_links"][0];
        let is_right = cause
            .map_or(broken.is_null(), |cause| broken["from"] == "n1" && broken["cause"].to_string().contains(cause));
        is_right.then_some(()).ok_or(broken.to_string())
    });
}

#[test]
fn a_closed_port_and_dropped_large_packets_are_named_with_the_address() {
    machine(&["busybox", "nft"]);
    let local = Local::up(&["--host", "n1", "--host", "n2:role=web"]);
    load_busybox(&local.cli);
    let link = port_of(&local, "n2", 7443).to_string();
    firewall(
        &local,
        "n2",
        "add table inet site; add chain inet site in { type filter hook input priority 0; }; add rule inet site in tcp dport 7443 drop",
    );
    local.cli.apply(WEB, &["--wait"]);
    wait_for_cause(&local, Some("firewall"));
    let answer = http::get(port_of(&local, "n1", 8080), "/").expect("it answers");
    assert!(answer.contains(" 503 ") && answer.contains(&link) && !answer.contains("concurrency"), "{answer}");
    let doctor = text(&local.cli.run(&["doctor"]).stdout);
    assert!(doctor.contains(&format!("n1 cannot reach it at {link}")), "{doctor}");
    firewall(&local, "n2", "flush chain inet site in; add rule inet site in tcp dport 7443 meta length > 1200 drop");
    wait_for_cause(&local, Some("MTU"));
    firewall(&local, "n2", "delete table inet site");
    wait_for_cause(&local, None);
    assert_eq!(http::body(port_of(&local, "n1", 8080), "/"), "busybox serves\n");
    local.down();
}

#[test]
fn the_health_address_is_open_without_routes_and_fails_during_a_drain() {
    machine(&["busybox", "nft"]);
    let local = Local::up(&["--host", "n1", "--host", "n2:role=web"]);
    let health = port_of(&local, "n1", 7482);
    let status = || http::get(health, "/any").expect("it is always open").split(' ').nth(1).map(str::to_owned);
    let wait_for = |code: &str| eventually(|| (status().as_deref() == Some(code)).then_some(()).ok_or(code.to_owned()));
    wait_for("200");
    let mut with_proxy_header = TcpStream::connect_timeout(&health, TIMEOUT).expect("it is open");
    with_proxy_header.write_all(b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0HEAD / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
    let mut answer = String::new();
    with_proxy_header.read_to_string(&mut answer).expect("an answer");
    assert!(answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("\r\n\r\n"), "{answer}");
    load_busybox(&local.cli);
    local.cli.apply(WEB, &["--wait"]);
    local.cli.json(&["drain", "n1"]);
    wait_for("503");
    assert_eq!(http::body(port_of(&local, "n1", 8080), "/"), "busybox serves\n", "it still forwards requests");
    // The drain is remembered when agent and ingress start again without a controller.
    local.json("kill", &["m1"]);
    local.json("kill", &["n1"]);
    local.json("restart", &["n1"]);
    assert!(http::get(health, "/").expect("it is open when the agent is ready").contains("drained"));
    local.json("restart", &["m1"]);
    local.cli.json(&["uncordon", "n1"]);
    wait_for("200");
    local.down();
}

/// A controller and an agent on the test's own host, and an agent on a second one. Only IPv6 with its smallest MTU connects them.
struct TwoHosts {
    agents: Vec<ClusterProcess>,
    cli: Cli,
    second: BackgroundProcess,
    _controller: ClusterProcess,
    _state: tempfile::TempDir,
}

impl TwoHosts {
    fn start() -> Self {
        let state = tempfile::tempdir().expect("a temporary folder");
        let second = BackgroundProcess::start(Command::new("unshare").args(["-n", "sleep", "600"]));
        let network_of = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).expect("readable");
        let hosts = [std::process::id(), second.0.id()];
        eventually(|| {
            (network_of(&hosts[1].to_string()) != network_of("thread-self")).then_some(()).ok_or(String::new())
        });
        on(hosts[0], &format!("ip link add eth0 type veth peer name eth0 netns {}", hosts[1]));
        for (number, host) in (1..).zip(hosts) {
            on(
                host,
                &format!(
                    "ip link set lo up; ip link set eth0 mtu 1280 up; ip address add fd00::{number}/64 dev eth0 nodad"
                ),
            );
        }
        let start = |name: &str, host: u32, flags: String| {
            let (folder, log) = (state.path().join(name), state.path().join(format!("{name}.log")));
            let line = format!("-t {host} -n {BELLOWS} {flags} --output json --state {}", folder.display());
            ClusterProcess::start_with(Path::new("nsenter"), name, line.split(' ').map(Into::into).collect(), log)
        };
        let (controller, ready) = start("m1", hosts[0], "controller --listen [::]:7400 --advertise fd00::1".to_owned());
        let agent = |number: u32, host, controller: &str, role: &str| {
            let (name, token, uid_base) = (format!("v6-{host}"), field(&ready, "token"), number << 28);
            let flags = format!("--name {name} --controller {controller} --token {token} --uid-base {uid_base}");
            start(&name, host, format!("agent {flags} --ingress :: --label role={role}")).0
        };
        let agents = vec![agent(1, hosts[0], "[::1]:7400", "web"), agent(2, hosts[1], "[fd00::1]:7400", "other")];
        let cli = Cli::new(Path::new(&field(&ready, "credential")));
        Self { agents, cli, second, _controller: controller, _state: state }
    }
}

impl Drop for TwoHosts {
    fn drop(&mut self) {
        for agent in &mut self.agents {
            agent.kill();
            let output = agent.run_with("--clean-up");
            assert!(output.status.success() || std::thread::panicking(), "{output:?}");
        }
    }
}

/// Runs a shell script in the network of a process.
fn on(host: u32, script: &str) {
    let output = Command::new("nsenter").args(["-t", &host.to_string(), "-n", "sh", "-ec", script]).output();
    assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{script}: {output:?}");
}

#[test]
fn requests_cross_over_ipv6_also_to_a_controllers_server_and_after_a_start_without_network() {
    machine(&["busybox", "ip", "nsenter", "unshare"]);
    let mut hosts = TwoHosts::start();
    load_busybox(&hosts.cli);
    hosts.cli.apply(WEB, &["--wait"]);
    let other =
        WEB.replace("name: web", "name: other").replace("[web]", "[other]").replace("{path: /}", "{listen: 9000}");
    hosts.cli.apply(&other, &["--wait"]);
    let crosses = |entry: &str| {
        let entry = entry.parse().expect("an address");
        let is_served = |answer: &std::io::Result<String>| answer.as_ref().is_ok_and(|text| text.ends_with("serves\n"));
        let ask = || http::get(entry, "/");
        eventually(|| {
            Some(ask()).filter(|answer| !is_served(answer)).map_or(Ok(()), |answer| Err(format!("{answer:?}")))
        });
    };
    crosses("[fd00::2]:8080");
    crosses("[fd00::1]:9000");
    assert!(hosts.agents[1].end().success() && hosts.agents[1].run_with("--stop-ingress").status.success());
    on(hosts.second.0.id(), "ip link set eth0 down");
    hosts.agents[1].start_again();
    on(hosts.second.0.id(), "ip link set eth0 up; ip address replace fd00::2/64 dev eth0 nodad");
    crosses("[fd00::1]:9000");
}
