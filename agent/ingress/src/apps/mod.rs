//! Each app's requests: their admission, the replicas that take them, and their counts.

pub(crate) mod access_log;
pub(crate) mod app;
pub(crate) mod app_port;
pub(crate) mod app_state;
pub(crate) mod backend_address;
pub(crate) mod demand;
pub(crate) mod dialer;
pub(crate) mod local_replicas;
pub(crate) mod permit;
pub(crate) mod remote;
pub(crate) mod statistics;
pub(crate) mod sticky;
pub(crate) mod wake;
