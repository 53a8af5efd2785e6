//! What `apps`, `explain` and `--wait` say about an app whose replicas are all ready, but which has a problem.

use std::collections::BTreeMap;

use bellows_core::Config;
use bellows_core::ids::{Generation, NodeId};
use bellows_core::view::rows::AppRow;
use bellows_core::view::settled::Settled;
use bellows_core::view::trouble::TroubleKind;
use bellows_core::view::usage::AppUsage;
use bellows_types::app::{AppSpec, Scale, ScalingPolicy};
use bellows_types::{Bytes, CpuMilli, ExitStatus, Millis, Permille, ReplicaReport};

use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, remove, resources, route, scale};

fn running(spec: AppSpec) -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(4_000, 4_096), BTreeMap::new());
    cluster.request(apply(spec));
    cluster.run(Millis(10_000));
    cluster
}

fn row(cluster: &TestCluster) -> AppRow {
    cluster.core.view().app(cluster.app("web")).expect("it is declared")
}

fn is_settled(cluster: &TestCluster) -> bool {
    let settled = cluster.core.view().settled(cluster.app("web"), cluster.generation("web")) == Settled::Yes;
    assert_eq!((row(cluster).ready, row(cluster).unstable), (1, !settled), "`apps` and `--wait` agree");
    settled
}

fn is_explained(cluster: &TestCluster, text: &str) -> bool {
    cluster.core.view().explain_app(cluster.app("web")).iter().any(|answer| answer.answer.contains(text))
}

fn change_report(cluster: &mut TestCluster, change: impl Fn(&mut ReplicaReport)) {
    let replicas = cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut());
    replicas.for_each(|replica| change(&mut replica.report));
}

/// Restarts the replica in place, and lets it run.
fn crash(cluster: &mut TestCluster, then_run: Millis) {
    change_report(cluster, |report| {
        (report.attempt, report.last_exit) = (report.attempt + 1, Some(ExitStatus::Code(1)))
    });
    let now = cluster.now;
    cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut()).for_each(|replica| replica.since = now);
    cluster.run(then_run);
}

#[test]
fn an_app_that_keeps_crashing_is_not_settled_until_it_has_run_clearly_longer() {
    let mut cluster = running(app("web", 1));
    crash(&mut cluster, Millis(10_000));
    assert!(is_settled(&cluster), "one crash");
    crash(&mut cluster, Millis(15_000));
    assert!(!is_settled(&cluster));
    assert_eq!(row(&cluster).release.expect("a reason").code, "failing");
    assert!(is_explained(&cluster, "2 times in a row, the last time: exit code 1"));
    cluster.run(Millis(10_000));
    assert!(is_settled(&cluster));
}

#[test]
fn the_replacement_of_a_replica_that_kept_crashing_is_not_settled_at_once() {
    let mut cluster = running(app("web", 1));
    crash(&mut cluster, Millis(10_000));
    let (now, replica) = (cluster.now, cluster.running(cluster.app("web"))[0]);
    let agent = cluster.agents.get_mut(&NodeId(1)).expect("it has joined");
    agent.end(now, replica, ExitStatus::Code(1), "crash_loop", "crashed again");
    cluster.run(Millis(15_000));
    assert!(!is_settled(&cluster));
    cluster.run(Millis(30_000));
    assert!(is_settled(&cluster));
}

#[test]
fn an_app_is_not_settled_while_its_trial_waits() {
    let mut cluster = running(app("web", 1));
    cluster.request(apply(app("web", 1).with_resources(resources(8_000, 64))));
    cluster.run(Millis(2_000));
    assert!(!is_settled(&cluster));
}

#[test]
fn throttling_is_shown_while_it_is_high() {
    let mut cluster = running(app("web", 1));
    for (share, is_shown) in [(900, true), (100, false)] {
        change_report(&mut cluster, |report| report.cpu_throttled = Permille(share));
        cluster.run(Millis(2_000));
        assert_eq!(row(&cluster).limited.is_some_and(|reason| reason.code == "throttled"), is_shown);
        assert_eq!(is_explained(&cluster, "1 replica is throttled by the CPU limit, up to 90%"), is_shown);
    }
}

