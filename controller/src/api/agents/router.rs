//! Limits the size of messages from callers that are not authenticated yet, and lets a session send messages that are
//! encoded already.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bellows_proto::node::nodes_server::NodesServer;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryFutureExt};
use http_body::Frame;
use http_body_util::StreamBody;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use super::service::NodeService;
use crate::driver::OutboxStream;
use crate::status::ResponseStream;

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
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(())) // the generated servers are always ready
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match request.uri().path().rsplit('/').next() {
            Some("Session") => Box::pin(self.streaming.call(request).map_ok(use_encoded_body)),
            Some("Calls" | "WatchCertificates") => self.streaming.call(request),
            _ => self.unary.call(request),
        }
    }
}

/// Passes tonic's encoder as an extension of the response, which must be `Clone`.
#[derive(Clone)]
struct EncodedBody(Arc<Mutex<Option<OutboxStream>>>);

/// Returns a response whose body the router replaces by these messages.
pub(super) fn with_encoded_body<T: Send + 'static>(messages: OutboxStream) -> tonic::Response<ResponseStream<T>> {
    let mut response = tonic::Response::<ResponseStream<T>>::new(Box::pin(tokio_stream::empty()));
    response.extensions_mut().insert(EncodedBody(Arc::new(Mutex::new(Some(messages)))));
    response
}

fn use_encoded_body(mut response: http::Response<Body>) -> http::Response<Body> {
    let encoded = response.extensions_mut().remove::<EncodedBody>();
    let Some(messages) = encoded.and_then(|EncodedBody(messages)| messages.lock().ok()?.take()) else {
        return response;
    };
    let trailers = futures_util::stream::once(async {
        Frame::trailers(http::HeaderMap::from_iter([(tonic::Status::GRPC_STATUS, http::HeaderValue::from(0))]))
    });
    response.map(|_| Body::new(StreamBody::new(messages.map(Frame::data).chain(trailers).map(Ok::<_, Infallible>))))
}
