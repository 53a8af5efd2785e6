//! The gRPC server: its limits and services.

use std::sync::Arc;
use std::time::Duration;

use bellows_member::MAX_COMMAND_BYTES;
use bellows_proto::access::access_server::AccessServer;
use bellows_proto::member::members_server::MembersServer;
use bellows_proto::operator::operator_server::OperatorServer;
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
use crate::listener::ClientListener;
use crate::services::Services;

/// A peer that disappears is noticed after an interval and a timeout: 4 s, less than the 5 s in which a lost node must be noticed.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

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
