//! Lets the reservations of replicas without `resources.memory` follow their use.
//!
//! A reservation grows only into capacity that is free, and shrinks where its node is short. A measurement therefore
//! never overfills a node, evicts nothing, and takes nothing that is booked.

use bellows_types::{Bytes, NodeId};

use crate::capacity::ledger::{is_leaving, unbooked};
use crate::context::{ClusterView, LeaderContext};
use crate::placement::measured::{follows_peak, peak_reservation, with_margin};
use crate::state::replica::{Replica, ReplicaSlot};

/// The memory of one replica whose reservation follows its use.
struct MeasuredReservation {
    slot: ReplicaSlot,
    declared: Bytes,
    reserved: Bytes,
    wanted: Bytes,
}

/// Leaves out replicas that end, because bookings count on their size.
fn measured_on(view: &ClusterView<'_>, node: NodeId) -> Vec<MeasuredReservation> {
    let measure = |slot: &ReplicaSlot| {
        let replica: &Replica = view.state.replicas.at(*slot);
        let declared =
            view.model.apps.get(&replica.app).filter(|_| replica.standby.is_none() && !is_leaving(replica))?;
        let spec = &declared.newest_like(replica.revision).filter(|revision| follows_peak(&revision.spec))?.spec;
        let wanted = peak_reservation(view, declared, spec).max(with_margin(spec, replica.observed.needed_memory));
        Some(MeasuredReservation {
            slot: *slot,
            declared: spec.resources().memory,
            reserved: replica.resources.memory,
            wanted,
        })
    };
    view.state.node(node).into_iter().flat_map(|status| status.replicas.values()).filter_map(measure).collect()
}

fn reserve(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, memory: Bytes) {
    ctx.state.change(slot, |replica| replica.resources.memory = memory);
}

pub fn follow_use(ctx: &mut LeaderContext<'_>, node: NodeId) {
    // Reservations fall first, so that others can grow into that capacity.
    let replicas = measured_on(&ctx.view(), node);
    for one in replicas.iter().filter(|one| one.reserved > one.wanted) {
        reserve(ctx, one.slot, one.wanted);
    }

    // An agent starts replicas by allowance without knowing the margins.
    let Some(status) = ctx.state.node(node) else { return };
    let excess = status.reserved.memory - status.facts.capacity.memory;
    if excess > Bytes(0) {
        return give_up(ctx, node, excess);
    }

    let mut free = None;
    for one in replicas.iter().filter(|one| one.reserved < one.wanted) {
        let free = free.get_or_insert_with(|| unbooked(&ctx.view(), node).memory);
        let growth = (one.wanted - one.reserved).min(*free);
        *free = *free - growth;
        reserve(ctx, one.slot, one.reserved + growth);
    }
}

/// Returns what the replicas of a node reserve beyond what they declare.
pub fn beyond_declared(view: &ClusterView<'_>, node: NodeId) -> Bytes {
    measured_on(view, node).iter().fold(Bytes(0), |sum, one| sum + (one.reserved - one.declared))
}

/// Frees up to this much of [`beyond_declared`]. The reservations grow again when the node has capacity.
pub fn give_up(ctx: &mut LeaderContext<'_>, node: NodeId, mut memory: Bytes) {
    for one in measured_on(&ctx.view(), node) {
        let part = memory.min(one.reserved - one.declared);
        memory = memory - part;
        reserve(ctx, one.slot, one.reserved - part);
    }
}
