//! Apps with standby that use more memory than they declare.

use super::*;

/// Returns the app `web` with one replica, which declares 128 MiB.
fn single_with_limit(image: &str, limit_mib: u64) -> AppSpec {
    let mut web = spec("web", |bounds| (bounds.max, bounds.standby.replicas) = (1, 1));
    web.template.main.limits.memory_limit = Some(Bytes(limit_mib << 20));
    web.with_image(image)
}

#[test]
fn a_new_revision_is_placed_by_the_memory_of_the_previous_one_up_to_its_limit() {
    // The node has 384 MiB, and each replica of another app takes 128. A trial must leave the node's margin free.
    let cases = [
        (1, 150, 512, true),
        (1, 190, 512, true),
        (1, 200, 512, true),
        (1, 230, 512, false),
        (1, 300, 200, true),
        (0, 340, 512, true),
    ];
    for (others, start_mib, limit_mib, is_released) in cases {
        let (mut cluster, web) = cluster_with(3, |bounds| (bounds.max, bounds.standby.replicas) = (1, 1));
        for replica in cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut()) {
            replica.report.standby.get_or_insert_default().start_memory = Some(Bytes(start_mib << 20));
        }
        cluster.request(apply(app("fixed", others)));
        cluster.agents.get_mut(&NODE).expect("it joined").other_load = resources(0, 128 * u64::from(others));
        cluster.run(Millis(5_000));
        cluster.request(apply(single_with_limit("new", limit_mib)));
        cluster.run(Millis(60_000));
        let expected = digest(if is_released { "new" } else { "busybox" });
        let running: Vec<_> = replicas(&cluster, web).map(|one| one.report.digest).collect();
        assert_eq!(running, [expected], "a start needs {start_mib} MiB, the limit is {limit_mib}");
    }
}

#[test]
fn the_peak_follows_the_start_and_not_what_is_in_swap() {
    let (mut cluster, web) = cluster_with(20, |bounds| bounds.standby.replicas = 0);
    cluster.request(apply(single_with_limit("other", 512)));
    cluster.run(Millis(60_000));
    let mut placed_after = |start_mib: u64, time| {
        for replica in cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut()) {
            replica.report.used = resources(0, 4);
            replica.report.standby.get_or_insert_default().start_memory = Some(Bytes(start_mib << 20));
        }
        cluster.run(time);
        let text = explanation(&cluster, web);
        let (_, size) = text.split_once("a replica needs ").unwrap_or_else(|| panic!("{text}"));
        size.split(' ').next().and_then(|mib| mib.parse::<f64>().ok()).expect("a size in MiB")
    };
    assert_eq!(placed_after(200, Millis(60_000)), 200.0);
    assert_eq!(placed_after(300, Millis(2_000)), 300.0, "it rises at once");
    assert!((280.0..300.0).contains(&placed_after(200, Millis(120_000))), "it falls slowly");
}

#[test]
fn a_replica_that_has_outgrown_its_node_is_replaced() {
    for (start_mib, is_replaced) in [(None, true), (Some(200), true), (Some(500), false)] {
        let (mut cluster, web) = cluster_with(20, |bounds| bounds.standby.replicas = 0);
        cluster.request(apply(single_with_limit("other", 512)));
        cluster.run(Millis(60_000));
        for replica in cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut()) {
            replica.awake_memory = Some(Bytes(500 << 20));
            replica.report.standby.get_or_insert_default().start_memory = start_mib.map(|mib| Bytes(mib << 20));
        }
        let id = delay_wake(&mut cluster, web, NoRoom);
        cluster.run(Millis(3_000));
        assert_eq!(cluster.running(web).len(), 1, "{start_mib:?}");
        assert_eq!(cluster.running(web) != [id], is_replaced, "{start_mib:?}");
    }
}

