//! The driver owns the core and the Raft member, and runs them in one task. Everything else sends it messages through bounded channels.
//!
//! ```text
//!   requests, agents, Raft messages, ticks -> core.step -> effects
//!                                   propose |        | orders, answers, events
//!                                           v        v
//!                             member.propose       outboxes, waiting handlers, history
//!                                           |
//!                             member.ready -> messages, batch to the writer, committed commands -> core.step
//! ```
//!
//! The member returns a committed command only after the disk has it, so a client never gets an answer that a crash could undo.

mod access;
mod agents;
mod effects;
mod handle;
mod lists;
mod message;
mod metrics;
mod outbox;
mod proposals;
mod queries;
mod raft;
mod run;
mod sessions;
mod state_size;
mod view;
mod writer;

pub(crate) use handle::{Handle, KnownLeader};
pub(crate) use message::{AgentMessage, Query, TaskOrder};
pub(crate) use metrics::Metrics;
pub(crate) use outbox::{Outbox, OutboxClosed, outbox};
pub(crate) use run::{DriverParts, start};
pub(crate) use view::Gauges;
pub(crate) use writer::Writer;

/// Why the controller stopped by itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControllerError {
    #[error(
        "cannot write the Raft log ({reason}); repair the disk, then start the controller again: nothing acknowledged is lost"
    )]
    Disk { reason: String },
    #[error(
        "cannot read entry {index} of the Raft log ({reason}); if a newer version of Bellows wrote it, start that version"
    )]
    Entry { index: u64, reason: String },
    #[error(
        "cannot read the snapshot at entry {index} ({reason}); if a newer version of Bellows wrote it, start that version"
    )]
    Snapshot { index: u64, reason: String },
    #[error("{reason}")]
    NotAMember { reason: String },
    #[error("{part} stopped ({reason}); start the controller again")]
    Server { part: &'static str, reason: String },
    #[error("a part of the controller panicked ({reason}); start it again and report this defect")]
    Panicked { reason: String },
}
