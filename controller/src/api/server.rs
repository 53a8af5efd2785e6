//! The gRPC server: its limits and services.

use std::sync::Arc;
use std::time::Duration;

use bellows_member::MAX_COMMAND_BYTES;
use bellows_proto::access::access_server::AccessServer;
use bellows_proto::member::members_server::MembersServer;
use bellows_proto::node::MemberAddresses;
use bellows_proto::operator::operator_server::OperatorServer;
use tokio::sync::watch;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::server::HealthReporter;

use super::GroupService;
use super::access::AccessService;
use super::gate::{Gate, Pacer};
use super::members::MemberService;
use super::nodes::NodeService;
use super::nodes_router::NodesRouter;
use super::operator::OperatorService;
use crate::admin_credential::AdminCredential;
use crate::calls::CallHub;
use crate::certificates::CertificateHub;
use crate::clock::Clock;
use crate::driver::Handle;
use crate::error::StartError;
use crate::history::History;
use crate::identity::MemberIdentity;
use crate::images::ImageService;
use crate::listener::ClientListener;
use crate::peers::Peers;
use crate::tasks::Uploads;
use crate::telemetry::Telemetry;

/// A peer that disappears is noticed after an interval and a timeout: 4 s, less than the 5 s in which a lost node must be noticed.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// All apps of one `apply`, including unchanged ones.
const MAX_REQUEST_BYTES: usize = 64 << 20;
const MAX_ACCESS_REQUEST_BYTES: usize = 64 << 10;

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
    pub(crate) pacer: Arc<Pacer>,
    pub(crate) admin_credential: Arc<AdminCredential>,
    pub(crate) certificate_life: Duration,
    /// See `ControllerConfig::range`.
    pub(crate) range: Option<bellows_types::ClusterRange>,
}

pub(crate) fn gate(services: &Services) -> Result<(Gate, HealthReporter), StartError> {
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(bellows_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .map_err(StartError::Reflection)?;
    let (reporter, health) = tonic_health::server::health_reporter();
    let nodes = NodesRouter::new(&NodeService(services.clone()));
    let members =
        MembersServer::new(MemberService::new(services.clone())).max_decoding_message_size(2 * MAX_COMMAND_BYTES);
    let operator = OperatorServer::new(OperatorService(services.clone())).max_decoding_message_size(MAX_REQUEST_BYTES);
    let access = AccessServer::new(AccessService(services.clone())).max_decoding_message_size(MAX_ACCESS_REQUEST_BYTES);
    let routes = Routes::new(operator)
        .add_service(access)
        .add_service(nodes)
        .add_service(members)
        .add_service(reflection)
        .add_service(health);
    Ok((Gate { routes: routes.prepare(), services: Arc::new(services.clone()) }, reporter))
}

pub(crate) async fn serve(
    gate: Gate,
    listener: ClientListener,
    stopped: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let server = Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT));
    server.serve_with_incoming_shutdown(gate, listener.into_stream(), stopped).await
}
