use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use bellows_core::Core;
use bellows_core::input::{Input, Request, Requester};
use bellows_core::model::command::Outcome;
use bellows_dashboard::{CoreReader, CoreSource};
use bellows_member::MemberId;
use bellows_types::{Fence, NodeId};
use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tonic::Status;

use super::access::KnownAccess;
use super::message::{AgentMessage, ChangeResult, DriverMessage, Query};
use crate::status::stopping;

/// A member that leads with a quorum and has applied all earlier commands, as far as this member knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KnownLeader {
    pub(crate) id: u64,
    pub(crate) is_own: bool,
    pub(crate) fence: Fence,
}

type AnyAnswer = Box<dyn Any + Send>;

/// Sends messages to the driver. Every call fails after the driver has stopped.
#[derive(Clone)]
pub(crate) struct Handle {
    pub(super) inbox: mpsc::Sender<DriverMessage>,
    /// The agents' part of the inbox. Without this limit, each Raft message would wait behind all agents of a busy leader, which then
    /// loses its quorum.
    pub(super) agents_share: Arc<Semaphore>,
    pub(super) changes: watch::Receiver<u64>,
    pub(super) leader: watch::Receiver<Option<KnownLeader>>,
    pub(super) access: watch::Receiver<Arc<KnownAccess>>,
    /// Limit of requests and queries.
    pub(super) answer_timeout: Duration,
}

impl Handle {
    /// Requests a change. Returns when it is committed or rejected.
    pub(crate) async fn request(&self, by: Requester, key: &str, request: Request) -> Result<Outcome, Status> {
        let (reply, result) = oneshot::channel();
        let key = key.to_owned();
        match self.answer(DriverMessage::Change { by, key, request, reply }, result).await? {
            ChangeResult::Decided(outcome) => Ok(outcome),
            ChangeResult::Undecided(reason) => Err(Status::unavailable(reason)),
        }
    }

    pub(crate) async fn query<T>(
        &self,
        query: impl FnOnce(oneshot::Sender<Result<T, Status>>) -> Query,
    ) -> Result<T, Status> {
        let (reply, result) = oneshot::channel();
        self.answer(DriverMessage::Query(query(reply)), result).await?
    }

