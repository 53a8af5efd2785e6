//! The live controller: clock, sockets and disk around the pure core (`bellows-core`) and the Raft member (`bellows-member`).
//!
//! ```text
//!   api/ (gRPC: operator, nodes, members)  dashboard/ (page, live, metrics)
//!              |  Message, Question (bounded)       |
//!              v                                    v
//!   driver/  one loop, one writer: owns Core and Member
//!              |  Persist                 |  orders, answers, events
//!              v                          v
//!   storage/ (own thread)          sessions, handlers
//! ```
//!
//! All decisions about nodes and replicas are made in the core.

mod api;
mod auth;
mod clock;
mod cluster_key;
mod config;
mod controller;
mod convert;
mod dashboard;
mod driver;
mod error;
mod origin;
mod state_dir;

pub mod storage;

pub use auth::{AuthorityError, Credential, CredentialError};
pub use config::{ControllerConfig, PermittedOption, PermittedOptions, Rules};
pub use controller::Controller;
pub use driver::ControllerError;
pub use error::{CreateTokenError, StartError};
