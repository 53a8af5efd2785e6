//! The gRPC services, all on one port, by who calls them. Handlers validate and convert requests, call the driver and
//! convert its answers.

mod agents;
mod bootstrap;
mod dashboard;
mod gate;
mod operators;
mod peers;
mod server;

pub(crate) use bootstrap::startup_script;
pub(crate) use gate::{Gate, Pacer, REPLICA_METRICS_PATH, spread_audit_records};
pub(crate) use operators::write::token::{TokenUse, create_token};
pub(crate) use server::{gate, serve};
