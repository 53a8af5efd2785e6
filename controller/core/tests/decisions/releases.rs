//! A release never costs the revision that works: each event at each step of a release, for one that works and for one that crashes.

use std::collections::BTreeMap;

use bellows_core::Config;
use bellows_core::ids::{NodeId, RevisionNumber};
use bellows_core::input::Request;
use bellows_core::model::command::NodeState;
use bellows_core::view::settled::Settled;
use bellows_types::app::AppSpec;
use bellows_types::units::Millis;

use crate::support::TestCluster;
use crate::support::app::{app, apply, digest, resources, scale};

/// Replicas wanted before the event.
const WANTED: u32 = 3;

fn revision(image: &str, replicas: u32) -> AppSpec {
    app("web", replicas).with_image(image)
}

/// Four nodes run three replicas of a revision that has worked for a while.
fn cluster() -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    for node in 1..=4 {
        cluster.join(&format!("n{node}"), resources(4_000, 8_192), BTreeMap::new());
    }
    cluster.request(apply(revision("good", WANTED)));
    cluster.run(Millis(8_000));
    cluster
}

/// Replicas of the image `new` crash 2 s after they are ready.
fn let_new_crash(cluster: &mut TestCluster) {
    for agent in cluster.agents.values_mut() {
        agent.crashes = Some((digest("new"), Millis(2_000)));
    }
}

/// Ready replicas of the image `good`, or of any other.
fn ready(cluster: &TestCluster, good: bool) -> u32 {
    let replicas = cluster.agents.values().filter(|agent| !agent.silent).flat_map(|agent| agent.replicas.values());
    let ready = replicas.filter(|replica| replica.report.ready && !replica.report.parked);
    ready.filter(|replica| (replica.report.digest == digest("good")) == good).count() as u32
}

fn busiest(cluster: &TestCluster) -> NodeId {
    let running = |node: &NodeId| cluster.agents[node].replicas.values().filter(|one| one.is_running()).count();
    cluster.agents.keys().copied().max_by_key(running).expect("there are nodes")
}

/// What happens, and the replicas wanted afterwards.
type Event = (&'static str, u32, fn(&mut TestCluster));

const EVENTS: [Event; 8] = [
    ("nothing", WANTED, |_| {}),
    ("a server is lost", WANTED, |cluster| {
        let node = busiest(cluster);
        cluster.agents.get_mut(&node).expect("it joined").silent = true;
    }),
    ("a node is drained", WANTED, |cluster| {
        let state = NodeState::Draining { deadline: cluster.now + Millis(60_000) };
        let node = format!("n{}", busiest(cluster).0);
        cluster.request(Request::SetNodeState { node, state });
    }),
    ("the app grows", 5, |cluster| drop(cluster.request(scale("web", 5)))),
    ("the app shrinks", 2, |cluster| drop(cluster.request(scale("web", 2)))),
    ("the same file is applied with another count", 4, |cluster| drop(cluster.request(apply(revision("new", 4))))),
    ("a new leader is elected", WANTED, TestCluster::elect_leader),
    ("an agent restarts", WANTED, |cluster| {
        let node = busiest(cluster);
        cluster.agents.get_mut(&node).expect("it joined").instance += 1;
        cluster.disconnect(node);
    }),
];

/// Time since the release: its trial is ordered, ready, and nearly over; then the rollout runs.
const STEPS: [u64; 5] = [10, 400, 4_000, 5_300, 5_700];

#[test]
fn a_release_that_crashes_never_replaces_what_works() {
    for (what, wanted, event) in EVENTS {
        for step in STEPS {
            let mut cluster = cluster();
            let_new_crash(&mut cluster);
            cluster.request(apply(revision("new", WANTED)));
            cluster.run(Millis(step));
            assert_eq!(ready(&cluster, true), WANTED, "before the event, {step} ms after the release");
            event(&mut cluster);
            cluster.run(Millis(30_000));
            assert_eq!(ready(&cluster, true), wanted, "{what}, {step} ms after the release");
            let view = cluster.core.view();
            let row = view.app(cluster.app("web")).expect("it is declared");
            assert!(row.release.is_some(), "{what} at {step} ms: no cause for the failing release");
            let settled = view.settled(row.id, row.generation);
            assert!(matches!(settled, Settled::NotYet(_)), "{what} at {step} ms: {settled:?}");
        }
    }
}

#[test]
fn a_release_that_works_replaces_all_replicas() {
    for (what, wanted, event) in EVENTS {
        for step in STEPS {
            let mut cluster = cluster();
            cluster.request(apply(revision("new", WANTED)));
            cluster.run(Millis(step));
            event(&mut cluster);
            for _ in 0..300 {
                cluster.run(Millis(100));
                let serving = ready(&cluster, true) + ready(&cluster, false);
                assert!(serving >= WANTED.min(wanted) - 1, "{what} at {step} ms: only {serving} replicas serve");
            }
            assert_eq!((ready(&cluster, true), ready(&cluster, false)), (0, wanted), "{what} at {step} ms");
            let view = cluster.core.view();
            let row = view.app(cluster.app("web")).expect("it is declared");
            assert_eq!(view.settled(row.id, row.generation), Settled::Yes, "{what} at {step} ms: {:?}", row.release);
        }
    }
}

/// The replicas of the earlier file have been running all the time.
#[test]
fn applying_the_earlier_file_again_changes_nothing_that_runs() {
    for step in STEPS {
        let mut cluster = cluster();
        let before = cluster.running(cluster.app("web"));
        let_new_crash(&mut cluster);
        cluster.request(apply(revision("new", WANTED)));
        cluster.run(Millis(step));
        cluster.request(apply(revision("good", WANTED)));
        cluster.run(Millis(20_000));
        assert_eq!(cluster.running(cluster.app("web")), before, "{step} ms after the release");
        let (app, generation) = (cluster.app("web"), cluster.generation("web"));
        assert_eq!(cluster.core.view().settled(app, generation), Settled::Yes);
    }
}

#[test]
fn a_full_node_keeps_its_only_good_replica() {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(500, 128), BTreeMap::new());
    cluster.request(apply(revision("good", 1)));
    cluster.run(Millis(8_000));
    let before = cluster.running(cluster.app("web"));
    cluster.request(apply(revision("new", 1)));
    cluster.run(Millis(60_000));
    assert_eq!(cluster.running(cluster.app("web")), before);
    let row = cluster.core.view().app(cluster.app("web")).expect("it is declared");
    let release = row.release.expect("the release waits for room").text;
    assert!(release.contains("too little memory"), "{release}");
}

