//! The server itself: its limits, its use and its network.

pub(crate) mod closed_ports;
pub(crate) mod limits;
pub(crate) mod link_checks;
pub(crate) mod meter;
pub(crate) mod name_servers;
pub(crate) mod resolver;
pub(crate) mod subnet;
