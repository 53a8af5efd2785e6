//! Limits the size of messages from callers that are not authenticated yet.

use std::convert::Infallible;
use std::task::{Context, Poll};

use bellows_proto::node::nodes_server::NodesServer;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use super::service::NodeService;

/// A node's session carries its inventory: 100,000 replicas with 500 bytes each have 50 MB.
const MAX_SESSION_MESSAGE_BYTES: usize = 64 << 20;
/// A join request has a token, a name, labels and a certificate request: usually less than 1 KiB.
const MAX_REQUEST_BYTES: usize = 8 << 10;

/// Serves the calls of agents. tonic decodes the message of a unary call before its handler can check the caller, so unary calls have a low limit.
/// Streaming calls check the caller before they read the first message.
#[derive(Clone)]
pub(crate) struct NodesRouter {
    unary: NodesServer<NodeService>,
    streaming: NodesServer<NodeService>,
}

impl NodesRouter {
    pub(crate) fn new(service: &NodeService) -> Self {
        let server = |limit| NodesServer::new(service.clone()).max_decoding_message_size(limit);
        Self { unary: server(MAX_REQUEST_BYTES), streaming: server(MAX_SESSION_MESSAGE_BYTES) }
    }
}

impl NamedService for NodesRouter {
    const NAME: &'static str = <NodesServer<NodeService> as NamedService>::NAME;
}

impl Service<http::Request<Body>> for NodesRouter {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = <NodesServer<NodeService> as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(())) // the generated servers are always ready
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match request.uri().path().rsplit('/').next() {
            Some("Session" | "Calls" | "WatchCertificates") => self.streaming.call(request),
            _ => self.unary.call(request),
        }
    }
}
