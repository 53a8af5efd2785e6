//! Finds what needs attention, from the core's state and the agents' statistics.

mod backups;
pub(crate) mod egress;
pub(crate) mod last_log_line;
pub(crate) mod links;
pub(crate) mod problems;
pub(crate) mod request_problems;