#[test]
fn usage_sums_the_replicas_of_nodes_that_are_not_lost() {
    let mut spec = app("web", 2);
    (spec.template.main.limits.cpu_limit, spec.template.main.limits.memory_limit) =
        (Some(CpuMilli(1_500)), Some(Bytes(256 << 20)));
    let mut cluster = running(spec);
    let replicas = cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut());
    for (replica, (used, throttled)) in replicas.zip([(resources(900, 10), 400), (resources(100, 70), 0)]) {
        (replica.report.used, replica.report.cpu_throttled) = (used, Permille(throttled));
    }
    cluster.run(Millis(2_000));
    let expected = AppUsage {
        replicas: 2,
        used: resources(1_000, 80),
        reserved: resources(1_000, 256),
        cpu_limit: Some(CpuMilli(3_000)),
        memory_limit: Bytes(512 << 20),
        largest: resources(900, 70),
        throttled: Permille(400),
    };
    assert_eq!(cluster.core.view().usage(cluster.app("web")), Some(expected));
    cluster.agents.values_mut().for_each(|agent| agent.silent = true);
    cluster.run(Millis(120_000));
    let none = AppUsage { cpu_limit: Some(CpuMilli(0)), ..AppUsage::default() };
    assert_eq!(cluster.core.view().usage(cluster.app("web")), Some(none));
}

#[test]
fn an_app_that_needs_more_than_its_maximum_says_so() {
    let policy = elastic(1, 2, Millis(30_000), vec![ScalingPolicy::Cpu { target: Permille(500) }]);
    let mut cluster = running(AppSpec { scale: Scale::Auto(policy), ..app("web", 1) });
    assert_eq!(row(&cluster).limited, None);
    for _ in 0..2 {
        change_report(&mut cluster, |report| report.used = report.reserved);
        cluster.run(Millis(10_000));
    }
    assert_eq!(row(&cluster).limited.expect("a reason").code, "at_max");
    assert!(is_explained(&cluster, "but policy.max is 2"));
}

#[test]
fn an_app_is_stuck_at_its_maximum_through_a_dip_but_not_in_a_burst() {
    let policy = elastic(1, 1, Millis(30_000), vec![ScalingPolicy::Memory { target: Permille(500) }]);
    let mut cluster = running(AppSpec { scale: Scale::Auto(policy), ..app("web", 1) });
    let phases =
        [(1, 8, false), (0, 10, false), (1, 10, false), (1, 10, true), (0, 3, true), (1, 3, true), (0, 10, false)];
    for (phase, (load, seconds, is_stuck)) in phases.into_iter().enumerate() {
        cluster.set_in_flight(load, |_| true);
        change_report(&mut cluster, |report| report.used = report.reserved.times(load));
        cluster.run(Millis(seconds * 1_000));
        let cause = "the load requires 2 replicas, but policy.max is 1; raise it in the app file".to_owned();
        let expected = Vec::from_iter(is_stuck.then_some((TroubleKind::AtMax, cause)));
        assert_eq!(cluster.core.view().troubles(cluster.app("web")), expected, "phase {phase}");
    }
}

#[test]
fn a_restart_for_lack_of_memory_is_shown_for_a_while_also_by_a_new_leader() {
    let mut cluster = running(app("web", 1));
    change_report(&mut cluster, |report| (report.attempt, report.last_exit) = (2, Some(ExitStatus::OutOfMemory)));
    for _ in 0..2 {
        cluster.run(Millis(5_000));
        assert_eq!(row(&cluster).release.expect("a reason").code, "out_of_memory");
        assert!(is_explained(&cluster, "ran out of memory, and was restarted"));
        cluster.elect_leader();
    }
    cluster.run(Millis(600_000));
    assert_eq!(row(&cluster).release, None);
}

#[test]
fn a_slow_start_is_no_trouble_at_first() {
    let release = app("web", 1).with_image("next");
    for (spec, kind) in [(app("web", 2), TroubleKind::FailingChecks), (release, TroubleKind::StuckRelease)] {
        let mut cluster = running(app("web", 1));
        cluster.agents.values_mut().for_each(|agent| agent.never_ready = true);
        cluster.request(apply(spec));
        cluster.run(Millis(2_000));
        change_report(&mut cluster, |report| {
            report.failing_check = if report.ready { "" } else { "no port" }.to_owned()
        });
        for expected in [None, Some(kind)] {
            cluster.run(Millis(20_000));
            assert_eq!(cluster.core.view().troubles(cluster.app("web")).first().map(|(kind, _)| *kind), expected);
        }
    }
}

#[test]
fn a_killed_child_is_a_trouble_for_a_while() {
    let mut cluster = running(app("web", 1));
    change_report(&mut cluster, |report| report.oom_kills = 1);
    for (length, expected) in [(5_000, Some(TroubleKind::OutOfMemory)), (600_000, None)] {
        cluster.run(Millis(length));
        assert_eq!(cluster.core.view().troubles(cluster.app("web")).first().map(|(kind, _)| *kind), expected);
    }
}

