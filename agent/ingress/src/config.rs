//! Settings of an ingress, and why it may not start.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use bellows_agent_core::Millis;
use bellows_agent_core::traffic::RouteTimeouts;

use super::link::{LinkConfig, LinkError};
use super::ports::check_available;
use super::tls::{TlsConfig, TlsError};

#[derive(Debug, Clone)]
pub struct IngressConfig {
    /// Address that all ports are opened on.
    pub address: IpAddr,
    /// Threads, each with an event loop.
    pub threads: usize,
    /// Ports of routes that name none.
    pub shared_ports: Vec<u16>,
    /// Refuses to start when another process uses a shared port. Otherwise this is only logged, once a route needs the port.
    pub require_shared_ports: bool,
    pub tls: Option<TlsConfig>,
    /// Connections from and to the ingresses of other nodes.
    pub link: Option<LinkConfig>,
    pub timeouts: Timeouts,
    /// For names outside the cluster.
    pub name_servers: Vec<IpAddr>,
}

/// Timeouts, with a precision of a quarter of a second.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// From the first to the last byte of a request's header.
    pub request_header: Duration,
    /// Before the first request of a connection, and between two requests.
    pub keep_alive: Duration,
    /// Until a replica starts its response, and between two parts of a body of known length.
    pub response: Duration,
}

/// The timeouts of one route. Streams live as long as both sides respond to TCP keepalive, unless the route limits their idle time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ExchangeTimeouts {
    /// Until the response starts. gRPC has none by default, because a server may send its header with the first event of a watch.
    pub(crate) response: Option<Duration>,
    /// Between two parts of a body of known length.
    pub(crate) body: Duration,
    /// Between two parts of a stream: a body of unknown length or an upgraded connection.
    pub(crate) stream: Option<Duration>,
    pub(crate) keep_alive: Duration,
}

impl Timeouts {
    pub(crate) fn for_route(&self, route: RouteTimeouts, grpc: bool) -> ExchangeTimeouts {
        let own = |timeout: Option<Millis>| timeout.map(|timeout| Duration::from_millis(timeout.0));
        let idle = own(route.idle);
        ExchangeTimeouts {
            response: own(route.request).or((!grpc).then_some(self.response)),
            body: idle.unwrap_or(self.response),
            stream: idle,
            keep_alive: own(route.keep_alive).unwrap_or(self.keep_alive),
        }
    }
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            request_header: Duration::from_secs(10),
            keep_alive: Duration::from_secs(75),
            response: Duration::from_secs(120),
        }
    }
}

impl Default for IngressConfig {
    /// Listens on port 8080 of all addresses, with one thread for each core.
    fn default() -> Self {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            address: IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            threads,
            shared_ports: vec![8080],
            require_shared_ports: true,
            tls: None,
            link: None,
            timeouts: Timeouts::default(),
            name_servers: Vec::new(),
        }
    }
}

impl IngressConfig {
    /// Fails at the start if a port is in use, instead of when the first app needs it.
    pub(super) fn check_ports(&self) -> Result<(), IngressError> {
        let shared = if self.require_shared_ports { self.all_shared_ports() } else { Vec::new() };
        let shared = shared.into_iter().map(|port| SocketAddr::new(self.address, port));
        let shared = shared.map(|address| (address, "--ingress-port, --ingress-tls-port, --ingress"));
        let link = self.link.as_ref().map(|link| (link.address, "--links"));
        for (address, flags) in shared.chain(link) {
            check_available(address).map_err(|source| IngressError::AddressInUse { address, flags, source })?;
        }
        Ok(())
    }

    /// Returns the ports of routes that name none, with and without TLS.
    pub fn all_shared_ports(&self) -> Vec<u16> {
        let secure = self.tls.as_ref().map_or(&[][..], |tls| &tls.shared_ports);
        self.shared_ports.iter().chain(secure).copied().collect()
    }
}

/// Why an ingress did not start.
#[derive(Debug, thiserror::Error)]
pub enum IngressError {
    #[error("cannot start a thread of the ingress")]
    Thread(#[source] io::Error),
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(
        "cannot listen on {address}: another process uses this port, or the address does not belong to this server. Stop that process, or choose another address or port ({flags})"
    )]
    AddressInUse {
        address: SocketAddr,
        flags: &'static str,
        #[source]
        source: io::Error,
    },
}
