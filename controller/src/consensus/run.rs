//! The loop of Raft's thread.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use prometheus::IntCounter;
use tokio::sync::oneshot;
use tokio::time::MissedTickBehavior;

use super::{CORE_TIMEOUT_TICKS, Consensus, RAFT_TICK, RaftStatus, Writer};
use crate::error::ControllerError;
use crate::peers::Peers;

pub(crate) struct RaftLoop {
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) writer: Writer,
    pub(crate) peers: Arc<Peers>,
    pub(crate) messages_dropped: IntCounter,
}

impl RaftLoop {
    /// Runs until the sender of `stop` is dropped, or until an error. Returns when the log is written and released.
    pub(crate) async fn run(mut self, mut stop: oneshot::Receiver<Infallible>) -> Result<(), ControllerError> {
        let mut ticker = tokio::time::interval(RAFT_TICK);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let result = loop {
            if let Err(error) = self.advance() {
                break Err(error);
            }
            tokio::select! {
                _ = &mut stop => break self.advance(),
                _ = ticker.tick() => self.tick(),
                written = self.writer.written() => match written {
                    Ok(number) => self.consensus.lock().member.persisted(number),
                    Err(reason) => break Err(ControllerError::Disk { reason }),
                },
                () = self.consensus.has_input.notified() => {}
            }
        };
        self.writer.finish().await;
        result
    }

    fn tick(&mut self) {
        if self.consensus.is_core_hung() {
            return;
        }
        if self.consensus.ticks_without_core.fetch_add(1, Ordering::Relaxed) + 1 == CORE_TIMEOUT_TICKS {
            tracing::warn!(
                "the decisions have stood still for 5 s; this controller leaves Raft to the others meanwhile"
            );
        }
        let receiving = self.peers.receiving_snapshots();
        self.consensus.with_member(|member| {
            receiving.into_iter().for_each(|peer| member.snapshot_under_way(peer));
            member.tick();
        });
    }

    /// Runs the member until it has no work left. It sends the messages, queues the writes, and leaves the rest to the driver.
    pub(crate) fn advance(&mut self) -> Result<(), ControllerError> {
        let mut state = self.consensus.lock();
        if let Some(error) = state.failure.take() {
            return Err(error);
        }
        loop {
            while let Some(written) = self.writer.try_written() {
                state.member.persisted(written.map_err(|reason| ControllerError::Disk { reason })?);
            }
            if !self.writer.has_room() {
                break; // continues when a batch is written
            }
            let mut actions = state.member.ready();
            if actions.is_empty() {
                break;
            }
            for message in actions.messages.drain(..) {
                if !self.peers.send(message) {
                    self.messages_dropped.inc();
                }
            }
            if let Some(batch) = actions.persist.take() {
                self.writer.write(batch);
            }
            if !actions.is_empty() {
                state.output.push_back(actions);
            }
        }

        state.unwritten_since = self.writer.waiting_since();
        let status = RaftStatus::of(&state.member);
        let has_news = std::mem::replace(&mut state.status, status) != status || !state.output.is_empty();
        drop(state);
        if has_news {
            self.consensus.has_output.notify_one();
        }
        Ok(())
    }
}
