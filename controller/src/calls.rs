//! Calls to agents. Each agent opens one stream; the controller sends calls on it, and the agent answers.
//!
//! All calls of a node share its stream, so no call may block it. For programs and file transfers, at most [`WINDOW`] data messages are
//! unconfirmed in each direction. A replica's log has no such window: when the queue of a slow reader is full, its call is cancelled at once, and `logs`
//! opens another one at the reader's position.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use bellows_proto::node as proto;
use bellows_proto::types::Input;
use bellows_types::NodeId;
pub(crate) use proto::call::Body as CallBody;
pub(crate) use proto::call_reply::Body as ReplyBody;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::Stream;
use tonic::Status;

use crate::log_index::LogLocations;

/// Open calls for each agent.
const MAX_CALLS: usize = 2_048;
/// Replies that can wait for the reader of a call.
const REPLY_QUEUE: usize = 64;
/// Unconfirmed data messages of a call in each direction. Agents use the same number.
const WINDOW: usize = 16;

/// The connected agents. The lock is never held across an await.
#[derive(Clone, Default)]
pub(crate) struct CallHub {
    state: Arc<Mutex<HubState>>,
    /// The tenant towards whose share the calls of this handle count.
    tenant: Option<Arc<str>>,
}

#[derive(Default)]
struct HubState {
    agents: BTreeMap<NodeId, AgentStream>,
    last_id: u64,
    logs: LogLocations,
}

/// Boxed, because even an empty channel has room for 32 calls, and each agent has one.
type CallSender = mpsc::UnboundedSender<Box<proto::Call>>;

struct AgentStream {
    id: u64,
    /// Bounded by the open calls and their windows.
    calls: CallSender,
    open: BTreeMap<u64, PendingCall>,
}

struct PendingCall {
    tenant: Option<Arc<str>>,
    replies: mpsc::Sender<proto::CallReply>,
    overflowed: Arc<AtomicBool>,
    /// Permits for input messages.
    input_window: Arc<Semaphore>,
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        self.input_window.close();
    }
}

impl AgentStream {
    /// A tenant may use half of what the other callers leave, so that it cannot keep them from the agent.
    fn check_room(&self, tenant: Option<&str>) -> Result<(), Status> {
        let own = tenant.map_or(0, |_| self.open.values().filter(|call| call.tenant.as_deref() == tenant).count());
        let open = match own {
            _ if own < MAX_CALLS - self.open.len() => return Ok(()),
            0 => format!("{MAX_CALLS} open API calls"),
            _ => format!("{own} open API calls of this tenant"),
        };
        Err(Status::resource_exhausted(format!("the node's agent already has {open}; close some, or retry later")))
    }

    /// Removes a call and tells the agent to stop it.
    fn cancel(&mut self, id: u64) {
        if self.open.remove(&id).is_some() {
            // A closed channel means that the agent has disconnected, which ends its calls too.
            let _ = self.calls.send(Box::new(proto::Call { id, body: Some(CallBody::Cancel(proto::Cancel {})) }));
        }
    }
}

impl CallHub {
    pub(crate) fn for_tenant(&self, tenant: Option<&str>) -> Self {
        Self { state: self.state.clone(), tenant: tenant.map(Arc::from) }
    }

    /// Registers an agent's stream, and closes an older one of the same node.
    pub(crate) fn connect(&self, node: NodeId) -> (u64, mpsc::UnboundedReceiver<Box<proto::Call>>) {
        #[expect(clippy::disallowed_methods, reason = "bounded by MAX_CALLS, each with WINDOW messages")]
        let (calls, receiver) = mpsc::unbounded_channel();
        let mut state = self.lock();
        state.last_id += 1;
        let id = state.last_id;
        state.agents.insert(node, AgentStream { id, calls, open: BTreeMap::new() });
        (id, receiver)
    }

    /// Ends all calls of a stream that has closed.
    pub(crate) fn disconnect(&self, node: NodeId, stream: u64) {
        let mut state = self.lock();
        if state.agents.get(&node).is_some_and(|agent| agent.id == stream) {
            state.agents.remove(&node);
        }
    }

    /// Closes all streams.
    pub(crate) fn close(&self) {
        self.lock().agents.clear();
    }

