//! The driver owns the core, and runs it on a thread of its own. Everything else sends it messages through bounded queues.
//!
//! ```text
//!   Raft's output, wakes, requests, agents, ticks -> core.step -> effects
//!                                            propose |        | orders, answers, events
//!                                                    v        v
//!                                            `consensus`      outboxes, waiting handlers, history
//! ```
//!
//! Raft returns a committed command only after the disk has it, so a client never gets an answer that a crash could undo.

mod access;
mod agents;
mod broadcast;
mod effects;
mod handle;
mod inbox;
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

pub(crate) use handle::{Handle, KnownLeader};
pub(crate) use inbox::AgentSender;
pub(crate) use message::{AgentMessage, Query, TaskOrder};
pub(crate) use metrics::Metrics;
pub(crate) use outbox::{Outbox, OutboxClosed, OutboxStream, outbox};
pub(crate) use run::{DriverParts, start};
pub(crate) use view::Gauges;
