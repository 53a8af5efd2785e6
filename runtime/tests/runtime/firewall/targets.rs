//! Replicas that may reach only some destinations.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::net::{SocketAddrV4, UdpSocket};
use std::num::NonZero;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{AddressFamily, Protocol, RecvFlags, SendFlags, SocketType, recv, sendto, socket, sockopt};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

use super::neighbours::{inside, ip, neighbour};
use super::*;

const TCP: u8 = 6;
const UDP: u8 = 17;
/// Every replica of [`allow_targets`] may reach this port.
const ALWAYS_ALLOWED: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 7), 443);
/// Inside and beside their ranges. The last one is forbidden for all.
const ADDRESSES: [&str; 6] =
    ["192.0.2.8", "172.15.255.255", "172.16.0.1", "172.31.255.254", "172.32.0.1", "169.254.7.7"];
const PORTS: [u16; 7] = [53, 79, 80, 81, 443, 444, 65535];
/// Enough to get a set.
const MANY_PORTS: [u16; 18] = [443, 80, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 80];

/// A replica that sends packets to the other machine. Their checksums are wrong, so nothing answers and each of them passes all rules.
struct Sender {
    /// A protocol's number, with the replica's socket and the machine's.
    sockets: [(u8, OwnedFd, OwnedFd); 3],
}

impl Sender {
    fn new(last_byte: u8, machine: &File) -> Self {
        let replica = neighbour(&format!("bw0a4d10{last_byte:02x}0000"), &replica(last_byte).to_string());
        // An unassigned number. Address translation could not tell two replicas with the same one apart.
        let protocol_without_ports = 200 + last_byte;
        let sockets = [protocol_without_ports, TCP, UDP].map(|number| {
            let protocol = NonZero::new(number.into()).map(Protocol::from_raw);
            let open = || socket(AddressFamily::INET, SocketType::RAW, protocol).expect("a raw socket");
            (number, inside(&replica, open), inside(machine, open))
        });
        Self { sockets }
    }

    /// Returns the protocols and destinations of the packets that arrive.
    fn reach(&self) -> BTreeSet<(u8, SocketAddrV4)> {
        let addresses = ADDRESSES.map(|text| text.parse().expect("an address"));
        let addresses = addresses.into_iter().chain([*ALWAYS_ALLOWED.ip()]);
        let mut destinations: Vec<_> = addresses.flat_map(|ip| PORTS.map(|port| SocketAddrV4::new(ip, port))).collect();
        destinations.sort_by_key(|destination| *destination == ALWAYS_ALLOWED);
        // Another sender's packets have arrived there too.
        self.sockets.iter().for_each(|(_, _, machine)| while receive(machine, RecvFlags::DONTWAIT).is_some() {});
        for (_, replica, _) in &self.sockets {
            for destination in &destinations {
                let mut header = [0x55; 20];
                header[2..4].copy_from_slice(&destination.port().to_be_bytes());
                sendto(replica, &header, SendFlags::empty(), destination).expect("sent");
            }
        }
        let mut arrived = BTreeSet::new();
        let (_, _, udp) = &self.sockets[2];
        // This packet was sent last, and the packets of one CPU keep their order.
        sockopt::set_socket_timeout(udp, sockopt::Timeout::Recv, Some(crate::support::test_timeout()))
            .expect("a timeout");
        while !arrived.contains(&(UDP, ALWAYS_ALLOWED)) {
            arrived.insert((UDP, receive(udp, RecvFlags::empty()).expect("the allowed packet arrives")));
        }
        for (number, _, machine) in &self.sockets {
            arrived.extend(std::iter::from_fn(|| receive(machine, RecvFlags::DONTWAIT)).map(|to| (*number, to)));
        }
        arrived
    }
}

/// Returns the destination of the next packet.
fn receive(socket: &OwnedFd, flags: RecvFlags) -> Option<SocketAddrV4> {
    let mut headers = [0; 24];
    match recv(socket, &mut headers[..], flags) {
        Err(Errno::AGAIN) => return None,
        other => other.expect("a packet"),
    };
    let [.., a, b, c, d, _, _, port_high, port_low] = headers;
    Some(SocketAddrV4::new(Ipv4Addr::new(a, b, c, d), u16::from_be_bytes([port_high, port_low])))
}

