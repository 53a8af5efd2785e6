//! Finds the moves that make room for an app on the node of its volumes, where alone it can run.

use std::cmp::Reverse;

use bellows_types::{AppId, NodeId, Reason};

use super::projection::{MoveCause, PlannedMove, Projection, RebalanceScope};
use crate::context::ClusterView;
use crate::placement::measured::placed_resources;
use crate::state::replica::ReplicaSlot;

pub(super) fn make_room(projection: &mut Projection<'_>) {
    for app in &projection.view.state.unplaced {
        let Some((home, slots)) = in_the_way(projection, *app) else { continue };
        let reason = Reason::new(
            "volume_room",
            format!("an app with a volume on {} needs the room", projection.view.node_name(home)),
        );
        for slot in slots {
            let (replica, nodes): (_, Vec<NodeId>) =
                (projection.replica(slot), projection.nodes.keys().copied().collect());
            if projection.is_full() || !projection.is_movable(slot) {
                continue;
            }
            let able: Vec<NodeId> = nodes.into_iter().filter(|node| projection.accepts(*node, replica, None)).collect();
            if let Some(to) = able.into_iter().min_by_key(|node| projection.nodes[node].reserved_share()) {
                projection.add(PlannedMove { slot, to, cause: MoveCause::Volume, reason: reason.clone() });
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
    let home = view.model.volume_node(&serving.spec)?;
    let node = *projection.nodes.get(&home)?;
    let mut lacking = placed_resources(&view, app, serving) - (node.capacity - node.reserved);
    let mut slots = projection.movable_on(home);
    slots.sort_by_key(|slot| {
        Reverse((projection.replica(*slot).resources.memory, projection.replica(*slot).resources.cpu))
    });
    slots.retain(|slot| {
        let before = lacking;
        lacking = lacking - projection.replica(*slot).resources;
        lacking != before
    });
    (lacking == Default::default()).then_some((home, slots))
}
