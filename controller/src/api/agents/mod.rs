//! What agents call: joining, the session, and the streams beside it.

mod certificates;
pub(crate) mod join;
pub(crate) mod renewal;
pub(crate) mod router;
mod secrets;
pub(crate) mod service;
pub(crate) mod session;
