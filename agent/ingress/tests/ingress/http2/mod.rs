//! HTTP/2 from clients, and to apps that declare it.

mod limits;

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::mpsc;
use std::time::Duration;

use bellows_agent_core::traffic::{Protocol, TrafficPolicy};
use bellows_ingress::{IngressConfig, Timeouts};
use bytes::Bytes;
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::{HeaderMap, Request, Response};

use crate::http1::wait_until;
use crate::links::{nodes, pair};
use crate::support::{Server, TestNode, hold_policy, read_bytes, read_header, replica_id};

/// Runs a future on a new event loop.
pub fn run<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let bounded = async { tokio::time::timeout(crate::support::TEST_TIMEOUT, work).await.expect("in time") };
    tokio::task::LocalSet::new().block_on(&runtime, bounded)
}

/// Connects with prior knowledge.
pub async fn dial(node: &TestNode) -> SendRequest<Bytes> {
    dial_with(node, &h2::client::Builder::new()).await
}

async fn dial_with(node: &TestNode, builder: &h2::client::Builder) -> SendRequest<Bytes> {
    let stream = node.connect();
    stream.set_nonblocking(true).expect("set");
    stream.set_nodelay(true).expect("set");
    let stream = tokio::net::TcpStream::from_std(stream).expect("a stream");
    let (link, connection) = builder.handshake(stream).await.expect("a beginning");
    tokio::task::spawn_local(async move { connection.await.ok() });
    link
}

fn get(path: &str) -> Request<()> {
    Request::get(format!("http://a.example{path}")).body(()).expect("a request")
}

/// Receives a whole body and its trailers.
pub async fn all(mut body: RecvStream) -> Result<(Vec<u8>, Option<HeaderMap>), h2::Error> {
    let mut bytes = Vec::new();
    while let Some(data) = body.data().await {
        let data = data?;
        body.flow_control().release_capacity(data.len())?;
        bytes.extend_from_slice(&data);
    }
    Ok((bytes, body.trailers().await?))
}

/// Returns status and body.
async fn fetch(link: &SendRequest<Bytes>, request: Request<()>) -> (u16, String) {
    let mut link = link.clone().ready().await.expect("ready");
    let (answer, _) = link.send_request(request, true).expect("sent");
    let answer = answer.await.expect("a response");
    let status = answer.status().as_u16();
    let (body, _) = all(answer.into_body()).await.expect("a body");
    (status, String::from_utf8(body).expect("text"))
}

/// Sends a whole body under flow control.
pub async fn send_all(mut stream: h2::SendStream<Bytes>, mut body: Bytes) {
    while !body.is_empty() {
        stream.reserve_capacity(body.len());
        let room = std::future::poll_fn(|cx| stream.poll_capacity(cx)).await.expect("open").expect("open");
        stream.send_data(body.split_to(room.min(body.len())), body.is_empty()).expect("sent");
    }
}

type H2Request = (Request<RecvStream>, SendResponse<Bytes>);

/// Starts an app at 127.0.0.1 that speaks HTTP/2 and passes each request to `serve`.
pub fn app<F: Future<Output = ()> + 'static>(serve: impl Fn(H2Request) -> F + Send + 'static) -> u16 {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    let port = listener.local_addr().expect("an address").port();
    listener.set_nonblocking(true).expect("set");
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        tokio::task::LocalSet::new().block_on(&runtime, async move {
            let listener = tokio::net::TcpListener::from_std(listener).expect("a listener");
            let serve = std::rc::Rc::new(serve);
            while let Ok((stream, _)) = listener.accept().await {
                let serve = serve.clone();
                tokio::task::spawn_local(async move {
                    let Ok(mut connection) = h2::server::handshake(stream).await else { return };
                    while let Some(Ok(request)) = connection.accept().await {
                        tokio::task::spawn_local(serve(request));
                    }
                });
            }
        });
    });
    port
}

pub fn h2_node(port: u16, policy: TrafficPolicy) -> TestNode {
    let node = TestNode::with_config(port, policy, Protocol::Http2, IngressConfig::default());
    node.set_replica(1, false);
    node
}

/// Responds with the received header, the length of the body, and trailers.
async fn echo((request, mut respond): H2Request) {
    let mut response = format!("{} {}\n", request.method(), request.uri());
    for (name, value) in request.headers() {
        response.push_str(&format!("{name}: {}\n", value.to_str().expect("text")));
    }
    let (body, trailers) = all(request.into_body()).await.expect("a complete request");
    response.push_str(&format!("{} bytes, trailers {:?}\n", body.len(), trailers.map(|t| t["x-end"].clone())));
    let mut stream = respond.send_response(Response::new(()), false).expect("answered");
    stream.send_data(response.into(), false).expect("sent");
    let mut trailers = HeaderMap::new();
    trailers.insert("x-sum", "7".parse().expect("a value"));
    stream.send_trailers(trailers).expect("sent");
}

