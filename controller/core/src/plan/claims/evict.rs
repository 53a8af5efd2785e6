//! Books capacity for a claim, and retires the replicas that hold it.

use bellows_types::reason::{ROOM, Reason};
use bellows_types::{AppId, ReplicaId};

use super::claim::{Claim, OverdueBooking};
use super::offers::{Harm, Holder, Offer};
use super::search::Choice;
use crate::autoscale::callers::callees_of;
use crate::autoscale::evaluate::lower_wanted_to_running;
use crate::capacity::ledger::is_leaving;
use crate::context::{ClusterView, LeaderContext};
use crate::plan::retire::{retire, stop_now};
use crate::plan::workers::{may_cut, uncut_deadline};
use crate::plan::{failures, trial};
use crate::state::bookings::{Booking, BookingId, BookingPurpose};
use crate::state::replica::{Replica, ReplicaRole, ReplicaSlot, RetirementCause};

pub fn book(ctx: &mut LeaderContext<'_>, claim: Claim, choice: Choice) {
    let mut sources: Vec<ReplicaId> = Vec::new();
    let mut displaced: Vec<BookingId> = Vec::new();
    for offer in &choice.taken {
        match offer.holder {
            Holder::Leaving(id) => sources.push(id),
            Holder::Booking(id) => {
                displaced.push(id);
                sources.extend(ctx.state.cancel_booking(id).into_iter().flat_map(|one| one.sources));
            }
            Holder::Replica(slot) => {
                sources.push(ctx.state.replicas.at(slot).id);
                evict(ctx, claim, offer, slot);
            }
        }
        ctx.state.to_plan.insert(offer.app);
    }

    // A late booking keeps its slow sources beside the new ones, so that the replica starts when enough of either have
    // left.
    let mut size = choice.size;
    let late = claim.overdue.filter(|overdue| overdue.is_late && overdue.id.node == choice.node);
    for source in late.and_then(|late| ctx.state.bookings.get(late.id)).into_iter().flat_map(|late| &late.sources) {
        let is_only_its_own = ctx.state.bookings.waiting_for(choice.node, *source).count() == 1;
        let slow = ctx.state.replicas.get(*source).filter(|one| is_leaving(one) && !sources.contains(source));
        if let Some(slow) = slow.filter(|_| is_only_its_own) {
            size += slow.resources;
            sources.push(*source);
        }
    }

    let own = ctx.state.bookings.on(choice.node).map(|(id, _)| id).filter(|id| claim.replaces(&ctx.view(), *id));
    let replaced: Vec<BookingId> = own.chain(claim.overdue.map(|overdue| overdue.id)).collect();
    replaced.into_iter().for_each(|id| drop(ctx.state.cancel_booking(id)));

    let purpose = if claim.is_trial { BookingPurpose::Trial } else { BookingPurpose::Replica };
    let retries = claim.overdue.map_or(0, |overdue| overdue.retries.saturating_add(overdue.is_late.into()));
    let booking = Booking { sources, retries, ..Booking::new(claim.app, purpose, size, ctx.now) };
    ctx.state.book_in_place_of(choice.node, displaced.into_iter().min(), booking);
    ctx.state.hold_requests_longer(claim.app);
    ctx.state.to_plan.insert(claim.app);
}

fn evict(ctx: &mut LeaderContext<'_>, claim: Claim, offer: &Offer, slot: ReplicaSlot) {
    let (view, replica) = (ctx.view(), ctx.state.replicas.at(slot));
    let (node, role, is_standby) = (replica.node, replica.role, replica.is_standby());
    let claimant = name_for(&view, claim.app, offer.app);
    let is_failed_trial = role == ReplicaRole::Trial && offer.cost.harm == Harm::Unused;
    let own_rank = match offer.cost.rank {
        _ if is_standby => "is in standby".to_owned(),
        _ if is_failed_trial => "has not passed its test".to_owned(),
        rank if rank == claim.rank => "is a further replica of an app that calls it".to_owned(),
        rank => format!("ranks as {rank}"),
    };
    let text =
        format!("{claimant} needs its capacity for a replica that ranks as {}, and this one {own_rank}", claim.rank);

    // Without the right to cut its work, the replica is retired as in a scale-down.
    let is_working = offer.cost.harm == Harm::Working;
    let (cause, deadline) = match is_working && may_cut(&view, claim.app, offer.app) {
        _ if !role.gets_requests() => (RetirementCause::Outdated, None),
        true => (RetirementCause::Preempted, None),
        false => (RetirementCause::Surplus, is_working.then(|| uncut_deadline(&view, replica))),
    };
    trial::accept_first_revision(ctx, offer.app, slot);
    retire(ctx, slot, cause, Reason::new(ROOM, text), deadline);

    if let Some(status) = ctx.state.apps.get_mut(&offer.app).filter(|_| role == ReplicaRole::Trial) {
        status.trial.replaces_one = false;
    }
    if is_failed_trial {
        // The next test replica waits for a back-off, as after a crash.
        failures::note_crash(ctx, offer.app, node, role);
    } else if (offer.cost.rank.is_unused() || !is_working) && !is_standby {
        lower_wanted_to_running(ctx, offer.app, &format!("{claimant} needs the capacity of an unused replica"));
    }
}

/// Returns how the tenant of `reader` may know an app.
fn name_for(view: &ClusterView<'_>, app: AppId, reader: AppId) -> String {
    let spec = |app: AppId| view.model.apps.get(&app).map(|declared| &declared.current.spec);
    match spec(app).zip(spec(reader)) {
        Some((named, own)) if named.tenant == own.tenant => format!("app {}", named.name),
        _ => "another app".to_owned(),
    }
}

/// Returns the sources of a late booking whose requests probably wait for the booking's app.
pub fn stalled_callers(view: &ClusterView<'_>, overdue: OverdueBooking) -> Vec<ReplicaSlot> {
    let Some(booking) = view.state.bookings.get(overdue.id).filter(|_| overdue.is_late) else { return Vec::new() };
    let Some(callee) = view.state.apps.get(&booking.app) else { return Vec::new() };
    if callee.counts.staying() > 0 || callee.requests.held + callee.requests.unanswered() == 0 {
        return Vec::new();
    }

    // A retiring replica gets no new requests, so its open ones are older than its retirement.
    let is_stalled = |replica: &Replica| {
        let caller = view.state.apps.get(&replica.app).zip(replica.retirement.as_ref());
        caller.is_some_and(|(status, retirement)| status.requests.is_unusually_long(view.now, retirement.since))
    };
    let is_cut = |slot: &ReplicaSlot| {
        let replica = view.state.replicas.at(*slot);
        !replica.is_stopping()
            && !replica.observed.busy_mark
            && is_stalled(replica)
            && callees_of(view, replica.app).contains(&booking.app)
    };
    booking.sources.iter().filter_map(|id| view.state.replicas.find(*id)).filter(is_cut).collect()
}

/// Stops stalled callers, and lets the booking wait for them anew.
pub fn cut(ctx: &mut LeaderContext<'_>, id: BookingId, stalled: Vec<ReplicaSlot>) {
    stalled.into_iter().for_each(|slot| stop_now(ctx, slot));
    if let Some(booking) = ctx.state.bookings.get_mut(id) {
        booking.since = ctx.now;
    }
}
