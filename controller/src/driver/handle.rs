use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use bellows_core::Core;
use bellows_core::input::{Input, Request, Requester};
use bellows_core::model::command::Outcome;
use bellows_dashboard::{CoreReader, CoreSource};
use bellows_types::{Fence, Millis, NodeId};
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::Status;

use super::access::KnownAccess;
use super::inbox::{AgentInbox, AgentSender};
use super::message::{ChangeResult, DriverMessage, Query};
use crate::consensus::Consensus;
use crate::status::stopping;

/// A member that leads with a quorum and has applied all earlier commands, as far as this member knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KnownLeader {
    pub(crate) id: u64,
    pub(crate) is_own: bool,
    pub(crate) fence: Fence,
    /// The period over which agents spread their connections to its successor.
    pub(crate) reconnect_spread: Millis,
}

type AnyAnswer = Box<dyn Any + Send>;

/// Sends messages to the driver. Every call fails after the driver has stopped.
#[derive(Clone)]
pub(crate) struct Handle {
    pub(crate) consensus: Arc<Consensus>,
    pub(super) requests: mpsc::Sender<DriverMessage>,
    pub(super) queries: mpsc::Sender<Query>,
    pub(super) agents: Arc<AgentInbox>,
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
        match self.answer(&self.requests, DriverMessage::Change { by, key, request, reply }, result).await? {
            ChangeResult::Decided(outcome) => Ok(outcome),
            ChangeResult::Undecided(reason) => Err(Status::unavailable(reason)),
        }
    }

    pub(crate) async fn query<T>(
        &self,
        query: impl FnOnce(oneshot::Sender<Result<T, Status>>) -> Query,
    ) -> Result<T, Status> {
        let (reply, result) = oneshot::channel();
        self.answer(&self.queries, query(reply), result).await?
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
    async fn answer<M, T>(
        &self,
        queue: &mpsc::Sender<M>,
        message: M,
        answer: oneshot::Receiver<T>,
    ) -> Result<T, Status> {
        let answer = async {
            queue.send(message).await.map_err(|_| stopping())?;
            answer.await.map_err(|_| stopping())
        };
        tokio::time::timeout(self.answer_timeout, answer).await.unwrap_or_else(|_| {
            Err(Status::unavailable(format!(
                "the controller did not answer within {:?}: its disk may be slow or full; a change may still be made",
                self.answer_timeout
            )))
        })
    }

    /// Returns the queue for one stream of a node.
    pub(crate) fn agent(&self, node: NodeId) -> AgentSender {
        self.agents.sender(node)
    }

    /// Returns the cluster's name if the node belongs to it. All agents ask at once when they connect to a new leader.
    pub(crate) async fn membership(&self, node: NodeId) -> Result<String, Status> {
        self.query(|reply| Query::Membership { node, reply }).await
    }

    /// Fails unless the node has a session with this leader. A removed node has none, and neither has one that obeys another leader.
    pub(crate) async fn require_session(&self, node: NodeId) -> Result<(), Status> {
        let session = self.read(move |core| Some(core.state()?.node(node)?.live_session()?.id)).await?;
        session.map(drop).ok_or_else(|| Status::unavailable("this node has no session with this leader yet"))
    }

    pub(crate) async fn task_input(&self, input: Input) -> Result<(), Status> {
        self.requests.send(DriverMessage::Task(input)).await.map_err(|_| stopping())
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
        self.requests.closed().await;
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
    use bellows_member::{Config, Member, MemberId, MemoryLog};

    use super::*;

    #[tokio::test]
    async fn a_silent_driver_is_reported_in_time() {
        let (queries, _unread) = mpsc::channel(2);
        let member = Member::new(Config::new(MemberId(1), vec![MemberId(1)], 0), &mut MemoryLog::new());
        let handle = Handle {
            consensus: Arc::new(Consensus::new(member.expect("a valid member"))),
            requests: mpsc::channel(1).0,
            queries,
            agents: AgentInbox::new(crate::clock::Clock::start()),
            changes: watch::channel(0).1,
            leader: watch::channel(None).1,
            access: watch::channel(Arc::default()).1,
            answer_timeout: Duration::from_millis(5),
        };
        for _ in 0..3 {
            let status = handle.query(Query::Gauges).await.expect_err("no answer");
            assert_eq!(status.code(), tonic::Code::Unavailable);
            assert!(status.message().contains("did not answer"), "{status}");
        }
    }
}
