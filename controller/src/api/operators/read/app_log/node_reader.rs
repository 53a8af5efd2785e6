//! Reads one node's part of an app's log, and continues after its agent has reconnected.

use std::time::Duration;

use bellows_proto::node::{AppLogCall, LogLines};
use bellows_types::NodeId;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::{Code, Status};

use crate::calls::{CallBody, CallHub, ReplyBody};

/// How long the other nodes' lines wait for one that is silent or reconnects.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(250);

pub(super) enum NodeEvent {
    Lines(LogLines),
    /// With the cause. A followed log goes on when the node answers again.
    Unreadable(String),
    Ended,
}

pub(super) struct NodeReader {
    pub(super) hub: CallHub,
    pub(super) node: NodeId,
    pub(super) call: AppLogCall,
    pub(super) events: mpsc::Sender<NodeEvent>,
}

impl NodeReader {
    /// `may_reconnect` is for a stream that continues, probably at a new leader which the agent has yet to find.
    pub(super) async fn run(mut self, may_reconnect: bool) {
        let mut report_at = Some(Instant::now() + if may_reconnect { SILENCE_TIMEOUT } else { Duration::ZERO });
        loop {
            let mut has_answered = false;
            let Err(status) = self.read(&mut has_answered).await else { return };
            if has_answered {
                report_at = Some(Instant::now() + SILENCE_TIMEOUT);
            }
            let is_disconnected = status.code() == Code::Unavailable;
            if report_at.take_if(|at| !is_disconnected || Instant::now() >= *at).is_some() {
                let cause = if is_disconnected { "its agent is not connected" } else { status.message() };
                let sent = self.events.send(NodeEvent::Unreadable(cause.to_owned())).await;
                if sent.is_err() || !self.call.follow {
                    return;
                }
                replace_tail_with_new_lines(&mut self.call);
            }
            tokio::time::sleep(if is_disconnected { RETRY_DELAY } else { SILENCE_TIMEOUT }).await;
        }
    }

    async fn read(&mut self, has_answered: &mut bool) -> Result<(), Status> {
        let mut replies = self.hub.open(self.node, CallBody::AppLog(self.call.clone()))?;
        let mut timeout = SILENCE_TIMEOUT;
        loop {
            let reply = tokio::time::timeout(timeout, replies.next()).await;
            let reply = reply.map_err(|_| Status::deadline_exceeded("its agent does not answer"))?;
            let Some(reply) = reply.transpose()? else { return Ok(()) };
            let Some(ReplyBody::Lines(lines)) = reply.body else { continue };
            *has_answered = true;
            self.call.from = lines.position.or(self.call.from);
            if lines.caught_up && self.call.follow {
                timeout = Duration::MAX;
            }
            if self.events.send(NodeEvent::Lines(lines)).await.is_err() {
                return Ok(());
            }
        }
    }
}

/// The last lines were chosen without this node, so it adds all lines since the call began, and no earlier ones.
pub(super) fn replace_tail_with_new_lines(call: &mut AppLogCall) {
    if call.from.is_none() && call.tail_lines.take().is_some() {
        let filter = call.filter.get_or_insert_default();
        filter.since_unix_ms = filter.since_unix_ms.max(call.began_unix_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_agent_that_connects_during_a_follow_sends_all_lines_since_its_start() {
        let hub = CallHub::default();
        let (events, mut received) = mpsc::channel(1);
        let call = AppLogCall { follow: true, tail_lines: Some(10), began_unix_ms: 7, ..AppLogCall::default() };
        tokio::spawn(NodeReader { hub: hub.clone(), node: NodeId(1), call, events }.run(false));
        assert!(matches!(received.recv().await, Some(NodeEvent::Unreadable(_))));
        let sent = hub.connect(NodeId(1)).1.recv().await.and_then(|call| call.body);
        let Some(CallBody::AppLog(call)) = sent else { panic!("{sent:?}") };
        assert_eq!((call.tail_lines, call.filter.map(|filter| filter.since_unix_ms)), (None, Some(7)));
    }
}
