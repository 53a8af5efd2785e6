//! Listens, accepts connections and moves their bytes, whatever their protocol.

pub(crate) mod accept;
pub(crate) mod buffer;
pub(crate) mod deadline;
pub(crate) mod keepalive;
pub(crate) mod ports;
pub(crate) mod proxy_protocol;
pub(crate) mod stream;
pub(crate) mod tcp;
pub(crate) mod tunnel;
pub(crate) mod warning_limit;
