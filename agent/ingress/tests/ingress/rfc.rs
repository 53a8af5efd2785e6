//! Details of RFC 9110 and 9112 that clients, proxies and apps rely on.

use std::io::{Read, Write};
use std::time::Duration;

use bellows_agent_core::Millis;
use bellows_agent_core::traffic::{BackendUpdate, Protocol, RouteTimeouts, TrafficPolicy};
use bellows_ingress::{IngressConfig, Timeouts};

use crate::http1::wait_until;
use crate::support::{APP, Server, TestNode, free_port, hold_policy, read_all, read_bytes, read_header, replica_id};

fn echo_node() -> TestNode {
    let server = Server::echo(1);
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    node
}

#[test]
fn a_url_as_target_determines_host_and_path() {
    let node = echo_node();
    let cases = [
        ("GET http://b.example/p?q", "GET /p?q HTTP/1.1\r\nHost: b.example\r\n"),
        ("GET http://b.example", "GET / HTTP/1.1\r\nHost: b.example\r\n"),
        ("GET HTTP://b.example:8080?q", "GET /?q HTTP/1.1\r\nHost: b.example:8080\r\n"),
        ("GET https://[::1]:80/", "GET / HTTP/1.1\r\nHost: [::1]:80\r\n"),
        ("OPTIONS http://b.example", "OPTIONS * HTTP/1.1\r\nHost: b.example\r\n"),
        ("OPTIONS *", "OPTIONS * HTTP/1.1\r\nHost: a.example\r\n"),
    ];
    for (target, expected) in cases {
        let request = format!("{target} HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n\r\n");
        let response = node.send_raw(request.as_bytes());
        assert!(response.contains(expected), "{target}: {response}");
    }
}

#[test]
fn invalid_hosts_and_targets_are_rejected() {
    let node = echo_node();
    let targets = ["/a#b", "http://", "http:///a", "http://u@h/", "ftp://h/", "http://h:x/"];
    let hosts = ["a:1:2", "a:b", "[::1", "[::1]x", "[::g]", "a b", "a,b", "u@h"];
    let requests = targets.iter().map(|target| (*target, "h")).chain(hosts.iter().map(|host| ("/", *host)));
    for (target, host) in requests {
        let response = node.send_raw(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes());
        assert!(response.starts_with("HTTP/1.1 400 "), "{target} at {host}: {response}");
    }
    assert_eq!(node.ingress.in_flight(replica_id(1)), 0);
}

#[test]
fn all_addresses_of_earlier_proxies_are_forwarded_in_order() {
    let node = echo_node();
    let response = node.send_raw(
        b"GET / HTTP/1.1\r\nHost: h\r\nX-Forwarded-For: 192.0.2.1\r\nX-Forwarded-For: 192.0.2.2, 192.0.2.3\r\n\
          X-Forwarded-For:\r\nConnection: close\r\n\r\n",
    );
    assert!(response.contains("X-Forwarded-For: 192.0.2.1, 192.0.2.2, 192.0.2.3, 127.0.0.1\r\n"), "{response}");
    assert_eq!(response.matches("X-Forwarded-For").count(), 1);
}

#[test]
fn error_responses_have_a_date_and_no_body_for_head() {
    let node = TestNode::new(free_port(), hold_policy(10, 100));
    let cases =
        [("HEAD / HTTP/1.1\r\nHost: h", 503), ("HEAD / HTTP/1.1", 400), ("CONNECT h:1 HTTP/1.1\r\nHost: h", 405)];
    for (request, status) in cases {
        let response = node.send_raw(format!("{request}\r\n\r\n").as_bytes());
        let (header, body) = response.split_once("\r\n\r\n").expect("a response");
        assert!(header.starts_with(&format!("HTTP/1.1 {status} ")) && header.contains("\r\nDate: "), "{response}");
        assert_eq!(header.contains("\r\nAllow: GET, "), status == 405, "{response}");
        assert_eq!(body.is_empty(), request.starts_with("HEAD"), "{response}");
    }
}

#[test]
fn responses_get_a_date_and_lose_fields_that_their_status_forbids() {
    let server = Server::responds(
        1,
        b"HTTP/1.1 204 No Content\r\nServer : odd\r\nTransfer-Encoding: chunked\r\nContent-Length: 0\r\n\r\n",
    );
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let response = node.get("/");
    assert!(response.contains("\r\nDate: ") && response.contains("\r\nServer: odd\r\n"), "{response}");
    assert!(!response.contains("Transfer-Encoding") && !response.contains("Content-Length"), "{response}");
    let server = Server::responds(1, b"HTTP/1.1 200 OK\r\nDate: now\r\nContent-Length: 0\r\n\r\n");
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    assert_eq!(node.get("/").matches("Date: ").count(), 1);
}

