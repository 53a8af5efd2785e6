//! TLS connections of clients: certificates by host name, both versions of HTTP, reloading of changed files.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use bellows_agent_core::AppId;
use bellows_agent_core::traffic::route_table::{HttpsPolicy, IngressRoute};
use bellows_agent_core::traffic::{Protocol, RoutedApp, TrafficPolicy};
use bellows_ingress::{CertificateFolder, IngressConfig, TlsConfig, TlsError};
use bellows_testkit::needs;
use rcgen::{CertificateParams, KeyPair};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tempfile::TempDir;

use crate::http1::wait_until;
use crate::http2::{all, app, run};
use crate::support::{Server, TestNode, read_bytes, replica_id};

/// Writes NAME.crt and NAME.key, and returns the certificate.
fn write_pair(directory: &Path, name: &str, params: CertificateParams) -> CertificateDer<'static> {
    let key = KeyPair::generate().expect("a key");
    let certificate = params.self_signed(&key).expect("a certificate");
    write_key(directory, name, &key.serialize_pem());
    put(&directory.join(format!("{name}.crt")), &certificate.pem());
    certificate.der().clone()
}

fn write_key(directory: &Path, name: &str, pem: &str) {
    put(&directory.join(format!("{name}.key")), pem);
}

/// Replaces the file atomically, as certificate tools do.
fn put(path: &Path, text: &str) {
    let new = path.with_extension("new");
    std::fs::write(&new, text).expect("written");
    std::fs::set_permissions(&new, std::fs::Permissions::from_mode(0o600)).expect("set");
    std::fs::rename(&new, path).expect("in place");
}

fn host(name: &str) -> CertificateParams {
    CertificateParams::new(vec![name.to_owned()]).expect("a name")
}

fn read_folder(directory: &Path) -> Result<CertificateFolder, TlsError> {
    CertificateFolder::read(TlsConfig { directory: directory.to_owned(), default: Some("a".to_owned()) })
}

fn secure(directory: &Path, app_port: u16, protocol: Protocol) -> TestNode {
    let node = TestNode::with_tls(app_port, TrafficPolicy::default(), protocol, IngressConfig::default());
    node.ingress.set_certificates(&read_folder(directory).expect("a valid certificate").certificates());
    node.set_replica(1, false);
    node
}

/// Does what the agent does every second.
fn reload(folder: &mut CertificateFolder, node: &TestNode) {
    assert!(folder.reload() && !folder.reload());
    node.ingress.set_certificates(&folder.certificates());
}

