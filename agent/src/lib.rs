//! The live agent: runs a leader's orders as containers on this server, and reports their state.
//!
//! [`bellows_agent_core`] makes every decision; this crate does the I/O around it.
//!
//! | module | purpose |
//! | --- | --- |
//! | `agent`, `startup`, `failure_signal`, `clean_up` | start, failure and shutdown; building the parts |
//! | `driver`, `event` | the loop that owns the core, and the events that it handles |
//! | `state_dir`, `journal`, `spec_store`, `stored_state` | state that outlives the process |
//! | `identity`, `controllers`, `session` | joining the cluster, and the session with the leader |
//! | `convert`, `traffic` | the wire protocol's types and the core's |
//! | `job_queue`, `worker`, `swap_outs`, `containers`, `launch` | blocking calls of the container runtime |
//! | `exit_watcher`, `port_watcher`, `health`, `node_meter`, `node_limits` | observing replicas and the node |
//! | `mounts`, `secrets`, `volumes` | what replicas get besides their image |
//! | `statistics`, `link_checks` | request counts and unreachable nodes for the leader, and the agent's metrics |
//! | `images` | pulls images and removes unused ones |
//! | `app_logs` | keeps the output of each app's replicas after their end |
//! | `calls`, `logs`, `log_attempts`, `pending_freezes` | what users request through the controller |
//! | `data_plane` | starts and supervises the process of [`bellows_ingress`], which carries the requests to apps |
//!
//! ```text
//!   session ──▶ ┐                           ┌──▶ journal (first) ──▶ session
//!   workers ──▶ ├─ events ─▶ driver: core ──┤──▶ job queue ─▶ workers ─▶ runtime
//!   images  ──▶ ┘                           └──▶ images, ingress, health checks
//! ```

mod agent;
mod app_logs;
mod assignment_proofs;
mod backoff;
mod calls;
mod certificate_renewal;
mod clean_up;
mod clock;
mod closed_ports;
mod config;
mod containers;
mod controllers;
mod convert;
mod data_plane;
mod driver;
mod event;
mod exit_watcher;
mod failure_signal;
mod health;
mod identity;
mod images;
mod job_queue;
mod journal;
mod launch;
mod link_checks;
mod log_attempts;
mod logs;
mod metric_sources;
mod mounts;
mod name_servers;
mod node_limits;
mod node_meter;
mod node_resolver;
mod pending_freezes;
mod port_watcher;
mod route_certificates;
mod secrets;
mod session;
mod spec_store;
mod startup;
mod state_dir;
mod statistics;
mod stored_state;
mod subnet;
mod swap_outs;
mod traffic;
mod unmanaged;
mod volumes;
mod worker;

pub use agent::{Agent, StartError};
pub use clean_up::{clean_up, stop_ingress};
pub use config::{
    AgentConfig, DEFAULT_HANDOVER_TIME, DEFAULT_IMAGE_MAX_AGE, DEFAULT_JOIN_TIMEOUT, HealthAddress, IngressCommand,
    Links, NodeIngress, ReplicaShutdown,
};
pub use containers::ContainerRuntime;
pub use convert::InvalidMessage;
pub use data_plane::DataPlaneError;
pub use data_plane::link_address::addresses_towards;
pub use identity::JoinError;
pub use journal::JournalError;
pub use node_limits::raise_descriptor_limit;
pub use state_dir::StateError;
