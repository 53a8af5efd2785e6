//! Runs the Raft member on a thread of its own, so that neither agents, readers nor a long decision cause an election.
//!
//! ```text
//!   peers  -- step -->  [ Member ]  <-- propose, compact --  driver
//!                           | ready
//!          messages to peers, batches to the writer, and the rest to the driver
//! ```
//!
//! The member is behind a lock that the driver holds for single calls only.

mod run;
mod writer;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bellows_member::{Actions, Member, MemberId, Role, StepError};
use bellows_types::error_chain;
pub(crate) use run::RaftLoop;
use tokio::sync::Notify;
pub(crate) use writer::Writer;

use crate::error::ControllerError;
use crate::peers::JOIN_AGAIN;

/// The member's timing counts these ticks. A leader sends a heartbeat at every second one.
pub(crate) const RAFT_TICK: Duration = Duration::from_millis(50);

/// Raft stands still when the driver has shown no progress for this many ticks, 5 s. The other members then take this
/// one for stopped, and elect another leader.
const CORE_TIMEOUT_TICKS: u32 = 100;

/// What Raft's thread, the driver and the handlers of other members share.
pub(crate) struct Consensus {
    state: Mutex<RaftState>,
    ticks_without_core: AtomicU32,
    /// Wakes Raft's thread.
    has_input: Notify,
    /// Wakes the driver.
    has_output: Notify,
}

struct RaftState {
    member: Member,
    /// For the driver. It grows only until the driver counts as hung.
    output: VecDeque<Actions>,
    /// As of the end of `output`.
    status: RaftStatus,
    /// When the oldest unwritten batch of the log was queued.
    unwritten_since: Option<Instant>,
    /// Ends Raft's loop.
    failure: Option<ControllerError>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RaftStatus {
    pub(crate) role: Role,
    pub(crate) term: u64,
    /// Index of the last committed entry.
    pub(crate) applied: u64,
    pub(crate) quorum_heard: bool,
}

impl RaftStatus {
    fn of(member: &Member) -> Self {
        Self {
            role: member.role(),
            term: member.term(),
            applied: member.applied_index(),
            quorum_heard: member.quorum_heard(),
        }
    }
}

impl Consensus {
    pub(crate) fn new(member: Member) -> Self {
        let status = RaftStatus::of(&member);
        Self {
            state: Mutex::new(RaftState {
                member,
                output: VecDeque::new(),
                status,
                unwritten_since: None,
                failure: None,
            }),
            ticks_without_core: AtomicU32::new(0),
            has_input: Notify::new(),
            has_output: Notify::new(),
        }
    }

    /// Processes a message of another member. It is dropped while the driver hangs: Raft repeats what matters.
    pub(crate) fn step(&self, from: MemberId, bytes: &[u8]) {
        if self.is_core_hung() {
            return;
        }
        let stepped = self.lock().member.step(from, bytes);
        match stepped {
            Ok(()) => {}
            Err(error @ StepError::LogLost { .. }) => {
                let reason = format!("the state directory has old data: {error}. {JOIN_AGAIN}");
                self.lock().failure = Some(ControllerError::NotAMember { reason });
            }
            Err(error) => tracing::warn!(error = error_chain(&error), "a Raft message was ignored"),
        }
        self.flush();
    }

    /// Calls the member, which may be ahead of what [`Self::take_output`] has returned. `call` must be quick. What it
    /// causes happens after the next [`Self::flush`], so that several proposals share a write and a message.
    pub(crate) fn with_member<T>(&self, call: impl FnOnce(&mut Member) -> T) -> T {
        call(&mut self.lock().member)
    }

    pub(crate) fn flush(&self) {
        self.has_input.notify_one();
    }

    pub(crate) fn transfer_leadership(&self, to: MemberId) {
        self.with_member(|member| member.transfer_leadership(to));
        self.flush();
    }

    /// Returns how long the oldest unwritten batch of the log has waited.
    pub(crate) fn write_delay(&self) -> Duration {
        self.lock().unwritten_since.map(|since| since.elapsed()).unwrap_or_default()
    }

    /// Waits until [`Self::take_output`] has something new.
    pub(crate) async fn output_ready(&self) {
        self.has_output.notified().await;
    }

    /// Returns what the driver has to carry out in order, and the member's status afterwards.
    pub(crate) fn take_output(&self) -> (VecDeque<Actions>, RaftStatus) {
        self.note_core_progress();
        let mut state = self.lock();
        (std::mem::take(&mut state.output), state.status)
    }

    pub(crate) fn status(&self) -> RaftStatus {
        self.lock().status
    }

    pub(crate) fn note_core_progress(&self) {
        self.ticks_without_core.store(0, Ordering::Relaxed);
    }

    fn is_core_hung(&self) -> bool {
        self.ticks_without_core.load(Ordering::Relaxed) >= CORE_TIMEOUT_TICKS
    }

    fn lock(&self) -> MutexGuard<'_, RaftState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
