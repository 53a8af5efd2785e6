//! Raw TCP.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::sync::Arc;

use bellows_agent_core::traffic::{BackendUpdate, IngressRoute, Protocol, RoutedApp, TrafficPolicy};
use bellows_ingress::{Ingress, IngressConfig, ListenerRole, open_listeners};

use crate::http1::wait_until;
use crate::support::{APP, LoopbackDialer, Server, TEST_TIMEOUT, TestNode, read_all, read_bytes, replica_id};

fn node(server: &Server, policy: TrafficPolicy) -> TestNode {
    TestNode::with_config(server.port, policy, Protocol::Tcp, IngressConfig::default())
}

#[test]
fn tcp_bytes_are_forwarded_both_ways_with_half_close() {
    let server = Server::start(1, 0, |mut stream| {
        let mut all = Vec::new();
        stream.read_to_end(&mut all).expect("until the other side's end");
        stream.write_all(&all).expect("sent");
    });
    let node = node(&server, TrafficPolicy::default());
    node.set_replica(1, false);
    let sent: Vec<u8> = (0..5_000_000_u32).map(|n| (n % 253) as u8).collect();
    let mut stream = node.connect();
    stream.write_all(&sent).expect("sent");
    stream.shutdown(Shutdown::Write).expect("our end");
    let mut back = Vec::new();
    stream.read_to_end(&mut back).expect("until its end");
    assert!(back == sent, "{} of {} bytes", back.len(), sent.len());
    wait_until(|| node.ingress.in_flight(replica_id(1)) == 0);
}

#[test]
fn a_tcp_connection_is_held_until_a_replica_is_ready() {
    let server = Server::start(1, 0, |mut stream| {
        stream.write_all(b"hello").expect("sent");
        let mut byte = [0];
        while stream.read(&mut byte).is_ok_and(|count| count > 0) {}
    });
    let node = node(&server, TrafficPolicy::default());
    let mut stream = node.connect();
    wait_until(|| node.ingress.demand().iter().any(|(_, demand)| demand.held >= 1));
    node.set_replica(1, false);
    assert_eq!(read_bytes(&mut stream, 5), b"hello");
    assert!(node.ingress.in_flight(replica_id(1)) >= 1);
    stream.shutdown(Shutdown::Write).expect("our end");
    assert_eq!(read_all(&mut stream), "");
}

#[test]
fn a_replica_is_a_backend_again_when_its_app_returns_to_the_routes() {
    let server = Server::start(1, 0, |mut stream| stream.write_all(b"hello").expect("sent"));
    let node = node(&server, TrafficPolicy::default());
    node.set_replica(1, false);
    node.ingress.update_routes(true, Vec::new(), &[]);
    node.ingress.update_routes(true, vec![RoutedApp { app: APP, ..RoutedApp::default() }], &[]);
    let is_backend = |(replica, _): &(_, u32)| *replica == replica_id(1);
    assert!(node.ingress.demand().iter().any(|(_, demand)| demand.in_flight.iter().any(is_backend)));
}

#[test]
fn a_connection_that_the_app_has_closed_is_no_request_and_still_carries_the_clients_bytes() {
    let (sender, received) = std::sync::mpsc::sync_channel(4);
    let server = Server::start(1, 0, move |mut stream| {
        stream.write_all(b"bye").expect("sent");
        stream.shutdown(Shutdown::Write).expect("its end");
        sender.send(read_all(&mut stream)).expect("the test waits");
    });
    let node = node(&server, TrafficPolicy::default());
    node.set_replica(1, false);
    let mut stream = node.connect();
    assert_eq!(read_all(&mut stream), "bye");
    stream.write_all(b"early ").expect("sent");
    wait_until(|| node.ingress.in_flight(replica_id(1)) == 0);
    stream.write_all(b"late").expect("sent");
    stream.shutdown(Shutdown::Write).expect("our end");
    // The node's own test of its port is a connection too.
    assert_eq!(received.iter().find(|all| !all.is_empty()).as_deref(), Some("early late"));
}

#[test]
fn the_first_byte_of_a_replica_is_its_answer() {
    let server = Server::start(1, 0, |mut stream| {
        if stream.read_exact(&mut [0; 4]).is_ok() {
            stream.write_all(b"pong").expect("sent");
            read_all(&mut stream);
        }
    });
    let node = node(&server, TrafficPolicy::default());
    node.set_replica(1, false);
    let mut stream = node.connect();
    wait_until(|| node.ingress.in_flight(replica_id(1)) >= 1);
    assert!(!node.ingress.has_answered(replica_id(1), 1));
    stream.write_all(b"ping").expect("sent");
    wait_until(|| node.ingress.has_answered(replica_id(1), 1));
    assert!(!node.ingress.has_answered(replica_id(1), 2), "another attempt");
}

/// The first thread accepts them all and passes most of them to threads that are still starting.
#[test]
fn connections_that_waited_for_a_new_ingress_find_their_route_in_every_thread() {
    const CONNECTIONS: u32 = 32;
    for _ in 0..50 {
        let listeners = open_listeners((Ipv4Addr::LOCALHOST, 0).into(), 1).expect("a free port");
        let address = listeners[0].local_addr().expect("bound");
        let connect = |_| TcpStream::connect_timeout(&address, TEST_TIMEOUT).expect("the kernel accepts it");
        let _waiting = Vec::from_iter((0..CONNECTIONS).map(connect));
        let config = IngressConfig { threads: 8, shared_ports: Vec::new(), ..IngressConfig::default() };
        let ingress = Ingress::start(&config, Arc::new(LoopbackDialer)).expect("an ingress starts");
        let route = IngressRoute { listen: address.port(), protocol: Protocol::Tcp, ..IngressRoute::default() };
        ingress.update_backends(APP, BackendUpdate { version: 1, full: true, ..BackendUpdate::default() });
        ingress.update_routes(true, vec![RoutedApp { app: APP, routes: vec![route], ..RoutedApp::default() }], &[]);
        ingress.listen(ListenerRole::Routes(address.port()), listeners);
        wait_until(|| ingress.demand().iter().any(|(_, demand)| demand.held == CONNECTIONS));
    }
}
