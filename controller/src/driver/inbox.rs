//! The messages of agents that wait for the driver.
//!
//! The messages of one node keep their order. A node that holds requests comes before the others. Each stream may have
//! only a few messages here, so an agent that sends too much slows down only its own connection.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bellows_types::{Millis, NodeId, Timestamp};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use super::message::AgentMessage;
use crate::clock::Clock;
use crate::status::stopping;

/// The sender waits when its stream has this many messages queued.
const MESSAGES_PER_STREAM: usize = 4;

/// Heartbeats without news wait for the driver's next tick, or until this many nodes have sent one. Waking its thread
/// costs more than handling one of them.
const HEARTBEATS_PER_WAKE_UP: usize = 64;

/// How often the thread of the agents' connections shows that it keeps up.
const PROBE_INTERVAL: Millis = Millis(500);

pub(super) struct AgentInbox {
    queues: Mutex<Queues>,
    has_messages: Notify,
    clock: Clock,
}

struct Queues {
    by_node: HashMap<NodeId, Vec<QueuedMessage>>,
    /// Nodes in the order of their first queued message, with its time. The messages may have been taken since.
    arrived: VecDeque<(Timestamp, NodeId)>,
    /// Nodes that have reported held requests.
    waking: Vec<NodeId>,
    /// When the thread of the agents' connections should next run the probe.
    probe_due: Timestamp,
    /// The driver has stopped.
    is_closed: bool,
}

pub(super) struct QueuedMessage {
    pub(super) message: AgentMessage,
    _room: OwnedSemaphorePermit,
}

/// Queues the messages of one stream of a node.
pub(crate) struct AgentSender {
    inbox: Arc<AgentInbox>,
    node: NodeId,
    room: Arc<Semaphore>,
}

/// Room for one message of a stream.
pub(crate) struct InboxRoom<'a> {
    sender: &'a AgentSender,
    permit: OwnedSemaphorePermit,
}

impl AgentSender {
    /// Waits while the driver is behind with this stream. Fails after it has stopped.
    pub(crate) async fn send(&self, message: AgentMessage) -> Result<(), Status> {
        self.reserve().await?.send(message)
    }

    /// Waits while the driver is behind with this stream.
    pub(crate) async fn reserve(&self) -> Result<InboxRoom<'_>, Status> {
        Ok(InboxRoom { sender: self, permit: self.room.clone().acquire_owned().await.map_err(|_| stopping())? })
    }
}

impl InboxRoom<'_> {
    /// Fails after the driver has stopped.
    pub(crate) fn send(self, message: AgentMessage) -> Result<(), Status> {
        let AgentSender { inbox, node, .. } = self.sender;
        let (is_wake, may_wait) = (message.is_wake(), message.is_plain_heartbeat());
        let mut guard = inbox.lock();
        let queues = &mut *guard;
        if queues.is_closed {
            return Err(stopping());
        }

        let queue = queues.by_node.entry(*node).or_insert_with(|| {
            queues.arrived.push_back((inbox.clock.now(), *node));
            Vec::with_capacity(1)
        });
        queue.push(QueuedMessage { message, _room: self.permit });
        queues.waking.extend(is_wake.then_some(*node));
        let is_due = !may_wait || queues.arrived.len() >= HEARTBEATS_PER_WAKE_UP;
        drop(guard);

        if is_due {
            inbox.has_messages.notify_one();
        }
        Ok(())
    }
}

impl AgentInbox {
    pub(super) fn new(clock: Clock) -> Arc<Self> {
        let queues = Queues {
            by_node: HashMap::new(),
            arrived: VecDeque::new(),
            waking: Vec::new(),
            probe_due: clock.now(),
            is_closed: false,
        };
        Arc::new(Self { queues: Mutex::new(queues), has_messages: Notify::new(), clock })
    }

    pub(super) fn sender(self: &Arc<Self>, node: NodeId) -> AgentSender {
        AgentSender { inbox: self.clone(), node, room: Arc::new(Semaphore::new(MESSAGES_PER_STREAM)) }
    }

    /// Waits until messages are due.
    pub(super) async fn ready(&self) {
        self.has_messages.notified().await;
    }

    /// Returns all messages of the nodes that hold requests.
    pub(super) fn take_wakes(&self) -> Vec<QueuedMessage> {
        let queues = &mut *self.lock();
        queues.waking.drain(..).filter_map(|node| queues.by_node.remove(&node)).flatten().collect()
    }

