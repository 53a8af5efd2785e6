//! The gRPC services, all on one port. Handlers validate and convert requests, call the driver and convert its answers.

mod arguments;
mod backup;
mod certificates;
mod executions;
mod forward;
mod freeze;
mod group;
mod join;
mod last_log_line;
mod links;
mod login;
mod logs;
mod members;
mod nodes;
mod nodes_router;
mod operations;
mod operator;
mod orphans;
mod pages;
mod pools;
mod problems;
mod releases;
mod requests;
mod sampling;
mod scaling;
mod secrets;
mod server;
mod session;
mod stats;
mod streams;
mod token;
mod volumes;

pub(crate) use group::GroupService;
pub(crate) use sampling::record_samples;
pub(crate) use server::{Services, bind, router, tls_config};
pub(crate) use token::{TokenUse, create_token};