fn stay_on_this_cpu() {
    let mut cpus = CpuSet::new();
    cpus.set(sched_getcpu());
    sched_setaffinity(None, &cpus).expect("a thread may choose its CPU");
}

fn packets(protocols: &[u8], addresses: &[&str], ports: &[u16]) -> BTreeSet<(u8, SocketAddrV4)> {
    let addresses = addresses.iter().map(|text| text.parse().expect("an address"));
    let destinations = addresses.flat_map(|ip| ports.iter().map(move |port| SocketAddrV4::new(ip, *port)));
    destinations.flat_map(|to| protocols.iter().map(move |protocol| (*protocol, to))).collect()
}

#[test]
fn only_packets_to_the_targets_pass() {
    needs::programs(&["ip"]);
    own_network_with_nft();
    set_forwarding(true);
    stay_on_this_cpu();
    let machine = neighbour("uplink", "192.0.2.7");
    for address in ADDRESSES {
        inside(&machine, || ip(&format!("address add {address}/32 dev eth0")));
        ip(&format!("route add {address}/32 via 192.0.2.7 dev uplink"));
    }
    let senders = [33, 34, 35].map(|last_byte| Sender::new(last_byte, &machine));
    let reach = || senders.each_ref().map(Sender::reach);

    let reachable = [&ADDRESSES[..5], &["192.0.2.7"]].concat();
    let everything = |sender: &Sender| packets(&[sender.sockets[0].0, TCP, UDP], &reachable, &PORTS);
    let mut with_ports = packets(&[TCP, UDP], &reachable, &[53]);
    with_ports.extend(packets(&[TCP, UDP], &["172.16.0.1", "172.31.255.254"], &[80, 81, 443, 65535]));
    with_ports.extend(packets(&[TCP, UDP], &["192.0.2.7"], &[443]));
    let expected = [everything(&senders[0]), with_ports, everything(&senders[2])];

    allow_targets(&open(SUBNET));
    assert_eq!(reach(), expected, "for new replicas");
    let firewall = open(SUBNET);
    assert_eq!(reach(), expected, "after a takeover");

    firewall.set_egress_targets(replica(34), &[target([192, 0, 2, 7], 32, &MANY_PORTS)]).expect("allowed");
    assert_eq!(senders[1].reach(), packets(&[TCP, UDP], &["192.0.2.7"], &[80, 443]));
}

#[test]
fn connections_end_with_the_permission() {
    only_the_third_replica_keeps_its_connection(|firewall| {
        firewall.set_egress_targets(replica(1), &[target([192, 0, 2, 7], 32, &[80])]).expect("changed");
        firewall.set_egress(replica(2), false).expect("forbidden");
        firewall
    });
}

#[test]
fn connections_end_with_the_permission_of_many() {
    only_the_third_replica_keeps_its_connection(|firewall| {
        let other_port = [target([192, 0, 2, 7], 32, &[80])];
        firewall.set_egress_of_all(&[replica(1), replica(2)], false, &other_port).expect("changed");
        firewall.set_egress_of_all(&[replica(3)], true, &[]).expect("unchanged");
        firewall
    });
}

#[test]
fn connections_of_an_earlier_process_end_although_its_table_is_gone() {
    only_the_third_replica_keeps_its_connection(|earlier| {
        // Keeps connection tracking on, as Docker's rules do.
        nft("table ip other { chain out { type nat hook postrouting priority 200; oifname none masquerade; }\n}");
        earlier.remove().expect("removed");
        drop(earlier);
        let firewall = open(SUBNET);
        firewall.set_egress(replica(3), true).expect("allowed");
        firewall.end_earlier_connections(replica(1));
        firewall.end_earlier_connections(replica(2));
        firewall
    });
}

