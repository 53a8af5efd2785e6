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
use crate::error::StartError;
use crate::listener::{ClientStream, ConnectionKind};
use crate::services::Services;

/// Interval and timeout of the pings to a client that sends nothing. One that disappears is noticed after both.
const KEEPALIVE: Duration = Duration::from_secs(2);
/// The core notices a lost node by its heartbeats, so pings only free the connection. Each agent also has an idle one at a follower.
const KEEPALIVE_OF_AGENTS: Duration = Duration::from_secs(60);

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
    let keepalive = Some(if kind == ConnectionKind::Agent { KEEPALIVE_OF_AGENTS } else { KEEPALIVE });
    let server = Server::builder().http2_keepalive_interval(keepalive).http2_keepalive_timeout(keepalive);
    let incoming = ReceiverStream::new(connections).map(Ok::<_, std::io::Error>);
    server.serve_with_incoming_shutdown(gate, incoming, stopped).await
}
