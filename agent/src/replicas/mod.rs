//! Launches the containers of replicas, and observes them.

pub(crate) mod containers;
pub(crate) mod exit_watcher;
pub(crate) mod job_queue;
pub(crate) mod launch;
mod layers;
pub(crate) mod log_attempts;
pub(crate) mod logs;
pub(crate) mod mounts;
pub(crate) mod oom_scores;
pub(crate) mod pending_freezes;
pub(crate) mod port_watcher;
pub(crate) mod swap_outs;
mod volume_sources;
