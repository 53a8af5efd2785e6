//! Shutdown: no new connections, open requests complete until the deadline.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use bellows_agent_core::traffic::TrafficPolicy;
use bytes::Bytes;
use http::{Request, Response};

use crate::http1::wait_until;
use crate::http2::{all, app, dial, run};
use crate::support::{Server, TEST_TIMEOUT, TestNode, read_all, read_bytes, read_header};

fn refused(node: &TestNode) -> bool {
    TcpStream::connect_timeout(&SocketAddr::from((Ipv4Addr::LOCALHOST, node.port)), TEST_TIMEOUT).is_err()
}

#[test]
fn a_shutdown_completes_open_requests_and_closes_their_connections() {
    let (started, seen) = mpsc::sync_channel(1);
    let (release, released) = mpsc::sync_channel::<()>(1);
    let released = std::sync::Mutex::new(released);
    let server = Server::start(1, 0, move |mut stream| {
        read_header(&mut stream);
        started.send(()).expect("sent");
        released.lock().expect("not poisoned").recv().expect("released");
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").expect("sent");
    });
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let mut stream = node.connect();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
    seen.recv().expect("it is in the app");
    std::thread::scope(|scope| {
        let end = scope.spawn(|| node.ingress.shut_down(TEST_TIMEOUT));
        wait_until(|| refused(&node));
        release.send(()).expect("sent");
        let response = read_all(&mut stream);
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("Connection: close\r\n"), "{response}");
        assert!(response.ends_with("ok"), "{response}");
        end.join().expect("it ends");
    });
}

#[test]
fn a_shutdown_completes_http2_streams_and_upgraded_connections() {
    let port = app(|(request, mut respond)| async move {
        let (body, _) = all(request.into_body()).await.expect("a body");
        let mut stream = respond.send_response(Response::new(()), false).expect("answered");
        stream.send_data(body.into(), true).expect("sent");
    });
    let node = crate::http2::h2_node(port, TrafficPolicy::default());
    std::thread::scope(|scope| {
        run(async {
            let mut link = dial(&node).await.ready().await.expect("ready");
            let request = Request::post("http://a.example/").body(()).expect("a request");
            let (answer, mut stream) = link.send_request(request, false).expect("sent");
            while node.ingress.in_flight(crate::support::replica_id(1)) == 0 {
                tokio::task::yield_now().await;
            }
            let end = scope.spawn(|| node.ingress.shut_down(TEST_TIMEOUT));
            while link.clone().ready().await.is_ok() {
                tokio::task::yield_now().await; // until the GOAWAY is there
            }
            stream.send_data(Bytes::from_static(b"hello"), true).expect("sent");
            assert_eq!(all(answer.await.expect("a response").into_body()).await.expect("a body").0, b"hello");
            drop((link, stream));
            tokio::task::spawn_blocking(|| ()).await.expect("no panic");
            while !end.is_finished() {
                tokio::task::yield_now().await;
            }
        });
    });
    let server = Server::start(1, 0, |mut stream| {
        read_header(&mut stream);
        stream
            .write_all(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n")
            .expect("sent");
        let mut all = Vec::new();
        stream.read_to_end(&mut all).expect("until the other side's end");
        stream.write_all(&all).expect("sent");
    });
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let mut stream = node.connect();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n").expect("sent");
    assert!(read_header(&mut stream).starts_with("HTTP/1.1 101"));
    std::thread::scope(|scope| {
        let end = scope.spawn(|| node.ingress.shut_down(TEST_TIMEOUT));
        wait_until(|| refused(&node));
        stream.write_all(b"still here").expect("sent");
        stream.shutdown(std::net::Shutdown::Write).expect("our end");
        assert_eq!(read_bytes(&mut stream, 10), b"still here");
        end.join().expect("it ends");
    });
}

#[test]
fn a_shutdown_aborts_requests_at_its_deadline() {
    let server = Server::start(1, 0, |mut stream| {
        read_header(&mut stream);
        read_header(&mut stream); // until the ingress closes the connection
    });
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let mut stream = node.connect();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
    wait_until(|| node.ingress.in_flight(crate::support::replica_id(1)) == 1);
    let began = Instant::now();
    node.ingress.shut_down(Duration::from_millis(400));
    assert!((300..5_000).contains(&began.elapsed().as_millis()), "{:?}", began.elapsed());
    assert_eq!(read_all(&mut stream), "");
}
