//! Clients that flood, stall or send invalid frames.

use super::*;

/// Sends frames and receives until the connection ends or `until` was received. The second value tells whether the connection ended.
fn frames(node: &TestNode, write: impl FnOnce(&mut std::net::TcpStream), until: &[u8]) -> (Vec<u8>, bool) {
    let mut stream = node.connect();
    let mut writer = stream.try_clone().expect("a second handle");
    writer.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").expect("sent");
    write(&mut writer);
    let (mut all, mut some) = (Vec::new(), [0; 4096]);
    while !all.windows(until.len()).any(|bytes| bytes == until) {
        match stream.read(&mut some) {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return (all, false),
            Ok(0) | Err(_) => return (all, true),
            Ok(count) => all.extend_from_slice(&some[..count]),
        }
    }
    (all, false)
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend_from_slice(&[kind, flags]);
    frame.extend_from_slice(&stream.to_be_bytes());
    frame.extend_from_slice(payload);
    frame
}

/// `GET / ` of `http://h`, in HPACK's static table and one literal.
const GET: &[u8] = b"\x82\x86\x84\x41\x01h";
/// Header of a GOAWAY frame with a payload of eight bytes.
const GOAWAY: &[u8] = b"\0\0\x08\x07\0\0\0\0\0";

/// Returns the error code of the last GOAWAY frame.
fn reason(all: &[u8]) -> Option<u32> {
    let at = all.windows(GOAWAY.len()).rposition(|bytes| bytes == GOAWAY)?;
    let code = all.get(at + 13..at + 17)?;
    Some(u32::from_be_bytes(code.try_into().expect("four bytes")))
}

const ENHANCE_YOUR_CALM: Option<u32> = Some(11);

#[test]
fn floods_close_only_their_own_connection() {
    let server = Server::echo(1);
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let (rapid, ended) = frames(
        &node,
        |writer| {
            for n in 0..20_000 {
                let mut both = frame(1, 5, 2 * n + 1, GET);
                both.extend(frame(3, 0, 2 * n + 1, &8_u32.to_be_bytes()));
                if writer.write_all(&both).is_err() {
                    return; // the ingress has closed the connection
                }
            }
        },
        GOAWAY,
    );
    assert!(reason(&rapid) == ENHANCE_YOUR_CALM || ended, "rapid reset: {:?}", reason(&rapid));
    let (continuation, ended) = frames(
        &node,
        |writer| {
            let field = [&b"\0\x01x\x7f\xf1\x1e"[..], &[b'y'; 4000]].concat();
            let mut sent = writer.write_all(&frame(1, 1, 1, GET));
            for _ in 0..10_000 {
                sent = sent.and_then(|()| writer.write_all(&frame(9, 0, 1, &field)));
            }
        },
        GOAWAY,
    );
    assert!(reason(&continuation).is_some_and(|reason| reason > 0) || ended, "{continuation:?}");
    let (pings, _) = frames(
        &node,
        |writer| {
            for _ in 0..20_000 {
                writer.write_all(&frame(6, 0, 0, b"01234567")).expect("taken, one after the other");
            }
            writer.write_all(&frame(1, 5, 1, GET)).expect("sent");
        },
        b"X-Forwarded-For",
    );
    assert!(pings.windows(8).any(|bytes| bytes == b"GET / HT"), "pings are answered one by one, then the request");
    assert!(node.get("/after").contains("GET /after"), "others are served");
    wait_until(|| node.ingress.in_flight(replica_id(1)) == 0);
}

#[test]
fn oversized_and_ambiguous_http2_headers_are_rejected() {
    let server = Server::start(1, 0, |_| panic!("the replica was connected to"));
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    run(async {
        let mut large = get("/");
        large.headers_mut().insert("x", "y".repeat(40_000).parse().expect("a value"));
        assert_eq!(fetch(&dial(&node).await, large).await.0, 431);
        for (name, value) in [("host", "b.example"), ("content-length", "5, 5"), ("content-length", "+5")] {
            let mut request = get("/");
            request.headers_mut().insert(name, value.parse().expect("a value"));
            let link = dial(&node).await;
            let (answer, _) = link.ready().await.expect("ready").send_request(request, true).expect("sent");
            match answer.await {
                Ok(answer) => assert_eq!(answer.status(), 400, "{name}: {value}"),
                Err(error) => assert!(error.is_reset() || error.is_go_away(), "{name}: {error}"),
            }
        }
    });
    // HTTP/2 forbids fields that belong to a connection.
    for field in [&b"\0\x11transfer-encoding\x07chunked"[..], b"\0\x0aconnection\x05close", b"\0\x01X\x01y"] {
        let (response, _) = frames(
            &node,
            |writer| writer.write_all(&frame(1, 5, 1, &[GET, field].concat())).expect("sent"),
            b"\x03\0\0\0\0\x01",
        );
        assert!(
            response.windows(6).any(|bytes| bytes == b"\x03\0\0\0\0\x01") || reason(&response).is_some(),
            "{response:?}"
        );
    }
    assert!(node.ingress.demand().iter().all(|(_, demand)| demand.arrivals == 0));
}

