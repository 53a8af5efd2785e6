//! One member of the Raft group: synchronous and deterministic.
//!
//! [`Member`] wraps raft's `RawNode`. It uses no clock, file, socket or random source. A driver calls [`Member::tick`], [`Member::step`] and
//! [`Member::propose`], and carries out what [`Member::ready`] returns. The controller and the simulator are two drivers of this code.
//!
//! ```text
//!              tick, step, propose, campaign, compact
//!                            |
//!   storage.recover -> [ Member ] -> ready() -> Actions
//!                            ^                    | messages   send; they may get lost
//!                            |                    | persist    storage.persist (write and sync), then
//!                            +---- persisted(n) --+            persisted(number) and ready() again
//!                                                 | restore    replace the model
//!                                                 | committed  apply to the model, in order
//!                                                 | role       act on it last
//! ```
//!
//! The member holds back messages that depend on unwritten data until [`Member::persisted`] is called. It reports itself as leader only when
//! all commands of earlier terms are applied, so that no decision is based on an old model. Followers reject proposals and name the leader.

#![cfg_attr(not(test), deny(clippy::float_arithmetic, clippy::print_stdout, clippy::print_stderr))]

mod actions;
mod config;
mod errors;
mod log;
mod member;
mod memory;
mod storage;

pub use actions::{Actions, Committed, MembershipChange, Proposed, RaftMessage, Restore, Role};
pub use config::{Config, ConfigError, MAX_COMMAND_BYTES, MAX_MESSAGE_BYTES};
pub use errors::{CompactError, ProposeError, StartError, StepError};
pub use member::Member;
pub use memory::{MemoryLog, MemoryLogError};
pub use storage::{Checkpoint, LogStorage, Persist, Recovered};

/// Raft's records, as a [`LogStorage`] stores them.
pub use raft::eraftpb::{Entry, HardState, Snapshot};

use std::fmt;

/// Never zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(pub u64);

impl fmt::Display for MemberId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "m{}", self.0)
    }
}
