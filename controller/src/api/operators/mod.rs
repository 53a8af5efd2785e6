//! What operators and their programs call.

pub(crate) mod access;
pub(crate) mod arguments;
pub(crate) mod read;
pub(crate) mod requests;
pub(crate) mod service;
pub(crate) mod write;
