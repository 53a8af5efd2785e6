//! Valid HTTP/1.1.

use std::io::{Read, Write};
use std::net::Shutdown;

use bellows_agent_core::traffic::{BackendUpdate, TrafficPolicy};

use crate::support::{APP, Server, TestNode, free_port, hold_policy, read_all, read_bytes, read_header, replica_id};

#[test]
fn forwarded_fields_are_added_and_connection_fields_removed() {
    let server = Server::echo(1);
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let response = node.send_raw(
        b"GET /x?y HTTP/1.1\r\nhost: A.example\r\nConnection: close, x-mine\r\nX-Mine: 1\r\nX-Forwarded-For: 9.9.9.9\r\nX-Forwarded-Proto: https\r\n\
          Keep-Alive: 5\r\nTE: trailers\r\nAccept: */*\r\n\r\n",
    );
    let (answer, seen) = response.split_once("\r\n\r\n").expect("a response with a body");
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    assert!(answer.contains("X-App: yes") && answer.contains("Connection: close"), "{answer}");
    assert_eq!(
        seen,
        "GET /x?y HTTP/1.1\r\nHost: A.example\r\nAccept: */*\r\nX-Forwarded-For: 9.9.9.9, 127.0.0.1\r\nX-Forwarded-Proto: http\r\n\
         X-Forwarded-Host: A.example\r\nForwarded: for=127.0.0.1;proto=http;host=\"A.example\"\r\n\r\n"
    );
}

#[test]
fn one_connection_serves_pipelined_requests() {
    let server = Server::echo(1);
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let mut stream = node.connect();
    let one = "GET /a HTTP/1.1\r\nHost: h\r\n\r\n";
    stream.write_all(one.repeat(3).as_bytes()).expect("sent");
    for _ in 0..3 {
        let answer = read_header(&mut stream);
        assert!(answer.starts_with("HTTP/1.1 200") && !answer.contains("Connection"), "{answer}");
        read_header(&mut stream);
    }
    assert_eq!(node.ingress.connections(replica_id(1)), 1, "all requests used one connection");
    stream.write_all(b"GET /b HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").expect("sent");
    assert!(read_all(&mut stream).contains("GET /b HTTP/1.1"));
}

/// A readiness event for bytes that were already read must not close the connection.
#[test]
fn connections_are_reused_after_responses_in_several_parts() {
    let server = Server::start(1, 0, |mut stream| {
        stream.set_nodelay(true).expect("an option of every socket");
        while !read_header(&mut stream).is_empty() {
            for piece in ["HTTP/1.1 200 OK\r\nContent-Length: 4\r\n", "\r\nab", "cd"] {
                stream.write_all(piece.as_bytes()).expect("sent");
            }
        }
    });
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let mut stream = node.connect();
    for _ in 0..300 {
        stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
        read_header(&mut stream);
        assert_eq!(read_bytes(&mut stream, 4), b"abcd");
    }
    assert_eq!(node.ingress.connections(replica_id(1)), 1, "all requests used one connection");
}

#[test]
fn sized_and_chunked_bodies_are_forwarded_both_ways() {
    let size = 3 << 20;
    let server = Server::start(1, 0, move |mut stream| {
        let request = read_header(&mut stream);
        let body = if request.contains("Transfer-Encoding: chunked") {
            let mut all = Vec::new();
            while !all.ends_with(b"\r\n0\r\nx-end: 1\r\n\r\n") {
                let mut some = [0; 4096];
                let count = stream.read(&mut some).expect("more of the body");
                all.extend_from_slice(&some[..count]);
            }
            all
        } else {
            read_bytes(&mut stream, size)
        };
        let encoding = if request.contains("chunked") {
            "Transfer-Encoding: chunked".to_owned()
        } else {
            format!("Content-Length: {size}")
        };
        stream.write_all(format!("HTTP/1.1 200 OK\r\n{encoding}\r\n\r\n").as_bytes()).expect("answered");
        stream.write_all(&body).expect("answered");
    });
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let body: Vec<u8> = (0..size).map(|n| (n % 251) as u8).collect();
    for chunked in [false, true] {
        let (field, sent) = if chunked {
            let mut sent = format!("{size:x}\r\n").into_bytes();
            sent.extend_from_slice(&body);
            sent.extend_from_slice(b"\r\n0\r\nx-end: 1\r\n\r\n");
            ("Transfer-Encoding: chunked".to_owned(), sent)
        } else {
            (format!("Content-Length: {size}"), body.clone())
        };
        let mut stream = node.connect();
        let mut writer = stream.try_clone().expect("a second handle");
        let expected = sent.clone();
        let send = std::thread::spawn(move || {
            writer.write_all(format!("POST / HTTP/1.1\r\nHost: h\r\n{field}\r\n\r\n").as_bytes()).expect("sent");
            writer.write_all(&sent).expect("sent");
        });
        let answer = read_header(&mut stream);
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        assert!(read_bytes(&mut stream, expected.len()) == expected, "what came back is what was sent");
        send.join().expect("all was sent");
    }
}

