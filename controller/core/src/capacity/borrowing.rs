//! Decides which replicas may start on a node whose CPU is reserved.

use bellows_types::{AppId, NodeId, Resources};

use super::ledger::has_booked;
use super::ranks::AppRanks;
use crate::context::ClusterView;
use crate::model::Revision;
use crate::state::bookings::{Booking, BookingPurpose};

/// Returns whether load waits for the app's first replica, or a rollout cannot stop an old replica first.
pub fn may_borrow_cpu(view: &ClusterView<'_>, app: AppId, is_trial: bool) -> bool {
    let released = view.model.app_in_rollout(app, is_trial);
    let Some(status) = view.state.apps.get(&released.map_or(app, |declared| declared.id)) else { return false };
    if let Some(declared) = released {
        // The old replica repays the CPU when it stops.
        let is_repaid = |good: &Revision| declared.current.spec.resources().cpu <= good.spec.resources().cpu;
        return status.counts.staying() <= 1 && declared.fallback().is_some_and(is_repaid);
    }
    let has_load = status.scaling.as_ref().is_some_and(|scaling| scaling.reading.required_by_load() > 0);
    status.counts.staying() == 0 && (has_load || status.requests.held > 0)
}

/// Returns whether a replica for which the app has a booking on the node may start or wake despite what is `lacking`.
pub fn may_start_on_borrowed_cpu(
    view: &ClusterView<'_>,
    app: AppId,
    is_trial: bool,
    node: NodeId,
    lacking: Resources,
) -> bool {
    lacking.memory.0 == 0
        && has_booked(view, app, node)
        && may_borrow_cpu(view, app, is_trial)
        && lends_cpu(view, app, node)
}

/// A borrower would take the CPU that a higher priority has booked, and would be evicted for it at once.
pub fn lends_cpu(view: &ClusterView<'_>, app: AppId, node: NodeId) -> bool {
    let priority = |app| AppRanks::of(view, app).first_priority;
    let is_awaited = |booking: &Booking| {
        booking.size.cpu.0 > 0
            && priority(booking.app) > priority(app)
            && !may_borrow_cpu(view, booking.app, booking.purpose == BookingPurpose::Trial)
    };
    !view.state.bookings.on(node).any(|(_, booking)| is_awaited(booking))
}
