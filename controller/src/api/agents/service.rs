//! The service for agents. Every call except the joins and the renewal requires the certificate of a node of this cluster.

use std::sync::Arc;

use bellows_core::ids::NodeId;
use bellows_proto::node as wire;
use bellows_proto::types::BlobChunk;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use wire::nodes_server::Nodes;

use super::{certificates, join, renewal, session};
use crate::api::gate::find_leader;
use crate::auth::{AuditNotes, connection_of, node_of};
use crate::group::GroupService;
use crate::services::Services;
use crate::status::ResponseStream;

#[derive(Clone)]
pub(crate) struct NodeService(pub(crate) Arc<Services>);

impl NodeService {
    /// Also rejects removed nodes, whose certificates are still valid.
    async fn member<T>(&self, request: &Request<T>) -> Result<NodeId, Status> {
        let node = node_of(request.extensions())?;
        self.0.driver.membership(node).await?;
        Ok(node)
    }
}

fn note_server<T>(request: &Request<T>, server: String) {
    if let Some(notes) = request.extensions().get::<AuditNotes>() {
        notes.object(None, server);
    }
}

#[tonic::async_trait]
impl Nodes for NodeService {
    async fn join(&self, request: Request<wire::JoinRequest>) -> Result<Response<wire::JoinResponse>, Status> {
        note_server(&request, format!("node {}", request.get_ref().name));
        Ok(Response::new(join::join(&self.0, request.into_inner()).await?))
    }

    async fn join_member(
        &self,
        request: Request<wire::JoinMemberRequest>,
    ) -> Result<Response<wire::JoinMemberResponse>, Status> {
        note_server(&request, format!("controller {}", request.get_ref().address));
        Ok(Response::new(self.0.group.join(request.into_inner()).await?))
    }

    async fn renew_certificate(
        &self,
        request: Request<wire::RenewCertificateRequest>,
    ) -> Result<Response<wire::RenewCertificateResponse>, Status> {
        renewal::renew(&self.0, request.into_inner()).await.map(Response::new)
    }

    type WatchMembersStream = ResponseStream<wire::MemberAddresses>;

    async fn watch_members(
        &self,
        request: Request<wire::WatchMembersRequest>,
    ) -> Result<Response<Self::WatchMembersStream>, Status> {
        self.member(&request).await?;
        Ok(Response::new(GroupService::watch(self.0.addresses.clone())))
    }

    type SessionStream = ResponseStream<wire::ToAgent>;

    async fn session(
        &self,
        request: Request<Streaming<wire::FromAgent>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let node = node_of(request.extensions())?;
        // Agents talk to the leader directly: forwarding all heartbeats would double their cost.
        if let Some((leader, _)) = find_leader(&self.0).await? {
            let (text, leader_address) = (format!("m{leader} is the leader"), self.0.peers.address_of(leader));
            let body = Some(wire::to_agent::Body::Refusal(wire::Refusal { text, retry: true, leader_address }));
            return Ok(Response::new(Box::pin(tokio_stream::once(Ok(wire::ToAgent { body })))));
        }
        let connection = connection_of(request.extensions())?.clone();
        Ok(super::router::with_encoded_body(session::serve(self.0.clone(), connection, node, request.into_inner())))
    }

    type CallsStream = ResponseStream<wire::Call>;

    async fn calls(&self, request: Request<Streaming<wire::CallReply>>) -> Result<Response<Self::CallsStream>, Status> {
        let node = self.member(&request).await?;
        let connection = connection_of(request.extensions())?.clone();
        let mut replies = request.into_inner();
        let (stream, calls) = self.0.calls.connect(node);
        let hub = self.0.calls.clone();
        tokio::spawn(async move {
            // An error also ends the stream.
            let receive = async {
                while let Ok(Some(reply)) = replies.message().await {
                    hub.reply(node, stream, reply);
                }
            };
            // The connection of a lost node stays open for longer than its session.
            tokio::select! {
                () = receive => {}
                () = connection.session_ended.notified() => {}
            }
            hub.disconnect(node, stream);
        });
        Ok(Response::new(Box::pin(UnboundedReceiverStream::new(calls).map(|call| Ok(*call)))))
    }

    async fn locate_image(
        &self,
        request: Request<wire::LocateImageRequest>,
    ) -> Result<Response<wire::LocateImageResponse>, Status> {
        let node = self.member(&request).await?;
        let endpoints = self.0.images.locate(node, request.into_inner().digest).await?;
        Ok(Response::new(wire::LocateImageResponse { endpoints }))
    }

    type WatchSecretsStream = ResponseStream<wire::AppSecrets>;

    async fn watch_secrets(
        &self,
        request: Request<wire::WatchSecretsRequest>,
    ) -> Result<Response<Self::WatchSecretsStream>, Status> {
        Ok(Response::new(self.0.watch_secrets(self.member(&request).await?, request.into_inner())))
    }

    type WatchCertificatesStream = ResponseStream<wire::CertificatesUpdate>;

    async fn watch_certificates(
        &self,
        request: Request<Streaming<wire::CertificatesReport>>,
    ) -> Result<Response<Self::WatchCertificatesStream>, Status> {
        let node = node_of(request.extensions())?;
        Ok(Response::new(certificates::watch(self.0.clone(), node, request.into_inner())))
    }

    type FetchBlobStream = ResponseStream<BlobChunk>;

    async fn fetch_blob(
        &self,
        request: Request<wire::FetchBlobRequest>,
    ) -> Result<Response<Self::FetchBlobStream>, Status> {
        self.member(&request).await?;
        Ok(Response::new(self.0.images.read_blob(&request.get_ref().digest).await?))
    }
}
