//! Sends new and held requests to replicas, in the order of their arrival within each lane.

use std::collections::BTreeSet;

use super::{AppBalancer, Dequeued, MAX_ATTEMPTS, RequestDecision, TrackedRequest};
use crate::ids::ReplicaId;
use crate::traffic::RejectedRequests;
use crate::traffic::affinity::Lane;
use crate::traffic::hold::{QueuedRequest, Ticket, Unavailable};
use crate::traffic::sharing::Sharing;
use crate::units::Timestamp;

impl AppBalancer {
    /// Forwards a request, unless an earlier one is held in its lane.
    pub(super) fn dispatch(&mut self, now: Timestamp, request: &mut TrackedRequest) -> RequestDecision {
        let lane = self.lane_of(now, request.affinity, request.since);
        let first = self.queue.first_in(lane).is_none_or(|held| held > request.ticket);
        let may_forward = first && request.tried.len() < MAX_ATTEMPTS;
        let (limit, tried) = (self.policy.limit, &request.tried);
        let choose = || self.choose(now, lane, limit, tried).or_else(|| self.choose_standby(now, lane, limit, tried));
        if let Some(replica) = may_forward.then(choose).flatten() {
            request.ahead = self.forward(now, replica, lane);
            return RequestDecision::Forward(replica);
        }
        request.tried.clear();
        if self.queue.len() == 0 {
            self.sharing = if self.ready_replicas() == 0 { Sharing::Waiting(now) } else { Sharing::Off };
        }
        let queued = QueuedRequest::new(request.since, request.bytes, request.affinity, lane);
        match self.queue.insert(request.ticket, queued, &self.policy.hold) {
            Ok(()) => RequestDecision::Hold,
            Err(reason) => self.reject(now, reason),
        }
    }

    pub(super) fn reject(&mut self, now: Timestamp, reason: Unavailable) -> RequestDecision {
        self.rejected = RejectedRequests { count: self.rejected.count + 1, why: reason.full_reason(), at: now };
        RequestDecision::Reject(reason)
    }

    /// Forwards held requests while a replica accepts the first of a lane, the oldest first.
    pub(super) fn dequeue(&mut self, now: Timestamp) -> Vec<Dequeued> {
        let mut dequeued = Vec::new();
        if self.queue.len() == 0 {
            return dequeued;
        }
        let limit = self.limit_for_held(now);
        let mut firsts: BTreeSet<Ticket> = self.queue.firsts().collect();
        while let Some(ticket) = firsts.pop_first() {
            let Some(request) = self.queue.get(ticket) else { continue };
            let lane = self.lane_of(now, request.affinity, request.since);
            if let Some(replica) = self.choose_for_held(now, request, lane, limit) {
                self.queue.remove(ticket);
                let ahead = self.forward(now, replica, lane);
                dequeued.push(Dequeued { ticket, decision: RequestDecision::Forward(replica), ahead });
            } else if lane == request.lane {
                continue;
            } else {
                self.queue.change_lane(ticket, lane);
            }
            firsts.extend(self.queue.first_in(request.lane));
        }
        dequeued
    }

    /// An overdue request takes any awake replica: neither a session nor a share is worth a refusal. It wakes no
    /// replica, because it could alternate for ever between two that do not wake.
    fn choose_for_held(
        &self,
        now: Timestamp,
        request: QueuedRequest,
        lane: Lane,
        limit: Option<u32>,
    ) -> Option<ReplicaId> {
        self.choose(now, lane, limit, &[]).or_else(|| {
            if now < request.expires_at(&self.policy.hold) {
                self.choose_standby(now, lane, limit, &[])
            } else {
                self.choose(now, Lane::Any, limit, &[])
            }
        })
    }

    /// Returns how many requests a replica may have when it takes a held one.
    fn limit_for_held(&mut self, now: Timestamp) -> Option<u32> {
        if self.sharing == Sharing::Off {
            return self.policy.limit;
        }
        let ready = self.ready_replicas();
        if ready > 0 {
            self.sharing.replica_accepts(now);
        }
        let is_shared = self.sharing.ends_at().is_some() && self.starting.count > 0;
        let share = is_shared.then(|| self.starting.share(self.in_replicas + self.queue.len(), ready));
        share.into_iter().chain(self.policy.limit).min()
    }

    /// Counts a request in a replica. Returns how many it has had before.
    fn forward(&mut self, now: Timestamp, replica: ReplicaId, lane: Lane) -> u32 {
        self.in_replicas += 1;
        let Some(backend) = self.backends.get_mut(&replica) else { return 0 };
        let ahead = backend.own_requests;
        self.requests_wake |= backend.begin_wake(now);
        backend.request_sent(now);
        self.needs_control &= backend.is_canary;
        if lane != Lane::Replica(replica) {
            self.forwarded += 1;
            backend.last_chosen = self.forwarded;
        }
        ahead
    }
}
