//! Keeps an app's bookings in line with what it needs. `claims` makes the bookings for which other replicas must end.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bellows_types::capacity::{AppBooking, LATE_AFTER};
use bellows_types::report::StandbyState;
use bellows_types::{AppId, NodeId, Resources, Timestamp};

use crate::capacity::ledger::{NodeLedger, has_booked, is_leaving, is_pledged};
use crate::capacity::ranks::{AppRanks, waiting_wakes};
use crate::context::{ClusterView, LeaderContext};
use crate::model::App;
use crate::model::operations::Operation;
use crate::placement::filters::out_of_service;
use crate::placement::measured::{memory_by_peak, placed_resources};
use crate::placement::succession::room_of_predecessor;
use crate::state::bookings::{Booking, BookingId, BookingPurpose};
use crate::state::rejections::Filter;
use crate::state::replica::{Replica, RetirementCause};

/// Returns whether a replica ends for a rollout or because it has failed, and no booking gets its capacity yet.
pub fn is_to_be_replaced(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let is_replaced = match replica.retirement.as_ref().map(|retirement| retirement.cause) {
        None => !replica.standby_state().is_some_and(StandbyState::is_wakeable),
        Some(cause) => matches!(cause, RetirementCause::Outdated | RetirementCause::Discarded),
    };
    is_replaced
        && !replica.is_retiring_for_room()
        && view.state.bookings.waiting_for(replica.node, replica.id).next().is_none()
}

/// Books the capacity of a replica that has just ended for its replacement, which may have to wait for a back-off.
/// A `before_release` run returns its capacity to its app.
pub fn keep_for_replacement(ctx: &mut LeaderContext<'_>, app: AppId, node: NodeId, size: Resources) {
    let app = ctx.model.app_waiting_for_run(app).map_or(app, |released| released.id);
    if lacking(&ctx.view(), app) > 0 {
        ctx.state.book(node, Booking::new(app, BookingPurpose::Replica, size, ctx.now));
        ctx.state.to_plan.insert(app);
    }
}

/// Books what rebalancing frees for an app on the node of its volumes, until after the next round of moves.
pub fn keep_while_freed(ctx: &mut LeaderContext<'_>, app: AppId) {
    let view = ctx.view();
    let Some(serving) = view.model.apps.get(&app).map(App::serving) else { return };
    let Some(home) = view.model.volume_node(&serving.spec) else { return };
    let size = placed_resources(&view, app, serving) - room_of_predecessor(&view, app);
    if ctx.state.bookings.replicas_of(app) == 0 {
        ctx.state.book(home, Booking::new(app, BookingPurpose::Replica, size, ctx.now));
    }
    let until = ctx.now + ctx.limits.rebalance_every + LATE_AFTER;
    keep_until(ctx, app, home, until);
    ctx.plan_at(app, until);
}

/// Sets the time until which an app's bookings on a node stay, whether or not it seems to need them.
pub fn keep_until(ctx: &mut LeaderContext<'_>, app: AppId, node: NodeId, until: Timestamp) {
    let ids: Vec<BookingId> = ctx.state.bookings.of_app(app).map(|(id, _)| id).filter(|id| id.node == node).collect();
    ids.into_iter().for_each(|id| ctx.state.bookings.get_mut(id).into_iter().for_each(|one| one.kept_until = until));
}

/// Takes over the bookings that an agent has stored. They stay until this leader can know the demand for them.
pub fn adopt(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let Some(status) = ctx.state.node_mut(node) else { return };
    let reported = std::mem::take(&mut status.facts.bookings);
    status.session.iter_mut().for_each(|session| session.bookings.clone_from(&reported));
    ctx.state.bookings.changed.insert(node);
    for AppBooking { app, total, sources } in reported {
        let view = ctx.view();
        let Some(declared) = view.model.apps.get(&app) else { continue };
        // This leader's own bookings are newer than the agent's copy.
        if has_booked(&view, app, node) {
            continue;
        }
        let own = view.replicas_of_node(node).filter(|replica| replica.app == app && !sources.contains(&replica.id));
        let capacity = view.state.node(node).map(|status| status.facts.capacity).unwrap_or_default();
        let mut rest = own.fold(total, |rest, replica| rest - replica.resources).min(capacity);
        let (size, kept_until) = (placed_resources(&view, app, declared.serving()), ctx.now + LATE_AFTER);
        while rest != Resources::default() {
            let part = if rest.memory > size.memory && size.memory.0 > 0 { size.min(rest) } else { rest };
            rest = rest - part;
            let booking = Booking::new(app, BookingPurpose::Replica, part, ctx.now);
            ctx.state.book(node, Booking { sources: sources.clone(), kept_until, ..booking });
            ctx.plan_at(app, kept_until);
        }
    }
}

