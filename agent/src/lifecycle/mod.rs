//! Starts the agent from what an earlier one has left, and stops it.

pub(crate) mod agent;
pub(crate) mod clean_up;
pub(crate) mod startup;
pub(crate) mod stored_state;
pub(crate) mod unmanaged;
