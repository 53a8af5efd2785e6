//! The gRPC server: TLS, limits and services.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bellows_member::MAX_COMMAND_BYTES;
use bellows_proto::member::members_server::MembersServer;
use bellows_proto::node::MemberAddresses;
use bellows_proto::operator::operator_server::OperatorServer;
use tokio::sync::watch;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::server::{Router, TcpIncoming};
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};
use tonic_health::server::HealthReporter;

use super::GroupService;
use super::forward::ToLeader;
use super::members::MemberService;
use super::nodes::NodeService;
use super::nodes_router::NodesRouter;
use super::operator::OperatorService;
use crate::auth::{Authority, require_any, require_member};
use crate::calls::CallHub;
use crate::certificates::CertificateHub;
use crate::clock::Clock;
use crate::driver::Handle;
use crate::error::StartError;
use crate::history::History;
use crate::identity::MemberIdentity;
use crate::images::ImageService;
use crate::peers::Peers;
use crate::tasks::Uploads;
use crate::telemetry::Telemetry;

/// A client that does not finish its TLS handshake in this time is dropped.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A peer that disappears is noticed after an interval and a timeout: 4 s, less than the 5 s in which a lost node must be noticed.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// All apps of one `apply`, including unchanged ones.
const MAX_REQUEST_BYTES: usize = 64 << 20;

/// Shared by all handlers.
#[derive(Clone)]
pub(crate) struct Services {
    pub(crate) driver: Handle,
    pub(crate) identity: Arc<MemberIdentity>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) group: Arc<GroupService>,
    pub(crate) history: Arc<History>,
    pub(crate) images: Arc<ImageService>,
    pub(crate) clock: Clock,
    pub(crate) calls: CallHub,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) uploads: Uploads,
    pub(crate) certificates: CertificateHub,
    pub(crate) addresses: watch::Receiver<MemberAddresses>,
    /// See `ControllerConfig::range`.
    pub(crate) range: Option<bellows_types::ClusterRange>,
}

pub(crate) fn tls_config(authority: &Authority, certificate_pem: &str, key_pem: &str) -> ServerTlsConfig {
    ServerTlsConfig::new()
        // Includes the authority's certificate: a joining server only knows its hash.
        .identity(Identity::from_pem(format!("{certificate_pem}{}", authority.certificate_pem()), key_pem))
        .client_ca_root(Certificate::from_pem(authority.certificate_pem()))
        .client_auth_optional(true)
        .timeout(HANDSHAKE_TIMEOUT)
}

pub(crate) fn bind(address: SocketAddr) -> Result<TcpIncoming, StartError> {
    let listen = |source| StartError::Listen { address, purpose: "gRPC", flag: "--listen", source };
    Ok(TcpIncoming::bind(address).map_err(listen)?.with_nodelay(Some(true)))
}

pub(crate) fn router(tls: ServerTlsConfig, services: &Services) -> Result<(Router, HealthReporter), StartError> {
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(bellows_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .map_err(StartError::Reflection)?;
    let (reporter, health) = tonic_health::server::health_reporter();
    let nodes = NodesRouter::new(&NodeService(services.clone()));
    let members =
        MembersServer::new(MemberService::new(services.clone())).max_decoding_message_size(2 * MAX_COMMAND_BYTES);
    let router = Server::builder()
        .tls_config(tls)
        .map_err(StartError::Tls)?
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .add_service(ToLeader {
            local: OperatorServer::new(OperatorService(services.clone())).max_decoding_message_size(MAX_REQUEST_BYTES),
            services: services.clone(),
        })
        .add_service(ToLeader { local: nodes, services: services.clone() })
        .add_service(InterceptedService::new(members, require_member))
        .add_service(InterceptedService::new(reflection, require_any))
        .add_service(InterceptedService::new(health, require_any));
    Ok((router, reporter))
}
