//! Clients of each protocol. None repeats a request that it has sent, so that every failure is counted.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, bail, ensure};
use futures_util::SinkExt;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufStream};
use tokio::net::TcpStream;
use tokio_stream::StreamExt;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::traffic::HttpClient;

/// Between two exchanges of one client.
const PAUSE: Duration = Duration::from_millis(20);
/// Longer than the C library's timeout for a lost name lookup.
const TIMEOUT: Duration = Duration::from_secs(8);
/// One connection of each kind is used once, one is renewed now and then, and one stays for the whole run.
pub const LIFETIMES: [Duration; 3] = [Duration::ZERO, Duration::from_secs(2), Duration::MAX];

/// What the clients of one protocol have seen.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Tally {
    pub answers: u64,
    /// When each new connection began, and how long it took until its first answer.
    pub first_answers: Vec<(SystemTime, Duration)>,
    pub failures: Vec<ClientFailure>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ClientFailure {
    pub connected_at: SystemTime,
    pub failed_at: SystemTime,
    pub error: String,
}

/// By protocol.
#[derive(Debug, Clone, Default)]
pub struct Tallies(Arc<Mutex<BTreeMap<String, Tally>>>);

impl Tallies {
    pub fn take(&self) -> BTreeMap<String, Tally> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn note(&self, protocol: &str, change: impl FnOnce(&mut Tally)) {
        change(self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(protocol.to_owned()).or_default());
    }
}

pub trait ProtocolClient: Sized + 'static {
    const PROTOCOL: &str;
    type Target: Clone + Debug + 'static;

    async fn connect(target: Self::Target) -> anyhow::Result<Self>;
    async fn exchange(&mut self) -> anyhow::Result<()>;
}

/// Starts one client for each lifetime of a connection, in the current `LocalSet`.
pub fn start<C: ProtocolClient>(target: C::Target, lifetimes: &[Duration], tallies: &Tallies) {
    for lifetime in lifetimes.iter().copied() {
        let (target, tallies) = (target.clone(), tallies.clone());
        tokio::task::spawn_local(async move {
            loop {
                let connected_at = SystemTime::now();
                if let Err(error) = use_connection::<C>(target.clone(), lifetime, connected_at, &tallies).await {
                    let error = format!("{} to {target:?}: {error:#}", std::any::type_name::<C>());
                    let failure = ClientFailure { connected_at, failed_at: SystemTime::now(), error };
                    tallies.note(C::PROTOCOL, |tally| tally.failures.push(failure));
                }
                tokio::time::sleep(PAUSE).await;
            }
        });
    }
}

async fn use_connection<C: ProtocolClient>(
    target: C::Target,
    lifetime: Duration,
    connected_at: SystemTime,
    tallies: &Tallies,
) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut client = tokio::time::timeout(TIMEOUT, C::connect(target)).await.context("no connection")??;
    tokio::time::timeout(TIMEOUT, client.exchange()).await.context("no first answer")??;
    tallies.note(C::PROTOCOL, |tally| tally.first_answers.push((connected_at, began.elapsed())));
    loop {
        tallies.note(C::PROTOCOL, |tally| tally.answers += 1);
        if began.elapsed() >= lifetime {
            return Ok(());
        }
        tokio::time::sleep(PAUSE).await;
        tokio::time::timeout(TIMEOUT, client.exchange()).await.context("no further answer")??;
    }
}

/// An address, and the host name in the requests.
pub type HostAt = (SocketAddr, &'static str);

impl ProtocolClient for HttpClient {
    const PROTOCOL: &str = "HTTP";
    type Target = HostAt;

    async fn connect((address, host): HostAt) -> anyhow::Result<Self> {
        Ok(Self::new(address, host))
    }

    async fn exchange(&mut self) -> anyhow::Result<()> {
        self.get("/slow?ms=5").await.map(drop).map_err(anyhow::Error::msg)
    }
}

pub struct WebSocketClient(WebSocketStream<TcpStream>);

impl ProtocolClient for WebSocketClient {
    const PROTOCOL: &str = "WebSocket";
    type Target = HostAt;

    async fn connect((address, host): HostAt) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        Ok(Self(tokio_tungstenite::client_async(format!("ws://{host}/echo"), stream).await?.0))
    }

    async fn exchange(&mut self) -> anyhow::Result<()> {
        let message = Message::text("hello");
        self.0.send(message.clone()).await?;
        let echo = self.0.next().await.context("the connection has ended")??;
        ensure!(echo == message, "the echo is {echo:?}");
        Ok(())
    }
}

