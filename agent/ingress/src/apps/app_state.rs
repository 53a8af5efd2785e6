//! What an app's lock protects: its load balancer, the addresses of its replicas, and the tasks that wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bellows_agent_core::traffic::{AppBalancer, BackendUpdate, Dequeued, Owner, RequestDecision, Ticket, Unavailable};
use bellows_agent_core::{ReplicaId, Timestamp};
use tokio::sync::oneshot;

use super::backend_address::{BackendAddress, CountedIn};
use super::permit::Forwarded;
use crate::handover::Handover;

#[derive(Default)]
pub(crate) struct AppState {
    pub(crate) balancer: AppBalancer,
    pub(crate) held: BTreeMap<Ticket, oneshot::Sender<Result<Forwarded, Unavailable>>>,
    pub(crate) addresses: BTreeMap<ReplicaId, BackendAddress>,
    /// Other ingresses that wait for capacity in replicas of this node. Dropping a sender notifies its receiver.
    pub(crate) capacity_waiters: BTreeMap<ReplicaId, Vec<oneshot::Sender<()>>>,
    /// Requests that wait for the wake of replicas of this node. They are notified the same way.
    pub(crate) wake_waiters: BTreeMap<ReplicaId, Vec<oneshot::Sender<()>>>,
    /// Replicas of this node whose current attempt has not answered a request.
    pub(crate) unanswered: BTreeSet<ReplicaId>,
    pub(crate) removed: bool,
    pub(crate) handover: Option<Arc<Handover>>,
}

impl AppState {
    pub(crate) fn is_current_attempt(&self, replica: ReplicaId, attempt: u32) -> bool {
        matches!(self.addresses.get(&replica), Some(BackendAddress::Local { attempt: current, .. }) if *current == attempt)
    }

    pub(crate) fn address(&self, replica: ReplicaId) -> Option<BackendAddress> {
        let Some(address) = self.addresses.get(&replica) else {
            // Only the balancer knows the replicas of the fallback route.
            let Owner::Remote(owner) = &self.balancer.backend(replica)?.owner else { return None };
            return Some(BackendAddress::Remote { replica, owner: owner.as_str().into() });
        };
        match (address, &self.handover) {
            (BackendAddress::Local { .. }, Some(handover)) => {
                Some(BackendAddress::Remote { replica, owner: handover.successor() })
            }
            (address, _) => Some(address.clone()),
        }
    }

    /// Notes that a request no longer counts in a replica, after the balancer was told.
    pub(crate) fn end_request_at(&self, at: &BackendAddress) {
        self.end_request(at.counted_in());
    }

    pub(crate) fn end_request(&self, counted: CountedIn) {
        if let Some(handover) = self.handover.as_ref().filter(|_| counted.is_direct) {
            handover.end_request(counted.replica);
        }
    }

    pub(crate) fn update_remote_addresses(&mut self, update: &BackendUpdate) {
        let is_local = |address: &BackendAddress| matches!(address, BackendAddress::Local { .. });
        if update.full {
            self.addresses.retain(|_, address| is_local(address));
        }
        for routed in &update.replicas {
            let Owner::Remote(owner) = &routed.owner else { continue };
            if !self.addresses.get(&routed.replica).is_some_and(is_local) {
                let address = BackendAddress::Remote { replica: routed.replica, owner: owner.as_str().into() };
                self.addresses.insert(routed.replica, address);
            }
        }
    }

    /// Notifies all other ingresses that wait for capacity in this replica, unless requests held here have used it.
    /// Those that come too late are declined again.
    pub(crate) fn notify_capacity(&mut self, now: Timestamp, replica: ReplicaId) {
        if !self.capacity_waiters.is_empty()
            && self.capacity_waiters.contains_key(&replica)
            && self.balancer.has_room(now, replica)
        {
            self.capacity_waiters.remove(&replica);
        }
    }

    /// Sends decisions to held requests. A client that has disconnected returns its permit when it drops the receiver,
    /// see `HeldRequest`.
    pub(crate) fn deliver(&mut self, dequeued: Vec<Dequeued>) {
        for Dequeued { ticket, decision, ahead } in dequeued {
            let Some(held) = self.held.remove(&ticket) else { continue };
            let result = match decision {
                RequestDecision::Forward(replica) => {
                    self.address(replica).map(|address| Forwarded { address, ahead }).ok_or(Unavailable::AppRemoved)
                }
                RequestDecision::Reject(reason) => Err(reason),
                RequestDecision::Hold => continue,
            };
            // The receiver exists: it is removed from the queue under the same lock before it is dropped.
            drop(held.send(result));
        }
    }
}
