//! Connections to a port of a replica: `bellows port-forward`, and Prometheus's scrapes.
//!
//! They begin inside the replica's network and pass no ingress. So they count neither as requests nor as activity, and wake no app.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use bellows_agent_core::ReplicaId;
use bellows_proto::node::call_reply::Body;
use bellows_proto::node::{ForwardCall, ScrapeCall, Started};
use bellows_proto::types::Input;
use bellows_proto::types::input::Part;
use http::header::{ACCEPT, CONTENT_TYPE, HOST, LOCATION, USER_AGENT};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::exec::ExecError;
use super::{CallServer, Caller, CallerDisconnected, ReplySender};
use crate::replicas::containers::container_id;
use crate::wire::convert;

const CHUNK_BYTES: usize = 32 << 10;
/// A connection within one network namespace waits only when the app accepts none and its queue is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(crate) enum PortError {
    #[error(transparent)]
    Replica(#[from] ExecError),
    #[error("replica {0} is frozen or in standby, and is not woken for its metrics")]
    Suspended(ReplicaId),
    #[error("{0} is not a port number")]
    InvalidPort(u32),
    #[error("cannot connect to port {port} of replica {replica}, which listens on {listening}")]
    Connect {
        replica: ReplicaId,
        port: u16,
        listening: String,
        #[source]
        source: io::Error,
    },
    #[error("the connection to the replica failed")]
    Transfer(#[from] io::Error),
    #[error("the request for the metrics is not valid")]
    Request(#[from] http::Error),
    #[error("the replica gave no complete HTTP response")]
    Response(#[from] hyper::Error),
    #[error("the replica answered with status {0}; check `prometheus.path`")]
    Status(u16),
    #[error("the replica redirects to {0:.200}; set `prometheus.path` to the final path")]
    Redirect(String),
    #[error(transparent)]
    Disconnected(#[from] CallerDisconnected),
}

impl CallServer {
    /// Ends when both directions have ended. A standby replica is thawed for that time, as for a command. Port 0 only checks the replica.
    pub(super) async fn forward(&self, call: ForwardCall, caller: Caller) -> Result<(), PortError> {
        let id = convert::replica(call.replica).map_err(ExecError::from)?;
        let attempt = self.find_running(id).await?.attempt;
        if call.port == 0 {
            return Ok(());
        }
        let _command = self.begin_command(id, attempt).await?;
        let stream = self.connect(id, attempt, call.port).await?;
        stream.set_nodelay(true)?;
        let (replies, inputs) = caller.split();
        replies.send(Body::Started(Started {})).await?;
        let (from_app, to_app) = stream.into_split();
        tokio::try_join!(send_output(from_app, &replies), receive_input(to_app, inputs, &replies)).map(drop)
    }

    pub(super) async fn scrape(&self, call: ScrapeCall, replies: ReplySender) -> Result<(), PortError> {
        let id = convert::replica(call.replica).map_err(ExecError::from)?;
        let replica = self.find_running(id).await?;
        if replica.is_suspended {
            return Err(PortError::Suspended(id));
        }
        let endpoint = call.endpoint.unwrap_or_default();
        let stream = self.connect(id, replica.attempt, endpoint.port).await?;
        let request = http::Request::get(endpoint.path)
            .header(HOST, format!("localhost:{}", endpoint.port))
            .header(USER_AGENT, "bellows-scrape")
            .header(ACCEPT, if call.accept.is_empty() { "*/*" } else { &call.accept });
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        // Aborts the connection when this future ends or is dropped.
        let mut tasks = JoinSet::new();
        tasks.spawn(connection);
        let (head, mut body) = sender.send_request(request.body(String::new())?).await?.into_parts();
        if let Some(target) = head.headers.get(LOCATION).filter(|_| head.status.is_redirection()) {
            return Err(PortError::Redirect(String::from_utf8_lossy(target.as_bytes()).into_owned()));
        }
        if head.status != http::StatusCode::OK {
            return Err(PortError::Status(head.status.as_u16()));
        }
        let content_type = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        replies.send(Body::ContentType(content_type.to_owned())).await?;
        while let Some(frame) = body.frame().await {
            for chunk in frame?.data_ref().into_iter().flat_map(|data| data.chunks(CHUNK_BYTES)) {
                replies.send_data(Body::Data(chunk.to_vec())).await?;
            }
        }
        Ok(())
    }

    /// Tries the loopback address first, where debug ports listen, then the replica's own, and then that of IPv6.
    async fn connect(&self, replica: ReplicaId, attempt: u32, port: u32) -> Result<TcpStream, PortError> {
        let port = u16::try_from(port).ok().filter(|port| *port > 0).ok_or(PortError::InvalidPort(port))?;
        let id = container_id(replica, attempt);
        let runtime_error = |error| ExecError::Runtime(Box::new(error));
        let own = self.containers.address(&id).map_err(runtime_error)?;
        let mut source = io::ErrorKind::ConnectionRefused.into();
        for address in [IpAddr::V4(Ipv4Addr::LOCALHOST), own.into(), Ipv6Addr::LOCALHOST.into()] {
            let socket = match address {
                IpAddr::V4(_) => self.containers.socket(&id).map_err(runtime_error)?,
                // A kernel may lack IPv6.
                IpAddr::V6(_) => match self.containers.socket_v6(&id) {
                    Ok(socket) => socket,
                    Err(_) => break,
                },
            };
            let connect = TcpSocket::from_std_stream(socket.into()).connect(SocketAddr::new(address, port));
            match tokio::time::timeout(CONNECT_TIMEOUT, connect).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(stream) => return Ok(stream),
                Err(error) if error.kind() == io::ErrorKind::TimedOut || address.is_ipv4() => source = error,
                Err(_) => {}
            }
        }
        let listeners = self.containers.listeners(&id).map_err(runtime_error)?;
        let listening = match listeners.is_empty() {
            true => "no port".to_owned(),
            false => listeners.iter().take(10).map(ToString::to_string).collect::<Vec<_>>().join(", "),
        };
        Err(PortError::Connect { replica, port, listening, source })
    }
}

/// Data without bytes tells the controller that the app has ended its direction.
async fn send_output(mut from_app: OwnedReadHalf, replies: &ReplySender) -> Result<(), PortError> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let count = from_app.read(&mut buffer).await?;
        replies.send_data(Body::Data(buffer[..count].to_vec())).await?;
        if count == 0 {
            return Ok(());
        }
    }
}

/// A failed write ends only this direction, because the app's last answer may still be unread.
async fn receive_input(
    mut to_app: OwnedWriteHalf,
    mut inputs: mpsc::Receiver<Input>,
    replies: &ReplySender,
) -> Result<(), PortError> {
    while let Some(Input { part: Some(Part::Data(bytes)) }) = inputs.recv().await {
        if let Err(error) = to_app.write_all(&bytes).await {
            tracing::debug!(%error, "an app has closed a forwarded connection");
            break;
        }
        replies.acknowledge_input().await?;
    }
    Ok(())
}
