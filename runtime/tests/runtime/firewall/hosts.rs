//! Egress on nodes with several networks: the node must not route for others, and must work with a VPN's tables and a small MTU.

use std::fs::File;
use std::io::Read;
use std::net::{TcpListener, TcpStream, UdpSocket};

use super::neighbours::{inside, ip, neighbour};
use super::*;
use crate::support::{test_timeout, wait_until};

const PUBLIC: &str = "192.0.2.7";
const PRIVATE: &str = "203.0.113.7";
/// [`with_egress`] gives it egress.
const REPLICA: &str = "10.77.16.34";

pub struct Hosts {
    pub replica: File,
    pub public: File,
    private: File,
}

impl Hosts {
    pub fn new() -> Self {
        needs::programs(&["ip"]);
        own_network_with_nft();
        Self {
            replica: neighbour("bw0a4d10220000", REPLICA),
            public: neighbour("public", PUBLIC),
            private: neighbour("private", PRIVATE),
        }
    }

    fn routes_for_neighbours(&self) -> bool {
        arrives(&self.public, &self.private, PRIVATE)
    }

    pub fn has_egress(&self) -> bool {
        let server = inside(&self.public, || TcpListener::bind((PUBLIC, 0)).expect("a free port"));
        let address = server.local_addr().expect("bound");
        inside(&self.replica, || TcpStream::connect_timeout(&address, test_timeout() / 10).is_ok())
    }
}

fn arrives(from: &File, to: &File, address: &str) -> bool {
    let receiver = inside(to, || UdpSocket::bind((address, 0)).expect("a free port"));
    let sender = inside(from, || UdpSocket::bind("0.0.0.0:0").expect("a free port"));
    sender.send_to(b"?", receiver.local_addr().expect("bound")).expect("sent");
    receiver.set_read_timeout(Some(test_timeout() / 30)).expect("a timeout");
    receiver.recv(&mut [0]).is_ok()
}

pub fn with_egress() -> Firewall {
    let firewall = open(SUBNET);
    firewall.set_egress(replica(34), true).expect("allowed");
    firewall
}

#[test]
fn only_the_packets_of_replicas_are_forwarded() {
    let hosts = Hosts::new();
    let first = with_egress();
    let late = neighbour("late", "203.0.113.9");
    let check = |when: &str| {
        assert!(hosts.has_egress() && arrives(&hosts.replica, &late, "203.0.113.9"), "{when}");
        assert!(
            !hosts.routes_for_neighbours() && !arrives(&late, &hosts.private, PRIVATE) && !forwards("all"),
            "{when}"
        );
    };
    check("at first");
    drop(first);
    check("without an agent");
    drop(open(SUBNET));
    check("after a restart");
    nft("flush ruleset");
    drop(open(SUBNET));
    assert!(!hosts.routes_for_neighbours(), "the filter was lost");
    let firewall = with_egress();
    check("after the rules were lost");
    let other = open("10.77.5.0/24");
    other.set_egress(Ipv4Addr::new(10, 77, 5, 1), true).expect("allowed");
    check("beside another agent");
    other.remove().expect("removed");
    check("after the other agent");
    firewall.remove().expect("removed");
    assert_eq!(["all", "default", "public", "late"].map(forwards), [false; 4]);
}

#[test]
fn the_filter_follows_a_program_that_turns_forwarding_on_and_off() {
    let hosts = Hosts::new();
    let firewall = with_egress();
    for is_router in [true, false, true] {
        set_forwarding(is_router);
        wait_until("the agent follows", || hosts.has_egress() && hosts.routes_for_neighbours() == is_router);
    }
    firewall.remove().expect("removed");
    assert!(hosts.routes_for_neighbours());
}

#[test]
fn what_the_node_forwarded_before_is_still_forwarded() {
    let hosts = Hosts::new();
    set_forwarding(true);
    let firewall = with_egress();
    assert!(hosts.has_egress() && hosts.routes_for_neighbours());
    firewall.remove().expect("removed");
    assert!(hosts.routes_for_neighbours());
    drop(firewall);

    set_forwarding(false);
    std::fs::write("/proc/sys/net/ipv4/conf/private/forwarding", "1").expect("the sysctl");
    let firewall = with_egress();
    assert!(hosts.has_egress() && arrives(&hosts.private, &hosts.public, PUBLIC) && !hosts.routes_for_neighbours());
    firewall.remove().expect("removed");
    assert_eq!(["private", "public"].map(forwards), [true, false]);
}

#[test]
fn bridged_packets_pass() {
    let hosts = Hosts::new();
    ip("link add switch up type bridge\nlink set public master switch\nlink set private master switch");
    inside(&hosts.public, || ip(&format!("route add {PRIVATE} dev eth0")));
    inside(&hosts.private, || ip(&format!("route add {PUBLIC} dev eth0")));
    let _firewall = with_egress();
    wait_until("the bridge forwards", || arrives(&hosts.public, &hosts.private, PRIVATE));
}

#[test]
fn a_default_route_in_the_table_of_a_vpn_does_not_take_the_answers_to_replicas() {
    let hosts = Hosts::new();
    let rules = || run("ip", &["rule"], "");
    let without_vpn = rules();
    let firewall = with_egress();
    assert!(hosts.has_egress());
    assert_eq!(rules(), without_vpn);
    ip("route add default dev public table 52\nrule add priority 5270 lookup 52");
    let with_vpn = rules();
    wait_until("the agent adds a rule", || hosts.has_egress());
    drop(firewall);
    let firewall = open(SUBNET);
    assert!(hosts.has_egress() && rules().matches(SUBNET).count() == 1, "{}", rules());
    firewall.remove().expect("removed");
    let agents_rule = |line: &&str| !line.contains(SUBNET);
    assert_eq!(Vec::from_iter(rules().lines()), Vec::from_iter(with_vpn.lines().filter(agents_rule)));
}

/// The other machine has an MTU of 1,500, and learns nothing from ICMP. The node's link drops what is larger than its own MTU.
#[test]
fn large_transfers_pass_a_link_with_a_small_mtu() {
    const BYTES: usize = 200_000;
    let hosts = Hosts::new();
    // A veth passes large packets that are still to be split.
    inside(&hosts.public, || ip("link set eth0 gso_max_segs 1"));
    inside(&hosts.replica, || ip("link set eth0 gso_max_segs 1"));
    ip("link set public mtu 1280");
    nft("table inet strict { chain out { type filter hook output priority 0; meta l4proto icmp drop; }\n}");
    let _firewall = with_egress();
    let listener = inside(&hosts.public, || TcpListener::bind((PUBLIC, 0)).expect("a free port"));
    let address = listener.local_addr().expect("bound");
    let client = inside(&hosts.replica, || TcpStream::connect_timeout(&address, test_timeout()).expect("egress"));
    let (server, _) = listener.accept().expect("connected");
    for (mut from, mut to) in [(&server, &client), (&client, &server)] {
        from.set_write_timeout(Some(test_timeout())).expect("a timeout");
        to.set_read_timeout(Some(test_timeout())).expect("a timeout");
        std::thread::scope(|scope| {
            scope.spawn(move || from.write_all(&vec![7; BYTES]).expect("sent"));
            to.read_exact(&mut vec![0; BYTES]).expect("all of it arrives");
        });
    }
}