#[test]
fn a_response_to_head_has_a_length_and_no_body() {
    let server = Server::start(1, 0, |mut stream| {
        while !read_header(&mut stream).is_empty() {
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n").expect("answered");
        }
    });
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let mut stream = node.connect();
    for _ in 0..2 {
        stream.write_all(b"HEAD / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
        assert!(read_header(&mut stream).contains("Content-Length: 5"));
    }
}

#[test]
fn interim_responses_are_forwarded() {
    let server = Server::start(1, 0, |mut stream| {
        assert!(read_header(&mut stream).contains("Expect: 100-continue"));
        stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").expect("sent");
        let body = read_bytes(&mut stream, 4);
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n").expect("sent");
        stream.write_all(&body).expect("sent");
    });
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let mut stream = node.connect();
    stream.write_all(b"POST / HTTP/1.1\r\nHost: h\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n").expect("sent");
    assert_eq!(read_header(&mut stream), "HTTP/1.1 100 Continue\r\n\r\n");
    stream.write_all(b"abcd").expect("sent");
    assert!(read_header(&mut stream).starts_with("HTTP/1.1 200"));
    assert_eq!(read_bytes(&mut stream, 4), b"abcd");
}

#[test]
fn an_upgraded_connection_is_tunnelled_and_counts_until_it_ends() {
    let server = Server::start(1, 0, |mut stream| {
        let request = read_header(&mut stream);
        assert!(request.contains("Connection: Upgrade\r\nUpgrade: websocket"), "{request}");
        stream
            .write_all(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nhello")
            .expect("sent");
        let mut all = Vec::new();
        stream.read_to_end(&mut all).expect("until the other side's end");
        stream.write_all(&all).expect("sent");
    });
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let mut stream = node.connect();
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: h\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nfirst")
        .expect("sent");
    let answer = read_header(&mut stream);
    assert!(answer.starts_with("HTTP/1.1 101") && answer.contains("Upgrade: websocket"), "{answer}");
    assert_eq!(read_bytes(&mut stream, 5), b"hello");
    assert_eq!(node.ingress.in_flight(replica_id(1)), 1);
    node.set_replica(1, true);
    stream.write_all(b" second").expect("sent");
    stream.shutdown(Shutdown::Write).expect("our end");
    assert_eq!(read_all(&mut stream), "first second", "a parked replica completes its requests");
    wait_until(|| node.ingress.in_flight(replica_id(1)) == 0);
}

#[test]
fn a_request_is_held_until_a_replica_is_ready() {
    let server = Server::echo(1);
    let node = TestNode::new(server.port, TrafficPolicy::default());
    let mut stream = node.connect();
    stream.write_all(b"GET /held HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").expect("sent");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let demand = node.ingress.demand_for(&runtime.block_on(node.ingress.demand_changes()));
    assert_eq!((demand[0].1.held, demand[0].1.arrivals), (1, 1));
    node.set_replica(1, false);
    assert!(read_all(&mut stream).contains("GET /held"));
}

#[test]
fn a_held_request_leaves_the_queue_when_its_client_disconnects() {
    let node = TestNode::new(free_port(), TrafficPolicy::default());
    let stream = node.connect();
    (&stream).write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
    wait_until(|| node.ingress.demand().iter().any(|(_, demand)| demand.held == 1));
    // Resets the connection. A normal end could come from a client that still waits for the response.
    socket2::SockRef::from(&stream).set_linger(Some(std::time::Duration::ZERO)).expect("set");
    drop(stream);
    wait_until(|| node.ingress.demand().iter().all(|(_, demand)| demand.held == 0));
}

#[test]
fn a_client_that_gives_up_leaves_the_queue_and_one_that_has_only_finished_sending_stays() {
    let server = Server::echo(1);
    let node = TestNode::new(server.port, TrafficPolicy::default());
    let held = |count| wait_until(|| node.ingress.demand().iter().any(|(_, demand)| demand.held == count));
    let mut patient = node.connect();
    patient.write_all(b"GET /patient HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
    patient.shutdown(std::net::Shutdown::Write).expect("it is connected");
    let mut impatient = node.connect();
    impatient.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
    held(2);
    impatient.set_read_timeout(Some(std::time::Duration::from_millis(500))).expect("set");
    assert!(std::io::Read::read(&mut impatient, &mut [0]).is_err());
    drop(impatient);
    held(1);
    node.set_replica(1, false);
    assert!(read_all(&mut patient).contains("GET /patient"));
}

#[test]
fn a_full_queue_causes_503_with_the_reason_and_retry_after() {
    let node = TestNode::new(free_port(), hold_policy(1, 300));
    let mut first = node.connect();
    first.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
    wait_until(|| node.ingress.demand().iter().any(|(_, demand)| demand.held == 1));
    let response = node.get("/");
    assert!(
        response.starts_with("HTTP/1.1 503 Service Unavailable\r\n") && response.contains("Retry-After: 1\r\n"),
        "{response}"
    );
    assert!(response.ends_with("the app's request queue is full (1 requests)\n"), "{response}");
    let response = read_all(&mut first);
    assert!(
        response.contains("Retry-After: 5\r\n") && response.contains("no replica accepted the request within"),
        "{response}"
    );
    assert!(response.ends_with("the app has no ready replica\n"), "{response}");
    let reported = async {
        loop {
            let demand = node.ingress.demand_for(&node.ingress.demand_changes().await);
            if let Some((_, demand)) = demand.into_iter().find(|(_, demand)| demand.held == 0) {
                return demand.refused;
            }
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let reported = runtime.block_on(async { tokio::time::timeout(crate::support::TEST_TIMEOUT, reported).await });
    let refused = reported.expect("the end of the wait is reported");
    assert!(refused.count == 2 && refused.why.ends_with("the app has no ready replica"), "{refused:?}");
}

#[test]
fn a_new_policy_applies_to_held_requests() {
    let node = TestNode::new(free_port(), TrafficPolicy::default());
    let mut stream = node.connect();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
    wait_until(|| node.ingress.demand().iter().any(|(_, demand)| demand.held == 1));
    let wait_reason = "its image is on its way".to_owned();
    node.ingress.update_backends(
        APP,
        BackendUpdate { version: 2, policy: hold_policy(1, 2_000), wait_reason, ..BackendUpdate::default() },
    );
    let response = read_all(&mut stream);
    assert!(response.contains("no replica accepted the request within 2"), "{response}");
    let refused = &node.ingress.demand()[0].1.refused;
    assert!(refused.why.ends_with("; its image is on its way"), "{refused:?}");
}

#[test]
fn a_replica_at_its_limit_gets_the_next_request_when_one_ends() {
    let (started, seen) = std::sync::mpsc::sync_channel(10);
    let (release, released) = std::sync::mpsc::sync_channel::<()>(10);
    let released = std::sync::Mutex::new(released);
    let server = Server::start(1, 0, move |mut stream| {
        while !read_header(&mut stream).is_empty() {
            started.send(()).expect("sent");
            released.lock().expect("not poisoned").recv().expect("released");
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").expect("sent");
        }
    });
    let node = TestNode::new(server.port, TrafficPolicy { limit: Some(1), ..TrafficPolicy::default() });
    node.set_replica(1, false);
    let fetch = || {
        let mut stream = node.connect();
        stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").expect("sent");
        stream
    };
    let (mut first, mut second) = (fetch(), fetch());
    seen.recv().expect("one is in the app");
    wait_until(|| node.ingress.demand().iter().any(|(_, demand)| demand.held == 1));
    assert!(seen.try_recv().is_err(), "the second is not");
    release.send(()).expect("sent");
    release.send(()).expect("sent");
    assert!(read_all(&mut first).starts_with("HTTP/1.1 200"));
    assert!(read_all(&mut second).starts_with("HTTP/1.1 200"));
}

#[test]
fn idle_connections_to_a_parked_replica_are_closed() {
    let server = Server::echo(1);
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    node.get("/");
    node.set_replica(1, true);
    wait_until(|| node.ingress.connections(replica_id(1)) == 0);
    assert_eq!(node.ingress.in_flight(replica_id(1)), 0);
}

/// Polls until the condition holds.
pub fn wait_until(so: impl Fn() -> bool) {
    let until = std::time::Instant::now() + crate::support::TEST_TIMEOUT;
    while !so() {
        assert!(std::time::Instant::now() < until, "the condition did not become true");
        std::thread::yield_now();
    }
}