/// Cancels the bookings that an app does not need any more, and books what it needs beside its volumes.
pub fn update(ctx: &mut LeaderContext<'_>, app: AppId) {
    for id in unneeded(&ctx.view(), app) {
        ctx.state.cancel_booking(id);
    }
    update_beside_volumes(ctx, app);

    // The totals that agents get include the app's replicas.
    let nodes: Vec<NodeId> = ctx.state.bookings.of_app(app).map(|(id, _)| id.node).collect();
    ctx.state.bookings.changed.extend(nodes);
}

/// Returns how many replicas the app needs beyond those that it has.
fn lacking(view: &ClusterView<'_>, app: AppId) -> u32 {
    let (Some(declared), Some(status)) = (view.model.apps.get(&app), view.state.apps.get(&app)) else { return 0 };
    if declared.run.is_some() {
        return 0;
    }
    let staying = if declared.stops_first() { status.counts.current } else { status.counts.staying() };
    (AppRanks::of(view, app).required.min(view.wanted(app)) + waiting_wakes(view, status)).saturating_sub(staying)
}

fn unneeded(view: &ClusterView<'_>, app: AppId) -> Vec<BookingId> {
    let Some(declared) = view.model.apps.get(&app) else {
        return view.state.bookings.of_app(app).map(|(id, _)| id).collect();
    };
    let unplaced = view.state.apps.get(&app).and_then(|status| status.unplaced.as_ref());
    let waits_for_trial = unplaced.is_some_and(|unplaced| unplaced.trial);
    let mut needed = lacking(view, app).max(unplaced.map_or(0, |unplaced| unplaced.count));

    // Those that wait for nothing are kept first, and then the oldest. Those that cannot be met come last.
    let mut bookings: Vec<_> = view.state.bookings.of_app(app).collect();
    let waits = |booking: &Booking| booking.sources.iter().any(|id| view.state.replicas.get(*id).is_some());
    if bookings.len() > needed as usize {
        let is_unmet = |id: &BookingId| NodeLedger::of(view, id.node).shares[id].missing != Resources::default();
        bookings
            .sort_by_cached_key(|(id, one)| (is_unmet(id), Reverse(one.kept_until > view.now), waits(one), one.since));
    }
    bookings.retain(|(id, booking)| {
        let spec = &declared.revision_to_start(waits_for_trial).spec;
        let is_usable = matches!(out_of_service(view, id.node, spec), None | Some(Filter::NotUp | Filter::DiskFull));
        let is_needed = match booking.purpose {
            BookingPurpose::Volume => return false,
            BookingPurpose::Trial => waits_for_trial && is_usable && needed > 0,
            BookingPurpose::Replica => is_usable && needed > 0,
        };
        needed -= u32::from(is_needed);
        !is_needed && booking.kept_until <= view.now
    });
    bookings.into_iter().map(|(id, _)| id).collect()
}

