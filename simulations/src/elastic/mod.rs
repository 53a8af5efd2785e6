//! Runs the decisions of a leader and its agents about pools, priorities and rebalancing in steps of one second, with a
//! cloud.
//!
//! Messages take no time and are never lost, which makes it fast enough for a week or for a thousand nodes. `chaos` covers the network.

mod agent;
mod cloud;
mod cluster;
mod errors;
mod faults;
mod full_releases;
mod growing_memory;
mod jobs;
mod large_wakes;
mod queue;
mod replacements;
mod requests;
mod scenarios;
mod shutdowns;
mod spot;
mod traffic;
mod volume_releases;

pub use errors::{
    ReleaseOutcome, break_one_replica, promote_canary, release_broken_revision, release_during_outage,
    release_good_revision,
};
pub use faults::{FaultRunCounts, run_with_faults};
pub use full_releases::release_on_full_cluster;
pub use growing_memory::run_with_growing_memory;
pub use large_wakes::wake_beside_small_servers;
pub use replacements::replace_after_peak;
pub use scenarios::{EvenOutcome, PoolCycleOutcome, PoolReplayOutcome, even_out, grow_and_shrink, replay_with_pool};
pub use shutdowns::{ShutdownCounts, run_with_shutdowns};
pub use spot::{ReturnToSpotOutcome, SpotReplayOutcome, replay_with_spot_servers, return_to_spot_servers};
pub use volume_releases::{VolumeReleaseCounts, resize_apps_with_volumes};
