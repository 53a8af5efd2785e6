//! Finds out who sent a connection: its peer, or the client that a trusted proxy names in a PROXY header.

use std::io;
use std::net::{IpAddr, SocketAddr};

use bellows_agent_core::traffic::Protocol;
use ipnet::IpNet;
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::config::Timeouts;
use super::http1::forwarded::SenderTrust;
use crate::calls::callers::EntryPoint;
use crate::connections::proxy_protocol;
use crate::connections::proxy_protocol::{ConnectionStart, MAX_PROXY_HEADER, ProxiedClient};
use crate::connections::warning_limit::WarningLimit;

/// The load balancers in front of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustedProxies {
    pub ranges: Vec<ProxyRange>,
    /// Ports on which these proxies must send a PROXY header. On other HTTP ports they may.
    pub proxy_protocol_ports: Vec<u16>,
}

/// A range of IPv4 or IPv6 addresses. Its text is in CIDR notation, or one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProxyRange(IpNet);

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ProxyRangeError {
    #[error("{0:?} is not an address or a range; expected for example 10.0.0.5, 10.0.0.0/24 or fd00::/64")]
    Malformed(String),
    #[error("{0:?} is an IPv4-mapped range, which matches no peer: write it as an IPv4 range")]
    Mapped(String),
}

impl std::str::FromStr for ProxyRange {
    type Err = ProxyRangeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let range = text.parse::<IpNet>().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
        let range = range.ok_or_else(|| ProxyRangeError::Malformed(text.to_owned()))?.trunc();
        let is_mapped = range.addr() != range.addr().to_canonical();
        if is_mapped { Err(ProxyRangeError::Mapped(text.to_owned())) } else { Ok(Self(range)) }
    }
}

impl std::fmt::Display for ProxyRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// Whether a connection starts with a PROXY header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProxyHeaderRule {
    Optional,
    Required,
}

/// The sender of a connection's bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConnectionSender {
    pub(crate) address: IpAddr,
    pub(crate) trust: SenderTrust,
    /// The addresses of client and server, if a PROXY header has replaced those of the socket.
    pub(crate) ends: Option<[SocketAddr; 2]>,
}

impl TrustedProxies {
    fn contains(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.0.contains(&address.to_canonical()))
    }

    /// Returns `None` if no header is read. On a TCP port it is never optional: the client may wait for the server to speak, and any bytes
    /// may belong to the app's protocol.
    pub(crate) fn header_rule(&self, peer: IpAddr, entry: &EntryPoint, protocol: Protocol) -> Option<ProxyHeaderRule> {
        match entry {
            EntryPoint::Port(port) if self.contains(peer) => match self.proxy_protocol_ports.contains(port) {
                true => Some(ProxyHeaderRule::Required),
                false => (protocol != Protocol::Tcp).then_some(ProxyHeaderRule::Optional),
            },
            _ => None,
        }
    }

    /// Returns the sender of a connection from outside. A proxy that names a client passes that client's bytes on unchanged, so the
    /// client's address decides about the trust.
    pub(crate) fn sender(&self, peer: IpAddr, announced: ProxiedClient) -> ConnectionSender {
        let trust = |address| if self.contains(address) { SenderTrust::Proxy } else { SenderTrust::Untrusted };
        match announced {
            ProxiedClient::Local => ConnectionSender { address: peer, trust: trust(peer), ends: None },
            ProxiedClient::Unknown => ConnectionSender { address: peer, trust: SenderTrust::Untrusted, ends: None },
            ProxiedClient::Tcp(ends @ [client, _]) => {
                ConnectionSender { address: client.ip(), trust: trust(client.ip()), ends: Some(ends) }
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ProxyHeaderError {
    #[error("the connection closed before its first bytes were complete")]
    Ended,
    #[error("the first bytes of the connection did not arrive in time")]
    Timeout(#[from] tokio::time::error::Elapsed),
    #[error("the PROXY header is missing: make the proxy send it, or remove this port from --proxy-protocol-port")]
    Missing,
    #[error("the PROXY header is malformed or larger than {MAX_PROXY_HEADER} bytes")]
    Invalid,
    #[error("cannot read the connection: {0}")]
    Read(#[from] io::Error),
}

impl ProxyHeaderError {
    /// Warns of a wrong setting, at most once a minute in each thread. Health checks that connect and send nothing are normal.
    pub(crate) fn log(&self, proxy: IpAddr, entry: &EntryPoint) {
        thread_local! {
            static WARNINGS: WarningLimit = WarningLimit::default();
        }
        let is_wrong = matches!(self, Self::Missing | Self::Invalid);
        if is_wrong && WARNINGS.with(WarningLimit::allows) {
            tracing::warn!(%proxy, ?entry, error = %self, "closed a connection of a trusted proxy");
        } else {
            tracing::debug!(%proxy, ?entry, error = %self, "closed a connection of a trusted proxy");
        }
    }
}

/// Removes a PROXY header from the start of a connection, and no byte more. A connection without one is the proxy's own.
pub(crate) async fn read_proxy_header(
    stream: &mut TcpStream,
    rule: ProxyHeaderRule,
    timeouts: Timeouts,
) -> Result<ProxiedClient, ProxyHeaderError> {
    if rule == ProxyHeaderRule::Optional {
        // A proxy may open connections long before its first request.
        timeout(timeouts.keep_alive, stream.readable()).await??;
    }
    match timeout(timeouts.request_header, peek_start(stream)).await?? {
        ConnectionStart::Header { length, client } => {
            stream.read_exact(&mut vec![0; length]).await?;
            Ok(client)
        }
        ConnectionStart::OtherProtocol if rule == ProxyHeaderRule::Optional => Ok(ProxiedClient::Local),
        ConnectionStart::OtherProtocol => Err(ProxyHeaderError::Missing),
        ConnectionStart::Invalid => Err(ProxyHeaderError::Invalid),
        ConnectionStart::Incomplete => Err(ProxyHeaderError::Ended),
    }
}

/// Waits until the first bytes can be classified, and leaves them in the socket. Returns `Incomplete` if the connection ends first.
async fn peek_start(stream: &TcpStream) -> io::Result<ConnectionStart> {
    loop {
        let has_ended = stream.ready(Interest::READABLE).await?.is_read_closed();
        let peek = || match peek_once(stream)? {
            // This clears the socket's readiness, so that the loop waits for further bytes.
            ConnectionStart::Incomplete if !has_ended => Err(io::ErrorKind::WouldBlock.into()),
            start => Ok(start),
        };
        match stream.try_io(Interest::READABLE, peek) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return result,
        }
    }
}

fn peek_once(stream: &TcpStream) -> io::Result<ConnectionStart> {
    let mut bytes = [0; MAX_PROXY_HEADER];
    let (count, _) = rustix::net::recv(stream, &mut bytes[..], rustix::net::RecvFlags::PEEK)?;
    Ok(proxy_protocol::parse(&bytes[..count]))
}