#[test]
fn a_client_that_does_not_read_uses_little_memory() {
    let server = Server::start(1, 0, |mut stream| {
        read_header(&mut stream);
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000000\r\n\r\n").expect("sent");
        let piece = [b'x'; 65_536];
        let mut sent = 0;
        while stream.write_all(&piece).is_ok() {
            sent += piece.len();
        }
        assert!(sent < 64 << 20, "{sent} bytes were accepted for a client that does not read");
    });
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    run(async {
        let mut link = dial(&node).await.ready().await.expect("ready");
        let (answer, _) = link.send_request(get("/"), true).expect("sent");
        let body = answer.await.expect("a head").into_body();
        let in_flight = node.ingress.in_flight(replica_id(1));
        assert_eq!(in_flight, 1);
        drop(body);
    });
    wait_until(|| node.ingress.in_flight(replica_id(1)) == 0);
}

#[test]
fn errors_affect_only_their_own_stream() {
    let server = Server::start(1, 0, |mut stream| {
        let request = read_header(&mut stream);
        let response: &[u8] = match request.split(' ').nth(1) {
            Some("/early") => b"",
            Some("/garbage") => b"\x16\x03\x01\x02garbage\r\n\r\n",
            Some("/chunks") => b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nhello",
            Some("/half") => b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhello",
            Some("/slow") => return drop(read_header(&mut stream)),
            _ => b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok",
        };
        stream.write_all(response).expect("sent");
    });
    let timeouts = Timeouts { response: Duration::from_millis(300), ..Timeouts::default() };
    let node = TestNode::with_timeouts(server.port, TrafficPolicy::default(), timeouts);
    node.set_replica(1, false);
    run(async {
        let link = dial(&node).await;
        for (path, what) in
            [("/early", "closed the connection before"), ("/garbage", "malformed"), ("/chunks", "chunked encoding")]
        {
            let (status, response) = fetch(&link, get(path)).await;
            assert!(status == 502 && response.contains(what), "{path}: {status} {response}");
        }
        let mut ready = link.clone().ready().await.expect("ready");
        let (answer, _) = ready.send_request(get("/half"), true).expect("sent");
        let half = match answer.await {
            Ok(answer) => all(answer.into_body()).await.expect_err("it is incomplete"),
            Err(error) => error, // the reset overtook the header
        };
        assert_eq!(half.reason(), Some(Reason::INTERNAL_ERROR));
        let mut ready = link.clone().ready().await.expect("ready");
        let (answer, mut stream) = ready.send_request(get("/slow"), false).expect("sent");
        stream.send_data(Bytes::from_static(b"beginning"), false).expect("sent");
        assert_eq!(answer.await.expect("a response").status(), 408, "the rest of the body did not come");
        assert_eq!(fetch(&link, get("/")).await, (200, "ok".to_owned()), "the connection goes on");
    });
    wait_until(|| node.ingress.in_flight(replica_id(1)) == 0);
}

#[test]
fn an_endless_http2_header_times_out() {
    let short = Duration::from_millis(300);
    let node =
        TestNode::with_timeouts(1, TrafficPolicy::default(), Timeouts { keep_alive: short, ..Timeouts::default() });
    let (_, ended) = frames(&node, |writer| writer.write_all(&frame(1, 1, 1, GET)).expect("sent"), b"no such bytes");
    assert!(ended);
}