    /// Reads the core's state. `read` runs in the driver's loop, so it must be quick: read lists with
    /// [`bellows_dashboard::read_rows`].
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Core) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let answer = self.read_any(Box::new(|core| Box::new(read(core)))).await?;
        Ok(*answer.downcast().expect("`read` returns this type"))
    }

    /// With trait objects, all readers share one copy of the code for the channel and the timeout.
    fn read_any(&self, read: Box<dyn FnOnce(&Core) -> AnyAnswer + Send>) -> BoxFuture<'_, Result<AnyAnswer, Status>> {
        // The caller may have disconnected.
        Box::pin(self.query(|reply| Query::Read(Box::new(move |core| drop(reply.send(Ok(read(core))))))))
    }

    /// As [`Self::read`], but waits as long as the stored log takes to apply.
    pub(crate) async fn read_at_start<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Core) -> T + Send + 'static,
    ) -> Result<T, Status> {
        Self { answer_timeout: Duration::MAX, ..self.clone() }.read(read).await
    }

    /// Sends a message and waits for its answer.
    async fn answer<T>(&self, message: DriverMessage, answer: oneshot::Receiver<T>) -> Result<T, Status> {
        let answer = async {
            self.send(message).await?;
            answer.await.map_err(|_| stopping())
        };
        tokio::time::timeout(self.answer_timeout, answer).await.unwrap_or_else(|_| {
            Err(Status::unavailable(format!(
                "the controller did not answer within {:?}: its disk may be slow or full; a change may still be made",
                self.answer_timeout
            )))
        })
    }

    /// Waits while the driver is busy, so that an agent that sends too much slows down only its own connection.
    pub(crate) async fn agent(&self, message: AgentMessage) -> Result<(), Status> {
        self.send(DriverMessage::Agent(message, self.agents_turn().await?)).await
    }

    /// Returns the cluster's name if the node belongs to it. All agents ask at once when they connect to a new leader.
    pub(crate) async fn membership(&self, node: NodeId) -> Result<String, Status> {
        let _turn = self.agents_turn().await?;
        self.query(|reply| Query::Membership { node, reply }).await
    }

    /// Fails unless the node has a session with this leader. A removed node has none, and neither has one that obeys another leader.
    pub(crate) async fn require_session(&self, node: NodeId) -> Result<(), Status> {
        let _turn = self.agents_turn().await?;
        let session = self.read(move |core| Some(core.state()?.node(node)?.live_session()?.id)).await?;
        session.map(drop).ok_or_else(|| Status::unavailable("this node has no session with this leader yet"))
    }

    async fn agents_turn(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.agents_share.clone().acquire_owned().await.map_err(|_| stopping())
    }

    pub(crate) async fn task_input(&self, input: Input) -> Result<(), Status> {
        self.send(DriverMessage::Task(input)).await
    }

    pub(crate) async fn raft(&self, from: MemberId, bytes: Vec<u8>) -> Result<(), Status> {
        self.send(DriverMessage::Raft { from, bytes }).await
    }

    pub(crate) async fn transfer_leadership(&self, to: MemberId) -> Result<(), Status> {
        self.send(DriverMessage::TransferLeadership(to)).await
    }

    /// Returns when later queries see every change that was acknowledged before this call.
    pub(crate) async fn confirm_leadership(&self) -> Result<(), Status> {
        self.query(Query::ConfirmLeadership).await
    }

    /// Returns a counter that rises when visible state may have changed. Its current value counts as unseen.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        let mut changes = self.changes.clone();
        changes.mark_changed();
        changes
    }

    pub(crate) fn leader(&self) -> watch::Receiver<Option<KnownLeader>> {
        self.leader.clone()
    }

    /// On a follower, it may lack the latest changes.
    pub(crate) fn access(&self) -> Arc<KnownAccess> {
        self.access.borrow().clone()
    }

    pub(crate) fn access_changes(&self) -> watch::Receiver<Arc<KnownAccess>> {
        self.access.clone()
    }

    pub(crate) fn leads(&self) -> bool {
        self.leader.borrow().is_some_and(|leader| leader.is_own)
    }

    /// Waits until the driver has stopped.
    pub(crate) async fn stopped(&self) {
        self.inbox.closed().await;
    }

    async fn send(&self, message: DriverMessage) -> Result<(), Status> {
        self.inbox.send(message).await.map_err(|_| stopping())
    }
}

#[tonic::async_trait]
impl CoreSource for Handle {
    async fn read_core(&self, reader: CoreReader) -> Result<(), Status> {
        self.read(reader).await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn handle_without_a_driver() -> (Handle, mpsc::Receiver<DriverMessage>) {
        let (inbox, unread) = mpsc::channel(2);
        let (changes, leader) = (watch::channel(0).1, watch::channel(None).1);
        let agents_share = Arc::new(Semaphore::new(1));
        (
            Handle {
                inbox,
                agents_share,
                changes,
                leader,
                access: watch::channel(Arc::default()).1,
                answer_timeout: Duration::from_millis(5),
            },
            unread,
        )
    }

    #[tokio::test]
    async fn raft_messages_do_not_wait_behind_agents() {
        let (handle, _unread) = handle_without_a_driver();
        let report = || handle.agent(AgentMessage::Statistics { node: NodeId(1), statistics: Default::default() });
        assert!(report().now_or_never().is_some());
        let mut waiting = Box::pin(report());
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(handle.raft(MemberId(2), Vec::new()).now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_silent_driver_is_reported_in_time() {
        let (handle, _unread) = handle_without_a_driver();
        for _ in 0..3 {
            let status = handle.query(Query::Gauges).await.expect_err("no answer");
            assert_eq!(status.code(), tonic::Code::Unavailable);
            assert!(status.message().contains("did not answer"), "{status}");
        }
    }
}
