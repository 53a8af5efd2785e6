//! What the dashboard's pages need from a controller.

pub(crate) mod host;
pub(crate) mod login;
pub(crate) mod source;
