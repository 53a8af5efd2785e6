//! The service for other controllers.

use bellows_member::MemberId;
use bellows_proto::member as wire;
use bellows_proto::types::BlobChunk;
use bellows_types::wire::InvalidField;
use tokio::sync::Mutex;
use tonic::{Request, Response, Status, Streaming};
use wire::members_server::Members;

use crate::auth::member_of;
use crate::images::blobs;
use crate::peers::SnapshotReceiver;
use crate::services::Services;
use crate::status::ResponseStream;

pub(crate) struct MemberService {
    services: Services,
    snapshot: Mutex<SnapshotReceiver>,
}

impl MemberService {
    pub(crate) fn new(services: Services) -> Self {
        Self { services, snapshot: Mutex::default() }
    }

    fn member<T>(&self, request: &Request<T>) -> Result<MemberId, Status> {
        let (id, key) = member_of(request.extensions())?;
        self.services.peers.require_member(id, &key).map(|()| MemberId(id))
    }
}

#[tonic::async_trait]
impl Members for MemberService {
    type ExchangeStream = ResponseStream<wire::Receipt>;

    async fn exchange(
        &self,
        request: Request<Streaming<wire::Envelope>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let (member, services) = (self.member(&request)?, self.services.clone());
        let receive = async move {
            tokio::select! {
                received = receive(&services, member, request.into_inner()) => received.map(|()| wire::Receipt {}),
                () = services.driver.stopped() => Ok(wire::Receipt {}),
            }
        };
        Ok(Response::new(Box::pin(futures_util::stream::once(receive))))
    }

    async fn introduce(&self, request: Request<wire::MemberStatus>) -> Result<Response<wire::MemberStatus>, Status> {
        let ((id, key), other) = (member_of(request.extensions())?, request.into_inner());
        check_sender("id", other.id, MemberId(id))?;
        self.services.peers.learn_own_address(&other.address).await;
        self.services.peers.accept(other, &key)?;
        Ok(Response::new(self.services.peers.own()))
    }

    async fn put_snapshot(
        &self,
        request: Request<wire::SnapshotChunk>,
    ) -> Result<Response<wire::SnapshotProgress>, Status> {
        let member = self.member(&request)?;
        let (received_bytes, complete) = self.snapshot.lock().await.add(request.into_inner())?;
        if let Some(message) = complete {
            self.services.driver.consensus.step(member, &message);
        }
        Ok(Response::new(wire::SnapshotProgress { received_bytes }))
    }

    async fn store_blobs(&self, request: Request<wire::BlobList>) -> Result<Response<wire::Receipt>, Status> {
        self.member(&request)?;
        self.services.images.copy_blobs(request.into_inner().digests).await?;
        Ok(Response::new(wire::Receipt {}))
    }

    type ReadBlobStream = ResponseStream<BlobChunk>;

    async fn read_blob(&self, request: Request<wire::BlobName>) -> Result<Response<Self::ReadBlobStream>, Status> {
        self.member(&request)?;
        Ok(Response::new(blobs::fetch(self.services.images.store.clone(), &request.get_ref().digest).await?))
    }

    async fn store_keys(&self, request: Request<wire::ClusterKeys>) -> Result<Response<wire::Receipt>, Status> {
        self.member(&request)?;
        self.services.group.store_keys(request.into_inner().keys).await?;
        Ok(Response::new(wire::Receipt {}))
    }

    async fn page(&self, request: Request<wire::PageRequest>) -> Result<Response<wire::PageContent>, Status> {
        self.member(&request)?;
        self.services.render_page(request.into_inner()).await.map(Response::new)
    }

    async fn store_history(&self, request: Request<wire::HistoryRecords>) -> Result<Response<wire::Receipt>, Status> {
        self.member(&request)?;
        self.services.history.merge(request.into_inner().records);
        Ok(Response::new(wire::Receipt {}))
    }

    async fn read_history(
        &self,
        request: Request<wire::HistoryPosition>,
    ) -> Result<Response<wire::HistoryRecords>, Status> {
        self.member(&request)?;
        Ok(Response::new(wire::HistoryRecords { records: self.services.history.page(&request.get_ref().after) }))
    }
}

async fn receive(
    services: &Services,
    member: MemberId,
    mut envelopes: Streaming<wire::Envelope>,
) -> Result<(), Status> {
    while let Some(envelope) = envelopes.message().await?.filter(|_| !services.peers.group().is_removed(member.0)) {
        check_sender("from", envelope.from, member)?;
        services.driver.consensus.step(member, &envelope.message);
    }
    Ok(())
}

fn check_sender(field: &str, claimed: u64, member: MemberId) -> Result<(), InvalidField> {
    match claimed == member.0 {
        true => Ok(()),
        false => {
            Err(InvalidField::new(field, format!("is {claimed}, but the certificate belongs to controller {member}")))
        }
    }
}
