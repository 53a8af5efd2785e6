//! The session with the leader: the agent opens it, the leader greets, the agent sends hello, then reports go up and orders down. When it ends, the
//! agent tries the next controller, or the leader that a controller named.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::metric_sources::{MetricSources, SourceDialer};
use bellows_agent_core::{Fence, Input, Leadership, SessionId};
use bellows_client::{cause, is_certificate_error, leader_address, with_scheme};
use bellows_proto::PROTOCOL;
use bellows_proto::node::nodes_client::NodesClient;
use bellows_proto::node::{self as wire, Alive, FromAgent, Open, Probe, ToAgent, from_agent, to_agent};
use bellows_types::wire::{convert_all, convert_required};
use bellows_types::{error_chain, feature_level};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::assignment_proofs::ProofFile;
use super::controllers::ControllerList;
use super::finder::LeaderFinder;
use super::revocations::RevocationFile;
use super::statistics::StatisticsSource;
use crate::calls::CallServer;
use crate::event::{DriverClosed, DriverEvent, LeaderGreeting, SessionSender};
use crate::identity::NodeIdentity;
use crate::wire::convert::InvalidMessage;
use crate::wire::traffic;

/// Reports that wait for the network. A burst of a thousand replicas makes a few thousand.
const MAX_QUEUED_REPORTS: usize = 8_192;

/// An inventory of 10,000 replicas at about 500 bytes is 5 MB.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The same refusal is logged again after this time.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(300);

/// Opens one session after another.
pub(crate) struct SessionClient {
    pub(crate) controllers: Arc<ControllerList>,
    pub(crate) identity: NodeIdentity,
    pub(crate) proofs: tokio::sync::Mutex<ProofFile>,
    pub(crate) revocations: tokio::sync::Mutex<RevocationFile>,
    /// The name with which this node joined.
    pub(crate) name: String,
    /// Boot id of the server.
    pub(crate) boot: String,
    /// Random id of this process. It reveals a second agent with the same identity.
    pub(crate) instance: String,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) holds_requests: watch::Receiver<bool>,
    pub(crate) events: mpsc::Sender<DriverEvent>,
    /// The channel to the leader during a session, for image blobs.
    pub(crate) channel: watch::Sender<Option<Channel>>,
    pub(crate) calls: Arc<CallServer>,
    pub(crate) statistics: Arc<StatisticsSource>,
    pub(crate) sources: Arc<SourceDialer>,
}

/// Why a session ended, or could not begin.
enum SessionEnd {
    /// Another controller leads, at this address.
    NotLeader(String),
    /// A network failure.
    Lost(String),
    /// The controller refused this node for now.
    Postponed(String),
    /// The controller belongs to another cluster.
    OtherCluster(String),
    /// The controller refused this node for good.
    Refused(String),
    /// The agent shuts down.
    Closed,
}

/// When each refusal was last logged. A follower's refusal and the leader's may alternate.
#[derive(Default)]
struct RefusalLog(BTreeMap<String, Instant>);

impl RefusalLog {
    fn is_due(&mut self, text: &str, now: Instant) -> bool {
        self.0.retain(|_, logged| now.duration_since(*logged) < REFUSAL_LOG_INTERVAL);
        !self.0.contains_key(text) && self.0.insert(text.to_owned(), now).is_none()
    }
}

impl SessionClient {
    /// Runs until the agent shuts down or a controller refuses this node for good.
    pub(crate) async fn run(self, mut closing: watch::Receiver<bool>) {
        tokio::select! {
            () = self.run_sessions() => {}
            () = self.retry_writes() => {}
            _ = closing.wait_for(|closing| *closing) => {}
        }
        self.channel.send_replace(None);
    }

    async fn retry_writes(&self) {
        loop {
            tokio::time::sleep(WRITE_RETRY_INTERVAL).await;
            self.proofs.lock().await.retry().await;
            self.revocations.lock().await.retry().await;
        }
    }

