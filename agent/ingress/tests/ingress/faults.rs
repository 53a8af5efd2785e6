//! Faulty apps and clients.

use std::io::{Read, Write};
use std::time::Duration;

use bellows_agent_core::traffic::{IngressRoute, RoutedApp, TrafficPolicy};
use bellows_ingress::Timeouts;

use crate::support::{
    APP, Server, TEST_TIMEOUT, TestNode, close, free_port, hold_policy, read_all, read_header, replica_id,
};

/// Returns what a client receives when the replica sends these bytes.
fn answer_of(bytes: &'static [u8]) -> String {
    let server = Server::responds(1, bytes);
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let response = node.get("/");
    assert_eq!(node.ingress.in_flight(replica_id(1)), 0);
    response
}

#[test]
fn invalid_responses_cause_502_with_the_reason() {
    let cases: [(&[u8], &str); 7] = [
        (b"", "it closed the connection before it responded"),
        (b"HTTP/1.1 200 O", "it closed the connection before it responded"),
        (b"\x16\x03\x01\x02garbage\r\n\r\n", "the header of its response is malformed"),
        (
            b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\nhello!",
            "two different Content-Length fields",
        ),
        (b"HTTP/1.1 200 OK\r\nContent-Length: five\r\n\r\nhello", "its Content-Length is not a number"),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nhello", "its chunked encoding is malformed"),
        (b"HTTP/1.1 101 Switching Protocols\r\n\r\n", "it switched the protocol without being asked"),
    ];
    for (bytes, what) in cases {
        let response = answer_of(bytes);
        assert!(response.starts_with("HTTP/1.1 502 Bad Gateway\r\n") && response.contains(what), "{what}: {response}");
    }
}

#[test]
fn a_body_above_the_limit_causes_413() {
    let server = Server::start(1, 0, |mut stream| {
        read_header(&mut stream);
        let mut all = Vec::new();
        stream.read_to_end(&mut all).expect("until it is given up");
        assert!(all.len() < 1_000, "{} bytes came", all.len());
    });
    let mut node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_max_body(500);
    node.set_replica(1, false);
    let response = node.send_raw(b"POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 501\r\n\r\nbeginning");
    assert!(
        response.starts_with("HTTP/1.1 413 Content Too Large\r\n") && response.ends_with("limit of this route\n"),
        "{response}"
    );
    let mut stream = node.connect();
    stream.write_all(b"POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n").expect("sent");
    for _ in 0..20 {
        if stream.write_all(format!("64\r\n{}\r\n", "x".repeat(100)).as_bytes()).is_err() {
            break;
        }
    }
    let response = read_all(&mut stream);
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
}

#[test]
fn a_port_of_another_process_is_an_error() {
    let address = |port| std::net::SocketAddr::from(([127, 0, 0, 1], port));
    let node = TestNode::new(free_port(), TrafficPolicy::default()); // its threads share the port with SO_REUSEPORT
    let error = bellows_ingress::open_listeners(address(node.port), 1).expect_err("the port is taken");
    assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse);
    bellows_ingress::open_listeners(address(free_port()), 1).expect("a free one");
}

#[test]
fn headers_above_the_limit_are_rejected_in_both_directions() {
    let server = Server::start(1, 0, |mut stream| {
        read_header(&mut stream);
        let line = format!("X-{}: y\r\n", "x".repeat(1000));
        stream.write_all(b"HTTP/1.1 200 OK\r\n").expect("sent");
        while stream.write_all(line.as_bytes()).is_ok() {}
    });
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let response = node.get("/");
    assert!(response.starts_with("HTTP/1.1 502") && response.contains("too large"), "{response}");
    let long = format!("GET / HTTP/1.1\r\nHost: h\r\nX: {}\r\n\r\n", "x".repeat(40_000));
    assert!(node.send_raw(long.as_bytes()).starts_with("HTTP/1.1 431 "));
    let many = format!("GET / HTTP/1.1\r\nHost: h\r\n{}\r\n", "X: y\r\n".repeat(200));
    assert!(node.send_raw(many.as_bytes()).starts_with("HTTP/1.1 431 "));
}

#[test]
fn an_incomplete_response_never_looks_complete() {
    let cases: [(&[u8], &str); 2] = [
        (b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhello", "hello"),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n", "5\r\nhello\r\n"),
    ];
    for (bytes, end) in cases {
        let response = answer_of(bytes);
        assert!(response.starts_with("HTTP/1.1 200 OK\r\n") && response.ends_with(end), "{response}");
    }
}

