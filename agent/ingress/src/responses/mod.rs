//! Responses that the ingress itself writes.

pub(crate) mod date;
pub(crate) mod error_response;
pub(crate) mod health;
pub(crate) mod https;