#[test]
fn starts_in_the_background_get_only_memory_that_is_known_to_be_free() {
    // The node has 1,280 MiB. The app declares 128 MiB, and may use 512.
    for (other_mib, start_mib, expected) in [(0, None, 3), (0, Some(300), 4), (900, Some(300), 0), (1_200, None, 0)] {
        let mut cluster = TestCluster::new(Config::default());
        cluster.join("n1", resources(64_000, 1_280), Default::default());
        cluster.agents.get_mut(&NODE).expect("it joined").other_load = resources(0, other_mib);
        cluster.run(Millis(2_000));
        let with_standby = |replicas| {
            let mut web = spec("web", |bounds| (bounds.max, bounds.standby.replicas) = (20, replicas));
            web.template.main.limits.memory_limit = Some(Bytes(512 << 20));
            apply(web)
        };
        cluster.request(with_standby(1));
        cluster.run(Millis(20_000));
        let agent = cluster.agents.get_mut(&NODE).expect("it joined");
        let first = agent.replicas.values_mut().filter_map(|one| one.report.standby.as_mut());
        first.for_each(|standby| standby.start_memory = start_mib.map(|mib: u64| Bytes(mib << 20)));
        agent.never_ready = true;
        cluster.run(Millis(2_000));
        cluster.request(with_standby(10));
        cluster.run(Millis(10_000));
        let starting = replicas(&cluster, cluster.app("web")).filter(|one| !one.report.ready);
        assert_eq!(starting.count(), expected, "{other_mib} MiB are used, a start needs {start_mib:?}");
    }
}

#[test]
fn the_first_start_in_the_background_leaves_the_margin() {
    // The node has 1,280 MiB, and its margin begins at 1,152. The app declares 128 MiB.
    for (used_mib, serving_mib, in_standby) in [(1_000, 128, 1), (1_050, 128, 0), (900, 200, 1), (1_000, 200, 0)] {
        let (mut cluster, web) = cluster_with(10, |bounds| (bounds.min, bounds.standby.replicas) = (1, 0));
        let agent = cluster.agents.get_mut(&NODE).expect("it joined");
        agent.other_load = resources(0, used_mib - serving_mib);
        for replica in agent.replicas.values_mut() {
            replica.report.used = resources(0, serving_mib);
            replica.awake_memory = Some(Bytes(serving_mib << 20));
            replica.set_standby_state(Awake);
        }
        cluster.run(Millis(2_000));
        cluster.request(apply(spec("web", |bounds| (bounds.min, bounds.standby.replicas) = (1, 1))));
        cluster.run(Millis(20_000));
        assert_eq!(counts(&cluster, web), (1, in_standby), "{used_mib} MiB are used, {serving_mib} by the replica");
    }
}

#[test]
fn a_start_that_never_ends_gives_up_what_was_set_aside_for_it() {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(64_000, 512), Default::default());
    cluster.agents.get_mut(&NODE).expect("it joined").never_ready = true;
    cluster.request(apply(single_with_limit("stuck", 512)));
    cluster.run(Millis(10_000));
    cluster.request(apply(spec("other", |bounds| bounds.standby.replicas = 1)));
    let (web, other) = (cluster.app("web"), cluster.app("other"));
    cluster.run(Millis(10_000));
    assert_eq!(cluster.running(other), []);
    cluster.run(Millis(20_000));
    assert_eq!((cluster.running(web).len(), cluster.running(other).len()), (1, 1));
    assert!(explanation(&cluster, web).contains("has been preparing for"));
    assert!(cluster.core.view().app(web).expect("it exists").unstable);
}

