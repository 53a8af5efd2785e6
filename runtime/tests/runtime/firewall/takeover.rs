//! Sends packets through the node while agents take over the table.

use std::io::ErrorKind;
use std::net::UdpSocket;
use std::thread;

use super::neighbours::{inside, neighbour};
use super::*;

const TAKEOVERS: usize = 30;
/// [`allow_targets`] lets 10.77.16.34 reach this port, and no other port of the machine.
const ALLOWED: &str = "192.0.2.7:443";
const FORBIDDEN: &str = "192.0.2.7:444";

fn bind(address: &str) -> UdpSocket {
    let socket = UdpSocket::bind(address).expect("a free port");
    socket.set_read_timeout(Some(crate::support::test_timeout())).expect("a timeout");
    socket
}

#[test]
fn a_table_is_taken_over_unchanged() {
    own_network_with_nft();
    allow_targets(&open(SUBNET));
    let before = listed();
    let _firewall = open(SUBNET);
    assert_eq!(listed(), before);
}

#[test]
fn a_takeover_neither_opens_nor_cuts_traffic() {
    needs::programs(&["ip"]);
    own_network_with_nft();
    allow_targets(&open(SUBNET));
    let replica = neighbour("bw0a4d10220000", "10.77.16.34");
    let machine = neighbour("uplink", "192.0.2.7");
    let [allowed, forbidden] = inside(&machine, || [ALLOWED, FORBIDDEN].map(bind));
    let sender = inside(&replica, || bind("10.77.16.34:0"));
    // The machine never answers, so no connection is established and every packet passes all rules.
    let exchange = || {
        sender.send_to(b"?", FORBIDDEN).expect("sent");
        sender.send_to(b"?", ALLOWED).expect("sent");
        let (_, from) = allowed.recv_from(&mut [0]).expect("every allowed packet arrives");
        assert_eq!(from.ip().to_string(), "198.51.100.1", "the source is translated");
    };
    exchange();
    thread::scope(|scope| {
        let takeovers = scope.spawn(|| (0..TAKEOVERS).for_each(|_| drop(open(SUBNET))));
        while !takeovers.is_finished() {
            exchange();
        }
    });
    exchange();
    forbidden.set_nonblocking(true).expect("a socket");
    assert_eq!(forbidden.recv(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
}
