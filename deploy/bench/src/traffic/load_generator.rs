//! Sends requests at a fixed rate independent of the responses, or one after the other as fast as possible. It does
//! little work per request, because it shares the machine with the measured proxy.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

#[derive(Debug, Clone, Copy)]
pub struct LoadPlan<'a> {
    pub ingress: SocketAddr,
    pub host: &'a str,
    pub path: &'a str,
    pub connections: usize,
    pub length: Duration,
    /// Requests per second over all connections. `None`: the next request follows the last response.
    pub rate: Option<f64>,
}

pub struct RawConnection {
    stream: TcpStream,
    request: Vec<u8>,
    buffer: Vec<u8>,
}

impl RawConnection {
    pub async fn connect(ingress: SocketAddr, host: &str, path: &str) -> std::io::Result<Self> {
        let stream = TcpStream::connect(ingress).await?;
        stream.set_nodelay(true)?;
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: bellows-bench\r\nAccept: */*\r\n\r\n");
        Ok(Self { stream, request: request.into_bytes(), buffer: vec![0; 64 << 10] })
    }

    /// Sends a request, reads the response and returns the size of its body.
    pub async fn send_request(&mut self) -> std::io::Result<usize> {
        self.stream.write_all(&self.request).await?;
        let mut filled = 0;
        let (head, length) = loop {
            match self.stream.read(&mut self.buffer[filled..]).await? {
                0 => return Err(std::io::ErrorKind::UnexpectedEof.into()),
                count => filled += count,
            }
            if let Some(found) = head(&self.buffer[..filled]) {
                break found.ok_or_else(|| wrong(&self.buffer[..filled]))?;
            }
        };
        let mut left = (head + length).checked_sub(filled).ok_or_else(|| wrong(&self.buffer[..filled]))?;
        while left > 0 {
            match self.stream.read(&mut self.buffer).await? {
                0 => return Err(std::io::ErrorKind::UnexpectedEof.into()),
                count => left = left.checked_sub(count).ok_or_else(|| wrong(&self.buffer[left..count]))?,
            }
        }
        Ok(length)
    }
}

fn wrong(bytes: &[u8]) -> std::io::Error {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(400)]).into_owned();
    std::io::Error::other(format!("unexpected response: {text}"))
}

/// Returns the size of the head and the content length, or `None` for an error status or a missing length.
fn head(bytes: &[u8]) -> Option<Option<(usize, usize)>> {
    let mut fields = [httparse::EMPTY_HEADER; 32];
    let mut answer = httparse::Response::new(&mut fields);
    match answer.parse(bytes) {
        Ok(httparse::Status::Partial) => None,
        Ok(httparse::Status::Complete(head)) => {
            let length = answer.headers.iter().find(|field| field.name.eq_ignore_ascii_case("content-length"));
            let length = length.and_then(|field| std::str::from_utf8(field.value).ok()?.parse().ok());
            Some(length.filter(|_| answer.code == Some(200)).map(|length| (head, length)))
        }
        Err(_) => Some(None),
    }
}

/// Returns the milliseconds of each request.
pub async fn drive(load_plan: LoadPlan<'_>) -> Result<Vec<f64>, Failure> {
    let began = Instant::now();
    let mut clients = tokio::task::JoinSet::new();
    for number in 0..load_plan.connections {
        let failed = |error| Failure::failed(format!("cannot connect to {}: {error}", load_plan.ingress));
        let raw = RawConnection::connect(load_plan.ingress, load_plan.host, load_plan.path).await.map_err(failed)?;
        let every = load_plan.rate.map(|rate| Duration::from_secs_f64(load_plan.connections as f64 / rate));
        let first = every.map_or(began, |every| began + every * number as u32 / load_plan.connections as u32);
        clients.spawn(send_repeatedly(raw, first, every, began + load_plan.length));
    }
    let mut samples = Vec::new();
    while let Some(sent) = clients.join_next().await {
        let sent = sent.map_err(|error| Failure::from_error(&error))?;
        samples.extend(
            sent.map_err(|error| Failure::failed(format!("request to {} failed: {error}", load_plan.ingress)))?,
        );
    }
    Ok(samples)
}

async fn send_repeatedly(
    mut raw: RawConnection,
    first: Instant,
    every: Option<Duration>,
    end: Instant,
) -> std::io::Result<Vec<f64>> {
    let (mut due, mut samples) = (first, Vec::new());
    while due < end {
        let mut began = Instant::now();
        match every {
            None => due = began,
            // Timers are coarser than a request, so a late wake-up does not count. Waiting for the previous response
            // does.
            Some(_) if began < due => {
                tokio::time::sleep_until(due.into()).await;
                began = Instant::now();
            }
            Some(_) => began = due,
        }
        raw.send_request().await?;
        samples.push(began.elapsed().as_secs_f64() * 1e3);
        due += every.unwrap_or_default();
    }
    Ok(samples)
}
