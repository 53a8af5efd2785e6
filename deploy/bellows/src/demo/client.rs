//! Sends one request to the demo app.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use axum::http::Uri;

use crate::failure::Failure;

/// The answer has no time limit, because the app can be asked to answer slowly.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the body of a successful answer.
pub fn get(url: &Uri) -> Result<String, Failure> {
    let (Some("http"), Some(host)) = (url.scheme_str(), url.host()) else {
        return Err(Failure::usage(format!("{url} does not begin with http://HOST")));
    };
    let answer = exchange(host, url).map_err(|error| {
        Failure::failed(format!("no answer from {url}: {error}"))
            .hint("`bellows replicas demo -o json` shows the addresses of the running replicas")
    })?;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    match head.lines().next().and_then(|line| line.split_once(' ')) {
        Some((_, status)) if status.starts_with('2') => Ok(body.to_owned()),
        Some((_, status)) => Err(Failure::failed(format!("{url} answers {status}: {}", body.trim_end()))),
        None => Err(Failure::failed(format!("{url} closed the connection without an answer"))),
    }
}

/// With HTTP/1.0, the body has no chunks and ends with the connection.
fn exchange(host: &str, url: &Uri) -> io::Result<String> {
    let address = (host, url.port_u16().unwrap_or(80)).to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?;
    let mut stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}