fn client(trusted: &[CertificateDer<'static>], alpn: &[&str]) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    trusted.iter().for_each(|one| roots.add(one.clone()).expect("a root"));
    let provider = Arc::new(bellows_ingress::crypto_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().expect("versions");
    let mut config = config.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
    Arc::new(config)
}

fn connect(
    node: &TestNode,
    config: &Arc<ClientConfig>,
    host: &'static str,
) -> StreamOwned<ClientConnection, TcpStream> {
    let name = ServerName::try_from(host).expect("a name");
    StreamOwned::new(ClientConnection::new(config.clone(), name).expect("a client"), node.connect())
}

/// Returns the certificate that the ingress shows for this host.
fn shown_certificate(
    node: &TestNode,
    config: &Arc<ClientConfig>,
    host: &'static str,
) -> Option<CertificateDer<'static>> {
    let mut stream = connect(node, config, host);
    while stream.conn.is_handshaking() {
        stream.conn.complete_io(&mut stream.sock).ok()?;
    }
    Some(stream.conn.peer_certificates()?.first()?.clone().into_owned())
}

#[test]
fn the_host_selects_the_certificate() {
    let directory = TempDir::new().expect("a directory");
    let a = write_pair(directory.path(), "a", host("a.example"));
    let b = write_pair(directory.path(), "b", host("*.b.example"));
    let server = Server::echo(1);
    let node = secure(directory.path(), server.port, Protocol::Http);
    let config = client(&[a.clone(), b.clone()], &[]);
    assert_eq!(shown_certificate(&node, &config, "a.example"), Some(a));
    assert_eq!(shown_certificate(&node, &config, "x.b.example"), Some(b));
    assert_eq!(
        shown_certificate(&node, &config, "other.example"),
        None,
        "the default one is not for it, as its client sees"
    );
    let mut stream = connect(&node, &config, "a.example");
    for path in ["/1", "/2"] {
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: a.example\r\n\r\n").as_bytes()).expect("sent");
        let mut all = Vec::new();
        while !all.ends_with(b"host=\"a.example\"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).expect("more");
            all.push(byte[0]);
        }
        let response = String::from_utf8(all).expect("text");
        assert!(
            response.contains(&format!("GET {path} ")) && response.contains("X-Forwarded-Proto: https\r\n"),
            "{response}"
        );
        assert!(response.contains("Forwarded: for=127.0.0.1;proto=https;"), "{response}");
    }
    drop(stream);
    wait_until(|| node.ingress.in_flight(replica_id(1)) == 0);
}

#[test]
fn a_request_under_another_tenants_certificate_is_misdirected() {
    let directory = TempDir::new().expect("a directory");
    let names = CertificateParams::new(["a.example", "www.example"].map(str::to_owned)).expect("two names");
    let certificate = write_pair(directory.path(), "a", names);
    let server = Server::echo(1);
    let node = secure(directory.path(), server.port, Protocol::Http);
    let any_host = IngressRoute { listen: node.port, port: server.port, tls: true, ..IngressRoute::default() };
    let secured = IngressRoute { host: "a.example".to_owned(), https: HttpsPolicy::Redirect, ..any_host.clone() };
    let owner = RoutedApp { app: AppId(99), tenant: "shop".to_owned(), routes: vec![secured], ..RoutedApp::default() };
    node.ingress.update_routes(false, vec![owner], &[]);
    let config = client(&[certificate], &[]);
    let status = |server_name| {
        let mut stream = connect(&node, &config, server_name);
        stream.write_all(b"GET / HTTP/1.1\r\nHost: www.example\r\nConnection: close\r\n\r\n").expect("sent");
        let mut start = [0; 12];
        stream.read_exact(&mut start).expect("a response");
        start
    };
    wait_until(|| &status("a.example") == b"HTTP/1.1 421");
    assert_eq!(&status("www.example"), b"HTTP/1.1 200");
}

#[test]
fn http2_is_negotiated_and_large_bodies_are_forwarded() {
    let directory = TempDir::new().expect("a directory");
    let a = write_pair(directory.path(), "a", host("a.example"));
    let port = app(|(request, mut respond)| async move {
        let (body, _) = all(request.into_body()).await.expect("a body");
        let mut stream = respond.send_response(http::Response::new(()), false).expect("answered");
        stream.send_data(body.into(), true).expect("sent");
    });
    let node = secure(directory.path(), port, Protocol::Http2);
    let config = client(&[a], &["h2", "http/1.1"]);
    run(async {
        let stream = node.connect();
        stream.set_nonblocking(true).expect("set");
        let stream = tokio::net::TcpStream::from_std(stream).expect("a stream");
        let name = ServerName::try_from("a.example").expect("a name");
        let stream = tokio_rustls::TlsConnector::from(config).connect(name, stream).await.expect("safe");
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
        let (link, connection) = h2::client::handshake(stream).await.expect("a beginning");
        tokio::task::spawn_local(async move { connection.await.ok() });
        let request = http::Request::post("https://a.example/").body(()).expect("a request");
        let (answer, stream) = link.ready().await.expect("ready").send_request(request, false).expect("sent");
        let body = bytes::Bytes::from(vec![b'x'; 3 << 20]);
        tokio::task::spawn_local(crate::http2::send_all(stream, body.clone()));
        let (back, _) = all(answer.await.expect("a response").into_body()).await.expect("a body");
        assert!(back == body, "{} bytes", back.len());
    });
    // The same with HTTP/1.1, where encrypted data may wait for a slow connection.
    let mut stream = connect(&node, &client(&[CertificateDer::from(any_certificate(&node))], &[]), "a.example");
    let size = 3 << 20;
    let head = format!("POST / HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\nContent-Length: {size}\r\n\r\n");
    stream.write_all(head.as_bytes()).expect("sent");
    stream.write_all(&vec![b'y'; size]).expect("sent");
    let mut all = Vec::new();
    stream.read_to_end(&mut all).expect("until its end");
    assert!(all.iter().filter(|byte| **byte == b'y').count() == size, "{} bytes", all.len());
}

fn any_certificate(node: &TestNode) -> Vec<u8> {
    let config = Arc::new(trust_all());
    shown_certificate(node, &config, "a.example").expect("a certificate").to_vec()
}

/// Accepts any certificate.
fn trust_all() -> ClientConfig {
    #[derive(Debug)]
    struct AnyCertificate;
    use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
    type Signed<'a> = &'a rustls::DigitallySignedStruct;
    impl ServerCertVerifier for AnyCertificate {
        fn verify_server_cert(
            &self,
            _: &CertificateDer<'_>,
            _: &[CertificateDer<'_>],
            _: &ServerName<'_>,
            _: &[u8],
            _: rustls::pki_types::UnixTime,
        ) -> Result<ServerCertVerified, rustls::Error> {
            Ok(ServerCertVerified::assertion())
        }
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: Signed<'_>,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Ok(HandshakeSignatureValid::assertion())
        }
        fn verify_tls13_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: Signed<'_>,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Ok(HandshakeSignatureValid::assertion())
        }
        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            bellows_ingress::crypto_provider().signature_verification_algorithms.supported_schemes()
        }
    }
    let provider = Arc::new(bellows_ingress::crypto_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().expect("versions");
    let mut config =
        config.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate)).with_no_client_auth();
    // A resumed session shows the certificate of the earlier one.
    config.resumption = rustls::client::Resumption::disabled();
    config
}