#[test]
fn a_client_that_sends_its_whole_request_first_reads_an_early_response() {
    let server = Server::start(1, 0, |mut stream| {
        read_header(&mut stream);
        stream
            .write_all(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 2\r\nConnection: close\r\n\r\nno")
            .expect("sent");
        stream.shutdown(std::net::Shutdown::Write).expect("our end");
        read_all(&mut stream);
    });
    let mut node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let upload = |node: &TestNode| {
        let size = 5_000_000;
        let mut stream = node.connect();
        stream
            .write_all(format!("POST / HTTP/1.1\r\nHost: h\r\nContent-Length: {size}\r\n\r\n").as_bytes())
            .expect("sent");
        stream.write_all(&vec![0; size]).expect("the ingress reads all of it");
        read_header(&mut stream)
    };
    assert!(upload(&node).starts_with("HTTP/1.1 401 "));
    node.set_max_body(1_000);
    assert!(upload(&node).starts_with("HTTP/1.1 413 "));
}

#[test]
fn a_request_that_http2_cannot_express_is_rejected_at_once() {
    let config = IngressConfig::default();
    let node = TestNode::with_config(free_port(), TrafficPolicy::default(), Protocol::Http2, config);
    for target in ["/a<b", "/a`b"] {
        let response = node.send_raw(format!("GET {target} HTTP/1.1\r\nHost: h\r\n\r\n").as_bytes());
        assert!(response.starts_with("HTTP/1.1 400 "), "{target}: {response}");
    }
    assert!(node.ingress.demand().iter().all(|(_, demand)| demand.arrivals == 0));
}

#[test]
fn clients_do_not_see_the_private_reason_of_a_rejection() {
    let node = TestNode::new(free_port(), hold_policy(1, 100));
    let wait_reason = "its check printed a password".to_owned();
    let update = BackendUpdate { version: 2, policy: hold_policy(1, 100), wait_reason, ..BackendUpdate::default() };
    node.ingress.update_backends(APP, update);
    let response = node.get("/");
    assert!(response.starts_with("HTTP/1.1 503 ") && !response.contains("password"), "{response}");
    assert!(node.ingress.demand()[0].1.refused.why.contains("password"), "the app's owner sees it");
}

/// An app that sends the first event of a stream at once and the second one after 700 ms.
fn event_stream() -> Server {
    Server::start(1, 0, |mut stream| {
        read_header(&mut stream);
        stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\none\r\n").expect("sent");
        stream.set_read_timeout(Some(Duration::from_millis(700))).expect("a read timeout");
        if stream.read(&mut [0]).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock) {
            stream.write_all(b"3\r\ntwo\r\n0\r\n\r\n").expect("sent");
        }
    })
}

#[test]
fn a_stream_may_pause_for_longer_than_the_response_timeout() {
    let server = event_stream();
    let timeouts = Timeouts { response: Duration::from_millis(250), ..Timeouts::default() };
    let mut node = TestNode::with_timeouts(server.port, TrafficPolicy::default(), timeouts);
    node.set_replica(1, false);
    assert!(node.get("/").ends_with("3\r\none\r\n3\r\ntwo\r\n0\r\n\r\n"));
    node.set_timeouts(RouteTimeouts { idle: Some(Millis(250)), ..RouteTimeouts::default() });
    wait_until(|| node.get("/").ends_with("3\r\none\r\n"));
}

#[test]
fn a_route_limits_the_time_of_requests_and_idle_connections() {
    let server = Server::start(1, 0, |mut stream| {
        if read_header(&mut stream).starts_with("GET /slow") {
            return drop(read_header(&mut stream)); // until the ingress closes the connection
        }
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").expect("sent");
    });
    let mut node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let short = Some(Millis(300));
    node.set_timeouts(RouteTimeouts { request: short, keep_alive: short, idle: None });
    wait_until(|| {
        let mut stream = node.connect();
        stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
        read_header(&mut stream);
        read_bytes(&mut stream, 2);
        stream.set_read_timeout(Some(Duration::from_secs(5))).expect("a read timeout");
        stream.read(&mut [0]).is_ok_and(|count| count == 0)
    });
    assert!(node.get("/slow").starts_with("HTTP/1.1 504 "));
}

#[test]
fn all_ready_replicas_share_the_requests() {
    let first = Server::start(1, 0, |mut stream| respond_with(&mut stream, b"1"));
    let _others = [2, 3].map(|n| {
        let name: &'static [u8; 1] = if n == 2 { b"2" } else { b"3" };
        Server::start(n, first.port, move |mut stream| respond_with(&mut stream, name))
    });
    let node = TestNode::new(first.port, TrafficPolicy::default());
    (1..=3).for_each(|n| node.set_replica(n, false));
    let mut counts = [0; 3];
    for _ in 0..30 {
        let replica = node.get("/").bytes().last().expect("a body");
        counts[usize::from(replica - b'1')] += 1;
    }
    assert_eq!(counts, [10; 3]);
}

fn respond_with(stream: &mut std::net::TcpStream, body: &[u8; 1]) {
    while !read_header(stream).is_empty() {
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n").expect("sent");
        stream.write_all(body).expect("sent");
    }
}
