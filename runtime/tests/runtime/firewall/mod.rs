//! The firewall against the kernel. Each test has a network namespace of its own, and looks at the rules with `nft`, as an operator would.

mod bare;
mod expected;
mod firewalld;
mod hosts;
mod iptables;
mod lifecycle;
mod neighbours;
mod sysctls;
mod takeover;
mod targets;

use std::io::Write;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};

use bellows_runtime::net_for_tests::Firewall;
use bellows_runtime::spec::EgressTarget;
use bellows_testkit::{isolation, needs};

const SUBNET: &str = "10.77.16.0/20";

fn own_network_with_nft() {
    needs::programs(&["nft"]);
    isolation::own_network();
    // A new namespace copies this from the machine.
    set_forwarding(false);
}

fn set_forwarding(on: bool) {
    // Only a change resets the settings of the links.
    for value in ["1", if on { "1" } else { "0" }] {
        std::fs::write("/proc/sys/net/ipv4/ip_forward", value).expect("the sysctl");
    }
}

/// Returns whether packets that arrive on a link are forwarded. `all` stands for `net.ipv4.ip_forward`, and `default` for new links.
fn forwards(link: &str) -> bool {
    std::fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{link}/forwarding")).expect("the sysctl").trim() != "0"
}

fn open(subnet: &str) -> Firewall {
    Firewall::open(subnet.parse().expect("a subnet")).expect("a firewall")
}

/// Returns an address of [`SUBNET`].
fn replica(last_byte: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 16, last_byte)
}

fn target(first: [u8; 4], prefix: u8, ports: &[u16]) -> EgressTarget {
    EgressTarget { first: first.into(), prefix, ports: ports.to_vec() }
}

/// Gives replica 33 ranges, replica 34 ranges with ports, and replica 35 all egress.
fn allow_targets(firewall: &Firewall) {
    set_forwarding(true);
    let ranges = [
        target([192, 0, 2, 7], 32, &[]),
        target([192, 0, 2, 0], 24, &[]),
        target([198, 51, 100, 64], 26, &[]),
        target([10, 0, 0, 0], 8, &[]),
        target([128, 0, 0, 0], 1, &[]),
        target([0, 0, 0, 0], 0, &[]),
    ];
    firewall.set_egress_targets(replica(33), &ranges).expect("allowed");
    let ports = [
        target([192, 0, 2, 7], 32, &[443]),
        target([172, 16, 0, 0], 12, &[443, 80, 81, 65535]),
        target([0, 0, 0, 0], 0, &[53, 53]),
    ];
    firewall.set_egress_targets(replica(34), &ports).expect("allowed");
    firewall.set_egress(replica(35), true).expect("allowed");
}

/// Runs a program that must succeed, and returns its output.
fn run(program: &str, arguments: &[&str], input: &str) -> String {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect(program);
    child.stdin.take().expect("a pipe").write_all(input.as_bytes()).expect("it reads its input");
    let output = child.wait_with_output().expect("it exits");
    assert!(output.status.success(), "{program} {arguments:?} {input}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

fn nft(script: &str) {
    run("nft", &["-f", "/dev/stdin"], script);
}

fn listed() -> String {
    run("nft", &["list", "ruleset"], "")
}

/// Returns the sets and chains of one listed table. Chains are listed in the order of their creation, which has no effect, so they are sorted.
fn blocks(listed: &str) -> Vec<String> {
    let inside = listed.split_once('\n').map_or("", |(_, rest)| rest.trim_end().trim_end_matches('}'));
    let mut blocks: Vec<_> = inside.split("\n\n").map(|block| block.trim().to_owned()).collect();
    blocks.sort_unstable();
    blocks
}
