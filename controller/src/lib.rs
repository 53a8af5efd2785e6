//! The live controller: clock, sockets and disk around the pure core (`bellows-core`) and the Raft member (`bellows-member`).
//!
//! ```text
//!   api/ (gRPC: operators, agents, peers)  bellows-dashboard, monitoring/
//!              |  Message, Question (bounded)       |
//!              v                                    v
//!   driver/  one loop, one writer: owns the core
//!              |  proposals               |  orders, answers, events
//!              v                          v
//!   consensus/ -> storage/         sessions, handlers
//! ```
//!
//! `peers/` connects the members, `api/gate` checks each call and sends it to the leader, and `group/` changes the members.
//! `images/` resolves, stores and replicates images. `calls` reaches the agents, and `tasks/` runs the slow work that the core orders.
//! `api/bootstrap/` gives new servers their start-up script and the executable.
//! `api/dashboard` provides the dashboard with its data, and `diagnosis/` finds what needs attention.
//!
//! `threads` says what runs where. All decisions about nodes and replicas are made in the core.

mod admin_credential;
mod api;
mod auth;
mod calls;
mod certificates;
mod client_liveness;
mod clock;
mod cluster_key;
mod config;
mod consensus;
mod controller;
mod convert;
mod diagnosis;
mod driver;
mod error;
mod executables;
mod group;
mod history;
mod identity;
mod images;
mod join;
mod listener;
mod log_index;
mod migrate;
mod monitoring;
mod origin;
mod peers;
pub mod recovery;
mod services;
mod startup;
mod state_dir;
mod status;
mod tasks;
mod telemetry;
mod threads;
mod upstream;
mod web;

pub mod storage;

pub use auth::AuthorityError;
pub use config::{
    ControllerConfig, DEFAULT_CERTIFICATE_LIFE, DEFAULT_ELECTION_TIMEOUT, PermittedOption, PermittedOptions, Rules,
};
pub use controller::Controller;
pub use convert::settings_from_wire;
pub use error::{ControllerError, CreateTokenError, StartError};
pub use group::preflight::check_running_cluster;
pub use monitoring::MONITORING_PATHS;