#[test]
fn changed_certificates_are_reloaded_and_invalid_ones_ignored() {
    let directory = TempDir::new().expect("a directory");
    let first = write_pair(directory.path(), "a", host("a.example"));
    let server = Server::echo(1);
    let node = secure(directory.path(), server.port, Protocol::Http);
    let mut folder = read_folder(directory.path()).expect("valid");
    let config = Arc::new(trust_all());
    let mut open = connect(&node, &config, "a.example");
    let mut fetch = || {
        open.write_all(b"GET / HTTP/1.1\r\nHost: a.example\r\n\r\n").expect("sent");
        let mut some = [0; 64];
        open.read_exact(&mut some[..15]).expect("a response");
        assert_eq!(&some[..15], b"HTTP/1.1 200 OK");
        while open.conn.process_new_packets().expect("well").plaintext_bytes_to_read() > 0 {
            assert!(open.read(&mut some).expect("more") > 0);
        }
    };
    fetch();
    let second = write_pair(directory.path(), "a", host("a.example"));
    reload(&mut folder, &node);
    assert!(shown_certificate(&node, &config, "a.example").as_ref() == Some(&second));
    assert_ne!(first, second);
    fetch();
    // A key that does not match: the second certificate stays in use, and other valid changes are applied.
    write_key(directory.path(), "a", &KeyPair::generate().expect("a key").serialize_pem());
    let other = write_pair(directory.path(), "other", host("other.example"));
    reload(&mut folder, &node);
    assert!(shown_certificate(&node, &config, "other.example").as_ref() == Some(&other));
    assert_eq!(shown_certificate(&node, &config, "a.example"), Some(second));
    std::fs::remove_file(directory.path().join("other.crt")).expect("removed");
    reload(&mut folder, &node);
    assert!(shown_certificate(&node, &config, "other.example").as_ref() != Some(&other));
}

/// A change of the directory, and the expected error.
type Case<'a> = (&'a dyn Fn(&Path), &'a str);

#[test]
fn invalid_certificates_prevent_the_start_with_a_reason() {
    let response = |prepare: &dyn Fn(&Path)| {
        let directory = TempDir::new().expect("a directory");
        prepare(directory.path());
        let error = read_folder(directory.path()).expect_err("it must not begin");
        let text = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
        text.map(ToString::to_string).collect::<Vec<_>>().join(": ")
    };
    let good = |directory: &Path| drop(write_pair(directory, "a", host("a.example")));
    let cases: [Case<'_>; 8] = [
        (&|_| {}, "contains no certificate: put NAME.crt"),
        (
            &|directory| drop(write_pair(directory, "b", host("b.example"))),
            "contains no a.crt, which --default-certificate names. Available: b",
        ),
        (
            &|directory| {
                good(directory);
                write_key(directory, "a", &KeyPair::generate().expect("a key").serialize_pem());
            },
            "does not match the first certificate",
        ),
        (
            &|directory| {
                let mut params = host("a.example");
                (params.not_before, params.not_after) =
                    (rcgen::date_time_ymd(2001, 1, 1), rcgen::date_time_ymd(2002, 1, 1));
                write_pair(directory, "a", params);
            },
            "expired on Jan  1",
        ),
        (
            &|directory| {
                good(directory);
                let open = std::fs::Permissions::from_mode(0o644);
                std::fs::set_permissions(directory.join("a.key"), open).expect("set");
            },
            "(mode 0644): run `chmod 600",
        ),
        (
            &|directory| {
                good(directory);
                std::fs::remove_file(directory.join("a.key")).expect("removed");
            },
            "a.key: No such file",
        ),
        (
            &|directory| {
                good(directory);
                put(&directory.join("a.crt"), "nonsense");
            },
            "a.crt contains no certificate in PEM",
        ),
        (&|directory| drop(write_pair(directory, "a", CertificateParams::default())), "names no host"),
    ];
    for (prepare, words) in cases {
        let response = response(prepare);
        assert!(response.contains(words), "{words}: {response}");
    }
}