    /// Returns the messages of the nodes that have waited longest.
    pub(super) fn take_oldest(&self, nodes: usize) -> Vec<QueuedMessage> {
        let queues = &mut *self.lock();
        let oldest = std::iter::from_fn(|| queues.arrived.pop_front());
        oldest.filter_map(|(_, node)| queues.by_node.remove(&node)).take(nodes).flatten().collect()
    }

    /// Returns since when messages may be waiting, here or in their connections. It can be in the future.
    pub(super) fn backlog_since(&self) -> Timestamp {
        let queues = self.lock();
        queues.arrived.front().map_or(queues.probe_due, |(at, _)| queues.probe_due.min(*at))
    }

    /// Runs among the agents' connections, and so is as late as they are.
    pub(super) async fn probe(self: Arc<Self>) {
        loop {
            self.lock().probe_due = self.clock.now() + PROBE_INTERVAL;
            tokio::time::sleep(Duration::from_millis(PROBE_INTERVAL.0)).await;
        }
    }

    /// Drops the queued messages, and makes all senders fail.
    pub(super) fn close(&self) {
        let mut queues = self.lock();
        queues.is_closed = true;
        queues.by_node.clear();
    }

    fn lock(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use bellows_core::input::{AppTraffic, NodeUsage, TrafficReport};
    use bellows_types::{AgentReport, SessionId};
    use futures_util::FutureExt;

    use super::*;

    fn heartbeat(node: u32) -> AgentMessage {
        let report = AgentReport { usage: Some(NodeUsage::default()), ..AgentReport::default() };
        AgentMessage::Report { node: NodeId(node), session: SessionId(1), report }
    }

    fn held_request(node: u32) -> AgentMessage {
        let report =
            TrafficReport { apps: vec![AppTraffic { held: 1, ..AppTraffic::default() }], replicas: Vec::new() };
        AgentMessage::Traffic { node: NodeId(node), session: SessionId(1), report }
    }

    fn is_queued(sender: &AgentSender, message: AgentMessage) -> bool {
        sender.send(message).now_or_never().is_some_and(|sent| sent.is_ok())
    }

    fn describe(messages: Vec<QueuedMessage>) -> Vec<(&'static str, u32)> {
        let describe = |queued: QueuedMessage| match queued.message {
            AgentMessage::Report { node, .. } => ("heartbeat", node.0),
            AgentMessage::Traffic { node, .. } => ("held request", node.0),
            _ => ("other", 0),
        };
        messages.into_iter().map(describe).collect()
    }

    #[test]
    fn a_node_that_holds_requests_comes_first_and_keeps_its_order() {
        let inbox = AgentInbox::new(Clock::start());
        for node in 1..=3 {
            assert!(is_queued(&inbox.sender(NodeId(node)), heartbeat(node)));
        }
        assert!(inbox.ready().now_or_never().is_none(), "a few heartbeats wait for the next tick");
        assert!(is_queued(&inbox.sender(NodeId(2)), held_request(2)));
        assert!(inbox.ready().now_or_never().is_some());

        assert_eq!(describe(inbox.take_wakes()), [("heartbeat", 2), ("held request", 2)]);
        assert_eq!(describe(inbox.take_oldest(1)), [("heartbeat", 1)]);
        assert_eq!(describe(inbox.take_oldest(2)), [("heartbeat", 3)]);
    }

    #[test]
    fn a_full_stream_waits_alone_until_the_driver_reads_or_stops() {
        let inbox = AgentInbox::new(Clock::start());
        let (loud, quiet) = (inbox.sender(NodeId(1)), inbox.sender(NodeId(2)));
        assert!((0..MESSAGES_PER_STREAM).all(|_| is_queued(&loud, heartbeat(1))));
        assert!(!is_queued(&loud, heartbeat(1)) && is_queued(&quiet, heartbeat(2)));
        drop(inbox.take_oldest(1));
        assert!((0..MESSAGES_PER_STREAM).all(|_| is_queued(&loud, heartbeat(1))));
        inbox.close();
        assert!(loud.send(heartbeat(1)).now_or_never().is_some_and(|sent| sent.is_err()));
    }

    #[test]
    fn the_backlog_begins_with_the_oldest_message_or_the_overdue_probe() {
        let inbox = AgentInbox::new(Clock::start());
        inbox.lock().probe_due = Timestamp(u64::MAX);
        let before = inbox.clock.now();
        assert!(is_queued(&inbox.sender(NodeId(1)), heartbeat(1)));
        assert!((before..=inbox.clock.now()).contains(&inbox.backlog_since()));
        inbox.lock().probe_due = Timestamp(7);
        assert_eq!(inbox.backlog_since(), Timestamp(7));
    }
}
