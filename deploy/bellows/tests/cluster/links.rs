//! Nodes on real network interfaces: what is said when they cannot reach each other, and the address for load balancers.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::support::cli::text;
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
    wait_for("503");
    assert!(http::get(health, "/").expect("an answer").contains("drained"));
    local.json("restart", &["m1"]);
    local.cli.json(&["uncordon", "n1"]);
    wait_for("200");
    local.down();
}