#[test]
fn an_expired_certificate_is_left_out() {
    let directory = TempDir::new().expect("a directory");
    let good = write_pair(directory.path(), "good", host("good.example"));
    let mut params = host("a.example");
    (params.not_before, params.not_after) = (rcgen::date_time_ymd(2001, 1, 1), rcgen::date_time_ymd(2002, 1, 1));
    write_pair(directory.path(), "a", params); // also the default certificate
    let node = secure(directory.path(), 1, Protocol::Http);
    let config = Arc::new(trust_all());
    assert_eq!(shown_certificate(&node, &config, "good.example"), Some(good));
    assert_eq!(shown_certificate(&node, &config, "a.example"), None);
    let mut folder = read_folder(directory.path()).expect("valid");
    let renewed = write_pair(directory.path(), "a", host("a.example"));
    reload(&mut folder, &node);
    assert!(shown_certificate(&node, &config, "a.example").as_ref() == Some(&renewed));
}

#[test]
fn curl_uses_both_versions_over_tls() {
    needs::programs(&["curl"]);
    let directory = TempDir::new().expect("a directory");
    write_pair(directory.path(), "a", host("a.example"));
    let server = Server::echo(1);
    let node = secure(directory.path(), server.port, Protocol::Http);
    drop(node.connect());
    for (flag, version) in [("--http1.1", "1.1"), ("--http2", "2")] {
        let to = format!("a.example:{}:127.0.0.1", node.port);
        let url = format!("https://a.example:{}/curl", node.port);
        let trusted = directory.path().join("a.crt");
        let done = Command::new("curl")
            .args([flag, "-sS", "--max-time", "20", "-w", "%{http_version}", "--resolve", &to, "--cacert"])
            .arg(trusted)
            .arg(url)
            .output()
            .expect("curl runs");
        let response = String::from_utf8_lossy(&done.stdout).into_owned() + &String::from_utf8_lossy(&done.stderr);
        assert!(response.contains("GET /curl HTTP/1.1") && response.ends_with(version), "{flag}: {response}");
    }
}

/// The client's ALPN protocols are ignored, because the app defines the protocol.
#[test]
fn raw_tls_forwards_all_bytes_and_reports_a_truncated_stream() {
    let directory = TempDir::new().expect("a directory");
    let a = write_pair(directory.path(), "a", host("a.example"));
    let (report, received) = std::sync::mpsc::sync_channel(2);
    let server = Server::start(1, 0, move |mut stream| {
        let mut all = Vec::new();
        let ended = stream.read_to_end(&mut all);
        report.send((all.len(), ended.is_ok())).expect("the test is running");
        stream.write_all(&all).ok();
    });
    let node = secure(directory.path(), server.port, Protocol::Tcp);
    let config = client(&[a], &["postgresql"]);
    let sent: Vec<u8> = (0..3_000_000_u32).map(|n| (n % 251) as u8).collect();
    let mut stream = connect(&node, &config, "a.example");
    stream.write_all(&sent).expect("sent");
    stream.conn.send_close_notify();
    stream.flush().expect("our end, in words");
    let mut back = Vec::new();
    stream.read_to_end(&mut back).expect("until its end");
    assert!(back == sent, "{} of {} bytes", back.len(), sent.len());
    assert_eq!(received.recv().expect("it has ended"), (sent.len(), true));
    let mut stream = connect(&node, &config, "a.example");
    stream.write_all(b"half a word").expect("sent");
    stream.sock.shutdown(std::net::Shutdown::Both).expect("cut");
    assert!(!received.recv().expect("it has ended").1, "the app sees an error");
    wait_until(|| node.ingress.in_flight(replica_id(1)) == 0);
}

#[test]
fn plain_http_on_a_tls_port_gets_an_alert() {
    let directory = TempDir::new().expect("a directory");
    write_pair(directory.path(), "a", host("a.example"));
    let node = secure(directory.path(), 1, Protocol::Http);
    let mut stream = node.connect();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n").expect("sent");
    assert_eq!(read_bytes(&mut stream, 1), [21], "an alert of TLS");
}

#[test]
fn a_proxy_header_precedes_the_handshake() {
    let directory = TempDir::new().expect("a directory");
    let certificate = write_pair(directory.path(), "a", host("a.example"));
    let server = Server::echo(1);
    let config = crate::proxies::trusting("127.0.0.1");
    let node = TestNode::with_tls(server.port, TrafficPolicy::default(), Protocol::Http, config);
    node.ingress.set_certificates(&read_folder(directory.path()).expect("a valid certificate").certificates());
    node.set_replica(1, false);
    for (header, address) in [(crate::proxies::V1, "192.0.2.7"), (b"", "127.0.0.1")] {
        let mut stream = connect(&node, &client(std::slice::from_ref(&certificate), &[]), "a.example");
        stream.sock.write_all(header).expect("sent");
        stream.write_all(b"GET / HTTP/1.1\r\nHost: a.example\r\nConnection: close\r\n\r\n").expect("sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        assert!(response.contains(&format!("Forwarded: for={address};proto=https;")), "{response}");
    }
}
