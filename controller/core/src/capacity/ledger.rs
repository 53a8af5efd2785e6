//! Builds the ledger of a node from its replicas and bookings.
//!
//! `NodeStatus::free` counts a booking and its sources twice. That is enough for a start that fits, and costs nothing.

use std::collections::BTreeMap;

use bellows_types::capacity::{AppBooking, Ledger, Share};
use bellows_types::report::StandbyState;
use bellows_types::{AppId, NodeId, Resources};

use crate::context::ClusterView;
use crate::state::bookings::BookingId;
use crate::state::replica::Replica;

pub struct NodeLedger {
    /// What the bookings leave.
    pub rest: Ledger,
    pub shares: BTreeMap<BookingId, Share>,
}

impl NodeLedger {
    pub fn of(view: &ClusterView<'_>, node: NodeId) -> Self {
        Self::without(view, node, |_| false)
    }

    /// Returns the ledger as it will be when some bookings are cancelled.
    pub fn without(view: &ClusterView<'_>, node: NodeId, is_cancelled: impl Fn(BookingId) -> bool) -> Self {
        let status = view.state.node(node);
        let (capacity, used) = status.map(|status| (status.facts.capacity, status.reserved)).unwrap_or_default();
        let leaving = view.replicas_of_node(node).filter(|replica| is_leaving(replica));
        let mut rest = Ledger::new(capacity, used, leaving.map(|replica| (replica.id, replica.resources)).collect());
        let bookings = view.state.bookings.on(node).filter(|(id, _)| !is_cancelled(*id));
        let shares = bookings.map(|(id, booking)| (id, rest.book(booking.size, &booking.sources))).collect();
        Self { rest, shares }
    }
}

/// Returns whether a replica frees its capacity without a further decision.
pub fn is_leaving(replica: &Replica) -> bool {
    replica.retirement.is_some() || replica.is_stopping() || replica.standby_state() == Some(StandbyState::SwappingOut)
}

/// Returns whether a booking of another app gets the replica's capacity. Its own app cannot take it back then.
pub fn is_pledged(view: &ClusterView<'_>, replica: &Replica) -> bool {
    view.state.bookings.waiting_for(replica.node, replica.id).any(|booking| booking.app != replica.app)
}

/// Returns the capacity of a node that no replica uses and no booking holds.
pub fn unbooked(view: &ClusterView<'_>, node: NodeId) -> Resources {
    match view.state.bookings.on(node).next() {
        Some(_) => NodeLedger::of(view, node).rest.free(),
        None => view.free_on(node),
    }
}

/// Returns what an app can use on a node at once: the capacity that is free, and what its own bookings hold.
pub fn available_to(view: &ClusterView<'_>, node: NodeId, app: AppId) -> Resources {
    if view.state.bookings.on(node).next().is_none() {
        return view.free_on(node);
    }
    let ledger = NodeLedger::of(view, node);
    let own = view.state.bookings.on(node).filter(|(_, booking)| booking.app == app);
    own.fold(ledger.rest.free(), |sum, (id, _)| sum + ledger.shares[&id].held)
}

/// Returns what an app's replicas reserve on a node, except those whose capacity goes to another app.
pub fn reserved_by(view: &ClusterView<'_>, app: AppId, node: NodeId) -> Resources {
    let replicas = view.replicas_of_node(node).filter(|replica| replica.app == app && !is_pledged(view, replica));
    replicas.fold(Resources::default(), |sum, replica| sum + replica.resources)
}

pub fn has_booked(view: &ClusterView<'_>, app: AppId, node: NodeId) -> bool {
    view.state.bookings.on(node).any(|(_, booking)| booking.app == app)
}

/// Returns what a node's agent must know, because it wakes replicas and uses allowances without asking.
pub fn list_for_agent(view: &ClusterView<'_>, node: NodeId) -> Vec<AppBooking> {
    let mut list: Vec<AppBooking> = Vec::new();
    for (_, booking) in view.state.bookings.on(node) {
        let app = booking.app;
        let index = list.iter().position(|entry| entry.app == app).unwrap_or_else(|| {
            let is_source = |replica: &Replica| view.state.bookings.waiting_for(node, replica.id).next().is_some();
            let own = view.replicas_of_node(node).filter(|replica| replica.app == app && !is_source(replica));
            let total = own.fold(Resources::default(), |sum, replica| sum + replica.resources);
            list.push(AppBooking { app, total, sources: Vec::new() });
            list.len() - 1
        });
        list[index].total += booking.size;
        list[index].sources.extend(&booking.sources);
    }
    list
}
