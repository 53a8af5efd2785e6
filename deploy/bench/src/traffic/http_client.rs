//! An HTTP client with one keep-alive connection that reads each response completely.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::SinkExt;
use http_body_util::{BodyExt, Empty};
use hyper::Request;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_stream::StreamExt;
use tokio_tungstenite::tungstenite::Message;

const TIMEOUT: Duration = Duration::from_secs(30);

pub struct HttpClient {
    ingress: SocketAddr,
    host: String,
    connection: Option<SendRequest<Empty<Bytes>>>,
}

struct Received {
    head_at: Instant,
    body_bytes: usize,
}

impl HttpClient {
    pub fn new(ingress: SocketAddr, host: &str) -> Self {
        Self { ingress, host: host.to_owned(), connection: None }
    }

    /// Returns the size of a successful response's body, or the error.
    pub async fn get(&mut self, path: &str) -> Result<usize, String> {
        self.get_within(path, TIMEOUT).await.map(|received| received.body_bytes)
    }

    /// Returns the time until the head of a successful response, or the error. It includes opening a connection.
    pub async fn first_byte(&mut self, path: &str, timeout: Duration) -> Result<Duration, String> {
        let began = Instant::now();
        self.get_within(path, timeout).await.map(|received| received.head_at - began)
    }

    async fn get_within(&mut self, path: &str, timeout: Duration) -> Result<Received, String> {
        let try_get = tokio::time::timeout(timeout, self.try_get(path)).await;
        let got = try_get.unwrap_or_else(|_| Err(format!("timed out after {timeout:?}")));
        if got.is_err() {
            self.connection = None;
        }
        got
    }

    async fn try_get(&mut self, path: &str) -> Result<Received, String> {
        let text = |error: hyper::Error| bellows_types::error_chain(&error);
        let request = Request::get(path).header("host", &self.host).body(Empty::new());
        let request = request.map_err(|error| error.to_string())?;
        let mut connection = match self.connection.take() {
            Some(kept) if !kept.is_closed() => kept,
            _ => connect(self.ingress).await?,
        };
        connection.ready().await.map_err(text)?;
        let answer = connection.send_request(request).await.map_err(text)?;
        let head_at = Instant::now();
        let status = answer.status();
        let body = answer.into_body().collect().await.map_err(text)?.to_bytes();
        if !status.is_success() {
            return Err(format!("{status}: {}", String::from_utf8_lossy(&body).trim()));
        }
        self.connection = Some(connection);
        Ok(Received { head_at, body_bytes: body.len() })
    }
}

async fn connect(ingress: SocketAddr) -> Result<SendRequest<Empty<Bytes>>, String> {
    let stream = stream(ingress).await?;
    let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
    // Errors of the connection are reported to the request.
    tokio::spawn(async move { drop(connection.await) });
    Ok(sender)
}

async fn stream(ingress: SocketAddr) -> Result<TcpStream, String> {
    let stream = TcpStream::connect(ingress).await.map_err(|error| format!("cannot connect to {ingress}: {error}"))?;
    stream.set_nodelay(true).map_err(|error| error.to_string())?;
    Ok(stream)
}

/// Sends WebSocket messages, checks their echoes and closes the connection properly.
pub async fn converse(
    ingress: SocketAddr,
    host: &str,
    path: &str,
    messages: u32,
    pause: Duration,
) -> Result<usize, String> {
    let whole = async {
        let url = format!("ws://{host}{path}");
        let (mut socket, _) =
            tokio_tungstenite::client_async(url, stream(ingress).await?).await.map_err(|error| error.to_string())?;
        for number in 0..messages {
            let message = Message::text(format!("message {number}"));
            socket.send(message.clone()).await.map_err(|error| error.to_string())?;
            match socket.next().await {
                Some(Ok(heard)) if heard == message => tokio::time::sleep(pause).await,
                other => return Err(format!("after {number} messages: {other:?}")),
            }
        }
        socket.close(None).await.map_err(|error| error.to_string())?;
        match socket.next().await {
            Some(Ok(Message::Close(_))) | None => Ok(messages as usize),
            other => Err(format!("while closing: {other:?}")),
        }
    };
    let in_time = tokio::time::timeout(TIMEOUT + pause * messages, whole).await;
    in_time.unwrap_or_else(|_| Err("timed out".to_owned()))
}
