//! Sticky sessions, the results of requests, and clients that leave.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use bellows_agent_core::traffic::TrafficPolicy;
use bellows_types::app::Sticky;
use bellows_types::outcomes::OutcomeCounts;

use crate::http1::wait_until;
use crate::support::{Server, TEST_TIMEOUT, TestNode, close, read_all, read_header};

const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: h\r\n\r\n";

/// Returns a node with three replicas that each answer with their number.
fn sticky_node(sticky: Sticky) -> TestNode {
    let start = |n: u8, port| {
        Server::start(n, port, move |mut stream| {
            read_header(&mut stream);
            write!(stream, "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 1\r\n\r\n{n}").expect("sent");
        })
    };
    let port = crate::support::free_port();
    let mut node = TestNode::new(port, TrafficPolicy::default());
    for n in 1..=3 {
        start(n, port);
        node.set_replica(n.into(), false);
    }
    node.set_sticky(sticky);
    node
}

fn get_with(node: &TestNode, field: &str) -> String {
    node.send_raw(format!("GET / HTTP/1.1\r\nHost: h\r\n{field}\r\nConnection: close\r\n\r\n").as_bytes())
}

#[test]
fn a_cookie_keeps_a_client_on_its_replica_until_that_is_parked() {
    let node = sticky_node(Sticky::Cookie(None));
    let first = get_with(&node, "Cookie: bellows-web=invalid");
    let cookie = first.lines().find_map(|line| line.strip_prefix("Set-Cookie: ")).expect("a cookie is set");
    let (cookie, attributes) = cookie.split_once("; ").expect("it has attributes");
    assert_eq!(attributes, "Path=/; HttpOnly; SameSite=Lax");
    let field = format!("Cookie: theme=dark\r\nCookie: a=b; {cookie}");
    for _ in 0..5 {
        let next = get_with(&node, &field);
        assert!(next.ends_with('1') && first.ends_with('1') && !next.contains("Set-Cookie"), "{next}");
    }
    node.set_replica(1, true);
    let moved = get_with(&node, &field);
    assert!(!moved.ends_with('1') && moved.contains("Set-Cookie: bellows-web="), "{moved}");
}

#[test]
fn a_header_field_chooses_the_replica() {
    let node = sticky_node(Sticky::Header("X-User".to_owned()));
    let replica_of = |user: u32| get_with(&node, &format!("x-user: {user}")).pop();
    let replicas: Vec<_> = (0..20).map(replica_of).collect();
    assert_eq!((0..20).map(replica_of).collect::<Vec<_>>(), replicas);
    assert!(['1', '2', '3'].iter().all(|replica| replicas.contains(&Some(*replica))), "{replicas:?}");
}

#[test]
fn server_errors_and_broken_responses_count_as_failures() {
    let cases: [(&[u8], u64); 4] = [
        (b"HTTP/1.1 404 X\r\nContent-Length: 0\r\n\r\n", 0),
        (b"HTTP/1.1 500 X\r\nContent-Length: 0\r\n\r\n", 1),
        (b"HTTP/1.1 200 X\r\nContent-Length: 9\r\n\r\nshort", 1),
        (b"", 1),
    ];
    for (response, failed) in cases {
        let node = TestNode::new(Server::responds(1, response).port, TrafficPolicy::default());
        node.set_replica(1, false);
        node.get("/");
        let mut counts = OutcomeCounts::default();
        node.ingress.demand().iter().flat_map(|(_, demand)| &demand.outcomes).for_each(|one| counts.add(one.counts));
        assert_eq!((counts.requests, counts.failed), (1, failed), "{}", String::from_utf8_lossy(response));
    }
}

/// Returns a node with `limit: 1`, and the connections of its replica, each after its request.
fn node_with_slow_replica() -> (TestNode, mpsc::Receiver<TcpStream>) {
    let (sender, connections) = mpsc::sync_channel(2);
    let sender = Mutex::new(sender);
    let server = Server::start(1, 0, move |mut stream| {
        read_header(&mut stream);
        stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("a read timeout");
        sender.lock().expect("not poisoned").send(stream).expect("the test waits");
    });
    let node = TestNode::new(server.port, TrafficPolicy { limit: Some(1), ..TrafficPolicy::default() });
    node.set_replica(1, false);
    (node, connections)
}

/// Waits for a response that does not come, as a client does before it gives up.
fn wait_in_vain(stream: &mut TcpStream) {
    stream.set_read_timeout(Some(Duration::from_millis(600))).expect("a read timeout");
    assert!(stream.read(&mut [0]).is_err(), "nothing arrives, not even the end");
}

#[test]
fn a_replica_learns_that_its_client_left_and_keeps_its_place_until_it_closes() {
    for resets in [false, true] {
        let (node, connections) = node_with_slow_replica();
        let mut client = node.connect();
        client.write_all(REQUEST).expect("sent");
        let mut at_replica = connections.recv_timeout(TEST_TIMEOUT).expect("the request arrives");
        wait_in_vain(&mut client);
        if resets {
            socket2::SockRef::from(&client).set_linger(Some(Duration::ZERO)).expect("set");
            drop(client);
        } else {
            close(client);
        }
        assert_eq!(read_all(&mut at_replica), "");

        let mut next = node.connect();
        next.write_all(REQUEST).expect("sent");
        wait_until(|| node.ingress.demand().iter().any(|(_, demand)| demand.held == 1));
        close(at_replica);
        connections.recv_timeout(TEST_TIMEOUT).expect("the next request arrives");
    }
}

#[test]
fn a_half_close_right_after_the_request_is_not_passed_on() {
    let (node, connections) = node_with_slow_replica();
    let mut client = node.connect();
    client.write_all(REQUEST).expect("sent");
    client.shutdown(Shutdown::Write).expect("it is connected");
    let mut at_replica = connections.recv_timeout(TEST_TIMEOUT).expect("the request arrives");
    wait_in_vain(&mut at_replica);
    at_replica.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").expect("sent");
    assert!(read_all(&mut client).ends_with("ok"));
}
