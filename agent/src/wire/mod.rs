//! Converts between the messages of the wire protocol and the core's types.

pub(crate) mod convert;
pub(crate) mod traffic;
