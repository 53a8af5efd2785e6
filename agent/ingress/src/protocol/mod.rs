//! What an agent and its ingress processes share: the socket between them, and the conversions of `bellows/ingress.proto`.

mod channel;
mod demand;
mod known;
mod resolver;
mod routes;
mod sockets;

pub use channel::{MessageSocket, Received};
pub use demand::{demand_from_wire, demand_to_wire};
pub use known::WireRoutes;
pub use resolver::{resolver_from_wire, resolver_to_wire};
pub use routes::{backend_update, endpoint_from_wire, endpoint_to_wire, routed_app};
pub use sockets::{call_sockets, listener_from_wire, listener_to_wire};