    async fn run_sessions(&self) {
        let mut finder = LeaderFinder::new(self.holds_requests.clone());
        let mut other_clusters = BTreeSet::new();
        let mut refusals = RefusalLog::default();
        loop {
            let (address, end) = self.run_session(&mut finder).await;
            self.channel.send_replace(None);
            match end {
                SessionEnd::NotLeader(new_leader) => {
                    if refusals.is_due(&new_leader, Instant::now()) {
                        tracing::info!(%address, leader = %new_leader, "connecting to the leader");
                    }
                    finder.redirected(new_leader);
                }
                SessionEnd::Lost(cause) => tracing::warn!(%address, cause, "no session with a controller; retrying"),
                SessionEnd::Postponed(cause) if refusals.is_due(&cause, Instant::now()) => {
                    tracing::warn!(%address, cause, "the controller refuses this node for now; retrying. Replicas keep running");
                }
                SessionEnd::Postponed(cause) => {
                    tracing::debug!(%address, cause, "the controller still refuses this node")
                }
                SessionEnd::OtherCluster(cause) if other_clusters.insert(address.clone()) => {
                    tracing::error!(
                        %address, cause,
                        "the controller belongs to another cluster than this node, or does not accept its certificate. Correct the address with \
                         --controller. To join that cluster instead, start with a new directory (--state) and a token. Replicas keep running; the agent \
                         retries in case the address changes back"
                    );
                }
                SessionEnd::OtherCluster(cause) => {
                    tracing::debug!(%address, cause, "the controller still belongs to another cluster")
                }
                SessionEnd::Refused(cause) => {
                    tracing::error!(%address, cause, "the controller refused this node for good: solve the cause and restart the agent. Replicas keep running");
                    if self.send(DriverEvent::Refused(cause)).await.is_err() {
                        tracing::debug!("refused during the shutdown");
                    }
                    return;
                }
                SessionEnd::Closed => return,
            }
        }
    }

    /// Returns the address that answered, or else the first, and why the session ended.
    async fn run_session(&self, finder: &mut LeaderFinder) -> (String, SessionEnd) {
        let (address, connected) = finder.connect(&*self.controllers).await;
        let result = match connected {
            Ok(channel) => self.try_session((&address, channel), finder).await,
            Err(status) => Err(status),
        };
        let failed = |status| match leader_address(&status) {
            Some(leader) => SessionEnd::NotLeader(leader),
            None if self.identity.has_expired() => SessionEnd::Lost(
                "the certificate of this node has expired, and is renewed when a controller answers".to_owned(),
            ),
            None if is_certificate_error(&status) => SessionEnd::OtherCluster(cause(&status)),
            None => SessionEnd::Lost(cause(&status)),
        };
        (address, result.unwrap_or_else(failed))
    }

