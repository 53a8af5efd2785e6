//! Random apps, load, failures and leaders: when everything works again, exactly what was declared runs.

use std::collections::BTreeMap;

use bellows_core::Config;
use bellows_core::effect::Effect;
use bellows_core::ids::{AppId, LogIndex, NodeId};
use bellows_core::input::{ExitStatus, Input, RejectionCause, Request};
use bellows_core::limits::Limits;
use bellows_core::model::command::{Change, Command, NodeState};
use bellows_core::view::settled::Settled;
use bellows_types::app::{AppSpec, DisconnectPolicy, Scale, ScalingPolicy, WhenFull};
use bellows_types::units::{CpuMilli, Millis, Permille};
use proptest::prelude::*;

use crate::support::TestCluster;
use crate::support::agent::FakeReplica;
use crate::support::app::{app, apply, elastic, remove, resources, scale, spread};

const NODES: u32 = 5;

#[derive(Clone, Debug)]
enum Op {
    Apply { app: u8, count: u32, image: u8, kind: u8 },
    Scale { app: u8, count: u32 },
    Remove { app: u8 },
    Run { tenths: u64 },
    Silence { node: u32 },
    Wake { node: u32 },
    Disconnect { node: u32 },
    Lead,
    Quorum { heard: bool },
    Refuse { node: u32, how: u8 },
    Busy { app: u8, requests: u32 },
    Idle { app: u8 },
    Crash { app: u8, nth: usize },
    Use { app: u8, cpu: u64 },
    Drain { node: u32, tenths: u64 },
    Activate { node: u32 },
    Mute { node: u32 },
    BusyRefusals { node: u32 },
}

fn op() -> impl Strategy<Value = Op> {
    let node = || 1..=NODES;
    let app = || 0..3u8;
    prop_oneof![
        4 => (app(), 0..9u32, 0..2u8, 0..6u8).prop_map(|(app, count, image, kind)| Op::Apply { app, count, image, kind }),
        4 => (app(), 0..12u32).prop_map(|(app, count)| Op::Scale { app, count }),
        1 => app().prop_map(|app| Op::Remove { app }),
        8 => (1..70u64).prop_map(|tenths| Op::Run { tenths }),
        2 => node().prop_map(|node| Op::Silence { node }),
        2 => node().prop_map(|node| Op::Wake { node }),
        2 => node().prop_map(|node| Op::Disconnect { node }),
        1 => Just(Op::Lead),
        1 => any::<bool>().prop_map(|heard| Op::Quorum { heard }),
        1 => (node(), 0..3u8).prop_map(|(node, how)| Op::Refuse { node, how }),
        3 => (app(), 0..5u32).prop_map(|(app, requests)| Op::Busy { app, requests }),
        3 => app().prop_map(|app| Op::Idle { app }),
        2 => (app(), 0..9usize).prop_map(|(app, nth)| Op::Crash { app, nth }),
        2 => (app(), 0..500u64).prop_map(|(app, cpu)| Op::Use { app, cpu }),
        1 => (node(), 1..90u64).prop_map(|(node, tenths)| Op::Drain { node, tenths }),
        2 => node().prop_map(|node| Op::Activate { node }),
        1 => node().prop_map(|node| Op::Mute { node }),
        1 => node().prop_map(|node| Op::BusyRefusals { node }),
    ]
}

/// `kind`: 1 and 2 spread over zones, 3 at most 2 per node, 4 stopped when disconnected, 5 scaled by CPU, else plain.
fn spec(number: u8, count: u32, image: u8, kind: u8) -> AppSpec {
    let by_cpu = || Scale::Auto(elastic(1, 6, Millis(3_000), vec![ScalingPolicy::Cpu { target: Permille(500) }]));
    let plain = app(&name(number), count);
    AppSpec {
        scale: if kind == 5 { by_cpu() } else { plain.scale.clone() },
        stop_grace: Millis(1_000),
        drain_deadline: Millis(4_000),
        spread: match kind {
            1 => spread("zone", 1, WhenFull::Refuse),
            2 => spread("zone", 1, WhenFull::Relax),
            _ => None,
        },
        max_per_node: (kind == 3).then_some(2),
        ..plain
    }
    .with_image(format!("image:{image}"))
    .with_resources(resources(400, 128))
    .with_template(|template| {
        template.on_disconnect =
            if kind == 4 { DisconnectPolicy::StopAfter(Millis(5_000)) } else { DisconnectPolicy::KeepRunning }
    })
}

