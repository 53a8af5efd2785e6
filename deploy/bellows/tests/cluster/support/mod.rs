//! Clusters, commands, images and requests for the tests, and checks for leftovers.

pub mod cli;
pub mod cluster_processes;
pub mod dev_cluster;
pub mod events;
pub mod host_load;
pub mod http;
pub mod images;
pub mod local_cluster;
pub mod machine_state;
pub mod registry;
pub mod replica_processes;
pub mod small_disk;

use bellows_testkit::{isolation, needs};

/// Moves the test into a network namespace of its own, with all its ports and addresses free. Ignores the test without root or these programs.
#[track_caller]
pub fn machine(programs: &[&str]) {
    needs::root();
    needs::programs(programs);
    isolation::own_network();
}

/// Fails the test with the text of an error and its causes. Unlike `expect`, it keeps the lines of a quoted log readable.
#[track_caller]
pub fn must<T>(result: Result<T, bellows_local::spawned_server::Error>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("{}", bellows_types::error_chain(&error)),
    }
}