async fn grpc_client((address, host): HostAt) -> anyhow::Result<HealthClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?.origin(format!("http://{host}").parse()?);
    Ok(HealthClient::new(endpoint.connect().await?))
}

/// tonic fails a call that is still in its own queue when a GOAWAY arrives. The gRPC libraries for Go, Java and C++ send such a call on
/// a new connection ("transparent retry" in gRFC A6), and so does this.
async fn send_once<T>(mut call: impl AsyncFnMut() -> Result<T, tonic::Status>) -> anyhow::Result<T> {
    match call().await.map_err(anyhow::Error::from) {
        Err(error) if was_never_sent(&error) => Ok(call().await?),
        result => result,
    }
}

/// With HTTP/2, hyper calls a request canceled only if it has not handed it to a connection.
fn was_never_sent(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| cause.downcast_ref().is_some_and(hyper::Error::is_canceled))
}

pub struct GrpcCalls(HealthClient<Channel>);

impl ProtocolClient for GrpcCalls {
    const PROTOCOL: &str = "gRPC";
    type Target = HostAt;

    async fn connect(target: HostAt) -> anyhow::Result<Self> {
        grpc_client(target).await.map(Self)
    }

    async fn exchange(&mut self) -> anyhow::Result<()> {
        send_once(async || self.0.check(HealthCheckRequest::default()).await).await.map(drop)
    }
}

pub struct GrpcStream(tonic::Streaming<HealthCheckResponse>);

impl ProtocolClient for GrpcStream {
    const PROTOCOL: &str = "gRPC";
    type Target = HostAt;

    async fn connect(target: HostAt) -> anyhow::Result<Self> {
        let mut client = grpc_client(target).await?;
        Ok(Self(send_once(async || client.watch(HealthCheckRequest::default()).await).await?.into_inner()))
    }

    async fn exchange(&mut self) -> anyhow::Result<()> {
        self.0.message().await?.map(drop).context("the stream has ended")
    }
}

/// Asks the C library, as most programs do.
pub struct NameLookups(&'static str);

impl ProtocolClient for NameLookups {
    const PROTOCOL: &str = "DNS";
    type Target = &'static str;

    async fn connect(name: &'static str) -> anyhow::Result<Self> {
        Ok(Self(name))
    }

    async fn exchange(&mut self) -> anyhow::Result<()> {
        tokio::net::lookup_host((self.0, 0)).await?.next().map(drop).context("the name has no address")
    }
}

/// One session of a pool, with a server that trusts its clients.
pub struct PostgresSession(BufStream<TcpStream>);

impl PostgresSession {
    /// Reads messages up to ReadyForQuery.
    async fn send_and_wait(&mut self, message: &[u8]) -> anyhow::Result<()> {
        self.0.write_all(message).await?;
        self.0.flush().await?;
        loop {
            let kind = self.0.read_u8().await?;
            let mut body = vec![0; usize::from(u16::try_from(self.0.read_u32().await?)?).saturating_sub(4)];
            self.0.read_exact(&mut body).await?;
            match kind {
                b'Z' => return Ok(()),
                b'E' => bail!("the server says: {}", String::from_utf8_lossy(&body).replace('\0', " ")),
                _ => {}
            }
        }
    }
}

impl ProtocolClient for PostgresSession {
    const PROTOCOL: &str = "PostgreSQL";
    type Target = SocketAddr;

    async fn connect(address: SocketAddr) -> anyhow::Result<Self> {
        let mut session = Self(BufStream::new(TcpStream::connect(address).await?));
        session.send_and_wait(b"\0\0\0\x17\0\x03\0\0user\0postgres\0\0").await.map(|()| session)
    }

    async fn exchange(&mut self) -> anyhow::Result<()> {
        self.send_and_wait(b"Q\0\0\0\x0dselect 1\0").await
    }
}