#[test]
fn a_response_before_the_end_of_the_body_is_forwarded() {
    let server = Server::responds(1, b"HTTP/1.1 413 Too Large\r\nContent-Length: 2\r\n\r\nno");
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let mut stream = node.connect();
    stream.write_all(b"POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 1000000\r\n\r\nbeginning").expect("sent");
    let response = read_all(&mut stream);
    assert!(response.starts_with("HTTP/1.1 413 Too Large\r\n") && response.contains("Connection: close"), "{response}");
    assert!(response.ends_with("\r\n\r\nno"), "{response}");
}

#[test]
fn slow_replicas_slow_clients_and_idle_connections_time_out() {
    let server = Server::start(1, 0, |mut stream| {
        read_header(&mut stream);
        read_header(&mut stream); // until the ingress closes the connection
    });
    let short = Duration::from_millis(300);
    let node = TestNode::with_timeouts(
        server.port,
        TrafficPolicy::default(),
        Timeouts { request_header: short, keep_alive: short, response: short },
    );
    node.set_replica(1, false);
    let response = node.get("/");
    assert!(
        response.starts_with("HTTP/1.1 504 Gateway Timeout\r\n") && response.contains("did not respond in time"),
        "{response}"
    );
    assert_eq!(node.ingress.in_flight(replica_id(1)), 0);
    let mut slow = node.connect();
    slow.write_all(b"GET / HTTP/1.1\r\nHo").expect("sent");
    assert!(read_all(&mut slow).starts_with("HTTP/1.1 408 "));
    assert_eq!(read_all(&mut node.connect()), "");
    let mut body = node.connect();
    body.write_all(b"POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 5\r\n\r\nhe").expect("sent");
    assert!(read_all(&mut body).starts_with("HTTP/1.1 408 "));
}

#[test]
fn requests_avoid_an_unreachable_replica() {
    let server = Server::echo(2);
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false); // nothing listens on 127.0.0.1
    node.set_replica(2, false);
    for _ in 0..10 {
        assert!(node.get("/").starts_with("HTTP/1.1 200"));
    }
}

#[test]
fn a_replica_that_never_listens_causes_503_with_the_reason() {
    let node = TestNode::new(free_port(), hold_policy(10, 200));
    node.set_replica(1, false);
    let response = node.get("/");
    assert!(
        response.starts_with("HTTP/1.1 503 ") && response.contains("no replica accepted the request within"),
        "{response}"
    );
}

#[test]
fn a_reused_connection_that_the_app_closed_loses_no_request() {
    let (closed, seen) = std::sync::mpsc::sync_channel(1);
    let server = Server::start(1, 0, move |mut stream| {
        if !read_header(&mut stream).is_empty() {
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").expect("sent");
            close(stream); // without `Connection: close`
            closed.send(()).expect("sent");
        }
    });
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let mut stream = node.connect();
    for _ in 0..200 {
        stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
        let answer = read_header(&mut stream);
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        seen.recv().expect("it has closed"); // the ingress may or may not have noticed
    }
}

#[test]
fn an_unknown_host_causes_404() {
    let node = TestNode::new(free_port(), TrafficPolicy::default());
    let route = IngressRoute { listen: node.port, host: "only.example".to_owned(), port: 1, ..IngressRoute::default() };
    let app = RoutedApp { app: APP, name: "web".to_owned(), routes: vec![route], ..RoutedApp::default() };
    node.ingress.update_routes(true, vec![app], &[]);
    let until = std::time::Instant::now() + TEST_TIMEOUT;
    loop {
        // Each thread applies the new routes on its own. Until then the request is held.
        let mut stream = node.connect();
        stream.write_all(b"GET /x?y HTTP/1.1\r\nHost: other.example\r\nConnection: close\r\n\r\n").expect("sent");
        stream.set_read_timeout(Some(Duration::from_millis(200))).expect("a read timeout");
        let mut response = String::new();
        if stream.read_to_string(&mut response).is_ok() && response.starts_with("HTTP/1.1 404 Not Found\r\n") {
            assert!(
                response.ends_with("no app has a route for host \"other.example\" and path \"/x\" on this port\n"),
                "{response}"
            );
            return;
        }
        assert!(std::time::Instant::now() < until, "{response}");
    }
}
