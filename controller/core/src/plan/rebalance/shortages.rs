//! Finds the moves away from a node that lacks capacity: for an app whose volumes are there, or because CPU is
//! borrowed.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bellows_types::{AppId, CpuMilli, NodeId, Reason, Resources};

use super::projection::{MoveCause, PlannedMove, Projection, RebalanceScope};
use crate::context::ClusterView;
use crate::placement::filters::out_of_service;
use crate::placement::measured::placed_resources;
use crate::placement::succession::room_of_predecessor;
use crate::state::replica::{Replica, ReplicaSlot};

pub(super) fn make_room(projection: &mut Projection<'_>) {
    let view = projection.view;
    for app in &view.state.unplaced {
        let Some((home, slots)) = in_the_way(projection, *app) else { continue };
        let text = format!("an app with a volume on {} needs the capacity", view.node_name(home));
        move_away(projection, slots, MoveCause::Volume(*app), &Reason::new("volume_room", text));
    }
}

pub(super) fn return_borrowed_cpu(projection: &mut Projection<'_>) {
    let view = projection.view;
    for (node, borrowed) in borrowed_cpu(view) {
        let slots = replicas_that_free(projection, node, borrowed).unwrap_or_default();
        let text = format!("node {} has more CPU reserved than it has", view.node_name(node));
        move_away(projection, slots, MoveCause::BorrowedCpu, &Reason::new("cpu_overbooked", text));
    }
}

fn move_away(projection: &mut Projection<'_>, slots: Vec<ReplicaSlot>, cause: MoveCause, reason: &Reason) {
    for slot in slots {
        if projection.is_full() || !projection.is_movable(slot) {
            continue;
        }
        let replica = projection.replica(slot);
        let mut able: Vec<NodeId> = projection.nodes.keys().copied().collect();
        able.retain(|node| projection.accepts(*node, replica, None));
        let is_overloaded = |node| projection.view.state.node(node).is_some_and(|one| one.is_overloaded(one.load()));
        let order = |node: &NodeId| (is_overloaded(*node), projection.nodes[node].reserved_share());
        if let Some(to) = able.into_iter().min_by_key(order) {
            projection.add(PlannedMove { slot, to, cause, reason: reason.clone() });
        }
    }
}

/// Returns the CPU that each node lacks for the replicas that stay in service there.
fn borrowed_cpu(view: ClusterView<'_>) -> Vec<(NodeId, Resources)> {
    let overbooked = view.state.nodes().filter(|(_, status)| status.reserved.cpu > status.facts.capacity.cpu);
    let lacking = overbooked.map(|(node, status)| {
        let staying = view.replicas_of_node(node).filter(|replica| replica.counts().current > 0);
        let reserved = staying.fold(CpuMilli(0), |sum, replica| sum + replica.resources.cpu);
        (node, Resources { cpu: reserved - status.facts.capacity.cpu, ..Resources::default() })
    });
    lacking.filter(|(_, lacking)| lacking.cpu.0 > 0).collect()
}

/// Returns the replicas that would move if other nodes had capacity, so that no CPU is borrowed any more.
pub fn replicas_beyond_cpu(view: ClusterView<'_>) -> Vec<ReplicaSlot> {
    let nodes = borrowed_cpu(view);
    if nodes.is_empty() || !view.model.rebalances {
        return Vec::new();
    }
    let mut projection = Projection::new(view, RebalanceScope::All);
    nodes
        .into_iter()
        .filter_map(|(node, lacking)| replicas_that_free(&mut projection, node, lacking))
        .flatten()
        .collect()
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
    let lacking =
        placed_resources(&view, app, serving) - room_of_predecessor(&view, app) - (node.capacity - node.reserved);
    Some((home, replicas_that_free(projection, home, lacking)?))
}

/// Returns `None` if the replicas that can move are not enough.
fn replicas_that_free(
    projection: &mut Projection<'_>,
    node: NodeId,
    mut lacking: Resources,
) -> Option<Vec<ReplicaSlot>> {
    let mut slots = projection.movable_on(node);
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
    (lacking == Default::default()).then_some(slots)
}

/// Returns whether another node has room for the replica beside `taken`, and adds it there. Or whether a pool could add
/// a node.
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
    if !projection.count_search() {
        return false;
    }
    let with_replica = |node: &NodeId| taken.get(node).copied().unwrap_or_default() + replica.resources;
    let has_room = |node: &NodeId| with_replica(node).fits(&projection.nodes[node].free);
    let nodes: Vec<NodeId> = projection.nodes.keys().copied().filter(has_room).collect();
    let found = nodes.into_iter().find(|node| projection.accepts(*node, replica, None));
    found.inspect(|node| *taken.entry(*node).or_default() += replica.resources).is_some()
}
