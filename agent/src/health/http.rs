//! HTTP health checks and warm-up requests: one GET request, judged by the status of its response.

use std::future::poll_fn;
use std::pin::Pin;

use bellows_proto::types::{Header, HttpCheck};
use bellows_types::app::WarmUpRequest;
use http::header::{HOST, LOCATION, USER_AGENT};
use http::{HeaderName, HeaderValue, Request};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use url::{Position, Url};

const SUCCESS: std::ops::RangeInclusive<u16> = 200..=399;
/// A warm-up request stops reading here.
const MAX_BODY_BYTES: usize = 16 << 20;

#[derive(Debug, PartialEq)]
pub(super) enum CheckRedirect {
    /// The next request to the same replica.
    Here(HttpCheck),
    Elsewhere(String),
}

/// Succeeds for a status from 200 to 399. Returns a redirect only if the check follows those.
pub(super) async fn get(stream: TcpStream, check: &HttpCheck) -> Result<Option<CheckRedirect>, String> {
    let request = request(&check.path, "bellows-health", &check.headers, &stream)?;
    let host = String::from_utf8_lossy(request.headers()[HOST].as_bytes()).into_owned();
    let location = exchange(stream, request, 0).await?.filter(|_| check.follow_redirects);
    let next = location.map(|location| redirect(check, &host, &location)).transpose();
    next.map_err(|error| format!("a redirect to an invalid URL: {error}"))
}

/// `host` is that of the request. If the check names one, its port may differ from the replica's.
fn redirect(check: &HttpCheck, host: &str, location: &str) -> Result<CheckRedirect, url::ParseError> {
    let from = Url::parse(&format!("http://{host}{}", check.path))?;
    let to = from.join(location)?;
    if to.scheme() != "http" || to.host() != from.host() {
        return Ok(CheckRedirect::Elsewhere(to[..Position::AfterPath].to_owned()));
    }
    let port = to.port_or_known_default().filter(|_| to.port() != from.port()).map_or(check.port, u32::from);
    Ok(CheckRedirect::Here(HttpCheck {
        port,
        path: to[Position::BeforePath..Position::AfterQuery].to_owned(),
        ..check.clone()
    }))
}

/// As [`get`], but reads the body too, so that the app runs all the code that a real request needs.
pub(super) async fn warm_up(stream: TcpStream, warm_up: &WarmUpRequest) -> Result<(), String> {
    let host = (!warm_up.host.is_empty()).then(|| Header { name: HOST.to_string(), value: warm_up.host.clone() });
    let request = request(&warm_up.path, "bellows-warm-up", host.as_slice(), &stream)?;
    exchange(stream, request, MAX_BODY_BYTES).await.map(drop)
}

/// Returns the target of a redirect.
async fn exchange(
    stream: TcpStream,
    request: Request<String>,
    max_body_bytes: usize,
) -> Result<Option<String>, String> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
    // Aborts the connection when this future ends or is dropped.
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let response = sender.send_request(request).await.map_err(|error| error.to_string())?;
    let location = response.headers().get(LOCATION).filter(|_| response.status().is_redirection());
    let location = location.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    match response.status().as_u16() {
        status if SUCCESS.contains(&status) => discard(response.into_body(), max_body_bytes).await.map(|()| location),
        status => Err(format!("status {status}")),
    }
}

async fn discard(mut body: Incoming, max_bytes: usize) -> Result<(), String> {
    let mut bytes = 0;
    while bytes < max_bytes
        && let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
    {
        bytes += frame.map_err(|error| error.to_string())?.data_ref().map_or(0, |data| data.len());
    }
    Ok(())
}

