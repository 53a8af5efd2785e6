//! Settings of an ingress, and why it may not start.

use std::io;
use std::time::Duration;

use bellows_agent_core::Millis;
use bellows_agent_core::traffic::RouteTimeouts;

use super::link::{LinkError, LinkIdentity};
use super::tls::TlsError;
use super::trusted_proxies::TrustedProxies;

#[derive(Debug, Clone)]
pub struct IngressConfig {
    /// Threads, each with an event loop.
    pub threads: usize,
    /// Ports of routes that name none.
    pub shared_ports: Vec<u16>,
    /// The same, with TLS.
    pub tls_ports: Vec<u16>,
    /// Serves the routes of the first shared port with TLS. Unlike `tls_ports`, it is opened only when one of them has a certificate,
    /// and a route with `listen` may take it.
    pub on_demand_tls_port: Option<u16>,
    /// For connections from and to other ingresses.
    pub identity: Option<LinkIdentity>,
    pub timeouts: Timeouts,
    pub trusted_proxies: TrustedProxies,
    /// How many descriptors the process may open.
    pub descriptor_limit: u64,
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
    /// Serves port 8080, with one thread for each core.
    fn default() -> Self {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            threads,
            shared_ports: vec![8080],
            tls_ports: Vec::new(),
            on_demand_tls_port: None,
            identity: None,
            timeouts: Timeouts::default(),
            trusted_proxies: TrustedProxies::default(),
            descriptor_limit: u64::MAX,
        }
    }
}

impl IngressConfig {
    /// Returns the ports of routes that name none, with and without TLS.
    pub fn all_shared_ports(&self) -> Vec<u16> {
        [&self.shared_ports[..], &self.tls_ports].concat()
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
}
