//! Demand under faults: without requests nothing runs, and a later request is served, whatever failed before.

use bellows_core::Config;
use bellows_core::ids::NodeId;
use bellows_types::app::{AppSpec, Scale, ScalingPolicy};
use bellows_types::units::Millis;
use proptest::prelude::*;

use crate::support::TestCluster;
use crate::support::app::{app, apply, elastic, resources, route};

const NODES: u32 = 3;

#[derive(Clone, Debug)]
enum Op {
    Hold { node: u32, held: u32 },
    InFlight { each: u32 },
    Arrive { node: u32, count: u64 },
    Disconnect { node: u32 },
    Silence { node: u32 },
    Wake { node: u32 },
    Leader,
    Run { tenths: u64 },
}

fn op() -> impl Strategy<Value = Op> {
    let node = || 1..=NODES;
    prop_oneof![
        4 => (node(), 0..40u32).prop_map(|(node, held)| Op::Hold { node, held }),
        3 => (0..8u32).prop_map(|each| Op::InFlight { each }),
        2 => (node(), 0..400u64).prop_map(|(node, count)| Op::Arrive { node, count }),
        1 => node().prop_map(|node| Op::Disconnect { node }),
        1 => node().prop_map(|node| Op::Silence { node }),
        2 => node().prop_map(|node| Op::Wake { node }),
        1 => Just(Op::Leader),
        5 => (1..40u64).prop_map(|tenths| Op::Run { tenths }),
    ]
}

fn spec() -> AppSpec {
    let policies = vec![ScalingPolicy::Concurrency { target: 4 }, ScalingPolicy::RequestsPerSecond { target: 50 }];
    let scale = Scale::Auto(elastic(0, 12, Millis(3_000), policies));
    let mut spec = AppSpec { scale, stop_grace: Millis(1_000), drain_deadline: Millis(4_000), ..app("web", 0) };
    spec.traffic.routes.push(route("web.example"));
    spec
}

fn cluster() -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    for node in 1..=NODES {
        cluster.join(&format!("n{node}"), resources(4_000, 8_192), Default::default());
    }
    cluster.run(Millis(1_000));
    cluster.request(apply(spec()));
    cluster
}

fn perform(cluster: &mut TestCluster, op: &Op) {
    let app = cluster.app("web");
    match *op {
        Op::Hold { node, held } => cluster.hold(NodeId(node), app, held, u64::from(held)),
        Op::Arrive { node, count } => {
            let held = cluster.agents[&NodeId(node)].traffic.get(&app).map_or(0, |counts| counts.held);
            cluster.hold(NodeId(node), app, held, count);
        }
        Op::InFlight { each } => cluster.set_in_flight(each, |_| true),
        Op::Disconnect { node } => cluster.disconnect(NodeId(node)),
        Op::Silence { node } => {
            if let Some(agent) = cluster.agents.get_mut(&NodeId(node)) {
                agent.silent = true;
            }
        }
        Op::Wake { node } => cluster.wake(NodeId(node)),
        Op::Leader => cluster.elect_leader(),
        Op::Run { tenths } => cluster.run(Millis(tenths * 100)),
    }
}

fn wanted_and_ready(cluster: &TestCluster) -> (u32, u32) {
    let row = cluster.core.view().app(cluster.app("web")).expect("it is declared");
    (row.wanted, row.ready)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(48) })]

    #[test]
    fn scales_to_zero_without_requests_and_serves_the_next_one(ops in proptest::collection::vec(op(), 1..40)) {
        let mut cluster = cluster();
        ops.iter().for_each(|op| perform(&mut cluster, op));
        (1..=NODES).for_each(|node| cluster.wake(NodeId(node)));
        cluster.run(Millis(15_000));
        let app = cluster.app("web");
        (1..=NODES).for_each(|node| cluster.hold(NodeId(node), app, 0, 0));
        cluster.set_in_flight(0, |_| true);
        cluster.run(Millis(20_000));
        prop_assert_eq!(wanted_and_ready(&cluster), (0, 0), "no requests");
        cluster.hold(NodeId(1), app, 1, 1);
        cluster.run(Millis(1_000));
        let (wanted, ready) = wanted_and_ready(&cluster);
        prop_assert!(wanted == 1 && ready == 1, "one request waits: {wanted} wanted, {ready} ready");
        let running = cluster.running(app).len();
        prop_assert_eq!(running, 1, "one allowance or one order, never both");
    }
}