fn name(app: u8) -> String {
    format!("app{app}")
}

fn perform(cluster: &mut TestCluster, op: Op) {
    let now = cluster.now;
    let set_state = |node: u32, state| Request::SetNodeState { node: format!("n{node}"), state };
    match op {
        Op::Apply { app, count, image, kind } => {
            cluster.request(Request::apply([spec(app, count, image, kind)]));
        }
        Op::Scale { app, count } => drop(cluster.request(scale(&name(app), count))),
        Op::Remove { app } => drop(cluster.request(remove(&name(app)))),
        Op::Run { tenths } => cluster.run(Millis(tenths * 100)),
        Op::Disconnect { node } => cluster.disconnect(NodeId(node)),
        Op::Lead => cluster.elect_leader(),
        Op::Quorum { heard } => cluster.step(Input::Quorum { heard }),
        Op::Drain { node, tenths } => {
            let deadline = now + Millis(tenths * 100);
            cluster.request(set_state(node, NodeState::Draining { deadline }));
        }
        Op::Activate { node } => drop(cluster.request(set_state(node, NodeState::Active))),
        Op::Mute { node } => drop(cluster.without_heartbeats.insert(NodeId(node))),
        Op::Busy { app, requests } => each_replica(cluster, app, |replica| {
            replica.set_requests(now, requests);
            replica.reported = false;
        }),
        Op::Idle { app } => each_replica(cluster, app, |replica| {
            replica.set_requests(now, 0);
            replica.reported = false;
        }),
        Op::Use { app, cpu } => each_replica(cluster, app, |replica| replica.report.used.cpu = CpuMilli(cpu)),
        Op::Crash { app, nth } => {
            let id = cluster.running(cluster.app(&name(app))).into_iter().nth(nth);
            for agent in cluster.agents.values_mut() {
                id.into_iter()
                    .for_each(|id| agent.end(now, id, ExitStatus::Code(1), "crash_loop", "5 attempts crashed"));
            }
        }
        Op::Wake { node } => cluster.wake(NodeId(node)),
        Op::Silence { node } | Op::Refuse { node, .. } | Op::BusyRefusals { node } => {
            let Some(agent) = cluster.agents.get_mut(&NodeId(node)) else { return };
            match op {
                Op::Refuse { how, .. } => {
                    let rejections = [None, Some(RejectionCause::NoRoom), Some(RejectionCause::Failed)];
                    agent.rejects = rejections[usize::from(how)];
                }
                Op::BusyRefusals { .. } => agent.busy_rejections = 2,
                _ => agent.silent = true,
            }
        }
    }
}

fn each_replica(cluster: &mut TestCluster, app: u8, change: impl Fn(&mut FakeReplica)) {
    let app = cluster.app(&name(app));
    let replicas = cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut());
    replicas.filter(|replica| replica.report.app == app && replica.is_running()).for_each(change);
}

/// Ends all failures and all load.
fn heal(cluster: &mut TestCluster) {
    cluster.without_heartbeats.clear();
    cluster.step(Input::Quorum { heard: true });
    for node in 1..=NODES {
        cluster.request(Request::SetNodeState { node: format!("n{node}"), state: NodeState::Active });
    }
    (1..=NODES).for_each(|node| cluster.wake(NodeId(node)));
    let now = cluster.now;
    for agent in cluster.agents.values_mut() {
        agent.rejects = None;
        agent.busy_rejections = 0;
        for replica in agent.replicas.values_mut() {
            replica.set_requests(now, 0);
            replica.report.used.cpu = CpuMilli(0);
            replica.reported = false;
        }
    }
}

fn assert_converges(ops: Vec<Op>) -> TestCluster {
    let mut cluster =
        TestCluster::new(Config { cluster: "chaos".to_owned(), limits: limits(), seed: 3, ..Config::default() });
    for node in 1..=NODES {
        let zone = format!("z{}", node % 2);
        cluster.join(&format!("n{node}"), resources(2_000, 4_096), BTreeMap::from([("zone".to_owned(), zone)]));
    }
    cluster.run(Millis(1_500));
    ops.into_iter().for_each(|op| perform(&mut cluster, op));
    heal(&mut cluster);
    cluster.run(Millis(45_000));
    assert_converged(&cluster);
    cluster.assert_replay();
    cluster
}