fn request(
    path: &str,
    user_agent: &'static str,
    extra: &[Header],
    stream: &TcpStream,
) -> Result<Request<String>, String> {
    let to = stream.peer_addr().map_err(|error| error.to_string())?.to_string();
    let mut request = Request::get(path).body(String::new()).map_err(|error| error.to_string())?;
    let headers = request.headers_mut();
    headers.insert(USER_AGENT, HeaderValue::from_static(user_agent));
    headers.insert(HOST, HeaderValue::try_from(to).map_err(|error| error.to_string())?);
    for header in extra {
        let name = HeaderName::try_from(&header.name).map_err(|error| error.to_string())?;
        headers.insert(name, HeaderValue::try_from(&header.value).map_err(|error| error.to_string())?);
    }
    Ok(request)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    /// Runs a client against a server that sends `response`. Returns its outcome, and the request that the server read.
    async fn run(
        response: &'static str,
        client: impl AsyncFnOnce(TcpStream) -> Result<(), String>,
    ) -> (Result<(), String>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let to = listener.local_addr().expect("an address");
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a client");
            let (mut seen, mut piece) = (Vec::new(), [0; 1024]);
            while !seen.ends_with(b"\r\n\r\n") {
                let length = stream.read(&mut piece).await.expect("readable");
                seen.extend_from_slice(&piece[..length]);
            }
            stream.write_all(response.as_bytes()).await.expect("writable");
            String::from_utf8(seen).expect("text")
        });
        let outcome = client(TcpStream::connect(to).await.expect("it listens")).await;
        (outcome, server.await.expect("no panic"))
    }

    async fn check(response: &'static str) -> (Result<(), String>, String) {
        let headers = vec![Header { name: "X-Probe".to_owned(), value: "yes".to_owned() }];
        let http_check = HttpCheck { port: 80, path: "/live?full=1".to_owned(), headers, follow_redirects: false };
        run(response, async |stream| get(stream, &http_check).await.map(drop)).await
    }

    #[tokio::test]
    async fn a_warm_up_names_its_host_and_reads_the_body() {
        let request = WarmUpRequest { port: 80, path: "/".to_owned(), host: "shop.example".to_owned() };
        let client = async |stream| warm_up(stream, &request).await;
        let (outcome, seen) = run("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", client).await;
        assert_eq!(outcome, Ok(()));
        assert!(seen.contains("host: shop.example\r\n") && seen.contains("user-agent: bellows-warm-up\r\n"), "{seen}");
        assert!(run("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok", client).await.0.is_err(), "cut short");
    }

    #[test]
    fn only_redirects_to_the_same_host_are_followed() {
        let check = |port, path: &str| HttpCheck { port, path: path.to_owned(), ..HttpCheck::default() };
        let cases = [
            ("login?next=1#top", CheckRedirect::Here(check(8080, "/app/login?next=1"))),
            ("http://shop.example/", CheckRedirect::Here(check(8080, "/"))),
            ("http://shop.example:81/", CheckRedirect::Here(check(81, "/"))),
            ("https://shop.example/?token=1", CheckRedirect::Elsewhere("https://shop.example/".to_owned())),
            ("//other.example", CheckRedirect::Elsewhere("http://other.example/".to_owned())),
        ];
        for (location, expected) in cases {
            assert_eq!(redirect(&check(8080, "/app/"), "shop.example", location), Ok(expected));
        }
    }

    #[tokio::test]
    async fn the_status_decides() {
        let (outcome, seen) = check("HTTP/1.1 204 No Content\r\n\r\n").await;
        assert_eq!(outcome, Ok(()));
        assert!(seen.starts_with("GET /live?full=1 HTTP/1.1\r\n") && seen.contains("x-probe: yes\r\n"), "{seen}");
        assert!(seen.contains("host: 127.0.0.1:"), "{seen}");
        assert_eq!(check("HTTP/1.1 302 Found\r\nContent-Length: 0\r\n\r\n").await.0, Ok(()));
        let unavailable = check("HTTP/1.1 503 Service Unavailable\r\nContent-Length: 100000\r\n\r\n").await.0;
        assert_eq!(unavailable, Err("status 503".to_owned()));
        assert!(check("garbage\r\n\r\n").await.0.is_err());
        assert!(check("").await.0.is_err(), "closed without a response");
    }
}