#[test]
fn concurrent_http2_requests_reach_an_http1_app() {
    let server = Server::echo(1);
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    run(async {
        let link = dial(&node).await;
        let mut request = get("/x?y");
        for (name, value) in [("cookie", "a=1"), ("cookie", "b=2"), ("x-forwarded-for", "9.9.9.9"), ("te", "trailers")]
        {
            request.headers_mut().append(name, value.parse().expect("a value"));
        }
        let (status, seen) = fetch(&link, request).await;
        let expected = "GET /x?y HTTP/1.1\r\nHost: a.example\r\ncookie: a=1; b=2\r\nX-Forwarded-For: 9.9.9.9, 127.0.0.1\r\n\
             X-Forwarded-Proto: http\r\nX-Forwarded-Host: a.example\r\n\
             Forwarded: for=127.0.0.1;proto=http;host=\"a.example\"\r\n\r\n";
        assert_eq!((status, seen.as_str()), (200, expected));
        let all = (0..100).map(|n| {
            let link = link.clone();
            tokio::task::spawn_local(async move { fetch(&link, get(&format!("/{n}"))).await })
        });
        for (n, one) in all.collect::<Vec<_>>().into_iter().enumerate() {
            let (status, seen) = one.await.expect("no panic");
            assert!(status == 200 && seen.starts_with(&format!("GET /{n} HTTP/1.1\r\n")), "{seen}");
        }
    });
    assert!(node.get("/old").contains("GET /old HTTP/1.1"), "HTTP/1.1 on the same port");
    wait_until(|| node.ingress.in_flight(replica_id(1)) == 0);
}

#[test]
fn sized_and_chunked_bodies_are_translated_to_http2() {
    let size = 3 << 20;
    let server = Server::start(1, 0, move |mut stream| {
        let request = read_header(&mut stream);
        assert!(request.contains(&format!("content-length: {size}\r\n")), "{request}");
        let body = read_bytes(&mut stream, size);
        stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n").expect("sent");
        for piece in body.chunks(100_000) {
            stream.write_all(format!("{:x};ext=1\r\n", piece.len()).as_bytes()).expect("sent");
            stream.write_all(piece).expect("sent");
            stream.write_all(b"\r\n").expect("sent");
        }
        stream.write_all(b"0\r\nx-sum: 9\r\n\r\n").expect("sent");
    });
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let body: Bytes = (0..size).map(|n| (n % 251) as u8).collect::<Vec<_>>().into();
    run(async {
        let mut link = dial(&node).await.ready().await.expect("ready");
        let request = Request::post("http://a.example/").header("content-length", size).body(()).expect("a request");
        let (answer, stream) = link.send_request(request, false).expect("sent");
        tokio::task::spawn_local(send_all(stream, body.clone()));
        let (back, trailers) = all(answer.await.expect("a response").into_body()).await.expect("a body");
        assert!(back == body, "{} of {size} bytes", back.len());
        assert_eq!(trailers.expect("trailers")["x-sum"], "9");
    });
}

#[test]
fn clients_of_both_versions_reach_an_http2_app() {
    let node = h2_node(app(echo), TrafficPolicy::default());
    run(async {
        let mut link = dial(&node).await.ready().await.expect("ready");
        let request = Request::post("http://a.example/up").body(()).expect("a request");
        let (answer, mut stream) = link.send_request(request, false).expect("sent");
        stream.send_data(Bytes::from_static(b"hello"), false).expect("sent");
        let mut trailers = HeaderMap::new();
        trailers.insert("x-end", "1".parse().expect("a value"));
        stream.send_trailers(trailers).expect("sent");
        let answer = answer.await.expect("a response");
        let (response, trailers) = all(answer.into_body()).await.expect("a body");
        let response = String::from_utf8(response).expect("text");
        assert!(
            response.starts_with("POST http://a.example/up\n") && response.contains("te: trailers\n"),
            "{response}"
        );
        assert!(response.contains("x-forwarded-for: 127.0.0.1\n"), "{response}");
        assert!(response.ends_with("5 bytes, trailers Some(\"1\")\n"), "{response}");
        assert_eq!(trailers.expect("trailers")["x-sum"], "7");
    });
    let response =
        node.send_raw(b"POST /old HTTP/1.1\r\nHost: b.example\r\nContent-Length: 3\r\nConnection: close\r\n\r\nabc");
    assert!(
        response.starts_with("HTTP/1.1 200 OK\r\n") && response.contains("POST http://b.example/old\n"),
        "{response}"
    );
    assert!(
        response.contains("3 bytes, trailers None") && response.ends_with("\r\n0\r\nx-sum: 7\r\n\r\n"),
        "{response}"
    );
    let response = node.send_raw(b"GET / HTTP/1.0\r\nHost: b.example\r\n\r\n");
    assert!(response.ends_with("0 bytes, trailers None\n"), "without chunks: {response}");
    assert!(node.ingress.connections(replica_id(1)) > 0);
    node.set_replica(1, true);
    wait_until(|| node.ingress.connections(replica_id(1)) == 0);
}

