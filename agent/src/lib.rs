//! The live agent: runs a leader's orders as containers on this server, and reports their state.
//!
//! [`bellows_agent_core`] makes every decision; this crate does the I/O around it.
//!
//! | module | purpose |
//! | --- | --- |
//! | `lifecycle`, `failure_signal` | start, failure and shutdown; building the parts |
//! | `driver`, `event` | the loop that owns the core, and the events that it handles |
//! | `state_dir` | state that outlives the process, above all the journal |
//! | `identity`, `leader` | joining the cluster, and the session with the leader |
//! | `wire` | the wire protocol's types and the core's |
//! | `replicas`, `worker`, `health` | launching and observing containers; `worker` makes the blocking calls |
//! | `node` | the server's limits, use and network |
//! | `volumes` | the files of volumes |
//! | `metric_sources` | reads the metrics that apps scale on |
//! | `images` | pulls images and removes unused ones |
//! | `app_logs` | keeps the output of each app's replicas after their end |
//! | `calls` | what users request through the controller |
//! | `data_plane` | starts and supervises the process of [`bellows_ingress`], which carries the requests to apps |
//!
//! ```text
//!   session ──▶ ┐                           ┌──▶ journal (first) ──▶ session
//!   workers ──▶ ├─ events ─▶ driver: core ──┤──▶ job queue ─▶ workers ─▶ runtime
//!   images  ──▶ ┘                           └──▶ images, ingress, health checks
//! ```

mod app_logs;
mod backoff;
mod calls;
mod clock;
mod config;
mod data_plane;
mod driver;
mod event;
mod failure_signal;
mod health;
mod identity;
mod images;
mod leader;
mod lifecycle;
mod metric_sources;
mod node;
mod replicas;
mod state_dir;
mod volumes;
mod wire;
mod worker;

pub use config::{
    AgentConfig, DEFAULT_HANDOVER_TIME, DEFAULT_IMAGE_MAX_AGE, DEFAULT_JOIN_TIMEOUT, HealthAddress, IngressCommand,
    Links, NodeIngress, ReplicaShutdown,
};
pub use data_plane::DataPlaneError;
pub use data_plane::link_address::addresses_towards;
pub use identity::JoinError;
pub use leader::finder::{ControllerDirectory, LeaderFinder};
pub use lifecycle::agent::{Agent, StartError};
pub use lifecycle::clean_up::{clean_up, stop_ingress};
pub use node::limits::raise_descriptor_limit;
pub use replicas::containers::ContainerRuntime;
pub use state_dir::StateError;
pub use state_dir::journal::JournalError;
pub use state_dir::shutdown::ShutdownFiles;
pub use wire::convert::InvalidMessage;