#[test]
fn a_memory_target_below_what_an_idle_replica_uses_adds_no_replicas() {
    let policy = ScalingPolicy::Memory { target: Permille(800) };
    let spec = AppSpec { scale: Scale::Auto(elastic(1, 8, Millis(3_000), vec![policy])), ..app("web", 1) };
    for (idle_permille, has_grown) in [(700, true), (1_300, false)] {
        let mut cluster = running(spec.clone());
        for permille in [idle_permille, 1_500] {
            change_report(&mut cluster, |report| {
                report.used.memory = Bytes(spec.resources().memory.0 * permille / 1_000)
            });
            cluster.run(Millis(3_000));
        }
        assert_eq!(row(&cluster).wanted > 1, has_grown);
        assert_eq!(is_explained(&cluster, "raise `resources.memory`"), !has_grown);
        // The added replicas come to use as much, although they are idle.
        for _ in 0..15 {
            change_report(&mut cluster, |report| report.used.memory = Bytes(spec.resources().memory.0 * 3 / 2));
            cluster.run(Millis(1_000));
        }
        assert_eq!(row(&cluster).wanted, 1);
    }
}

#[test]
fn an_app_at_zero_shows_that_it_has_never_started() {
    let policy = ScalingPolicy::Concurrency { target: 1 };
    let mut spec = AppSpec { scale: Scale::Auto(elastic(0, 8, Millis(3_000), vec![policy])), ..app("web", 0) };
    spec.traffic.routes.push(route("web.example"));
    let mut cluster = running(spec);
    let web = cluster.app("web");
    cluster.agents.values_mut().for_each(|agent| agent.never_ready = true);
    cluster.hold(NodeId(1), web, 1, 1);
    cluster.run(Millis(1_000));
    crash(&mut cluster, Millis(1_000));
    cluster.refuse(NodeId(1), web, 1);
    cluster.run(Millis(400_000));
    assert_eq!(cluster.running(web), []);
    assert!(row(&cluster).release.expect("a reason").text.ends_with("before it was ready: exit code 1"));
}

#[test]
fn a_node_that_is_avoided_for_other_programs_on_its_machine_says_so() {
    let mut cluster = running(app("web", 0));
    let hot = cluster.join("hot", resources(4_000, 4_096), BTreeMap::new());
    cluster.agents.get_mut(&hot).expect("it has joined").machine_cpu = Some(Permille(970));
    cluster.run(Millis(2_000));
    cluster.request(apply(app("web", 1)));
    cluster.run(Millis(2_000));

    let view = cluster.core.view();
    let is_overloaded = |node| view.explain_node(node)[0].facts.iter().any(|fact| fact.starts_with("overloaded"));
    assert_eq!([NodeId(1), hot].map(is_overloaded), [false, true]);
    let mut replicas = cluster.agents[&NodeId(1)].replicas.values();
    let reason = &replicas.next().expect("the replica runs on the light node").report.reason.text;
    assert!(reason.ends_with("next best hot with load 0 % (overloaded)"), "{reason}");
}

#[test]
fn a_wait_for_stops_includes_nodes_that_have_not_reported_to_a_new_leader() {
    let cases = [
        (remove("web"), 0, false),
        (remove("web"), 0, true),
        (scale("web", 0), 0, false),
        (scale("web", 0), 0, true),
        (scale("web", 1), 1, false),
    ];
    for (request, left, changes_leader_again) in cases {
        let mut cluster = running(AppSpec { max_per_node: Some(1), ..app("web", 2) });
        let late = cluster.join("n2", resources(4_000, 4_096), BTreeMap::new());
        cluster.run(Millis(10_000));
        let web = cluster.app("web");
        let generation = Generation(cluster.generation("web").0 + 1);
        cluster.agents.entry(late).or_default().silent = true;
        cluster.elect_leader();
        cluster.request(request);
        cluster.run(Millis(3_000));
        if changes_leader_again {
            cluster.elect_leader();
        }
        cluster.run(Millis(3_000));
        let settled = format!("{:?}", cluster.core.view().settled(web, generation));
        assert!(settled.contains("have not reported"), "{settled}");
        cluster.wake(late);
        cluster.run(Millis(3_000));
        assert_eq!((cluster.core.view().settled(web, generation), cluster.running(web).len()), (Settled::Yes, left));
    }
}
