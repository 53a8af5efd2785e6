//! Connections to controllers, with timeouts so that a dead server is detected within 5 s.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use tonic::Status;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::lookup::{HostResolver, LOOKUP_TIMEOUT, retry_after_slow_lookup};
use crate::pinned::PinnedAuthority;
use crate::renamed::AnyController;
use crate::token::JoinToken;

/// The name in the certificate of every controller, whatever its address.
pub const SERVER_NAME: &str = "bellows-controller";
/// A controller asks for this name (SNI) on its connection for Raft, which the other one then serves on Raft's thread.
pub const RAFT_SERVER_NAME: &str = "raft.bellows-controller";

#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("no controller address was given: pass one as https://HOST:PORT")]
    NoAddress,
    #[error("invalid controller address {address:?}: write it as https://10.0.0.1:7440")]
    Address {
        address: String,
        #[source]
        source: tonic::transport::Error,
    },
    #[error("the certificate of the cluster's authority is unusable")]
    Authority(#[source] rustls::client::VerifierBuilderError),
    #[error("cannot set up TLS for {address}")]
    Tls {
        address: String,
        #[source]
        source: tonic::transport::Error,
    },
}

/// Interval and timeout of HTTP/2 pings: a dead server is detected after 4 s.
const PING: Duration = Duration::from_secs(2);

/// Limit of one attempt to connect. Three lost packets in a row take 3.0 s.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The next controller is tried too when one has not answered for this long.
const NEXT_AFTER: Duration = Duration::from_millis(250);

fn plain_endpoint(address: &str) -> Result<Endpoint, DialError> {
    let endpoint = Endpoint::from_shared(with_scheme(address))
        .map_err(|source| DialError::Address { address: address.to_owned(), source })?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        // Late frames of cancelled calls count as errors. A follower's connection carries the calls of all its clients.
        .http2_max_local_error_reset_streams(None)
        .http2_keep_alive_interval(PING)
        .keep_alive_timeout(PING)
        .keep_alive_while_idle(true))
}

/// Returns `https://HOST:PORT` for an address with or without a scheme.
pub fn with_scheme(address: &str) -> String {
    if address.contains("://") { address.to_owned() } else { format!("https://{address}") }
}

pub fn mutual_tls(authority_pem: &str, certificate_pem: &str, key_pem: &str) -> ClientTlsConfig {
    anonymous_tls(authority_pem).identity(Identity::from_pem(certificate_pem, key_pem))
}

pub fn anonymous_tls(authority_pem: &str) -> ClientTlsConfig {
    ClientTlsConfig::new().domain_name(SERVER_NAME).ca_certificate(Certificate::from_pem(authority_pem))
}

pub fn endpoint(address: &str, tls: ClientTlsConfig) -> Result<Endpoint, DialError> {
    plain_endpoint(address)?.tls_config(tls).map_err(|source| DialError::Tls { address: address.to_owned(), source })
}

/// Returns the endpoint on which one controller sends Raft's messages to another.
pub fn raft_endpoint(address: &str, authority_pem: &str, own: Identity) -> Result<Endpoint, DialError> {
    let verifier = AnyController::new(authority_pem).map_err(DialError::Authority)?;
    plain_endpoint(address)?
        .tls_config_with_verifier(
            ClientTlsConfig::new().domain_name(RAFT_SERVER_NAME).identity(own),
            Arc::new(verifier),
        )
        .map_err(|source| DialError::Tls { address: address.to_owned(), source })
}

/// Returns an endpoint for a server without a certificate. The token authenticates the controller.
pub fn join_endpoint(address: &str, token: &JoinToken) -> Result<Endpoint, DialError> {
    let tls = ClientTlsConfig::new().domain_name(SERVER_NAME);
    plain_endpoint(address)?
        .tls_config_with_verifier(tls, Arc::new(PinnedAuthority::new(token.fingerprint)))
        .map_err(|source| DialError::Tls { address: address.to_owned(), source })
}

/// Connects within a time limit that includes the TLS handshake: a process that hangs still accepts connections.
pub async fn connect(endpoint: &Endpoint) -> Result<Channel, Status> {
    connect_within(endpoint, CONNECT_TIMEOUT).await
}

/// Connects within another time limit. The lookup of a host name does not count towards it.
pub async fn connect_within(endpoint: &Endpoint, limit: Duration) -> Result<Channel, Status> {
    let look_up =
        |name: Name| async move { HostResolver::for_controllers().look_up(name.as_str()).await.map(Vec::into_iter) };
    let mut connector = HttpConnector::new_with_resolver(tower::service_fn(look_up));
    connector.enforce_http(false);
    connector.set_nodelay(endpoint.get_tcp_nodelay());
    connector.set_connect_timeout(endpoint.get_connect_timeout());
    #[cfg(target_os = "linux")]
    let connector = tower::ServiceExt::<http::Uri>::map_response(connector, limit_unsent_data);
    // With a connector, tonic counts lookups towards this timeout, also when the channel connects again by itself.
    let endpoint = endpoint.clone().connect_timeout(LOOKUP_TIMEOUT + limit);

    let attempt = || async {
        tokio::time::timeout(limit, endpoint.connect_with_connector(connector.clone()))
            .await
            .map_err(|_| Status::unavailable("it is unreachable, or it accepts connections, but does not answer"))?
            .map_err(|error| Status::from_error(Box::new(error)))
    };
    retry_after_slow_lookup(attempt).await.map_err(|error| Status::unavailable(bellows_types::error_chain(&error)))?
}

/// Keeps the kernel from queueing seconds of an upload on a slow link. Pings and heartbeats would wait behind that data.
#[cfg(target_os = "linux")]
fn limit_unsent_data(
    stream: hyper_util::rt::TokioIo<tokio::net::TcpStream>,
) -> hyper_util::rt::TokioIo<tokio::net::TcpStream> {
    const MAX_UNSENT_BYTES: u32 = 32 << 10;
    if let Err(error) = socket2::SockRef::from(stream.inner()).set_tcp_notsent_lowat(MAX_UNSENT_BYTES) {
        tracing::debug!(%error, "cannot limit a connection's unsent data; a slow link may break it");
    }
    stream
}

/// Returns the position and the channel of the first endpoint that answers, or the error of the first in the list.
pub async fn connect_any(endpoints: &[Endpoint]) -> Result<(usize, Channel), Status> {
    let (mut untried, mut attempts) = (0..endpoints.len(), FuturesUnordered::new());
    let mut error = Status::unavailable(DialError::NoAddress.to_string());
    loop {
        if let Some(index) = untried.next() {
            attempts.push(async move { (index, connect(&endpoints[index]).await) });
        }
        match tokio::time::timeout(NEXT_AFTER, attempts.next()).await {
            Ok(Some((index, Ok(channel)))) => return Ok((index, channel)),
            Ok(Some((0, Err(status)))) => error = status,
            Ok(None) => return Err(error),
            Ok(Some(_)) | Err(_) => {}
        }
    }
}