    async fn try_session(
        &self,
        (address, channel): (&str, Channel),
        finder: &mut LeaderFinder,
    ) -> Result<SessionEnd, Status> {
        let (messages, outbound) = mpsc::channel(MAX_QUEUED_REPORTS);
        messages.try_send(self.open_message().await).expect("a new channel has room for one message");
        let mut client = NodesClient::new(channel.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let stream = client.session(ReceiverStream::new(outbound)).await?.into_inner();
        self.converse(stream, messages, (address, channel), finder)
            .await
            .unwrap_or_else(|invalid| Ok(SessionEnd::Lost(error_chain(&invalid))))
    }

    async fn open_message(&self) -> FromAgent {
        let assignments = Some(self.proofs.lock().await.all());
        let Leadership { fence, id: leadership, restored_unix_ms } = *self.leadership.borrow();
        let (machine, boot, instance) = (self.identity.machine.clone(), self.boot.clone(), self.instance.clone());
        let name = self.name.clone();
        let open = Open {
            assignments,
            protocol: PROTOCOL,
            machine,
            name,
            fence: Some(fence.into()),
            boot,
            instance,
            leadership,
            restored_unix_ms,
        };
        FromAgent { body: Some(from_agent::Body::Open(open)) }
    }

    /// Runs a session from the leader's greeting to its end.
    async fn converse(
        &self,
        mut stream: Streaming<ToAgent>,
        messages: mpsc::Sender<FromAgent>,
        (address, channel): (&str, Channel),
        finder: &mut LeaderFinder,
    ) -> Result<Result<SessionEnd, Status>, InvalidMessage> {
        let greeting = match stream.message().await {
            Ok(Some(ToAgent { body: Some(to_agent::Body::Greeting(greeting)) })) => greeting,
            Ok(Some(ToAgent { body: Some(to_agent::Body::Refusal(refusal)) })) => return Ok(Ok(refused(refusal))),
            Ok(Some(_)) => return Err(InvalidMessage::new("body", "came before the greeting")),
            Ok(None) => {
                return Ok(Ok(SessionEnd::Lost("the controller closed the stream without a greeting".to_owned())));
            }
            Err(status) => return Ok(Err(status)),
        };
        let level = feature_level::of_leader(greeting.feature_level, greeting.revocations_version.is_some());
        if let Err(error) = feature_level::check("the leader", level) {
            return Ok(Ok(SessionEnd::Lost(error.to_string())));
        }
        // Before the hello, after which a restored leader may accept users again.
        if let Some(version) = greeting.revocations_version {
            let body = Some(from_agent::Body::Revocations(self.revocations.lock().await.report(version)));
            if messages.send(FromAgent { body }).await.is_err() {
                return Ok(Ok(SessionEnd::Lost("the controller closed the session".to_owned())));
            }
        }
        let session = SessionId(greeting.session);
        let (close, closed) = oneshot::channel();
        let sender = SessionSender { messages: messages.clone(), close: Some(close) };
        let fence: Fence = convert_required("fence", greeting.fence)?;
        let leadership = Leadership { fence, id: greeting.leadership, restored_unix_ms: greeting.restored_unix_ms };
        let heartbeat = Duration::from_millis(greeting.heartbeat_ms);
        tracing::info!(cluster = greeting.cluster, %fence, %session, "session with the leader");
        let greeted = LeaderGreeting { leadership, session, heartbeat, sender };
        if self.send(DriverEvent::Greeting(greeted)).await.is_err() {
            return Ok(Ok(SessionEnd::Closed));
        }
        finder.greeted(address, fence);
        self.channel.send_replace(Some(channel.clone()));
        let mut tasks = JoinSet::new(); // aborts the calls when the session ends
        tasks.spawn(report_images(self.calls.images.report(), messages.clone()));
        tasks.spawn(self.statistics.clone().report(messages.clone()));
        tasks.spawn(self.calls.clone().serve(channel.clone()));
        let (sources, send_readings) = MetricSources::new(self.sources.clone(), messages.clone());
        tasks.spawn(send_readings);
        let end = tokio::select! {
            end = self.receive(&mut stream, session, &messages, sources) => end,
            leader = finder.next_leader(&*self.controllers, channel) => Ok(Ok(SessionEnd::NotLeader(leader))),
            cause = closed => Ok(Ok(SessionEnd::Lost(cause.unwrap_or_else(|_| "a newer session replaced it".to_owned())))),
        };
        match self.send(DriverEvent::Core(Input::Disconnected { session })).await {
            Ok(()) => end,
            Err(_) => Ok(Ok(SessionEnd::Closed)),
        }
    }

    async fn receive(
        &self,
        stream: &mut Streaming<ToAgent>,
        session: SessionId,
        messages: &mpsc::Sender<FromAgent>,
        mut sources: MetricSources,
    ) -> Result<Result<SessionEnd, Status>, InvalidMessage> {
        loop {
            let body = match stream.message().await {
                Ok(Some(message)) => message.body,
                Ok(None) => return Ok(Ok(SessionEnd::Lost("the controller closed the session".to_owned()))),
                Err(status) => return Ok(Err(status)),
            };
            if let Some(
                to_agent::Body::Orders(wire::OrderBatch { assignments: Some(new), .. })
                | to_agent::Body::Allowances(wire::Allowances { assignments: Some(new), .. }),
            ) = &body
            {
                self.proofs.lock().await.add(new.clone()).await;
            }
            let event = match body {
                Some(to_agent::Body::Assignments(all)) => {
                    self.proofs.lock().await.replace(all).await;
                    continue;
                }
                Some(to_agent::Body::Revocations(signed)) => {
                    self.revocations.lock().await.replace(signed).await;
                    continue;
                }
                Some(to_agent::Body::Refusal(refusal)) => return Ok(Ok(refused(refusal))),
                Some(to_agent::Body::Probe(Probe { nonce })) => {
                    let alive = FromAgent { body: Some(from_agent::Body::Alive(Alive { nonce })) };
                    // The driver closes a session whose queue is full.
                    if messages.try_send(alive).is_err() {
                        tracing::warn!("cannot answer the controller's probe: too many reports wait for the network");
                    }
                    continue;
                }
                Some(to_agent::Body::ReadMetrics(change)) => {
                    sources.update(change)?;
                    continue;
                }
                Some(to_agent::Body::Notice(notice)) => {
                    self.statistics.link_peers.send_replace(notice.peers);
                    DriverEvent::Draining { is_draining: notice.draining, shutdown: notice.shutdown.map(Into::into) }
                }
                body => driver_event(session, body)?,
            };
            if self.send(event).await.is_err() {
                return Ok(Ok(SessionEnd::Closed));
            }
        }
    }

    /// Fails only while the agent shuts down.
    async fn send(&self, event: DriverEvent) -> Result<(), DriverClosed> {
        self.events.send(event).await.map_err(|_| DriverClosed)
    }
}

/// Sends this node's images, and again after each change, until the session ends.
async fn report_images(mut report: watch::Receiver<wire::NodeImages>, messages: mpsc::Sender<FromAgent>) {
    loop {
        let body = Some(from_agent::Body::Images(report.borrow_and_update().clone()));
        if messages.send(FromAgent { body }).await.is_err() || report.changed().await.is_err() {
            return;
        }
    }
}

fn driver_event(session: SessionId, body: Option<to_agent::Body>) -> Result<DriverEvent, InvalidMessage> {
    match body {
        Some(to_agent::Body::Orders(orders)) => Ok(DriverEvent::Orders(orders.try_into()?)),
        Some(to_agent::Body::Acknowledge(wire::Acknowledge { ended })) => {
            let ended = convert_all("ended", ended)?;
            Ok(DriverEvent::Core(Input::Acknowledged { session, ended }))
        }
        Some(to_agent::Body::Entrances(push)) => Ok(DriverEvent::Entrances(traffic::entrance_push(push)?)),
        Some(to_agent::Body::Routes(push)) => Ok(DriverEvent::Routes(traffic::route_push(push)?)),
        Some(to_agent::Body::Allowances(push)) => Ok(DriverEvent::Allowances(traffic::allowance_push(push)?)),
        Some(to_agent::Body::TenantLimits(table)) => {
            Ok(DriverEvent::Core(Input::TenantLimits { session, table: table.into() }))
        }
        Some(to_agent::Body::KeepImages(keep)) => Ok(DriverEvent::KeepImages(keep.digests)),
        Some(to_agent::Body::InventoryRequest(_)) => Ok(DriverEvent::InventoryRequested),
        Some(to_agent::Body::Greeting(_)) => Err(InvalidMessage::new("body", "is a second greeting")),
        Some(
            to_agent::Body::Refusal(_)
            | to_agent::Body::Probe(_)
            | to_agent::Body::Notice(_)
            | to_agent::Body::Assignments(_)
            | to_agent::Body::Revocations(_)
            | to_agent::Body::ReadMetrics(_),
        )
        | None => Err(InvalidMessage::new("body", "has an unknown kind")),
    }
}

fn refused(refusal: wire::Refusal) -> SessionEnd {
    match refusal {
        wire::Refusal { leader_address: leader, .. } if !leader.is_empty() => {
            SessionEnd::NotLeader(with_scheme(&leader))
        }
        wire::Refusal { retry: true, text, .. } => SessionEnd::Postponed(text),
        wire::Refusal { text, .. } => SessionEnd::Refused(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_refusal_is_logged_once_in_an_interval() {
        let (mut log, start) = (RefusalLog::default(), Instant::now());
        let refusals = [("a", 0), ("b", 1), ("a", 5), ("b", 6), ("a", 300)];
        let logged = refusals.map(|(text, seconds)| log.is_due(text, start + Duration::from_secs(seconds)));
        assert_eq!(logged, [true, true, false, false, true]);
    }
}