    /// Sends a call to the agent of this node.
    pub(crate) fn open(&self, node: NodeId, body: CallBody) -> Result<OpenCall, Status> {
        let mut state = self.lock();
        state.last_id += 1;
        let id = state.last_id;
        let not_connected =
            || Status::unavailable("the node's agent is not connected; check that it is running (`bellows nodes`)");
        let agent = state.agents.get_mut(&node).ok_or_else(not_connected)?;
        agent.check_room(self.tenant.as_deref())?;
        agent.calls.send(Box::new(proto::Call { id, body: Some(body) })).map_err(|_| not_connected())?;
        let (replies, receiver) = mpsc::channel(REPLY_QUEUE);
        let input_window = Arc::new(Semaphore::new(WINDOW));
        let overflowed = Arc::new(AtomicBool::new(false));
        let call = PendingCall {
            tenant: self.tenant.clone(),
            replies,
            overflowed: overflowed.clone(),
            input_window: input_window.clone(),
        };
        agent.open.insert(id, call);
        let input = CallInput { hub: self.clone(), node, id, window: input_window };
        Ok(OpenCall { input, replies: receiver, overflowed, ended: false })
    }

    /// Queues an agent's reply for the reader of its call, without waiting.
    pub(crate) fn reply(&self, node: NodeId, stream: u64, reply: proto::CallReply) {
        let id = reply.id;
        let mut state = self.lock();
        let Some(agent) = state.agents.get_mut(&node).filter(|agent| agent.id == stream) else { return };
        if let Some(ReplyBody::LogIndex(report)) = &reply.body {
            return state.logs.update(node, stream, report);
        }
        let Some(call) = agent.open.get(&id) else { return };
        if let Some(ReplyBody::Taken(taken)) = &reply.body {
            return call.input_window.add_permits((taken.messages as usize).min(WINDOW));
        }
        let last = is_last(&reply);
        match call.replies.try_send(reply) {
            Ok(()) if last => drop(agent.open.remove(&id)),
            Ok(()) => {}
            Err(error) => {
                call.overflowed.store(matches!(error, TrySendError::Full(_)), Ordering::Relaxed);
                agent.cancel(id);
            }
        }
    }

    pub(crate) fn with_log_locations<T>(&self, read: impl FnOnce(&LogLocations) -> T) -> T {
        read(&self.lock().logs)
    }

    fn cancel(&self, node: NodeId, id: u64) {
        if let Some(agent) = self.lock().agents.get_mut(&node) {
            agent.cancel(id);
        }
    }

    /// Sends a further message of an open call. Returns false when the call has ended.
    fn send(&self, node: NodeId, id: u64, body: CallBody) -> bool {
        let state = self.lock();
        let agent = state.agents.get(&node).filter(|agent| agent.open.contains_key(&id));
        agent.is_some_and(|agent| agent.calls.send(Box::new(proto::Call { id, body: Some(body) })).is_ok())
    }

    fn lock(&self) -> MutexGuard<'_, HubState> {
        // Every change is a single insertion or removal, so the state is consistent even after a panic.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_last(reply: &proto::CallReply) -> bool {
    matches!(reply.body, Some(ReplyBody::Done(_) | ReplyBody::Failed(_)))
        || reply.body.is_none() && reply.notice.is_empty()
}

/// Sends input to an open call.
#[derive(Clone)]
pub(crate) struct CallInput {
    hub: CallHub,
    node: NodeId,
    id: u64,
    window: Arc<Semaphore>,
}

impl CallInput {
    /// Waits for room in the window. Returns false when the call has ended.
    pub(crate) async fn send(&self, input: Input) -> bool {
        let Ok(permit) = self.window.acquire().await else { return false };
        permit.forget();
        self.hub.send(self.node, self.id, CallBody::Input(input))
    }

    /// Cancels the call because of invalid input.
    pub(crate) fn cancel(&self) {
        self.hub.cancel(self.node, self.id);
    }
}

/// The replies of a call. Dropping it cancels the call.
pub(crate) struct OpenCall {
    input: CallInput,
    replies: mpsc::Receiver<proto::CallReply>,
    /// The call was cancelled because its queue was full.
    overflowed: Arc<AtomicBool>,
    ended: bool,
}

impl OpenCall {
    pub(crate) fn input(&self) -> CallInput {
        self.input.clone()
    }

    /// Returns whether replies are missing because this reader was too slow.
    pub(crate) fn overflowed(&self) -> bool {
        self.overflowed.load(Ordering::Relaxed)
    }

    /// Confirms a data message, so that the agent can send another one. Data with a position in a replica's log has no window.
    fn confirm(&self, reply: &proto::CallReply) {
        let is_data = matches!(reply.body, Some(ReplyBody::Data(_) | ReplyBody::Errors(_) | ReplyBody::Lines(_)));
        if is_data && reply.position.is_none() {
            self.input.hub.send(self.input.node, self.input.id, CallBody::Taken(proto::Taken { messages: 1 }));
        }
    }
}

impl Stream for OpenCall {
    type Item = Result<proto::CallReply, Status>;

