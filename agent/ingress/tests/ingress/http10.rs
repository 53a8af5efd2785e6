//! Clients of HTTP/1.0. Their apps see HTTP/1.1.

use std::io::{ErrorKind, Read, Write};

use bellows_agent_core::traffic::{Protocol, TrafficPolicy};

use crate::links::{nodes, pair};
use crate::support::{Server, TestNode, read_bytes, read_header};

const CHUNKED: &[u8] = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n3;a=b\r\nabc\r\n2\r\nde\r\n0\r\nx-sum: 1\r\n\r\n";

fn node(server: &Server) -> TestNode {
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    node
}

#[test]
fn the_app_is_asked_in_http11_with_a_host_and_without_expect() {
    let node = node(&Server::echo(1));
    for (fields, host) in [("Host: h\r\nExpect: 100-continue\r\n", "h"), ("", "localhost")] {
        let response = node.send_raw(format!("GET /a HTTP/1.0\r\n{fields}\r\n").as_bytes());
        let seen = format!("Connection: close\r\n\r\nGET /a HTTP/1.1\r\nHost: {host}\r\nX-Forwarded-For");
        assert!(response.contains(&seen), "{response}");
    }
}

#[test]
fn chunks_of_local_and_remote_replicas_are_removed() {
    let server = Server::responds(1, CHUNKED);
    let (entry, owner, address) = pair(server.port, TrafficPolicy::default(), Protocol::Http, nodes());
    entry.add_remote_replica(1, 2, TrafficPolicy::default(), address);
    for node in [&owner, &entry] {
        let response = node.send_raw(b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n");
        assert!(response.ends_with("Connection: close\r\n\r\nabcde") && !response.contains("Transfer-"), "{response}");
        let response = node.send_raw(b"HEAD / HTTP/1.0\r\n\r\n");
        assert!(response.ends_with("Connection: close\r\n\r\n") && !response.contains("Transfer-"), "{response}");
    }
}

#[test]
fn a_response_with_a_length_keeps_the_connection_if_the_client_asks() {
    let node = node(&Server::responds(1, b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok"));
    let mut stream = node.connect();
    for _ in 0..2 {
        stream.write_all(b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n").expect("sent");
        assert!(read_header(&mut stream).ends_with("Connection: keep-alive\r\n\r\n"));
        assert_eq!(read_bytes(&mut stream, 2), b"ok");
    }
}

#[test]
fn a_response_that_breaks_off_ends_with_a_reset() {
    let node = node(&Server::responds(1, b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n"));
    let mut stream = node.connect();
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").expect("sent");
    assert_eq!(stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset));
}

#[test]
fn the_connection_of_an_app_that_sends_chunks_in_http10_is_not_reused() {
    let server = Server::start(1, 0, |mut stream| {
        read_header(&mut stream);
        let response = b"HTTP/1.0 200 OK\r\nConnection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n";
        stream.write_all(response).expect("sent");
        read_header(&mut stream); // a second request gets no response
    });
    let node = node(&server);
    let mut stream = node.connect();
    for _ in 0..2 {
        stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
        assert!(read_header(&mut stream).starts_with("HTTP/1.1 200 "));
        assert_eq!(read_bytes(&mut stream, 5), b"0\r\n\r\n");
    }
}