#[test]
fn bidirectional_streams_reach_local_and_remote_replicas() {
    let port = app(|(request, mut respond): H2Request| async move {
        let mut body = request.into_body();
        let mut stream = respond.send_response(Response::new(()), false).expect("answered");
        while let Some(Ok(data)) = body.data().await {
            body.flow_control().release_capacity(data.len()).expect("released");
            stream.send_data(data, false).expect("sent");
        }
        stream.send_data(Bytes::new(), true).expect("sent");
    });
    let (entry, owner, address) = pair(port, TrafficPolicy::default(), Protocol::Http2, nodes());
    entry.add_remote_replica(1, 2, TrafficPolicy::default(), address);
    for (node, counting) in [(&owner, &owner), (&entry, &owner)] {
        run(async {
            let mut link = dial(node).await.ready().await.expect("ready");
            let (answer, mut stream) = link.send_request(get("/bidi"), false).expect("sent");
            stream.send_data(Bytes::from_static(b"one"), false).expect("sent");
            let mut back = answer.await.expect("a response").into_body();
            assert_eq!(back.data().await.expect("more").expect("data"), "one");
            assert_eq!(counting.ingress.in_flight(replica_id(1)), 1);
            stream.send_data(Bytes::from_static(b"two"), true).expect("sent");
            assert_eq!(all(back).await.expect("a body").0, b"two");
        });
        wait_until(|| counting.ingress.in_flight(replica_id(1)) == 0);
    }
}

#[test]
fn resets_are_forwarded_both_ways() {
    let (events, received) = mpsc::sync_channel(4);
    let port = app(move |(request, mut respond): H2Request| {
        let events = events.clone();
        async move {
            if request.uri().path() == "/cut" {
                let mut stream = respond.send_response(Response::new(()), false).expect("answered");
                stream.send_data(Bytes::from_static(b"half"), false).expect("sent");
                drop(all(request.into_body()).await); // until the client has received the first half
                return stream.send_reset(Reason::INTERNAL_ERROR);
            }
            events.send("started".to_owned()).expect("sent");
            let reason = std::future::poll_fn(|cx| respond.poll_reset(cx)).await;
            events.send(format!("{reason:?}")).expect("sent");
        }
    });
    let node = h2_node(port, TrafficPolicy::default());
    run(async {
        let mut link = dial(&node).await.ready().await.expect("ready");
        let (answer, mut stream) = link.send_request(get("/cut"), false).expect("sent");
        let mut body = answer.await.expect("a head").into_body();
        assert_eq!(body.data().await.expect("more").expect("data"), "half");
        stream.send_data(Bytes::new(), true).expect("sent");
        let cut = all(body).await;
        assert_eq!(cut.expect_err("it is incomplete").reason(), Some(Reason::INTERNAL_ERROR));
        let mut link = link.ready().await.expect("ready");
        let (answer, mut stream) = link.send_request(get("/never"), false).expect("sent");
        let started = tokio::task::spawn_blocking(move || (received.recv(), received)).await.expect("no panic");
        assert_eq!(started.0.as_deref(), Ok("started"));
        stream.send_reset(Reason::CANCEL);
        let ended = tokio::task::spawn_blocking(move || started.1.recv()).await.expect("no panic");
        assert_eq!(ended.as_deref(), Ok("Ok(CANCEL)"));
        drop(answer);
    });
    wait_until(|| node.ingress.in_flight(replica_id(1)) == 0);
}

#[test]
fn a_response_before_the_end_of_the_body_is_forwarded() {
    let server = Server::responds(1, b"HTTP/1.1 413 Too Large\r\nContent-Length: 2\r\n\r\nno");
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    run(async {
        let mut link = dial(&node).await.ready().await.expect("ready");
        let (answer, mut stream) = link.send_request(get("/"), false).expect("sent");
        stream.send_data(Bytes::from_static(b"beginning"), false).expect("sent");
        let answer = answer.await.expect("a response");
        assert_eq!(answer.status(), 413);
        assert_eq!(all(answer.into_body()).await.expect("a body").0, b"no");
        let reason = std::future::poll_fn(|cx| stream.poll_reset(cx)).await.expect("a reset");
        assert_eq!(reason, Reason::NO_ERROR, "no more of it is wanted");
    });
}

