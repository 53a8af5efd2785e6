//! `max_body` counts the content of a body, however it is framed.

use std::io::{Read, Write};

use bellows_agent_core::traffic::TrafficPolicy;
use bytes::Bytes;
use http::Request;

use crate::http1::wait_until;
use crate::http2::{dial, run};
use crate::support::{Server, TestNode, close, read_header};

const LIMIT: usize = 100;

/// Its app responds after the last chunk, and closes the connection without announcing it.
fn limited_node() -> TestNode {
    let server = Server::start(1, 0, |mut stream| {
        read_header(&mut stream);
        let mut body = Vec::new();
        let mut byte = [0];
        while !body.ends_with(b"\r\n0\r\n\r\n") {
            let Ok(1) = stream.read(&mut byte) else { return };
            body.push(byte[0]);
        }
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").expect("sent");
        close(stream);
    });
    let mut node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_max_body(LIMIT as u64);
    node.set_replica(1, false);
    node
}

fn chunked(count: usize) -> String {
    format!(
        "POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n{}0\r\n\r\n",
        "1;a=b\r\nx\r\n".repeat(count)
    )
}

/// The ingress often learns of the app's close only after it has sent a request, and then sends it again.
#[test]
fn chunk_headers_do_not_count_and_neither_does_a_retry() {
    let node = limited_node();
    wait_until(|| {
        let mut stream = node.connect();
        for _ in 0..50 {
            stream.write_all(chunked(LIMIT).as_bytes()).expect("sent");
            let response = read_header(&mut stream);
            assert!(!response.starts_with("HTTP/1.1 4"), "{response}");
            if !response.starts_with("HTTP/1.1 200 ") {
                return false; // the request had reached the app's kernel before the close
            }
        }
        stream.write_all(chunked(LIMIT + 1).as_bytes()).expect("sent");
        read_header(&mut stream).starts_with("HTTP/1.1 413 ")
    });
}

#[test]
fn small_data_frames_count_with_their_content() {
    let node = limited_node();
    let status = |count: usize| {
        run(async {
            let mut link = dial(&node).await.ready().await.expect("ready");
            let request = Request::post("http://h/").body(()).expect("a request");
            let (response, mut stream) = link.send_request(request, false).expect("sent");
            (1..=count).for_each(|number| stream.send_data(Bytes::from_static(b"x"), number == count).expect("sent"));
            response.await.expect("a response").status().as_u16()
        })
    };
    assert_eq!(status(LIMIT + 1), 413);
    assert_eq!(status(LIMIT), 200);
}
