//! Calls that change the cluster or act on a replica.

pub(crate) mod certificates;
pub(crate) mod executions;
pub(crate) mod freeze;
mod image_facts;
pub(crate) mod images;
pub(crate) mod kill;
pub(crate) mod node_changes;
pub(crate) mod orphans;
pub(crate) mod releases;
pub(crate) mod runs;
pub(crate) mod scaling;
pub(crate) mod secrets;
pub(crate) mod settings;
pub(crate) mod token;
pub(crate) mod volumes;