#[test]
fn each_http2_stream_is_admitted_separately() {
    let (started, seen) = mpsc::sync_channel(10);
    let (release, released) = mpsc::sync_channel::<()>(10);
    let released = std::sync::Mutex::new(released);
    let server = Server::start(1, 0, move |mut stream| {
        while !read_header(&mut stream).is_empty() {
            started.send(()).expect("sent");
            released.lock().expect("not poisoned").recv().expect("released");
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").expect("sent");
        }
    });
    let node = TestNode::new(server.port, TrafficPolicy { limit: Some(1), ..hold_policy(2, 60_000) });
    node.set_replica(1, false);
    run(async {
        let link = dial(&node).await;
        let asks: Vec<_> = (0..3)
            .map(|_| {
                let link = link.clone();
                tokio::task::spawn_local(async move { fetch(&link, get("/")).await.0 })
            })
            .collect();
        let demand = || node.ingress.demand().first().map(|(_, demand)| demand.held);
        while demand() != Some(2) {
            tokio::task::yield_now().await;
        }
        let (status, response) = fetch(&link, get("/")).await;
        assert!(status == 503 && response.contains("queue is full (2 requests)"), "{response}");
        seen.recv().expect("one is in the app");
        assert!(seen.try_recv().is_err(), "no other is");
        for _ in 0..3 {
            release.send(()).expect("sent");
        }
        for one in asks {
            assert_eq!(one.await.expect("no panic"), 200);
        }
    });
}

#[test]
fn refused_streams_are_retried_and_a_wrong_protocol_causes_502() {
    let count = std::sync::Arc::new(std::sync::atomic::AtomicU32::new(0));
    let port = app(move |(_, mut respond): H2Request| {
        let count = count.clone();
        async move {
            match count.fetch_add(1, std::sync::atomic::Ordering::Relaxed) {
                0 => respond.send_reset(Reason::REFUSED_STREAM),
                _ => drop(respond.send_response(Response::new(()), true)),
            }
        }
    });
    let node = h2_node(port, TrafficPolicy::default());
    run(async { assert_eq!(fetch(&dial(&node).await, get("/")).await.0, 200) });
    let old = Server::echo(1);
    let node = h2_node(old.port, TrafficPolicy::default());
    let response = node.get("/");
    assert!(
        response.starts_with("HTTP/1.1 502 Bad Gateway\r\n") && response.contains("the app's replica failed"),
        "{response}"
    );
}

#[test]
fn a_timeout_of_one_stream_keeps_the_connection_open() {
    let port = app(|(request, mut respond): H2Request| async move {
        if request.uri().path() == "/hang" {
            return std::future::pending().await;
        }
        drop(respond.send_response(Response::new(()), true));
    });
    let short = Duration::from_millis(300);
    let timeouts = Timeouts { response: short, ..Timeouts::default() };
    let config = IngressConfig { timeouts, ..IngressConfig::default() };
    let node = TestNode::with_config(port, TrafficPolicy::default(), Protocol::Http2, config);
    node.set_replica(1, false);
    run(async {
        let link = dial(&node).await;
        let (status, response) = fetch(&link, get("/hang")).await;
        assert!(status == 504 && response.contains("did not respond in time"), "{response}");
        assert_eq!(fetch(&link, get("/")).await.0, 200);
    });
}

#[test]
fn an_idle_http2_connection_gets_a_goaway() {
    let short = Duration::from_millis(300);
    let node =
        TestNode::with_timeouts(1, TrafficPolicy::default(), Timeouts { keep_alive: short, ..Timeouts::default() });
    let mut stream = node.connect();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").expect("sent");
    let mut all = Vec::new();
    stream.read_to_end(&mut all).expect("an end");
    let goaway = all.windows(5).filter(|bytes| bytes == b"\0\0\x08\x07\0").count();
    assert!(goaway >= 1, "GOAWAY came before the end: {all:?}");
}

#[test]
fn a_request_is_held_until_the_replica_listens() {
    let port = crate::support::free_port();
    let node = TestNode::new(port, hold_policy(10, 20_000));
    node.set_replica(1, false);
    run(async {
        let link = dial(&node).await;
        let pending = tokio::task::spawn_local(async move { fetch(&link, get("/late")).await });
        while node.ingress.demand().iter().all(|(_, demand)| demand.held == 0) {
            tokio::task::yield_now().await;
        }
        let _server = Server::start(1, port, |mut stream| {
            read_header(&mut stream);
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nlate").expect("sent");
        });
        assert_eq!(pending.await.expect("no panic"), (200, "late".to_owned()));
    });
}
