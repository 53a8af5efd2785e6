//! Load balancers in front of the ingress: their header fields, and the PROXY protocol.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::time::Duration;

use bellows_agent_core::traffic::route_table::HttpsPolicy;
use bellows_agent_core::traffic::{IngressRoute, Protocol, RoutedApp, TrafficPolicy};
use bellows_ingress::{IngressConfig, ProxyRange, Timeouts, TrustedProxies};
use bellows_types::app::Port;
use http::Request;

use crate::http1::wait_until;
use crate::http2::{all, run};
use crate::support::{APP, Server, TestNode, free_port, read_all, read_bytes};

pub const V1: &[u8] = b"PROXY TCP4 192.0.2.7 198.51.100.1 50000 443\r\n";
const V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x07\xc6\x33\x64\x01\xc3\x50\x01\xbb";
const V2_LOCAL: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";
/// Has an extension that names a calling app.
const V2_EXTENDED: &[u8] =
    b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x12\xc0\0\x02\x07\xc6\x33\x64\x01\xc3\x50\x01\xbb\xe0\0\x03a/b";

const CLAIMS: &str = "X-Forwarded-For: 192.0.2.9\r\nX-Forwarded-Proto: https\r\nX-Forwarded-Host: shop.test\r\n";

pub fn trusting(range: &str) -> IngressConfig {
    let ranges = vec!["2001:db8:1::/48".parse().expect("a range"), range.parse().expect("a range")];
    IngressConfig {
        trusted_proxies: TrustedProxies { ranges, ..TrustedProxies::default() },
        ..IngressConfig::default()
    }
}

/// The test node listens on the port that requires the header.
fn requiring(range: &str) -> IngressConfig {
    let mut config = trusting(range);
    config.trusted_proxies.proxy_protocol_ports = vec![free_port()];
    config
}

fn node(server: &Server, protocol: Protocol, config: IngressConfig) -> TestNode {
    let node = TestNode::with_config(server.port, TrafficPolicy::default(), protocol, config);
    node.set_replica(1, false);
    node
}

fn request(start: &[u8], fields: &str) -> Vec<u8> {
    [start, format!("GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n{fields}\r\n").as_bytes()].concat()
}

/// Returns the values of X-Forwarded-For, -Proto, -Host and Forwarded that the app has echoed.
fn seen(response: &str) -> String {
    let fields = response.lines().filter_map(|line| line.split_once(": "));
    let values = fields.filter(|(name, _)| name.to_lowercase().contains("forwarded")).map(|(_, value)| value);
    values.collect::<Vec<_>>().join(" | ")
}

