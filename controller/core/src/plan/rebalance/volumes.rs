//! Finds the moves that make room for an app on the node of its volumes, where alone it can run.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bellows_types::{AppId, NodeId, Reason, Resources};

use super::projection::{MoveCause, PlannedMove, Projection, RebalanceScope};
use crate::context::ClusterView;
use crate::placement::filters::out_of_service;
use crate::placement::measured::placed_resources;
use crate::placement::succession::room_of_predecessor;
use crate::state::replica::{Replica, ReplicaSlot};

pub(super) fn make_room(projection: &mut Projection<'_>) {
    for app in &projection.view.state.unplaced {
        let Some((home, slots)) = in_the_way(projection, *app) else { continue };
        let reason = Reason::new(
            "volume_room",
            format!("an app with a volume on {} needs the capacity", projection.view.node_name(home)),
        );
        for slot in slots {
            let (replica, nodes): (_, Vec<NodeId>) =
                (projection.replica(slot), projection.nodes.keys().copied().collect());
            if projection.is_full() || !projection.is_movable(slot) {
                continue;
            }
            let able: Vec<NodeId> = nodes.into_iter().filter(|node| projection.accepts(*node, replica, None)).collect();
            if let Some(to) = able.into_iter().min_by_key(|node| projection.nodes[node].reserved_share()) {
                projection.add(PlannedMove { slot, to, cause: MoveCause::Volume(*app), reason: reason.clone() });
            }
        }
    }
}

/// Returns the node of an unplaced app's volumes, and the replicas that would move if other nodes had room.
pub fn replicas_in_the_way(view: ClusterView<'_>, app: AppId) -> Option<(NodeId, Vec<ReplicaSlot>)> {
    view.model.rebalances.then(|| in_the_way(&mut Projection::new(view, RebalanceScope::All), app))?
}

fn in_the_way(projection: &mut Projection<'_>, app: AppId) -> Option<(NodeId, Vec<ReplicaSlot>)> {
    let view = projection.view;
    view.state.apps.get(&app)?.unplaced.as_ref().filter(|unplaced| unplaced.rejected_nodes > 0)?;
    let serving = view.model.apps.get(&app)?.serving();
    let home =
        view.model.volume_node(&serving.spec).filter(|home| out_of_service(&view, *home, &serving.spec).is_none())?;
    let node = *projection.nodes.get(&home)?;
    let mut lacking =
        placed_resources(&view, app, serving) - room_of_predecessor(&view, app) - (node.capacity - node.reserved);
    let mut slots = projection.movable_on(home);
    slots.sort_by_key(|slot| {
        Reverse((projection.replica(*slot).resources.memory, projection.replica(*slot).resources.cpu))
    });
    let mut taken = BTreeMap::new();
    slots.retain(|slot| {
        let replica = projection.replica(*slot);
        let helps = lacking - replica.resources != lacking && take_other_place(projection, replica, &mut taken);
        if helps {
            lacking = lacking - replica.resources;
        }
        helps
    });
    (lacking == Default::default()).then_some((home, slots))
}

/// Returns whether another node has room for the replica beside `taken`, and adds it there. Or whether a pool could add a node.
fn take_other_place(
    projection: &mut Projection<'_>,
    replica: &Replica,
    taken: &mut BTreeMap<NodeId, Resources>,
) -> bool {
    let view = projection.view;
    let Some(declared) = view.model.apps.get(&replica.app) else { return false };
    if view.state.pools.pools.iter().any(|pool| pool.spec.max > 0 && pool.spec.suits(&declared.serving().spec)) {
        return true;
    }
    let with_replica = |node: &NodeId| taken.get(node).copied().unwrap_or_default() + replica.resources;
    let has_room = |node: &NodeId| with_replica(node).fits(&projection.nodes[node].free);
    let nodes: Vec<NodeId> = projection.nodes.keys().copied().filter(has_room).collect();
    let found = nodes.into_iter().find(|node| projection.accepts(*node, replica, None));
    found.inspect(|node| *taken.entry(*node).or_default() += replica.resources).is_some()
}