#[test]
fn slow_uploads_do_not_block_other_streams() {
    let (started, seen) = mpsc::sync_channel(10);
    let server = Server::start(1, 0, move |mut stream| {
        let header = read_header(&mut stream);
        if header.starts_with("POST /slow") {
            started.send(()).expect("sent");
            return drop(stream.set_read_timeout(None).map(|()| std::thread::park()));
        }
        let body = read_bytes(&mut stream, 200_000);
        stream
            .write_all(format!("HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX-Size: {}\r\n\r\n", body.len()).as_bytes())
            .expect("sent");
    });
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    run(async {
        let link = dial(&node).await;
        let mut slow = Vec::new();
        for _ in 0..8 {
            let mut link = link.clone().ready().await.expect("ready");
            let request = Request::post("http://a.example/slow").header("content-length", 200_000_000);
            let (response, stream) = link.send_request(request.body(()).expect("a request"), false).expect("sent");
            tokio::task::spawn_local(send_until_blocked(stream));
            slow.push(response);
        }
        for _ in 0..8 {
            let seen = &seen;
            while seen.try_recv().is_err() {
                tokio::task::yield_now().await;
            }
        }
        let mut link = link.clone().ready().await.expect("ready");
        let request = Request::post("http://a.example/fast").header("content-length", 200_000);
        let (response, stream) = link.send_request(request.body(()).expect("a request"), false).expect("sent");
        send_all(stream, Bytes::from(vec![0; 200_000])).await;
        assert_eq!(response.await.expect("a response").status(), 200);
    });
}

/// Sends as much as the ingress accepts.
async fn send_until_blocked(mut stream: h2::SendStream<Bytes>) {
    loop {
        stream.reserve_capacity(16 << 10);
        let Some(Ok(capacity)) = std::future::poll_fn(|cx| stream.poll_capacity(cx)).await else { return };
        if stream.send_data(Bytes::from(vec![0; capacity]), false).is_err() {
            return;
        }
    }
}

#[test]
fn cancelling_many_requests_keeps_the_connection_open() {
    let server = Server::echo(1);
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    let (received, _) = frames(
        &node,
        |writer| {
            let mut all = Vec::new();
            for n in 0..1_000 {
                all.extend(frame(1, 5, 2 * n + 1, GET));
                all.extend(frame(3, 0, 2 * n + 1, &8_u32.to_be_bytes()));
            }
            all.extend(frame(1, 5, 2_001, GET));
            writer.write_all(&all).expect("sent");
        },
        b"X-Forwarded-For",
    );
    assert_eq!(reason(&received), None);
    assert!(received.windows(8).any(|bytes| bytes == b"GET / HT"), "the last request is answered");
}

#[test]
fn large_http2_headers_get_status_431() {
    let server = Server::start(1, 0, |_| panic!("the replica was connected to"));
    let node = TestNode::new(server.port, TrafficPolicy::default());
    node.set_replica(1, false);
    run(async {
        let link = dial(&node).await;
        for (fields, size) in [(1, 40_000), (1, 70_000), (40, 2_000), (100, 2_000)] {
            let mut request = get("/");
            for n in 0..fields {
                let name = http::HeaderName::from_bytes(format!("x-{n}").as_bytes()).expect("a name");
                request.headers_mut().insert(name, "y".repeat(size).parse().expect("a value"));
            }
            assert_eq!(fetch(&link, request).await.0, 431, "{fields} fields of {size} bytes");
        }
    });
}

/// An app whose data is still under way when a response is cancelled. After `cancellations` of them, it ends its first response.
fn send_data_after_resets(mut stream: std::net::TcpStream, mut cancellations: usize) -> std::io::Result<()> {
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;
    stream.set_nodelay(true)?;
    stream.read_exact(&mut [0; 24])?;
    stream.write_all(&frame(SETTINGS, 0, 0, b""))?;
    while cancellations > 0 {
        let header = read_bytes(&mut stream, 9);
        let payload = read_bytes(&mut stream, u16::from_be_bytes([header[1], header[2]]).into());
        let id = u32::from_be_bytes([header[5], header[6], header[7], header[8]]);
        match header[3] {
            HEADERS => stream.write_all(&frame(HEADERS, 4, id, b"\x88"))?, // status 200
            RESET if payload == u32::from(Reason::CANCEL).to_be_bytes() => {
                stream.write_all(&frame(DATA, 0, id, b"late"))?;
                cancellations -= 1;
            }
            _ => {}
        }
    }
    stream.write_all(&frame(DATA, 1, 1, b"whole"))?;
    std::io::copy(&mut stream, &mut std::io::sink()).map(drop)
}

#[test]
fn cancelled_responses_do_not_close_the_connection_to_an_app() {
    const CANCELLED: usize = 2_000;
    let server = Server::start(1, 0, |stream| drop(send_data_after_resets(stream, CANCELLED)));
    let node = h2_node(server.port, TrafficPolicy::default());
    run(async {
        let (link, mut bodies) = (dial(&node).await, Vec::new());
        for _ in 0..=CANCELLED {
            let (answer, _) = link.clone().ready().await.expect("ready").send_request(get("/"), true).expect("sent");
            bodies.push(answer.await.expect("a response").into_body());
            bodies.truncate(1);
        }
        assert_eq!(all(bodies.remove(0)).await.expect("a whole body").0, b"whole");
    });
}
