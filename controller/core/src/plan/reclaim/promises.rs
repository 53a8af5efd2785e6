//! Records which claims get the room that is being freed. `placement::promises` keeps other apps out of it.

use std::collections::BTreeSet;

use bellows_types::units::{Millis, Resources};

use super::candidates::{Victim, VictimKind};
use super::room::Reclaimable;
use super::{RoomClaim, Urgency};
use crate::context::{ClusterView, LeaderContext};
use crate::ids::{AppId, NodeId};
use crate::placement::filters::out_of_service;
use crate::placement::measured::placed_spec;
use crate::placement::own_room::leaves_room_to_own_app;
use crate::placement::promises::awaits_wake;
use crate::state::promises::{PromiseState, RoomPromise, RoomPromises};
use crate::state::replica::Replica;

/// In this time, a replica that was woken for one request has usually started, answered, and been idle long enough to yield again.
const WAIT_FOR_FURTHER_VICTIM: Millis = Millis(15_000);

/// Returns the promises that stay as they are: those of wakes that are being tried again, and preemptions on silent nodes.
///
/// A claim waits for a node that is not lost yet, rather than preempt further replicas. Its agent may only be restarting.
pub(super) fn unchanged(view: &ClusterView<'_>, claims: &[RoomClaim]) -> RoomPromises {
    let claimants: BTreeSet<AppId> = claims.iter().map(|claim| claim.app).collect();
    let mut kept = RoomPromises::default();
    for (node, promise) in view.state.promised.iter() {
        let stays = match claimants.contains(&promise.app) {
            true => promise.is_preemption && !view.is_connected(node) && !view.is_gone(node),
            false => awaits_wake(view, node, promise.app),
        };
        if stays {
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
        let same = earlier.filter(|promise| replicas <= promise.replicas && !with_victims.contains(&node));
        let retired_by = same.map_or(view.now, |promise| promise.retired_by);
        let first_too_small_at = earlier.and_then(|promise| promise.first_too_small_at);
        promises.push(
            node,
            RoomPromise {
                app: claim.app,
                replicas,
                is_preemption,
                retired_by,
                state: PromiseState::Coming,
                first_too_small_at,
            },
        );
    }
}

/// Keeps the promises of a claim that has got no room in this pass. Otherwise others would take what was freed for it so far.
pub(super) fn keep_unmet(view: &ClusterView<'_>, promises: &mut RoomPromises, claim: RoomClaim) {
    let Some(declared) = view.model.apps.get(&claim.app).filter(|_| claim.urgency < Urgency::Growth) else { return };
    let spec = placed_spec(view, claim.app, declared.revision_to_start(claim.trial));
    let own = view.state.promised.of_app(claim.app);
    for (node, promise) in own.filter(|(node, _)| out_of_service(view, *node, &spec).is_none()) {
        let victims = retiring_on(view, node).filter(|one| one.is_retiring_for_room());
        let freed = victims.fold(Resources::default(), |sum, one| sum + one.resources);
        let since = promise.first_too_small_at.unwrap_or(view.now);
        if freed != Resources::default() && spec.resources.fits(&(view.free_on(node) + freed)) {
            promises.push(node, RoomPromise { state: PromiseState::Delayed, ..*promise });
        } else if view.now < since + WAIT_FOR_FURTHER_VICTIM {
            promises
                .push(node, RoomPromise { state: PromiseState::TooSmall, first_too_small_at: Some(since), ..*promise });
        }
    }
}

/// Puts the promises of a pass in force. A claim that fits in the room of any one idle victim needs none, because it is planned first.
pub(super) fn replace(ctx: &mut LeaderContext<'_>, mut promises: RoomPromises) {
    let view = ctx.view();
    promises.retain_nodes(|node, on_node| {
        on_node.iter().any(|promise| {
            promise.is_preemption
                || promise.state != PromiseState::Coming
                || waits_for_smaller_replica(&view, node, promise.app)
        })
    });
    if promises != ctx.state.promised {
        // Free room that was promised to another app may be theirs now.
        ctx.state.to_plan.extend(ctx.state.awaiting_room.iter().copied());
        ctx.state.promised = promises;
    }
}

fn waits_for_smaller_replica(view: &ClusterView<'_>, node: NodeId, app: AppId) -> bool {
    let unplaced = view.state.apps.get(&app).and_then(|status| status.unplaced.as_ref());
    let Some((declared, unplaced)) = view.model.apps.get(&app).zip(unplaced) else {
        return awaits_wake(view, node, app);
    };
    let size = placed_spec(view, app, declared.revision_to_start(unplaced.trial)).resources;
    retiring_on(view, node).any(|one| !size.fits(&one.resources) && !leaves_room_to_own_app(view, one))
}

fn retiring_on<'a>(view: &'a ClusterView<'_>, node: NodeId) -> impl Iterator<Item = &'a Replica> {
    view.replicas_of_node(node).filter(|one| one.retirement.is_some())
}
