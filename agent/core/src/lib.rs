//! The decisions of an agent, without I/O: `AgentCore::step(now, input) -> effects`.
//!
//! Read in this order: [`input`], [`effect`], [`journal`] (what outlives the process), then [`core`] (the state and its step) and the
//! modules that it calls:
//!
//! | module | decides |
//! | --- | --- |
//! | `session`, `orders` | which leader is obeyed, and what its orders change |
//! | `reconcile` | the next action of one replica |
//! | `runtime_events`, `images`, [`health`] | what events of the runtime, image pulls and health checks mean |
//! | `startup_cpu`, `stop_after_job` | when the CPU limit begins to apply, and when a worker gets its stop signal |
//! | `activity` | whether a replica is busy |
//! | `standby`, `swap_out`, `wake`, `wake_room` | when a replica is swapped out and woken, and where the room for a wake comes from |
//! | `background_start` | how long a start for the standby may take |
//! | `overcommit`, `memory_pressure` | when a wake may use other reservations, and which replicas end when memory runs short |
//! | `tenant_limits`, `oom_scores` | the memory limit of an attempt, and which replica the kernel kills first |
//! | `demand`, `allowances` | what the leader learns of requests, and which replicas start without it |
//! | `bookings`, `borrowed_cpu` | which capacity wakes and allowances leave to other apps |
//! | `adopt`, `compact` | the state after a restart, and the journal's shortest form |
//! | [`volumes`] | what a call of the leader changes in the node's volume files |
//! | [`log_retention`] | which files of the apps' logs are deleted |
//! | [`traffic`] | which replica takes a request |
//! | [`names`] | what a replica's DNS question means, and which name servers are asked |
//!
//! The lifecycle of an attempt only advances. A crash begins the next attempt:
//!
//! ```text
//!   Ordered ──▶ Pulling ──▶ Starting ──▶ Running ──▶ Stopping ──▶ Ended ──acknowledged──▶ forgotten
//!      └──────────────────────▲  ▲          │crash
//!                                └──────────┘ attempt + 1, after its back-off; after too many, Ended
//! ```
//!
//! This crate has no clock, randomness, sockets or files. It does not know an app's command or environment: the live agent keeps the whole
//! spec by its digest. It does not place replicas: it obeys an order, or rejects it with a reason.

#![cfg_attr(not(test), deny(clippy::float_arithmetic, clippy::print_stdout, clippy::print_stderr))]

mod activity;
mod adopt;
mod allowances;
pub mod audit;
mod background_start;
mod bookings;
mod borrowed_cpu;
mod commands;
mod compact;
pub mod config;
pub mod core;
mod demand;
pub mod docker;
pub mod effect;
mod freeze;
pub mod health;
mod held_files;
pub mod ids;
mod images;
pub mod input;
pub mod journal;
pub mod layer_space;
pub mod log_retention;
mod memory_pressure;
pub mod names;
mod oom_scores;
mod orders;
mod overcommit;
mod reconcile;
mod replica;
pub mod report;
mod reservation;
mod runtime_events;
mod session;
mod standby;
mod startup_cpu;
mod stop_after_job;
mod swap_out;
mod tenant_limits;
pub mod traffic;
pub mod units;
pub mod volumes;
mod wake;
mod wake_room;

pub use bellows_types::app::DisconnectPolicy;
pub use bellows_types::{Allowance, Order, OrderAction};

pub use audit::VictimAudit;
pub use config::AgentCoreConfig;
pub use core::AgentCore;
pub use demand::AppDemand;
pub use effect::{Effect, ReplicaEndpoint};
pub use health::{Check, CheckKind, CheckOutcome, Health, Probe};
pub use ids::{AppId, Fence, LastOrder, Leadership, OrderSequence, ReplicaId, RevisionNumber, SessionId, SpecDigest};
pub use input::{Input, RunSpec};
pub use journal::{JobDeadline, Record};
pub use report::{
    Activity, AgentReport, ExitStatus, Lifecycle, NodeUsage, Reason, RejectedOrder, RejectionCause, ReplicaReport,
    Termination,
};
pub use units::{Bytes, CpuMilli, Millis, Permille, Resources, Timestamp};
