//! A leader whose process does not run for a while, as during the migration of its virtual machine.

use std::collections::BTreeMap;

use bellows_core::Config;
use bellows_core::input::Input;
use bellows_core::state::node::Liveness;
use bellows_types::Millis;

use crate::support::TestCluster;
use crate::support::app::resources;

#[test]
fn its_own_pause_loses_no_node_and_repeated_pauses_hide_no_loss() {
    let mut cluster = TestCluster::new(Config::default());
    let nodes = ["alive", "dead"].map(|name| cluster.join(name, resources(1_000, 1_024), BTreeMap::new()));
    cluster.run(Millis(20_000));
    cluster.agents.entry(nodes[1]).or_default().silent = true;
    cluster.run(Millis(100));
    for of_dead in [Liveness::Up, Liveness::Lost] {
        cluster.now = cluster.now + Millis(25_000);
        cluster.step(Input::Tick);
        let liveness = nodes.map(|node| cluster.core.view().node(node).expect("it has joined").liveness);
        assert_eq!(liveness, [Liveness::Up, of_dead]);
        cluster.run(Millis(2_000));
    }
}
