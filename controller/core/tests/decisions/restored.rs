//! A controller can start from an older copy of its state. It must never use the id of a replica again, however often that happens.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::ids::{LogIndex, ReplicaId};
use bellows_core::input::Input;
use bellows_core::model::Model;
use bellows_core::{Config, Core};
use bellows_types::units::Millis;

use crate::support::TestCluster;
use crate::support::app::{app, apply, resources};

const NODES: usize = 3;
const ADDED: u32 = 3;

/// Replaces the controller by one that starts from the copy and leads in the same term as the first one.
fn restore(cluster: &mut TestCluster, copy: &(LogIndex, Model), config: Config) {
    cluster.core = Core::new(config);
    cluster.step(Input::Restored { index: copy.0, model: Box::new(copy.1.clone()) });
    cluster.term = 0;
    cluster.elect_leader();
    cluster.run(Millis(5_000));
}

fn replica_ids(cluster: &TestCluster) -> BTreeSet<ReplicaId> {
    cluster.agents.values().flat_map(|agent| agent.replicas.keys().copied()).collect()
}

fn check(detected_by_the_controller: bool) {
    let config = |leadership_id| Config { leadership_id, ..Config::default() };
    let mut cluster = TestCluster::new(config(1));
    for number in 0..NODES {
        cluster.join(&format!("n{number}"), resources(16_000, 16_000), BTreeMap::new());
    }
    let copy = (cluster.core.applied(), cluster.core.model().clone());
    let mut incarnations = BTreeSet::new();
    for round in 1..=3 {
        if round > 1 {
            let restored = detected_by_the_controller;
            restore(&mut cluster, &copy, Config { restored, ..config(u64::from(round)) });
        }
        assert!(cluster.core.is_ready());
        assert!(incarnations.insert(cluster.core.model().incarnation), "the incarnation was used before");
        // The copy does not know the app, but its replicas still run and count.
        cluster.request(apply(app("web", round * ADDED)));
        cluster.run(Millis(5_000));
        let running: usize = cluster.agents.values().map(|agent| agent.replicas.len()).sum();
        assert_eq!(running, (round * ADDED) as usize);
        assert_eq!(replica_ids(&cluster).len(), running, "two replicas have the same id");
    }
}

#[test]
fn agents_prove_that_the_state_is_a_copy() {
    check(false);
}

#[test]
fn a_known_copy_starts_a_new_incarnation() {
    check(true);
}
