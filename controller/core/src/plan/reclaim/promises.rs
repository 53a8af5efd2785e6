//! Records which claims get the room that is being freed. `placement::promises` keeps other apps out of it.

use std::collections::BTreeSet;

use super::RoomClaim;
use super::candidates::{Victim, VictimKind};
use super::room::Reclaimable;
use crate::context::{ClusterView, LeaderContext};
use crate::ids::{AppId, NodeId};
use crate::placement::measured::placed_spec;
use crate::placement::own_room::leaves_room_to_own_app;
use crate::state::promises::{RoomPromise, RoomPromises};

/// A claim waits for a node that is not lost yet, rather than preempt further replicas. Its agent may only be restarting.
pub(super) fn on_silent_nodes(view: &ClusterView<'_>, claims: &[RoomClaim]) -> RoomPromises {
    let claimants: BTreeSet<AppId> = claims.iter().map(|claim| claim.app).collect();
    let mut kept = RoomPromises::default();
    for (node, promise) in view.state.promised.iter() {
        if promise.is_preemption && claimants.contains(&promise.app) && !view.is_connected(node) && !view.is_gone(node)
        {
            kept.push(node, *promise);
        }
    }
    kept
}

/// Adds a promise for each node on which the claim has just got room.
pub(super) fn add(
    view: &ClusterView<'_>,
    promises: &mut RoomPromises,
    claim: RoomClaim,
    reclaimable: &Reclaimable,
    victims: &[Victim],
) {
    let with_victims: BTreeSet<NodeId> = victims.iter().map(|victim| victim.node).collect();
    let with_working: BTreeSet<NodeId> =
        victims.iter().filter(|victim| victim.kind == VictimKind::Working).map(|victim| victim.node).collect();
    for (node, replicas) in reclaimable.used_nodes() {
        let earlier = view.state.promised.get(node, claim.app);
        let is_preemption = with_working.contains(&node)
            || earlier.is_some_and(|promise| promise.is_preemption)
            || reclaimable.may_have_preempted(view, claim, node);
        let unchanged = earlier.filter(|promise| replicas <= promise.replicas && !with_victims.contains(&node));
        let retired_by = unchanged.map_or(view.now, |promise| promise.retired_by);
        promises.push(node, RoomPromise { app: claim.app, replicas, is_preemption, retired_by });
    }
}

/// Puts the promises of a pass in force. A claim that fits in the room of any one idle victim needs none, because it is planned first.
pub(super) fn replace(ctx: &mut LeaderContext<'_>, mut promises: RoomPromises) {
    let view = ctx.view();
    promises.retain_nodes(|node, on_node| {
        on_node.iter().any(|promise| promise.is_preemption || waits_for_smaller_replica(&view, node, promise.app))
    });
    if promises != ctx.state.promised {
        // Free room that was promised to another app may be theirs now.
        ctx.state.to_plan.extend(ctx.state.awaiting_room.iter().copied());
        ctx.state.promised = promises;
    }
}

fn waits_for_smaller_replica(view: &ClusterView<'_>, node: NodeId, app: AppId) -> bool {
    let unplaced = view.state.apps.get(&app).and_then(|status| status.unplaced.as_ref());
    let Some((declared, unplaced)) = view.model.apps.get(&app).zip(unplaced) else { return false };
    let size = placed_spec(view, app, declared.revision_to_start(unplaced.trial)).resources;
    let slots = view.state.node(node).into_iter().flat_map(|status| status.replicas.values());
    let mut ending = slots.map(|slot| view.state.replicas.at(*slot)).filter(|one| one.retirement.is_some());
    ending.any(|one| !size.fits(&one.resources) && !leaves_room_to_own_app(view, one))
}
