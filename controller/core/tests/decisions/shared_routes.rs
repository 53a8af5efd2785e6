//! The memory for a change of routes does not grow with the number of nodes.

use std::sync::Arc;

use bellows_core::effect::Effect;
use bellows_core::workload::{BEGIN, PlacementRule, Workload};
use bellows_core::{Config, Core};

#[test]
fn all_nodes_share_one_copy_of_a_changed_app() {
    let work = Workload { nodes: 20, apps: 1, requests: 0, replicas_each: 0, rule: PlacementRule::None };
    let mut core = Core::new(Config::default());
    let effects = work.setup().into_iter().flat_map(|input| core.step(BEGIN, input));
    let sent: Vec<_> = effects
        .filter_map(|effect| match effect {
            Effect::Entrances { changes, .. } if !changes.apps.is_empty() => Some(changes),
            _ => None,
        })
        .collect();
    assert_eq!(sent.len(), 20);
    assert!(sent.iter().all(|changes| Arc::ptr_eq(changes, &sent[0])));
}
