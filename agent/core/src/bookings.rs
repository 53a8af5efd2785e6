//! Capacity that wakes and allowances must leave to other apps: what the leader has booked, and what it may book yet.
//!
//! The leader's last list holds until the next one, also without a leader and after a restart of the agent.

use std::collections::BTreeMap;

use bellows_types::capacity::{AppBooking, Ledger};
use bellows_types::reason::{ROOM, SCALE_DOWN};

use crate::core::AgentCore;
use crate::ids::{AppId, ReplicaId};
use crate::journal::Record;
use crate::replica::{ManagedReplica, Phase};
use crate::units::Resources;

impl AgentCore {
    pub(crate) fn replace_bookings(&mut self, bookings: Vec<AppBooking>) {
        if bookings != self.bookings {
            self.persist(Record::Bookings(bookings.clone()));
            self.bookings = bookings;
        }
    }

    /// Returns whether the leader has booked the capacity of a replica for another one.
    pub(crate) fn is_pledged(&self, id: ReplicaId) -> bool {
        self.bookings.iter().any(|booking| booking.sources.contains(&id))
    }

    /// Returns the node's ledger as `app` sees it: with the bookings of all other apps.
    pub(crate) fn ledger_for(&self, app: AppId, capacity: Resources, used: Resources) -> Ledger {
        let live = self.replicas.values().filter(|replica| replica.is_live());
        let leaving =
            live.map(|one| (one.id, if self.is_pledged(one.id) { one.occupied() } else { one.being_freed() }));
        let leaving: BTreeMap<_, _> = leaving.filter(|(_, amount)| *amount != Resources::default()).collect();
        let ended = self.replicas.values().filter(|replica| replica.app != app && self.awaits_replacement(replica));
        let used = ended.fold(used, |sum, replica| sum + replica.spec.resources);

        let mut ledger = Ledger::new(capacity, used, leaving);
        for booking in self.bookings.iter().filter(|booking| booking.app != app) {
            let is_own = |one: &ManagedReplica| one.app == booking.app && !self.is_pledged(one.id);
            let own = self.sum(|one| if is_own(one) { one.occupied() } else { Resources::default() });
            ledger.book(booking.total - own, &booking.sources);
        }
        ledger
    }

    /// Returns what a replica of `app` lacks beside `used` and the bookings of other apps.
    pub(crate) fn shortage_for(&self, app: AppId, used: Resources, needed: Resources) -> Resources {
        let shortage = |capacity| self.ledger_for(app, capacity, used).shortage(needed);
        self.config.capacity.map(shortage).unwrap_or_default()
    }

    /// An ended replica keeps its capacity until the leader has acknowledged its end. By then it has booked that
    /// capacity for the replacement, or has ordered one. Without a leader, only one that can start nowhere else keeps
    /// it.
    fn awaits_replacement(&self, replica: &ManagedReplica) -> bool {
        let Phase::Ended(end) = &replica.observed.phase else { return false };
        (self.session.is_some() || replica.spec.has_volumes)
            && !replica.is_standby()
            && ![ROOM, SCALE_DOWN].contains(&end.reason.code.as_str())
            && !self.is_pledged(replica.id)
    }

    /// Returns what waiting wakes claim, if capacity is kept for `app`. They do not get that, so they must not keep its
    /// start out.
    pub(crate) fn claims_that_yield_to(&self, app: AppId) -> Resources {
        let is_kept = || {
            self.bookings.iter().any(|booking| booking.app == app)
                || self.replicas.values().any(|replica| replica.app == app && self.awaits_replacement(replica))
        };
        let claim = |one: &ManagedReplica| {
            if one.app != app && one.waits_for_room() { one.claimed() - one.occupied() } else { Resources::default() }
        };
        if !self.pending_wakes.is_empty() && is_kept() { self.sum(claim) } else { Resources::default() }
    }
}