#[test]
fn a_grown_replica_is_replaced_in_the_background_only_when_it_would_fit() {
    let (mut cluster, web) = cluster_with(4, |bounds| bounds.standby.replicas = 0);
    cluster.request(apply(single_with_limit("other", 512)));
    cluster.run(Millis(60_000));
    for replica in cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut()) {
        replica.report.standby.get_or_insert_default().replacement_memory = Some(Bytes(270 << 20));
    }
    cluster.run(Millis(2_000));
    cluster.request(apply(app("fixed", 4)));
    cluster.run(Millis(20_000));
    cluster.request(apply(app("fixed", 0)));
    for (other_mib, in_standby) in [(260, 0), (100, 1)] {
        cluster.agents.get_mut(&NODE).expect("it joined").other_load = resources(0, other_mib);
        cluster.run(Millis(60_000));
        assert_eq!(counts(&cluster, web), (0, in_standby), "{other_mib} MiB are used");
        assert_eq!(explanation(&cluster, web).contains("270 MiB of unused memory"), in_standby == 0);
    }
}

#[test]
fn a_trial_and_a_first_replica_may_use_what_others_reserve_and_do_not_use() {
    for (used_mib, fits) in [(10, true), (380, false)] {
        let (mut cluster, web) = cluster_with(4, |bounds| bounds.standby.replicas = 0);
        cluster.request(apply(single_with_limit("old", 512)));
        cluster.run(Millis(60_000));
        let agent = cluster.agents.get_mut(&NODE).expect("it joined");
        agent.other_load = resources(0, used_mib);
        for replica in agent.replicas.values_mut() {
            replica.report.standby.get_or_insert_default().start_memory = Some(Bytes(180 << 20));
        }
        // This ends the standby replica, and leaves room for the declared 128 MiB.
        for count in [4, 3] {
            cluster.request(apply(app("fixed", count)));
            cluster.run(Millis(20_000));
        }
        cluster.hold(NODE, web, 1, 1);
        cluster.run(Millis(2_000));
        assert_eq!(counts(&cluster, web), (1, 0), "a start from zero needs only what it declares");
        cluster.hold(NODE, web, 0, 0);
        cluster.run(Millis(60_000));
        cluster.request(apply(single_with_limit("new", 512)));
        cluster.run(Millis(60_000));
        assert_eq!(cluster.core.model().apps[&web].is_on_trial(), !fits, "{used_mib} MiB are used");
        let text = explanation(&cluster, web);
        assert_eq!(text.contains("expected from measurements"), !fits, "{text}");
        assert!(!text.contains("lower `resources.memory`"), "{text}");
    }
}

#[test]
fn explain_warns_of_a_replica_that_has_outgrown_its_limit_in_swap() {
    for (awake_mib, is_warned) in [(128, false), (200, true)] {
        let (mut cluster, web) = cluster_with(20, |_| {});
        for replica in cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut()) {
            replica.awake_memory = Some(Bytes(awake_mib << 20));
            replica.set_standby_state(SwappedOut);
        }
        cluster.run(Millis(2_000));
        assert_eq!(explanation(&cluster, web).contains("its limit of 128 MiB"), is_warned, "{awake_mib}");
    }
}

#[test]
fn a_trial_leaves_the_room_for_what_a_woken_replica_still_has_in_swap() {
    for (mib, is_released) in [(225, true), (290, false)] {
        let (mut cluster, web) = cluster_with(4, |bounds| bounds.standby.replicas = 0);
        cluster.request(apply(single_with_limit("old", 512)));
        cluster.run(Millis(60_000));
        let id = cluster.running(web)[0];
        set_state(&mut cluster, id, Awake);
        cluster.set_in_flight(1, |_| true);
        cluster.run(Millis(500));
        for replica in cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut()) {
            replica.report.used = resources(0, 4);
            let report = replica.report.standby.get_or_insert_default();
            report.reserved = resources(500, mib);
            report.start_memory = Some(Bytes(mib << 20));
        }
        cluster.run(Millis(2_000));
        cluster.request(apply(single_with_limit("new", 512)));
        cluster.run(Millis(10_000));
        assert_eq!(
            cluster.core.model().apps[&web].is_on_trial(),
            !is_released,
            "{mib} MiB: {}",
            explanation(&cluster, web)
        );
        assert!(replicas(&cluster, web).all(|one| one.standby_state().is_some()), "its agent measures it");
    }
}
