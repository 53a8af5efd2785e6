//! Pools, priorities and rebalancing over hours of virtual time. `bellows bench elastic` runs the same at full size.

use std::collections::BTreeSet;

use bellows_sim::elastic::{
    even_out, grow_and_shrink, release_on_full_cluster, replace_after_peak, replay_with_pool, replay_with_spot_servers,
    resize_apps_with_volumes, return_to_spot_servers, run_with_faults, run_with_growing_memory, run_with_shutdowns,
    wake_beside_small_servers,
};
use bellows_types::pool::PoolHeadroom;

/// Requests per minute that rise from `low` to `high`, and fall again.
fn wave(minutes: u64, low: u64, high: u64) -> Vec<u64> {
    (0..minutes).map(|minute| low + (high - low) * 2 * minute.min(minutes - minute) / minutes).collect()
}

#[test]
fn pools_keep_their_promises_under_faults() {
    let (mut reasons, mut last_jobs, mut interrupted_jobs) = (BTreeSet::new(), 0, 0);
    // 127: most nodes are lost.
    for seed in (0..8).chain([127]) {
        let counts = run_with_faults(seed).unwrap_or_else(|problem| panic!("seed {seed}: {problem}"));
        assert!(counts.leaders > 1 && counts.servers_created > 1, "{counts:?}");
        (last_jobs, interrupted_jobs) = (last_jobs + counts.last_jobs, interrupted_jobs + counts.interrupted_jobs);
        reasons.extend(counts.reasons.into_keys());
    }
    assert!(last_jobs > 100 && interrupted_jobs > 0, "{last_jobs} jobs, {interrupted_jobs} interrupted");
    for reason in [
        "server_kept",
        "server_unneeded",
        "provider_failed",
        "room",
        "rebalance",
        "bounds_changed",
        "metric_missing",
        "metric_read",
    ] {
        assert!(reasons.contains(reason), "no {reason} in {reasons:?}");
    }
}

#[test]
fn servers_with_a_shutdown_notice_are_empty_in_time() {
    let run = |seed| run_with_shutdowns(seed).unwrap_or_else(|problem| panic!("seed {seed}: {problem}"));
    let counts: Vec<_> = (0..20).map(run).collect();
    assert!(counts.iter().all(|one| one.replicas > 8 && one.leaders > 4), "{counts:?}");
    assert!(counts.iter().any(|one| one.reclaimed > 2 && one.reboots > 2), "{counts:?}");
}

#[test]
fn a_release_on_a_full_cluster_ends_and_keeps_its_room() {
    let run = |seed| release_on_full_cluster(seed).unwrap_or_else(|problem| panic!("seed {seed}: {problem}"));
    // 2, 16 and 163: the leader changes while an old replica ends.
    let releases: u64 = (0..20).chain([163]).map(run).sum();
    assert!(releases > 40, "{releases}");
}

#[test]
fn an_app_with_a_volume_stops_only_for_a_revision_that_gets_its_room() {
    let run = |seed| resize_apps_with_volumes(seed).unwrap_or_else(|problem| panic!("seed {seed}: {problem}"));
    let counts: Vec<_> = (0..8).map(run).collect();
    assert!(counts.iter().any(|one| one.completed > 0 && one.waiting > 0), "{counts:?}");
}

#[test]
fn empty_nodes_are_filled_once() {
    for (loaded, empty) in [(2, 1), (20, 10), (9, 1)] {
        let outcome = even_out(loaded, empty, &wave(30, 6_000, 60_000));
        assert!(outcome.seconds.is_some_and(|seconds| seconds <= 60), "{outcome:?}");
        assert!(outcome.moves * 10 <= outcome.necessary_moves * 12, "{outcome:?}");
        assert_eq!((outcome.most_missing, outcome.later_moves), (0, 0), "{outcome:?}");
    }
}

#[test]
fn a_pool_orders_what_is_needed_and_drains_without_a_gap() {
    let outcome = grow_and_shrink(70);
    assert!(outcome.seconds_to_grow.is_some_and(|seconds| seconds < 90), "{outcome:?}");
    assert_eq!((outcome.servers_created, outcome.nodes_left, outcome.most_missing), (69, 35, 0), "{outcome:?}");
}

#[test]
fn a_pool_with_headroom_follows_a_wave_of_requests() {
    let trace = [wave(90, 10_000, 200_000), vec![10_000; 150]].concat();
    let outcome = replay_with_pool(&trace, PoolHeadroom::Servers(1));
    assert!(
        outcome.late * 1_000 < outcome.requests && outcome.server_seconds * 2 < outcome.peak_server_seconds,
        "{outcome:?}"
    );
}

#[test]
fn spot_servers_of_three_sizes_follow_a_wave_at_nearly_the_lowest_cost() {
    let outcome = replay_with_spot_servers(&[wave(180, 10_000, 200_000), vec![10_000; 60]].concat(), 1);
    assert!(outcome.late * 1_000 < outcome.requests && outcome.reclaimed > 0, "{outcome:?}");
    assert!(outcome.cost * 10 <= outcome.cheapest_cost * 13, "{outcome:?}");
}

#[test]
fn load_returns_to_spot_servers_and_then_stays() {
    let outcome = return_to_spot_servers(100_000, 3);
    assert!(outcome.minutes.is_some_and(|minutes| minutes <= 45), "{outcome:?}");
    assert_eq!((outcome.late, outcome.later_replacements), (0, 0), "{outcome:?}");
}

#[test]
fn replacements_lose_no_replica_and_cease() {
    let run = |seed| replace_after_peak(seed).unwrap_or_else(|problem| panic!("seed {seed}: {problem}"));
    // 194 and 288: rebalancing would fill the new servers. 548 and 595: the order in which servers are filled matters.
    let replacements: u64 = (0..20).chain([194, 288, 548, 595]).map(run).sum();
    assert!(replacements > 50, "{replacements}");
}

#[test]
fn headroom_serves_a_jump_while_servers_boot() {
    let late = |headroom| replay_with_pool(&[10_000, 50_000, 50_000, 50_000], headroom).late;
    let (without, with) = (late(PoolHeadroom::None), late(PoolHeadroom::Servers(2)));
    assert!(without > 40_000 && with * 2 < without, "{without} and {with} are late");
}

#[test]
fn a_large_wake_gets_all_the_room_that_is_freed_for_it() {
    let failed: Vec<_> = (0..200).filter_map(|seed| Some((seed, wake_beside_small_servers(seed).err()?))).collect();
    assert_eq!(failed, []);
}

#[test]
fn reservations_follow_memory_that_grows() {
    let failed: Vec<_> = (0..20).filter_map(|seed| Some((seed, run_with_growing_memory(seed).err()?))).collect();
    assert_eq!(failed, []);
}
