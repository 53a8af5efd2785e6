//! Capacity that is booked for replicas which have not started yet. `capacity::ledger` computes what each one holds.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::{AppId, NodeId, ReplicaId, Resources, Timestamp};
use serde::Serialize;

use super::cluster::ClusterState;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct BookingId {
    pub node: NodeId,
    /// The lowest gets its capacity first. It is the booking's own number, or the place of one that it has displaced.
    place: u64,
    /// Older bookings have lower numbers.
    number: u64,
}

#[derive(Clone, Debug, Serialize)]
pub struct Booking {
    pub app: AppId,
    pub purpose: BookingPurpose,
    pub size: Resources,
    /// The leaving replicas whose capacity goes to this booking. Those that have ended stay listed.
    pub sources: Vec<ReplicaId>,
    pub since: Timestamp,
    /// How many bookings for the same replica were late before this one.
    pub retries: u8,
    /// Until then it stays, even if the app does not seem to need it or it cannot be met.
    pub kept_until: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum BookingPurpose {
    /// One replica that is to serve.
    Replica,
    /// The test replica of a new revision.
    Trial,
    /// What an app with a volume needs beyond its replicas for a rollout, a rollback, a move or a restore.
    Volume,
}

impl Booking {
    /// Returns a booking of capacity that is free already.
    pub fn new(app: AppId, purpose: BookingPurpose, size: Resources, now: Timestamp) -> Self {
        Self { app, purpose, size, sources: Vec::new(), since: now, retries: 0, kept_until: now }
    }
}

/// Changes go through `ClusterState::book` and `ClusterState::cancel_booking`, which keep the nodes' sums up to date.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Bookings {
    #[serde(serialize_with = "crate::pairs::serialize")]
    all: BTreeMap<BookingId, Booking>,
    /// No set is empty.
    by_app: BTreeMap<AppId, BTreeSet<BookingId>>,
    last_number: u64,
    /// Nodes whose agents may need a new list at the end of this step.
    pub changed: BTreeSet<NodeId>,
}

impl Bookings {
    fn insert(&mut self, node: NodeId, place: Option<u64>, booking: Booking) {
        self.last_number += 1;
        let id = BookingId { node, place: place.unwrap_or(self.last_number), number: self.last_number };
        self.by_app.entry(booking.app).or_default().insert(id);
        self.all.insert(id, booking);
        self.changed.insert(node);
    }

    fn remove(&mut self, id: BookingId) -> Option<Booking> {
        let booking = self.all.remove(&id)?;
        let of_app = self.by_app.entry(booking.app).or_default();
        of_app.remove(&id);
        if of_app.is_empty() {
            self.by_app.remove(&booking.app);
        }
        self.changed.insert(id.node);
        Some(booking)
    }

    pub fn get(&self, id: BookingId) -> Option<&Booking> {
        self.all.get(&id)
    }

    /// Only the times may be changed.
    pub fn get_mut(&mut self, id: BookingId) -> Option<&mut Booking> {
        self.all.get_mut(&id)
    }

    pub fn iter(&self) -> impl Iterator<Item = (BookingId, &Booking)> {
        self.all.iter().map(|(id, booking)| (*id, booking))
    }

    /// Returns a node's bookings, in the order in which they get capacity.
    pub fn on(&self, node: NodeId) -> impl Iterator<Item = (BookingId, &Booking)> {
        let ids = BookingId { node, place: 0, number: 0 }..=BookingId { node, place: u64::MAX, number: u64::MAX };
        self.all.range(ids).map(|(id, booking)| (*id, booking))
    }

    pub fn of_app(&self, app: AppId) -> impl Iterator<Item = (BookingId, &Booking)> {
        self.by_app.get(&app).into_iter().flatten().filter_map(|id| Some((*id, self.all.get(id)?)))
    }

    pub fn has_app(&self, app: AppId) -> bool {
        self.by_app.contains_key(&app)
    }

    /// Returns how many replicas for service an app has booked.
    pub fn replicas_of(&self, app: AppId) -> u32 {
        self.of_app(app).map(|(_, booking)| u32::from(booking.purpose == BookingPurpose::Replica)).sum()
    }

    /// Returns the bookings that get the capacity of a replica.
    pub fn waiting_for(&self, node: NodeId, replica: ReplicaId) -> impl Iterator<Item = &Booking> {
        self.on(node).map(|(_, booking)| booking).filter(move |booking| booking.sources.contains(&replica))
    }
}

impl ClusterState {
    pub fn book(&mut self, node: NodeId, booking: Booking) {
        self.book_in_place_of(node, None, booking);
    }

    /// At the end of the list, a booking would lose the capacity of `displaced` to an older one that lacks some.
    pub fn book_in_place_of(&mut self, node: NodeId, displaced: Option<BookingId>, booking: Booking) {
        let Some(status) = self.node_mut(node) else { return };
        status.booked += booking.size;
        self.bookings.insert(node, displaced.map(|id| id.place), booking);
        self.node_load_changed(node);
    }

    pub fn cancel_booking(&mut self, id: BookingId) -> Option<Booking> {
        let booking = self.bookings.remove(id)?;
        if let Some(status) = self.node_mut(id.node) {
            status.booked = status.booked - booking.size;
        }
        self.node_load_changed(id.node);
        self.room_freed = true;
        // The apps of its sources may want them back.
        self.to_plan.extend(booking.sources.iter().filter_map(|source| Some(self.replicas.get(*source)?.app)));
        Some(booking)
    }

    /// Call it when a node is lost or removed.
    pub fn cancel_bookings_on(&mut self, node: NodeId) {
        let ids: Vec<BookingId> = self.bookings.on(node).map(|(id, _)| id).collect();
        ids.into_iter().for_each(|id| drop(self.cancel_booking(id)));
    }

    /// Plans the apps that have booked capacity on the node, and then the other ones that wait.
    pub(super) fn capacity_freed(&mut self, node: NodeId) {
        self.room_freed = true;
        self.to_plan.extend(self.bookings.on(node).map(|(_, booking)| booking.app));
    }
}
