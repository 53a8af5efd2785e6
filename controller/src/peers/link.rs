//! Keeps a connection to each other member.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellows_client::{connect_within, endpoint, is_certificate_error, mutual_tls, raft_endpoint};
use bellows_proto::member::Envelope;
use bellows_proto::member::members_client::MembersClient;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Identity};
use tonic::{Code, Status};

use super::{JOIN_AGAIN, PeerCalls, PeerConnection, Peers, SILENT_AFTER, snapshot};

const INTRODUCE_INTERVAL: Duration = Duration::from_millis(500);
/// Shorter than an election timeout, so that a restarted member hears the leader before it campaigns.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Raft has at most 64 appends of 1 MiB under way; the other messages are small.
const QUEUE: usize = 512;
/// A member that has just moved looks like a second one until its old address is silent.
const DUPLICATE_AFTER: Duration = Duration::from_secs(5);

impl Peers {
    /// Runs on Raft's thread until the cluster rejects this member for good, and returns why.
    pub(crate) async fn run(self: Arc<Self>, seeds: Vec<String>) -> String {
        let (mut changes, mut linked, mut links) = (self.changes(), BTreeSet::from([self.id]), JoinSet::new());
        for seed in seeds {
            links.spawn(self.clone().introduce_to_seed(seed));
        }
        loop {
            let group = self.group();
            if group.is_removed(self.id) {
                return format!("controller m{} was removed from the cluster. {JOIN_AGAIN}", self.id);
            }
            if let Err(error) = group.check_feature_level(self.own().feature_level) {
                return error.to_string();
            }
            let known: Vec<u64> = self.lock().heard.keys().chain(group.members.keys()).copied().collect();
            for id in known.into_iter().filter(|id| linked.insert(*id)) {
                links.spawn(self.clone().keep_connected(id));
            }
            tokio::select! {
                _ = changes.changed() => {}
                Some(ended) = links.join_next() => {
                    if let Some(reason) = ended.unwrap_or_else(|panic| Some(panic.to_string())) {
                        return format!("{reason}. {JOIN_AGAIN}");
                    }
                }
            }
        }
    }

    /// Lets a member be found whose stored addresses are all outdated.
    async fn introduce_to_seed(self: Arc<Self>, address: String) -> Option<String> {
        while self.lock().connections.is_empty() {
            match self.dial(&address).await {
                Err(status) if status.code() == Code::PermissionDenied => return Some(status.message().to_owned()),
                _ => tokio::time::sleep(INTRODUCE_INTERVAL).await,
            }
        }
        None
    }

    async fn keep_connected(self: Arc<Self>, id: u64) -> Option<String> {
        let (mut attempt, mut last_code, mut since) = (0, Code::Ok, Instant::now());
        while !self.group().is_removed(id) {
            let addresses = self.lock().addresses(id);
            let address = addresses.get(attempt % addresses.len().max(1)).cloned().unwrap_or_default();
            let Err(status) = self.serve_connection(id, &address).await;
            let was_connected = self.lock().connections.remove(&id).is_some();
            self.changed.send_replace(());
            if std::mem::replace(&mut last_code, status.code()) != status.code() || was_connected {
                since = Instant::now();
                let cause = if is_certificate_error(&status) {
                    "the controller there belongs to another cluster"
                } else {
                    status.message()
                };
                tracing::warn!(member = id, address, cause, "no connection to another controller; retrying");
            }
            match status.code() {
                Code::AlreadyExists if since.elapsed() < DUPLICATE_AFTER => {}
                Code::AlreadyExists | Code::PermissionDenied => return Some(status.message().to_owned()),
                _ => attempt = if was_connected { 0 } else { attempt + 1 },
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        None
    }

    /// Connects and introduces this member. Returns the other's id too.
    async fn dial(&self, address: &str) -> Result<(u64, MembersClient<Channel>), Status> {
        self.learn_own_address(address).await;
        let own = &self.certificate.current().identity;
        let endpoint =
            raft_endpoint(address, &self.authority_pem, Identity::from_pem(&own.certificate_pem, &own.key_pem))
                .map_err(|error| Status::unavailable(error.to_string()))?;
        let mut client = MembersClient::new(connect_within(&endpoint, SILENT_AFTER).await?);
        Ok((self.introduce(&mut client).await?, client))
    }

    fn calls_to(&self, address: &str) -> Result<PeerCalls, Status> {
        let own = &self.certificate.current().identity;
        let tls = mutual_tls(&self.authority_pem, &own.certificate_pem, &own.key_pem);
        let endpoint = endpoint(address, tls).map_err(|error| Status::unavailable(error.to_string()))?;
        // A channel's tasks stay on the runtime that creates it, and this one is Raft's.
        let _entered = self.runtime.enter();
        Ok(PeerCalls { shared: endpoint.connect_lazy(), endpoint: Arc::new(endpoint) })
    }

    async fn introduce(&self, client: &mut MembersClient<Channel>) -> Result<u64, Status> {
        let other = in_time(client.introduce(self.own())).await?.into_inner();
        let id = other.id;
        self.record(other).map(|()| id)
    }

    async fn serve_connection(&self, to: u64, address: &str) -> Result<Infallible, Status> {
        let mut certificate = self.certificate.current();
        let (found, mut client) = self.dial(address).await?;
        if found != to {
            return Err(Status::unavailable(format!("controller m{found} has this address now")));
        }
        let (from, (messages, queued)) = (self.id, mpsc::channel(QUEUE));
        let envelopes = ReceiverStream::new(queued).map(move |message| Envelope { from, to, message });
        let mut responses = in_time(client.exchange(envelopes)).await?.into_inner();
        let (snapshot, calls) = (watch::channel(None).0, self.calls_to(address)?);
        let snapshots = snapshot::send_all(|| self.calls(to).map(|calls| calls.shared), snapshot.clone());
        self.lock().connections.insert(to, PeerConnection { messages, snapshot, calls });
        self.changed.send_replace(());
        let introductions = async {
            while !self.group().is_removed(to) {
                tokio::time::sleep(INTRODUCE_INTERVAL).await;
                self.introduce(&mut client).await?;
                // A channel reconnects with the certificate that it was created with. Open calls keep the earlier channel.
                if !Arc::ptr_eq(&std::mem::replace(&mut certificate, self.certificate.current()), &certificate) {
                    let calls = self.calls_to(address)?;
                    self.lock().connections.entry(to).and_modify(|peer| peer.calls = calls);
                }
            }
            Err(Status::unavailable("it was removed"))
        };
        tokio::select! {
            response = responses.message() => response.and(Err(Status::unavailable("it is stopping"))),
            failed = snapshots => failed,
            failed = introductions => failed,
        }
    }
}

async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::time::timeout(SILENT_AFTER, call).await.unwrap_or_else(|_| Err(Status::unavailable("it does not answer")))
}