/// Shorter back-offs than in production, so that the cluster converges within the test.
fn limits() -> Limits {
    Limits { crash_backoff: Millis(500), max_crash_backoff: Millis(4_000), ..Limits::default() }
}

fn assert_converged(cluster: &TestCluster) {
    let view = cluster.core.view();
    for row in view.apps() {
        let settled = view.settled(row.id, row.generation);
        let running = cluster.running(row.id).len();
        let ready = (row.ready as usize).min(running);
        let waits = |trial| row.unplaced.as_ref().filter(|unplaced| unplaced.trial == trial);
        let missing = waits(false).map_or(0, |unplaced| unplaced.count as usize);
        let no_room_for_trial = waits(true).is_some();
        assert!(settled == Settled::Yes || missing > 0 || no_room_for_trial, "{settled:?}: {row:?}");
        assert_eq!(running, ready, "more replicas run than are ready: {row:?}");
        assert_eq!(running + missing, expected(cluster, row.id, row.wanted), "not the wanted count: {row:?}");
    }
    let declared: Vec<_> = view.apps().iter().map(|row| row.id).collect();
    let mut replicas = cluster.agents.values().flat_map(|agent| agent.replicas.values());
    let stray = replicas.find(|replica| replica.is_running() && !declared.contains(&replica.report.app));
    assert!(stray.is_none(), "a replica of a removed app runs: {:?}", stray.map(|replica| &replica.report));
}

/// While outdated replicas remain for lack of room, the surge is requested too: a quarter more, but at least one.
fn expected(cluster: &TestCluster, app: AppId, wanted: u32) -> usize {
    let status = cluster.core.state().and_then(|state| state.apps.get(&app));
    let outdated = status.map_or(0, |status| status.counts.outdated);
    let most = if outdated > 0 { wanted + (wanted / 4).max(1) } else { wanted };
    (outdated + wanted).min(most) as usize
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn any_sequence_of_failures_converges(ops in proptest::collection::vec(op(), 1..40)) {
        assert_converges(ops);
    }
}

/// An outdated replica was evicted where the spread refused a new one, and the rollout stood still with 5 of 6 replicas.
#[test]
fn evicts_only_where_the_spread_allows_a_new_replica() {
    let cluster = assert_converges(vec![
        Op::Apply { app: 2, count: 0, image: 0, kind: 0 },
        Op::Scale { app: 2, count: 10 },
        Op::Run { tenths: 1 },
        Op::Busy { app: 0, requests: 0 },
        Op::Apply { app: 0, count: 0, image: 0, kind: 0 },
        Op::Disconnect { node: 3 },
        Op::Apply { app: 1, count: 3, image: 0, kind: 0 },
        Op::Drain { node: 1, tenths: 1 },
        Op::Apply { app: 0, count: 6, image: 0, kind: 2 },
        Op::Run { tenths: 3 },
        Op::Run { tenths: 1 },
        Op::Use { app: 0, cpu: 0 },
        Op::Apply { app: 0, count: 6, image: 1, kind: 1 },
    ]);
    let counts = cluster.core.state().expect("it leads").apps[&cluster.app("app0")].counts;
    assert_eq!(counts.current_ready + counts.outdated_ready, 6, "a replica was evicted for nothing");
}

/// The limit on replacements ended within a second whose share was used up, and the rest waited for the next second.
#[test]
fn replaces_the_rest_when_the_limit_ends() {
    assert_converges(vec![
        Op::Refuse { node: 1, how: 1 },
        Op::Lead,
        Op::Run { tenths: 3 },
        Op::Run { tenths: 34 },
        Op::Run { tenths: 55 },
        Op::Silence { node: 3 },
        Op::Run { tenths: 19 },
        Op::Run { tenths: 28 },
        Op::Run { tenths: 61 },
        Op::Apply { app: 0, count: 4, image: 0, kind: 1 },
        Op::Silence { node: 5 },
        Op::Run { tenths: 68 },
    ]);
}