/// Three replicas exchange UDP packets with another machine before and after `change`. The first has a list, the others may reach everything.
fn only_the_third_replica_keeps_its_connection(change: fn(Firewall) -> Firewall) {
    needs::programs(&["ip"]);
    own_network_with_nft();
    stay_on_this_cpu();
    let firewall = open(SUBNET);
    let bind = |namespace: &File, address: (Ipv4Addr, u16)| {
        let socket = inside(namespace, || UdpSocket::bind(address).expect("a free port"));
        socket.set_read_timeout(Some(crate::support::test_timeout())).expect("a timeout");
        socket
    };
    let server = bind(&neighbour("uplink", "192.0.2.7"), (*ALWAYS_ALLOWED.ip(), ALWAYS_ALLOWED.port()));
    let [with_list, with_all, staying] = [1, 2, 3].map(|last_byte| {
        let namespace = neighbour(&format!("bw0a4d10{last_byte:02x}0000"), &replica(last_byte).to_string());
        bind(&namespace, (replica(last_byte), 5000 + u16::from(last_byte)))
    });
    firewall.set_egress_targets(replica(1), &[target([192, 0, 2, 7], 32, &[443])]).expect("allowed");
    firewall.set_egress(replica(2), true).expect("allowed");
    firewall.set_egress(replica(3), true).expect("allowed");
    let clients = [&with_list, &with_all, &staying];
    let translated = clients.map(|client| {
        client.send_to(b"?", ALWAYS_ALLOWED).expect("sent");
        let (_, from) = server.recv_from(&mut [0]).expect("allowed");
        server.send_to(b"!", from).expect("sent");
        client.recv(&mut [0]).expect("an answer");
        from
    });

    let _firewall = change(firewall);

    // The packets of one CPU keep their order, so those of the last client arrive last.
    translated.iter().for_each(|to| _ = server.send_to(b"!", to).expect("sent"));
    staying.recv(&mut [0]).expect("its connection is still known");
    for client in [&with_list, &with_all] {
        client.set_nonblocking(true).expect("a socket");
        assert_eq!(client.recv(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
    }
    clients.iter().for_each(|client| _ = client.send_to(b"?", ALWAYS_ALLOWED).expect("sent"));
    assert_eq!(server.recv_from(&mut [0]).expect("one is allowed").1, translated[2]);
}

#[test]
fn replicas_with_the_same_targets_share_their_rules() {
    own_network_with_nft();
    let firewall = open(SUBNET);
    let targets: Vec<_> = (0..100).map(|last_byte| target([192, 0, 2, last_byte], 32, &[80, 443])).collect();
    let replicas: Vec<_> = (1..=5).map(replica).collect();
    for address in &replicas {
        firewall.set_egress_targets(*address, &targets).expect("allowed");
    }
    let count = |text| listed().matches(text).count();
    assert_eq!([count("jump targets_"), count("chain targets_"), count("th dport")], [5, 1, 200]);

    firewall.set_egress_targets(replica(1), &targets[..1]).expect("allowed");
    assert_eq!([count("jump targets_"), count("chain targets_"), count("th dport")], [5, 2, 202]);

    for address in &replicas {
        firewall.set_egress_targets(*address, &[]).expect("forbidden");
    }
    assert_eq!(count("targets_"), 0);
}

/// Operators save and load all rules this way, and `nft` encodes some of them differently.
#[test]
fn targets_survive_a_listing_that_is_loaded_again() {
    own_network_with_nft();
    let firewall = open(SUBNET);
    allow_targets(&firewall);
    firewall.set_egress_targets(replica(36), &[target([192, 0, 2, 0], 24, &MANY_PORTS)]).expect("allowed");
    drop(firewall);
    let before = listed();
    assert!(before.contains("192.0.2.0/24 th dport { 1, 2, 3, "), "{before}");
    nft(&format!("flush ruleset\n{before}"));
    let _firewall = open(SUBNET);
    assert_eq!(listed(), before);
}

#[test]
fn a_rule_of_another_program_is_not_taken_for_a_target() {
    own_network_with_nft();
    allow_targets(&open(SUBNET));
    let before = listed();
    let shared = before.split_whitespace().find(|word| word.starts_with("targets_")).expect("a shared chain");
    for test in ["ip daddr != 192.0.2.0/24", "ip daddr 192.0.2.9 tcp dport 80", "ip daddr { 192.0.2.9, 192.0.2.11 }"] {
        nft(&format!("add rule inet bellows_10_77_16_0_20 targets ip saddr 10.77.16.40 {test} accept"));
        nft(&format!("add rule inet bellows_10_77_16_0_20 {shared} {test} accept"));
    }
    nft("add rule inet bellows_10_77_16_0_20 targets ip daddr 192.0.2.9 accept");
    let _firewall = open(SUBNET);
    assert_eq!(listed(), before);
}
