//! Sends HTTP requests from this machine to a replica's address.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use bellows_testkit::needs;

use super::cli::text;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the status line, headers and body.
pub fn get(address: SocketAddr, path: &str) -> std::io::Result<String> {
    get_within(address, path, TIMEOUT)
}

/// As [`get`], with another timeout.
pub fn get_within(address: SocketAddr, path: &str, timeout: Duration) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

/// Returns the body of a response with status 200.
pub fn body(address: SocketAddr, path: &str) -> String {
    let answer = get(address, path).unwrap_or_else(|e| panic!("GET http://{address}{path}: {e}"));
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    assert!(head.lines().next().is_some_and(|status| status.contains(" 200")), "GET http://{address}{path}: {answer}");
    body.to_owned()
}

/// Runs curl without a proxy, and returns its output and its errors.
pub fn curl(arguments: &[&str]) -> String {
    let output =
        Command::new(needs::program("curl")).args(["-sS", "-m", "30", "--noproxy", "*"]).args(arguments).output();
    let output = output.expect("curl is installed");
    text(&output.stdout) + &text(&output.stderr)
}
