//! Requests that wake standby replicas. The tests play the agent.

use std::io::Write;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bellows_agent_core::traffic::{
    BackendUpdate, Demand, FallbackReplica, FallbackRoute, Owner, Protocol, RoutedReplica, TrafficPolicy,
};
use bellows_ingress::IngressConfig;

use crate::http1::wait_until;
use crate::links::{nodes, pair};
use crate::support::{APP, Server, TestNode, read_all, read_bytes, read_header, replica_id};

const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

/// Returns a server with persistent connections, and the number of requests that it has received.
fn counting_server() -> (Server, Arc<AtomicU32>) {
    let requests = Arc::<AtomicU32>::default();
    let count = requests.clone();
    let server = Server::start(1, 0, move |mut stream| {
        while !read_header(&mut stream).is_empty() {
            count.fetch_add(1, Ordering::SeqCst);
            stream.write_all(OK).expect("sent");
        }
    });
    (server, requests)
}

fn send(mut stream: TcpStream) -> TcpStream {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
    stream
}

fn assert_answered(stream: &mut TcpStream) {
    let header = read_header(stream);
    assert!(header.starts_with("HTTP/1.1 200"), "{header}");
}

fn demand(node: &TestNode) -> Demand {
    node.ingress.demand_for(&[APP]).pop().expect("the app is known").1
}

/// Wakes a replica once a request is counted in it.
fn wake(node: &TestNode, n: u64) {
    wait_until(|| demand(node).in_flight.contains(&(replica_id(n), 1)));
    assert_eq!(node.ingress.connections(replica_id(n)), 0);
    node.set_replica(n, false);
}

#[test]
fn a_request_wakes_a_local_replica_and_the_wake_time_is_reported() {
    let (server, _) = counting_server();
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_standby(1);
    let mut stream = send(node.connect());
    wake(&node, 1);
    assert_answered(&mut stream);
    assert_eq!(demand(&node).wake_times.len(), 1);
    node.set_standby(1);
    assert_eq!(demand(&node).wake_times, []);
}

#[test]
fn the_first_request_in_a_standby_replica_is_reported_without_the_batch_delay() {
    let (server, _) = counting_server();
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_standby(1);
    let _stream = send(node.connect());
    // The runtime is entered but never runs, so the timer of a batch cannot expire.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    let _entered = runtime.enter();
    let changes = std::cell::RefCell::new(Box::pin(node.ingress.demand_changes()));
    let poll = || changes.borrow_mut().as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
    wait_until(|| poll().is_ready());
}

#[test]
fn a_request_without_a_wake_is_held_and_uses_no_idle_connection() {
    let (server, requests) = counting_server();
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let mut stream = send(node.connect());
    assert_answered(&mut stream);
    wait_until(|| node.ingress.in_flight(replica_id(1)) == 0);
    node.set_standby(1);
    let mut stream = send(stream);
    wait_until(|| demand(&node).held == 1);
    assert_eq!(requests.load(Ordering::SeqCst), 1);
    wake(&node, 1); // the retry is counted again, so a restarted agent sees it
    assert_answered(&mut stream);
}

#[test]
fn a_request_is_served_after_its_wake_has_waited_for_memory() {
    let (server, requests) = counting_server();
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_standby(1);
    let mut stream = send(node.connect());
    wait_until(|| node.ingress.in_flight(replica_id(1)) == 1);
    node.set_replica(1, true);
    wait_until(|| demand(&node).held == 1);
    assert_eq!(requests.load(Ordering::SeqCst), 0);
    node.set_replica(1, false);
    assert_answered(&mut stream);
}

#[test]
fn a_request_of_another_node_wakes_a_replica() {
    for is_known_as_standby in [true, false] {
        let (server, _) = counting_server();
        let (entry, owner, address) = pair(server.port, TrafficPolicy::default(), Protocol::Http, nodes());
        owner.set_standby(1);
        let replicas = vec![RoutedReplica {
            replica: replica_id(1),
            owner: Owner::Remote(address.to_string()),
            ready: true,
            parked: is_known_as_standby,
            standby: is_known_as_standby,
            ..RoutedReplica::default()
        }];
        entry.ingress.update_backends(APP, BackendUpdate { full: true, replicas, ..BackendUpdate::default() });
        let mut stream = send(entry.connect());
        wake(&owner, 1);
        assert_answered(&mut stream);
        wait_until(|| demand(&owner).wake_times.len() == 1);
    }
}

#[test]
fn a_request_wakes_a_replica_of_the_fallback_route_also_after_a_timeout() {
    let (server, requests) = counting_server();
    let (entry, owner, address) = pair(server.port, TrafficPolicy::default(), Protocol::Http, nodes());
    owner.set_standby(1);
    let replica =
        FallbackReplica { id: replica_id(1), owner: address.to_string(), standby: true, ..FallbackReplica::default() };
    entry.use_fallback(FallbackRoute { replicas: vec![replica], ..FallbackRoute::default() });
    let mut stream = send(entry.connect());
    wait_until(|| demand(&entry).held == 1);
    assert_eq!(requests.load(Ordering::SeqCst), 0);
    wake(&owner, 1);
    assert_answered(&mut stream);
}

#[test]
fn a_tcp_connection_wakes_a_replica() {
    let server = Server::responds(1, b"awake");
    let node = TestNode::with_config(server.port, TrafficPolicy::default(), Protocol::Tcp, IngressConfig::default());
    node.set_standby(1);
    let mut stream = send(node.connect());
    wake(&node, 1);
    assert_eq!(read_all(&mut stream), "awake");
    assert_eq!(demand(&node).wake_times.len(), 1);
}

#[test]
fn a_request_beyond_the_limit_wakes_a_second_replica() {
    let first = Server::start(1, 0, |mut stream| {
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n1").expect("sent");
        read_all(&mut stream);
    });
    let _second = Server::start(2, first.port, |mut stream| {
        read_header(&mut stream);
        stream.write_all(OK).expect("sent");
    });
    let node = TestNode::new(first.port, TrafficPolicy { limit: Some(1), ..TrafficPolicy::default() });
    node.set_standby(1);
    node.set_standby(2);
    let mut unfinished = send(node.connect());
    wake(&node, 1);
    assert_answered(&mut unfinished);
    assert_eq!(read_bytes(&mut unfinished, 1), b"1");
    let mut stream = send(node.connect());
    wake(&node, 2);
    assert_answered(&mut stream);
}