    /// Ends with an error when the answer is incomplete, so that the client can request the rest.
    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let Poll::Ready(reply) = self.replies.poll_recv(context) else { return Poll::Pending };
        self.ended = reply.as_ref().is_none_or(is_last);
        Poll::Ready(match reply {
            Some(proto::CallReply { body: Some(ReplyBody::Failed(why)), .. }) => {
                Some(Err(Status::failed_precondition(why)))
            }
            Some(_) if self.ended => None,
            Some(reply) => {
                self.confirm(&reply);
                Some(Ok(reply))
            }
            None => Some(Err(Status::unavailable(
                "the node's answer is incomplete: its agent disconnected, the leader changed, or the client read too slowly",
            ))),
        })
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.input.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bellows_proto::types::input::Part;
    use tokio_stream::StreamExt;

    const NODE: NodeId = NodeId(7);

    fn input(text: &str) -> Input {
        Input { part: Some(Part::Data(text.as_bytes().to_vec())) }
    }

    fn data(id: u64) -> proto::CallReply {
        proto::CallReply { id, body: Some(ReplyBody::Data(b"x".to_vec())), ..Default::default() }
    }

    #[test]
    fn a_tenant_leaves_calls_to_other_tenants_and_to_the_cluster() {
        let hub = CallHub::default();
        let _stream = hub.connect(NODE);
        let open_all = |tenant| -> Vec<OpenCall> {
            std::iter::from_fn(|| hub.for_tenant(tenant).open(NODE, CallBody::Forward(Default::default())).ok())
                .collect()
        };
        let calls = [Some("a"), Some("b"), Some("a"), None].map(open_all);
        assert_eq!(calls.map(|calls| calls.len()), [1_024, 512, 0, 512]);
        assert_eq!(open_all(Some("b")).len(), 1_024, "the earlier calls have ended");
    }

    #[tokio::test]
    async fn input_waits_for_the_window_and_fails_after_the_call() {
        let hub = CallHub::default();
        let (stream, mut calls) = hub.connect(NODE);
        let call = hub.open(NODE, CallBody::Exec(proto::ExecCall::default())).expect("connected");
        let id = calls.recv().await.expect("a call").id;
        let sender = call.input();
        for n in 0..WINDOW {
            assert!(sender.send(input("a")).await, "{n}");
        }
        let next = tokio::spawn({
            let sender = sender.clone();
            async move { sender.send(input("b")).await }
        });
        let taken = ReplyBody::Taken(proto::Taken { messages: 1 });
        hub.reply(NODE, stream, proto::CallReply { id, body: Some(taken), ..Default::default() });
        assert!(next.await.expect("no panic"));
        drop(call);
        assert!(!sender.send(input("c")).await, "the call has ended");
        let mut sent = Vec::new();
        while let Ok(call) = calls.try_recv() {
            sent.push(call.body.expect("a body"));
        }
        assert_eq!(sent.len(), WINDOW + 2);
        assert_eq!(sent.last(), Some(&CallBody::Cancel(proto::Cancel {})));
    }

    #[tokio::test]
    async fn data_is_confirmed_when_the_client_reads_it() {
        let hub = CallHub::default();
        let (stream, mut calls) = hub.connect(NODE);
        let mut call = hub.open(NODE, CallBody::Exec(proto::ExecCall::default())).expect("connected");
        let id = calls.recv().await.expect("a call").id;
        hub.reply(NODE, stream, data(id));
        assert!(calls.try_recv().is_err(), "not read yet");
        assert_eq!(call.next().await.expect("a reply").expect("no error"), data(id));
        let confirmed = calls.try_recv().expect("a message");
        assert_eq!(confirmed.body, Some(CallBody::Taken(proto::Taken { messages: 1 })));
        hub.disconnect(NODE, stream);
        assert!(call.next().await.expect("a last item").is_err(), "the answer is incomplete");
        assert!(call.next().await.is_none());
    }
    #[tokio::test]
    async fn a_full_queue_cancels_its_call_only() {
        let hub = CallHub::default();
        let (stream, mut calls) = hub.connect(NODE);
        let mut slow = hub.open(NODE, CallBody::Logs(proto::LogsCall::default())).expect("connected");
        let mut other = hub.open(NODE, CallBody::Exec(proto::ExecCall::default())).expect("connected");
        let ids = [calls.recv().await, calls.recv().await].map(|call| call.expect("a call").id);
        (0..=REPLY_QUEUE).for_each(|_| hub.reply(NODE, stream, data(ids[0])));
        hub.reply(NODE, stream, data(ids[1]));
        assert_eq!(other.next().await.expect("a reply").expect("no error"), data(ids[1]));
        let cancelled = calls.recv().await.expect("a message");
        assert_eq!(*cancelled, proto::Call { id: ids[0], body: Some(CallBody::Cancel(proto::Cancel {})) });
        for _ in 0..REPLY_QUEUE {
            assert!(slow.next().await.expect("a queued reply").is_ok());
        }
        assert!(slow.next().await.expect("a last item").is_err() && slow.overflowed());
    }
}