/// The only good replica was retired for a trial when a release also lowered the number of replicas.
#[test]
fn a_release_on_full_nodes_keeps_a_good_replica() {
    assert_converges(vec![
        Op::Apply { app: 2, count: 7, image: 0, kind: 1 },
        Op::Run { tenths: 39 },
        Op::Drain { node: 2, tenths: 1 },
        Op::Run { tenths: 18 },
        Op::Apply { app: 0, count: 4, image: 0, kind: 4 },
        Op::Apply { app: 1, count: 0, image: 0, kind: 0 },
        Op::Run { tenths: 2 },
        Op::Scale { app: 1, count: 4 },
        Op::Apply { app: 0, count: 1, image: 0, kind: 1 },
    ]);
}

/// A good replica has made room for a trial. Scaling to zero may still retire the last one.
#[test]
fn an_app_on_trial_can_be_scaled_to_zero_on_full_nodes() {
    let cluster = assert_converges(vec![
        Op::Apply { app: 2, count: 1, image: 0, kind: 0 },
        Op::Silence { node: 1 },
        Op::Apply { app: 1, count: 4, image: 0, kind: 0 },
        Op::Drain { node: 2, tenths: 1 },
        Op::Apply { app: 0, count: 0, image: 0, kind: 0 },
        Op::Scale { app: 0, count: 10 },
        Op::Run { tenths: 42 },
        Op::Apply { app: 1, count: 1, image: 0, kind: 4 },
        Op::Scale { app: 1, count: 0 },
    ]);
    assert_eq!(cluster.running(cluster.app("app1")), []);
}

/// A good replica had made room for a trial that could not start, and was not reported as missing.
#[test]
fn a_trial_that_waits_for_good_replicas_returns_its_room() {
    assert_converges(vec![
        Op::Scale { app: 0, count: 0 },
        Op::Apply { app: 0, count: 0, image: 0, kind: 0 },
        Op::Apply { app: 2, count: 0, image: 0, kind: 3 },
        Op::Apply { app: 0, count: 5, image: 0, kind: 0 },
        Op::Scale { app: 2, count: 6 },
        Op::Remove { app: 1 },
        Op::Run { tenths: 1 },
        Op::Refuse { node: 3, how: 1 },
        Op::Scale { app: 0, count: 10 },
        Op::Activate { node: 1 },
        Op::Apply { app: 1, count: 0, image: 0, kind: 0 },
        Op::Scale { app: 1, count: 7 },
        Op::Run { tenths: 1 },
        Op::Apply { app: 2, count: 8, image: 1, kind: 1 },
    ]);
}

/// A good replica has made room for a trial. The last one serves on while its node is drained.
#[test]
fn the_last_good_replica_of_an_app_on_trial_can_be_drained() {
    let mut ops = vec![Op::Apply { app: 0, count: 0, image: 0, kind: 0 }, Op::Scale { app: 0, count: 5 }];
    ops.extend([1, 2, 4, 5].map(|node| Op::Silence { node }));
    ops.extend([
        Op::Run { tenths: 45 },
        Op::Apply { app: 0, count: 1, image: 1, kind: 0 },
        Op::Drain { node: 3, tenths: 1 },
    ]);
    assert_converges(ops);
}

#[test]
fn a_leader_without_a_quorum_stops_nothing_on_a_removed_node() {
    let mut cluster = TestCluster::new(Config::default());
    let node = cluster.join("n1", resources(4_000, 4_096), BTreeMap::new());
    cluster.request(apply(app("web", 1)));
    cluster.run(Millis(2_000));
    cluster.step(Input::Quorum { heard: false });
    let (by, change) = ("ann".to_owned(), Change::RemoveNode { node });
    let command = Command { at: cluster.now, by, key: String::new(), change };
    let index = LogIndex(cluster.core.applied().0 + 1);
    let effects = cluster.core.step(cluster.now, Input::Committed { index, token: None, command });
    assert!(effects.iter().any(|effect| matches!(effect, Effect::CloseSession { .. })), "{effects:?}");
    assert!(!effects.iter().any(|effect| matches!(effect, Effect::Orders { .. })), "{effects:?}");
}
