//! Sends requests over a socket to the server in this process.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;

async fn start() -> (SocketAddr, tokio::sync::oneshot::Sender<()>, tokio::task::JoinHandle<Result<(), DemoError>>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a free port");
    let address = listener.local_addr().expect("a bound socket has an address");
    let (end, ended) = tokio::sync::oneshot::channel();
    let server = serve(listener, async move { ended.await.expect("the test says when") });
    (address, end, tokio::spawn(server))
}

async fn request(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.expect("the server listens");
    let head = format!("GET {path} HTTP/1.1\r\nHost: demo\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).await.expect("the server reads");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.expect("the server answers in text");
    answer
}

#[tokio::test]
async fn every_answer_has_its_status_and_text() {
    let (address, _end, _server) = start().await;
    let cases = [
        ("/", "200 OK", "Requests:"),
        ("/health", "200 OK", "ok"),
        ("/burn?ms=1&cores=2", "200 OK", "burned 1 ms on 2 core(s)"),
        ("/burn?seconds=0&share=50", "200 OK", "burns 50% of 1 core(s) for 0 s"),
        ("/burn", "400 Bad Request", "set ms=N"),
        ("/burn?ms=1&seconds=1", "400 Bad Request", "not both"),
        ("/burn?ms=1&cores=0", "400 Bad Request", "cores is 1 to 64"),
        ("/burn?seconds=1&share=101", "400 Bad Request", "share 1 to 100 percent"),
        ("/hold?mb=3", "200 OK", "holds 3 MiB"),
        ("/hold?mb=18446744073709551615", "400 Bad Request", "more memory than any machine has"),
        ("/slow?ms=1", "200 OK", "answered after 1 ms"),
        ("/stream?chunks=3&ms=0", "200 OK", "chunk 3 of 3"),
        ("/busy?seconds=0&file=/nowhere/mark", "400 Bad Request", "/nowhere/mark"),
        ("/nothing", "404 Not Found", ""),
    ];
    for (path, status, text) in cases {
        let answer = request(address, path).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")) && answer.contains(text), "{path}: {answer}");
    }
    assert!(request(address, "/").await.contains("holding 3 MiB"));
}

#[tokio::test]
async fn the_client_returns_the_body_or_the_failure() {
    let (address, end, server) = start().await;
    let get = async |url: String| {
        let answer = tokio::task::spawn_blocking(move || client::get(&url.parse().expect("a URL")));
        answer.await.expect("no panic").map_err(|failure| failure.to_string())
    };
    let body = get(format!("http://{address}/burn?seconds=0")).await.expect("an answer");
    assert!(body.contains("burns 100%"), "{body}");
    let refused = get(format!("http://{address}/burn")).await.expect_err("no duration");
    assert!(refused.contains("400 Bad Request: set ms=N"), "{refused}");
    assert!(get(format!("https://{address}/")).await.expect_err("no TLS").contains("http://HOST"));
    end.send(()).expect("the server waits for this");
    server.await.expect("no panic").expect("served to the end");
    assert!(get(format!("http://{address}/")).await.expect_err("stopped").contains("no answer"));
}

#[tokio::test]
async fn the_busy_mark_is_held_open() {
    let (address, _end, _server) = start().await;
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mark = folder.path().join("busy");
    request(address, &format!("/busy?seconds=600&file={}", mark.display())).await;
    let open = std::fs::read_dir("/proc/self/fd").expect("Linux lists descriptors");
    let targets = open.filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok());
    assert_eq!(targets.filter(|target| *target == mark).count(), 1);
}

#[tokio::test]
async fn requests_in_progress_finish_after_shutdown_starts() {
    let (address, end, server) = start().await;
    let mut stream = TcpStream::connect(address).await.expect("the server listens");
    stream.write_all(b"GET /stream?chunks=2&ms=50 HTTP/1.1\r\nHost: demo\r\n\r\n").await.expect("the server reads");
    let mut first = [0; 1];
    stream.read_exact(&mut first).await.expect("the answer has begun");
    end.send(()).expect("the server waits for this");
    let mut rest = String::new();
    stream.read_to_string(&mut rest).await.expect("the rest of the answer");
    assert!(rest.contains("chunk 2 of 2"), "{rest}");
    server.await.expect("no panic").expect("served to the end");
}

#[test]
fn ports_are_checked() {
    assert_eq!(port(None).expect("the default"), DEFAULT_PORT);
    assert_eq!(port(Some("81".into())).expect("a port"), 81);
    for bad in ["", "0", "65536", "http"] {
        assert!(matches!(port(Some(bad.into())), Err(DemoError::InvalidPort(text)) if text == bad));
    }
}