/// An app with a volume can start on no other node. So it keeps its capacity while it is stopped for a rollout or a
/// transfer, and that of its larger revision until the rollout has worked.
pub fn update_beside_volumes(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(declared) = ctx.model.apps.get(&app).filter(|declared| declared.run.is_none()) else { return };
    let is_beside_volume = |(_, booking): &(BookingId, &Booking)| booking.purpose == BookingPurpose::Volume;
    let earlier: Vec<_> = ctx.state.bookings.of_app(app).filter(is_beside_volume).collect();
    let ids: Vec<BookingId> = earlier.iter().map(|(id, _)| *id).collect();
    let needed = needed_beside_volumes(&ctx.view(), declared, &ids);
    let before = earlier.iter().map(|(id, booking)| (id.node, booking.size, &booking.sources));
    if !before.eq(needed.iter().map(|(node, booking)| (*node, booking.size, &booking.sources))) {
        ids.into_iter().for_each(|id| drop(ctx.state.cancel_booking(id)));
        needed.into_iter().for_each(|(node, booking)| ctx.state.book(node, booking));
    }
}

/// Returns what the app must book in place of `earlier`, in the order of the nodes.
fn needed_beside_volumes(view: &ClusterView<'_>, declared: &App, earlier: &[BookingId]) -> Vec<(NodeId, Booking)> {
    let app = declared.id;
    let Some(home) = view.model.volume_node(&declared.serving().spec) else { return Vec::new() };
    let mut needed = Vec::new();
    if let Some(target) = transfer_target(view, declared) {
        // It starts on its present node again if the move fails.
        let total = size_with_rollback(declared).times(declared.wanted);
        let nodes = BTreeSet::from([home, target]);
        needed.extend(nodes.into_iter().map(|node| (node, rest_of(view, app, node, total, earlier))));
    } else if !earlier.is_empty() || is_stopping_first(view, declared) {
        // A revision that does not fit would block other apps for nothing.
        let ledger = NodeLedger::without(view, home, |id| earlier.contains(&id)).rest;
        let fits = |one: &Booking| ledger.clone().book(one.size, &one.sources).missing == Resources::default();
        let fallback = declared.fallback().map(|good| good.spec.resources()).unwrap_or_default();
        let measured =
            size_with_rollback(declared).with_memory_of_at_least(memory_by_peak(view, app, &declared.current));
        let sizes = [measured, size_with_rollback(declared), declared.current.spec.resources(), fallback];
        let mut bookings =
            sizes.into_iter().map(|size| rest_of(view, app, home, size.times(view.needed(app)), earlier));
        needed.extend(bookings.find(fits).map(|booking| (home, booking)));
    }
    needed.retain(|(node, booking)| booking.size != Resources::default() && !view.is_gone(*node));
    needed
}

/// Returns the booking that gives an app `total` on a node, together with its other bookings and the replicas that
/// stay.
fn rest_of(view: &ClusterView<'_>, app: AppId, node: NodeId, total: Resources, earlier: &[BookingId]) -> Booking {
    let others = view.state.bookings.on(node).filter(|(id, booking)| booking.app == app && !earlier.contains(id));
    let size = others.fold(total, |rest, (_, booking)| rest - booking.size);
    let mut booking = Booking::new(app, BookingPurpose::Volume, size, view.now);
    for replica in view.replicas_of_node(node).filter(|replica| replica.app == app && !is_pledged(view, replica)) {
        match is_leaving(replica) {
            true => booking.sources.push(replica.id),
            false => booking.size = booking.size - replica.resources,
        }
    }
    booking
}

fn is_stopping_first(view: &ClusterView<'_>, declared: &App) -> bool {
    let has_old_replica = view.state.apps.get(&declared.id).is_some_and(|status| status.counts.leaving() > 0);
    declared.stops_first() && (has_old_replica || declared.fallback().is_some())
}

/// Returns the size of a replica, or that of the last good revision if it is larger, because a rollback may follow.
pub fn size_with_rollback(declared: &App) -> Resources {
    declared.current.spec.resources().max(declared.fallback().map(|good| good.spec.resources()).unwrap_or_default())
}

/// Returns the node that gets the app's volumes, while they are being moved or restored.
fn transfer_target(view: &ClusterView<'_>, declared: &App) -> Option<NodeId> {
    let mut transfers = view.model.operations.values().filter_map(Operation::transfer);
    let found = transfers.find(|transfer| declared.volume_keys().any(|key| transfer.volumes.contains_key(&key)));
    found.map(|transfer| transfer.to)
}