#[test]
fn the_fields_of_a_trusted_proxy_are_kept_and_completed() {
    let node = node(&Server::echo(1), Protocol::Http, trusting("127.0.0.0/8"));
    let cases = [
        ("", r#"127.0.0.1 | http | h | for=127.0.0.1;proto=http;host="h""#),
        (CLAIMS, r#"192.0.2.9, 127.0.0.1 | https | shop.test | for=127.0.0.1;proto=https;host="shop.test""#),
        (
            "Forwarded: for=a;Proto=https;host=\"s:1\"\r\nforwarded: for=b\r\n",
            r#"127.0.0.1 | https | s:1 | for=a;Proto=https;host="s:1", for=b, for=127.0.0.1;proto=http;host="h""#,
        ),
        (
            "X-Forwarded-Proto: https\r\nx-forwarded-proto: http\r\nX-Forwarded-Host: a\";for=b\r\n",
            r#"127.0.0.1 | https, http | a";for=b | for=127.0.0.1;proto=https;host="h""#,
        ),
        ("Forwarded: for=\"open\\\"\r\n", r#"127.0.0.1 | http | h | for=127.0.0.1;proto=http;host="h""#),
    ];
    for (fields, expected) in cases {
        assert_eq!(seen(&node.send_raw(&request(b"", fields))), expected);
    }
}

#[test]
fn only_a_trusted_proxy_can_say_that_a_request_needs_no_redirect() {
    let server = Server::echo(1);
    let cases = [
        ("127.0.0.1", CLAIMS, "200"),
        ("127.0.0.1", "Forwarded: proto=HTTPS\r\n", "200"),
        ("127.0.0.1", "X-Forwarded-Proto: http\r\n", "308"),
        ("127.0.0.1", "", "308"),
        ("192.0.2.1", CLAIMS, "308"),
    ];
    for (range, fields, status) in cases {
        let node = node(&server, Protocol::Http, trusting(range));
        let route =
            IngressRoute { listen: node.port, port: server.port, https: HttpsPolicy::Acme, ..IngressRoute::default() };
        node.ingress.update_routes(
            true,
            vec![RoutedApp { app: APP, routes: vec![route], ..RoutedApp::default() }],
            &[],
        );
        // The threads take over the route a moment later. From then on they answer the challenge's path themselves.
        let challenge = b"GET /.well-known/acme-challenge/a HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";
        let end = std::time::Instant::now() + Duration::from_secs(10);
        while !(0..20).all(|_| node.send_raw(challenge).starts_with("HTTP/1.1 404")) {
            assert!(std::time::Instant::now() < end, "the route was not applied");
        }
        let response = node.send_raw(&request(b"", fields));
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{range} {fields:?}: {response}");
    }
}

#[test]
fn other_peers_can_claim_nothing() {
    for config in [IngressConfig::default(), trusting("127.0.0.2"), requiring("127.0.0.2")] {
        let node = node(&Server::echo(1), Protocol::Http, config);
        let response = node.send_raw(&request(b"", &format!("{CLAIMS}Forwarded: for=a\r\n")));
        assert_eq!(seen(&response), r#"192.0.2.9, 127.0.0.1 | http | h | for=127.0.0.1;proto=http;host="h""#);
        for header in [V1, V2] {
            let response = node.send_raw(&request(header, ""));
            assert!(response.contains("Content-Type: text/plain") && seen(&response).is_empty(), "{response}");
        }
    }
}

#[test]
fn a_proxy_header_names_the_client_whose_address_decides_about_trust() {
    let client = r#"192.0.2.9, 192.0.2.7 | http | h | for=192.0.2.7;proto=http;host="h""#;
    let cases: [(&[u8], &str); 7] = [
        (V1, client),
        (V2, client),
        (V2_EXTENDED, client),
        (b"PROXY TCP6 ::ffff:192.0.2.7 ::1 1 2\r\n", client),
        (
            b"PROXY TCP6 2001:db8:1::5 ::1 1 2\r\n",
            r#"192.0.2.9, 2001:db8:1::5 | https | shop.test | for="[2001:db8:1::5]";proto=https;host="shop.test""#,
        ),
        (V2_LOCAL, r#"192.0.2.9, 127.0.0.1 | https | shop.test | for=127.0.0.1;proto=https;host="shop.test""#),
        (b"PROXY UNKNOWN\r\n", r#"192.0.2.9, 127.0.0.1 | http | h | for=127.0.0.1;proto=http;host="h""#),
    ];
    for config in [trusting("127.0.0.1"), requiring("127.0.0.1")] {
        let node = node(&Server::echo(1), Protocol::Http, config);
        for (header, expected) in cases {
            assert_eq!(seen(&node.send_raw(&request(header, CLAIMS))), expected, "{}", header.escape_ascii());
        }
        assert_eq!(seen(&node.send_raw(&request(&[V1, V1].concat(), ""))), "", "only one header is read");
    }
}

#[test]
fn the_first_bytes_may_arrive_one_by_one() {
    let node = node(&Server::echo(1), Protocol::Http, trusting("127.0.0.1"));
    let propfind = b"PROPFIND / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n".to_vec();
    let cases = [(request(V1, ""), "192.0.2.7"), (request(V2, ""), "192.0.2.7"), (request(b"\r\n", ""), "127.0.0.1")];
    for (bytes, client) in cases.into_iter().chain([(propfind, "127.0.0.1")]) {
        let mut stream = node.connect();
        stream.set_nodelay(true).expect("set");
        for byte in bytes {
            stream.write_all(&[byte]).expect("sent");
            // A whole request on another connection gives the ingress time to see this byte alone.
            node.get("/");
        }
        assert!(seen(&read_all(&mut stream)).starts_with(client));
    }
}

#[test]
fn http2_may_follow_a_proxy_header() {
    let node = node(&Server::echo(1), Protocol::Http, trusting("127.0.0.1"));
    for (header, expected) in [(V2, "192.0.2.7 | http |"), (b"", "127.0.0.1 | https |")] {
        let mut stream = node.connect();
        stream.write_all(header).expect("sent");
        stream.set_nonblocking(true).expect("set");
        let body = run(async {
            let stream = tokio::net::TcpStream::from_std(stream).expect("a stream");
            let (mut link, connection) = h2::client::handshake(stream).await.expect("a handshake");
            tokio::task::spawn_local(connection);
            let request = Request::get("http://h/").header("x-forwarded-proto", "https").body(()).expect("a request");
            let response = link.send_request(request, true).expect("sent").0.await.expect("a response");
            all(response.into_body()).await.expect("a body").0
        });
        assert!(seen(&String::from_utf8_lossy(&body)).starts_with(expected), "{}", body.escape_ascii());
    }
}

#[test]
fn a_wrong_missing_or_late_header_closes_the_connection() {
    let timeouts = Timeouts { request_header: Duration::from_millis(500), ..Timeouts::default() };
    let node = node(&Server::echo(1), Protocol::Http, IngressConfig { timeouts, ..requiring("127.0.0.1") });
    let too_long = format!("PROXY UNKNOWN {}\r\n", "x".repeat(100));
    let wrong: [&[u8]; 9] = [
        b"",
        b"PROXY TCP4 192.0.2.7 198.51.100.1 50000 443\n",
        b"PROXY TCP4 ::1 ::1 1 2\r\n",
        b"PROXY TCP4 192.0.2.7 198.51.100.1 +1 2\r\n",
        b"PROXY TCP4 192.0.2.7 198.51.100.1 1 65536\r\n",
        too_long.as_bytes(),
        b"\r\n\r\n\0\r\nQUIT\n\x22\0\0\0",
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x01x",
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\x10\0",
    ];
    for header in wrong {
        assert_eq!(node.send_raw(&request(header, "")), "", "{}", header.escape_ascii());
    }
    for part in [&b""[..], &V1[..20], &V2[..20]] {
        assert_eq!(node.send_raw(part), "");
        let mut stream = node.connect();
        stream.write_all(part).and_then(|()| stream.shutdown(Shutdown::Write)).expect("sent");
        assert_eq!(read_all(&mut stream), "");
    }
    assert!(node.ingress.demand().iter().all(|(_, demand)| demand.arrivals == 0));
}

/// Greets first, then returns all that it has received.
fn greeting_server() -> Server {
    Server::start(1, 0, |mut stream| {
        let mut all = Vec::new();
        drop(stream.write_all(b"220").and_then(|()| stream.read_to_end(&mut all)).and_then(|_| stream.write_all(&all)));
    })
}

/// Returns what the app has received.
fn converse(node: &TestNode, header: &[u8]) -> Vec<u8> {
    let mut stream = node.connect();
    stream.write_all(header).expect("sent");
    assert_eq!(read_bytes(&mut stream, 3), b"220");
    stream.write_all(b"HELO").and_then(|()| stream.shutdown(Shutdown::Write)).expect("sent");
    let mut received = Vec::new();
    stream.read_to_end(&mut received).expect("an end");
    received
}

#[test]
fn a_tcp_port_reads_a_header_only_where_it_is_required() {
    for config in [trusting("127.0.0.1"), requiring("127.0.0.2")] {
        let node = node(&greeting_server(), Protocol::Tcp, config);
        assert_eq!(converse(&node, b""), b"HELO");
        assert_eq!(converse(&node, V1), [V1, b"HELO"].concat());
    }
    let server = greeting_server();
    let node = node(&server, Protocol::Tcp, requiring("127.0.0.1"));
    assert_eq!(converse(&node, V1), b"HELO");
    let route =
        IngressRoute { listen: node.port, port: server.port, protocol: Protocol::Tcp, ..IngressRoute::default() };
    let port = Port { name: String::new(), port: server.port, protocol: Protocol::Tcp, proxy_protocol: true };
    let app = RoutedApp { app: APP, routes: vec![route], ports: vec![port], ..RoutedApp::default() };
    node.ingress.update_routes(true, vec![app], &[]);
    for header in [V1, V2_EXTENDED] {
        wait_until(|| converse(&node, header) == [V2, b"HELO"].concat());
    }
}

#[test]
fn a_range_is_a_network_or_one_address() {
    let parsed = |text: &str| text.parse::<ProxyRange>().map(|range| range.to_string()).ok();
    for (text, range) in [("10.0.0.5", "10.0.0.5/32"), ("10.0.0.5/24", "10.0.0.0/24"), ("fd00::1/64", "fd00::/64")] {
        assert_eq!(parsed(text).as_deref(), Some(range));
    }
    for wrong in ["", "lb.example", "10.0.0.0/33", "::ffff:10.0.0.0/104"] {
        assert_eq!(parsed(wrong), None, "{wrong}");
    }
}
