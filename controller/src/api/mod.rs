//! The gRPC services, all on one port. Handlers validate and convert requests, call the driver and convert its answers.

mod backup;
mod calls;
mod executions;
mod forward;
mod group;
mod images;
mod join;
mod last_log_line;
mod logs;
mod members;
mod nodes;
mod nodes_router;
mod operator;
mod server;
mod session;
mod stats;
mod status;
mod streams;
mod token;

pub(crate) use calls::CallHub;
pub(crate) use group::GroupService;
pub(crate) use images::ImageService;
pub(crate) use last_log_line::add_last_log_lines;
pub(crate) use server::{Services, bind, router, tls_config};
pub(crate) use status::status_of_refusal;
pub(crate) use token::{TokenUse, create_token};