#[test]
fn a_release_is_rolled_back_after_its_deadline() {
    let mut cluster = cluster();
    let before = cluster.running(cluster.app("web"));
    let_new_crash(&mut cluster);
    let new = AppSpec { rollback_after: Some(Millis(20_000)), ..revision("new", WANTED) };
    cluster.request(apply(new));
    cluster.run(Millis(30_000));
    let (app, generation) = (cluster.app("web"), cluster.generation("web"));
    assert_eq!(cluster.core.model().apps[&app].current.spec.template.main.image, "good");
    assert_eq!(cluster.running(app), before);
    assert_eq!(cluster.core.view().settled(app, generation), Settled::Yes);
}

#[test]
fn the_wait_for_unheard_nodes_does_not_count_against_the_deadline() {
    let mut cluster = cluster();
    let away = cluster.join("away", resources(1, 1), BTreeMap::new());
    cluster.agents.get_mut(&away).expect("it joined").silent = true;
    cluster.elect_leader();
    cluster.run(Millis(1_000));
    let new =
        AppSpec { min_ready: Some(Millis(1_000)), rollback_after: Some(Millis(5_000)), ..revision("new", WANTED) };
    cluster.request(apply(new));
    let release = cluster.core.view().release(cluster.app("web")).expect("it is on trial").text;
    assert!(release.contains("when all nodes have reported"), "{release}");
    cluster.run(Millis(30_000));
    assert_eq!((ready(&cluster, true), ready(&cluster, false)), (0, WANTED));
}

#[test]
fn a_release_without_replicas_is_not_rolled_back() {
    let mut cluster = cluster();
    cluster.request(apply(AppSpec { rollback_after: Some(Millis(10_000)), ..revision("new", 0) }));
    cluster.run(Millis(30_000));
    cluster.request(scale("web", 1));
    cluster.run(Millis(30_000));
    assert_eq!((ready(&cluster, true), ready(&cluster, false)), (0, 1));
}

#[test]
fn a_release_that_an_operator_undoes_counts_as_rolled_back_unless_it_has_worked() {
    for (next, wait, is_rollback) in [("good", 1_000, true), ("other", 1_000, false), ("good", 10_000, false)] {
        let mut cluster = cluster();
        cluster.request(apply(revision("new", WANTED)));
        let (app, released) = (cluster.app("web"), RevisionNumber(2));
        cluster.run(Millis(wait));
        cluster.request(apply(revision(next, WANTED)));
        cluster.run(Millis(10_000));
        assert_eq!(cluster.core.view().rolled_back(app, released).is_some(), is_rollback, "{next} after {wait} ms");
    }
}

#[test]
fn a_revision_that_has_just_started_is_protected_too() {
    let mut cluster = TestCluster::new(Config::default());
    cluster.join("n1", resources(4_000, 8_192), BTreeMap::new());
    let_new_crash(&mut cluster);
    cluster.request(apply(revision("good", WANTED)));
    cluster.run(Millis(1_000));
    cluster.request(apply(revision("new", WANTED)));
    cluster.run(Millis(30_000));
    assert_eq!(ready(&cluster, true), WANTED);
}
