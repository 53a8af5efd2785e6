//! The gRPC server: its limits and services.

use std::sync::Arc;
use std::time::Duration;

use bellows_member::MAX_COMMAND_BYTES;
use bellows_proto::access::access_server::AccessServer;
use bellows_proto::member::members_server::MembersServer;
use bellows_proto::operator::operator_server::OperatorServer;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::server::HealthReporter;

use super::agents::router::NodesRouter;
use super::agents::service::NodeService;
use super::gate::Gate;
use super::operators::access::AccessService;
use super::operators::service::OperatorService;
use super::peers::MemberService;
use crate::client_liveness::PING_INTERVAL;
use crate::error::StartError;
use crate::listener::{ClientStream, ConnectionKind};
use crate::services::Services;

/// Interval and timeout of the pings on a connection for Raft. A member that disappears is noticed after both.
const KEEPALIVE_OF_RAFT: Duration = Duration::from_secs(2);
/// Only a last resort. `client_liveness` notices much sooner that a client is gone, and counts data as a sign of life.
const PING_TIMEOUT_OF_CLIENTS: Duration = Duration::from_secs(120);
/// The core notices a lost node by its heartbeats, so pings only free the connection. Each agent also has an idle one at a follower.
const KEEPALIVE_OF_AGENTS: Duration = Duration::from_secs(60);
/// Larger than the window of one stream, which is 1 MiB. A backup could otherwise take all of it, and hold up the heartbeats.
const WINDOW_OF_AGENTS: u32 = 4 << 20;

/// All apps of one `apply`, including unchanged ones.
const MAX_REQUEST_BYTES: usize = 64 << 20;
const MAX_ACCESS_REQUEST_BYTES: usize = 64 << 10;

pub(crate) fn gate(services: &Services) -> Result<(Gate, HealthReporter), StartError> {
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(bellows_proto::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .map_err(StartError::Reflection)?;
    let (reporter, health) = tonic_health::server::health_reporter();
    let nodes = NodesRouter::new(&NodeService(Arc::new(services.clone())));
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

/// Serves the connections of one kind, on the runtime that polls it.
pub(crate) async fn serve(
    gate: Gate,
    kind: ConnectionKind,
    connections: mpsc::Receiver<ClientStream>,
    stopped: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let (interval, timeout) = match kind {
        ConnectionKind::Raft => (KEEPALIVE_OF_RAFT, KEEPALIVE_OF_RAFT),
        ConnectionKind::Agent => (KEEPALIVE_OF_AGENTS, KEEPALIVE_OF_AGENTS),
        ConnectionKind::Other => (PING_INTERVAL, PING_TIMEOUT_OF_CLIENTS),
    };
    let server = Server::builder().http2_keepalive_interval(Some(interval)).http2_keepalive_timeout(Some(timeout));
    let server = server.initial_connection_window_size((kind == ConnectionKind::Agent).then_some(WINDOW_OF_AGENTS));
    let incoming = ReceiverStream::new(connections).map(Ok::<_, std::io::Error>);
    server.serve_with_incoming_shutdown(gate, incoming, stopped).await
}
