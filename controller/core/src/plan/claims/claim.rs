//! An app's next replica that has neither a node nor a booking that will be met in time.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bellows_types::capacity::{LATE_AFTER, Rank, Share};
use bellows_types::{AppId, Resources, Timestamp};

use super::offers::{Cost, Offer};
use crate::autoscale::callers::{callees_of, callers_of};
use crate::capacity::borrowing::may_start_on_borrowed_cpu;
use crate::capacity::ledger::NodeLedger;
use crate::capacity::ranks::AppRanks;
use crate::context::ClusterView;
use crate::state::app::AppStatus;
use crate::state::bookings::{BookingId, BookingPurpose};

/// A first replica whose booking is late disturbs further working replicas at most this often.
const MAX_DISTURBING_RETRIES: u8 = 2;

/// The greatest is served first. Compared field by field: their order is the policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    pub rank: Rank,
    /// The app has no replica, and no other booking.
    pub is_first: bool,
    /// The longest wait comes first, and then the app that was declared first.
    pub turn: Reverse<(Timestamp, AppId)>,
    pub app: AppId,
    pub is_trial: bool,
    /// Whether working replicas may end for it.
    pub may_disturb: bool,
    /// The booking that it replaces, if that is late or cannot be met.
    pub overdue: Option<OverdueBooking>,
}

impl Claim {
    /// Returns whether the claim's booking would take the place of another one on the same node.
    pub fn replaces(&self, view: &ClusterView<'_>, id: BookingId) -> bool {
        let own = view.state.bookings.get(id).filter(|booking| booking.app == self.app);
        own.is_some_and(|own| own.purpose == BookingPurpose::Volume) || self.overdue.is_some_and(|one| one.id == id)
    }

    /// Returns the callers of a first replica's app, and the callees of a further replica's app.
    pub fn chain(&self, view: &ClusterView<'_>) -> BTreeSet<AppId> {
        if self.is_first { callers_of(view, self.app) } else { callees_of(view, self.app) }
    }

    /// Compares the ranks. Further replicas of a caller are useless without its callee, so they rank below the callee's
    /// first replica while that is not surplus.
    pub fn outranks(&self, offer: &Offer, chain: &BTreeSet<AppId>) -> bool {
        let Cost { rank, is_last, .. } = offer.cost;
        match (chain.contains(&offer.app), self.is_first, is_last) {
            (true, true, false) => rank <= self.rank,
            (true, false, true) => rank == Rank::Surplus && rank < self.rank,
            _ => rank < self.rank,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OverdueBooking {
    pub id: BookingId,
    /// It waits for sources that are slow to leave. Otherwise its sources are not enough, or its node does not suit.
    pub is_late: bool,
    pub retries: u8,
}

/// The replicas of an app that wait for capacity, in the order of their ranks.
pub struct AppClaims {
    app: AppId,
    ranks: AppRanks,
    /// Those that are booked, or for which no capacity was found in this pass.
    served: u32,
    overdue: Vec<OverdueBooking>,
}

impl AppClaims {
    /// Ignores the app's bookings, because they do not keep it from taking capacity that is free now.
    pub fn for_free_capacity(view: &ClusterView<'_>, app: AppId) -> Self {
        Self { app, ranks: AppRanks::of(view, app), served: 0, overdue: Vec::new() }
    }

    pub fn for_bookings(view: &ClusterView<'_>, app: AppId) -> Self {
        let mut claims = Self::for_free_capacity(view, app);
        for (id, booking) in view.state.bookings.of_app(app).filter(|(_, one)| one.purpose != BookingPurpose::Volume) {
            let Share { pledged, missing, .. } = NodeLedger::of(view, id.node).shares[&id];
            let has_sources = pledged != Resources::default();
            let is_trial = booking.purpose == BookingPurpose::Trial;
            let is_short =
                missing != Resources::default() && !may_start_on_borrowed_cpu(view, app, is_trial, id.node, missing);
            // The app has been planned since the booking was made, so it would have started if it could.
            let is_stuck = is_short || (!has_sources && booking.since < view.now);
            let is_late = has_sources && view.now >= booking.since + LATE_AFTER;
            if is_stuck || is_late {
                claims.overdue.push(OverdueBooking { id, is_late, retries: booking.retries });
            } else {
                claims.served += 1;
            }
        }
        // Any of them may be for the first replica.
        claims.overdue.sort_by_key(|overdue| overdue.retries);
        claims
    }

    /// Returns the next claim, without advancing.
    pub fn next(&self, view: &ClusterView<'_>) -> Option<Claim> {
        let status = view.state.apps.get(&self.app)?;
        let unplaced = status.unplaced.as_ref().filter(|unplaced| self.served < unplaced.count)?;
        let staying = status.counts.staying();
        let is_first = !unplaced.trial && staying + self.served == 0;
        let overdue = self.overdue.last().copied();

        let late = overdue.filter(|overdue| overdue.is_late);
        let may_retry = late.is_none_or(|late| is_first && late.retries < MAX_DISTURBING_RETRIES);
        let position = staying + self.served + 1;
        Some(Claim {
            rank: if unplaced.trial { self.ranks.of_trial(status) } else { self.ranks.at(position) },
            is_first,
            turn: Reverse((unplaced.since, self.app)),
            app: self.app,
            is_trial: unplaced.trial,
            may_disturb: may_retry && !(staying >= view.wanted(self.app) && is_drained_by_pool(view, status)),
            overdue,
        })
    }

    /// Returns whether no claim so far has a booking that is on time.
    pub fn is_unserved(&self) -> bool {
        self.served == 0
    }

    pub fn advance(&mut self) {
        self.served += 1;
        self.overdue.pop();
    }

    /// Advances past the claims that rank at least this high, and returns their number.
    pub fn count_down_to(&mut self, view: &ClusterView<'_>, rank: Rank) -> u32 {
        let before = self.served;
        while self.next(view).is_some_and(|claim| claim.rank >= rank) {
            self.advance();
        }
        self.served - before
    }
}

/// A pool cancels its own drain when capacity is short.
fn is_drained_by_pool(view: &ClusterView<'_>, status: &AppStatus) -> bool {
    status.leaving_per_node.keys().any(|node| view.model.is_drained_by_pool(*node))
}
