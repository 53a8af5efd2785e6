//! The port of an app that a route leads to.

use bellows_agent_core::traffic::RouteTimeouts;
use bellows_agent_core::traffic::route_table::HttpsPolicy;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AppPort {
    pub(crate) number: u16,
    /// The app speaks HTTP/2 on this port.
    pub(crate) http2: bool,
    /// Largest request body in bytes.
    pub(crate) max_body: u64,
    pub(crate) timeouts: RouteTimeouts,
    pub(crate) https: HttpsPolicy,
    /// The route has `no_wake`.
    pub(crate) has_no_wake: bool,
}
