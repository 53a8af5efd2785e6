//! One app's load balancer in one ingress: its replicas, its queue, and the decision about each request.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellows_types::capacity::IN_USE_FOR;

pub use self::no_wake::NoWakeDecision;
use self::outcomes::OutlierDetector;
pub use self::outcomes::{RequestResult, ResultKind};
pub use self::request::{
    Admission, DeclineReason, Dequeued, RequestDecision, RequestOutcome, ResponseStart, TrackedRequest,
};
use super::affinity::{Lane, RequestAffinity, StickySession};
use super::backend::Backend;
use super::eligibility::BackendOrigin;
pub use super::hold::LinkFault;
use super::hold::{HoldQueue, Ticket, Unavailable, hold_reason};
use super::inner_queue::InnerQueue;
use super::meter::RequestMeter;
use super::route_table::RoutedApp;
use super::sharing::{Sharing, StartingReplicas};
use super::update::{BackendUpdate, LocalReplica, Owner, RoutedReplica, TrafficPolicy};
use super::wake::WAKE_TIMEOUT;
use super::{Demand, RejectedRequests};
use crate::ids::{AppId, ReplicaId};
use crate::units::{Bytes, Timestamp};

/// Replicas that may decline a request before it is held.
const MAX_ATTEMPTS: usize = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppBalancer {
    app: Option<Arc<RoutedApp>>,
    policy: TrafficPolicy,
    version: u64,
    /// The remote replicas and the policy are those of the leader's reports, not of the app's fallback route.
    has_report: bool,
    /// The arrival of the first request without such a report.
    unreported_since: Option<Timestamp>,
    /// The highest id that a report has named.
    newest_routed: ReplicaId,
    wait_reason: String,
    backends: BTreeMap<ReplicaId, Backend>,
    queue: HoldQueue,
    rejected: RejectedRequests,
    arrivals: u64,
    /// When each app last called this one. See `Demand::callers`.
    callers: BTreeMap<AppId, Timestamp>,
    tickets: u64,
    /// Number of requests for which a replica was chosen. Those of sticky sessions have no choice.
    forwarded: u64,
    /// A canary has failed a request, and the previous revision has got none since.
    needs_control: bool,
    /// Requests of this ingress's own clients that are in replicas now.
    in_replicas: u32,
    meter: RequestMeter,
    detector: OutlierDetector,
    inner_queue: InnerQueue,
    starting: StartingReplicas,
    sharing: Sharing,
    /// See [`Self::take_wake_request`].
    requests_wake: bool,
}

impl AppBalancer {
    /// Decides about a new request. `bytes` is the memory that it occupies while it is held.
    pub fn arrive(
        &mut self,
        now: Timestamp,
        bytes: Bytes,
        session: Option<StickySession>,
    ) -> (TrackedRequest, RequestDecision) {
        self.advance_meter(now);
        self.unreported_since.get_or_insert(now);
        self.arrivals += 1;
        // A caller that waits makes no further calls, and a new leader must learn of it too.
        let waiting_since = self.queue.oldest().unwrap_or(now);
        self.callers.retain(|_, called_at| waiting_since - *called_at <= IN_USE_FOR);
        self.tickets += 1;
        let affinity = RequestAffinity::new(session, self.tickets);
        let mut request =
            TrackedRequest { ticket: Ticket(self.tickets), ahead: 0, since: now, bytes, affinity, tried: Vec::new() };
        let decision = self.dispatch(now, &mut request);
        (request, decision)
    }

    /// Notes that the next request comes from a replica of this app.
    pub fn note_caller(&mut self, now: Timestamp, caller: AppId) {
        self.callers.insert(caller, now);
    }

    /// Decides anew about a request that a replica declined.
    pub fn declined(
        &mut self,
        now: Timestamp,
        request: &mut TrackedRequest,
        replica: ReplicaId,
        reason: DeclineReason,
    ) -> (RequestDecision, Vec<Dequeued>) {
        self.advance_meter(now);
        self.in_replicas = self.in_replicas.saturating_sub(1);
        request.tried.push(replica);
        if let Some(backend) = self.backends.get_mut(&replica) {
            backend.own_requests = backend.own_requests.saturating_sub(1);
            backend.declined(now, reason);
        }
        if reason == DeclineReason::Unreachable {
            self.record_refused_connection(now, replica);
        }
        let decision = self.dispatch(now, request);
        let dequeued = self.dequeue(now);
        (decision, dequeued)
    }

    /// Decides about a request that another ingress wants to send to a replica of this node.
    pub fn admit(&mut self, now: Timestamp, replica: ReplicaId) -> Admission {
        let local = |backend: &&mut Backend| {
            backend.owner == Owner::Local && (backend.accepts(now, None) || backend.can_wake(now))
        };
        match self.backends.get_mut(&replica).filter(local) {
            None => Admission::Declined(DeclineReason::Parked),
            Some(backend) if !backend.is_below(self.policy.limit) => {
                Admission::Declined(DeclineReason::Full(backend.counted_requests()))
            }
            Some(backend) => {
                self.requests_wake |= backend.begin_wake(now);
                backend.own_requests += 1;
                Admission::Admitted
            }
        }
    }

    /// Notes that the response to a request of this ingress's own clients has begun. `response_ended` must follow.
    ///
    /// The time of a server error is not a service time: it often is the timeout of something that the app waited for.
    pub fn response_began(&mut self, now: Timestamp, replica: ReplicaId, response: ResponseStart) {
        let ResponseStart { sent_at, ahead, is_server_error } = response;
        self.advance_meter(now);
        self.meter.stream_began();
        let is_first = self.backends.get_mut(&replica).is_none_or(|backend| backend.responded(now, sent_at));
        if !is_server_error {
            let took = self.inner_queue.time_without_waiting(now - sent_at, ahead, self.starting.target, is_first);
            self.meter.note_answer(took, is_first);
        }
    }

    /// Comes before `done`.
    pub fn response_ended(&mut self, now: Timestamp) {
        self.advance_meter(now);
        self.meter.stream_ended();
    }

    /// Ends a request. Its place in the replica goes to the request that was held longest.
    pub fn done(&mut self, now: Timestamp, replica: ReplicaId, outcome: RequestOutcome) -> Vec<Dequeued> {
        self.advance_meter(now);
        self.in_replicas = self.in_replicas.saturating_sub(1);
        self.admitted_done(now, replica, outcome)
    }

    /// Like [`Self::done`], for a request of another ingress.
    pub fn admitted_done(&mut self, now: Timestamp, replica: ReplicaId, outcome: RequestOutcome) -> Vec<Dequeued> {
        if let Some(backend) = self.backends.get_mut(&replica) {
            backend.last_request = Some(now);
            backend.own_requests = backend.own_requests.saturating_sub(1);
            if outcome == RequestOutcome::Answered {
                backend.was_reached();
            }
        }
        self.forget_if_drained(replica);
        self.dequeue(now)
    }

    /// Takes in the number of requests that the owner of a remote replica sent with its answer.
    ///
    /// An owner answers only when the replica is awake, so this also ends its standby.
    pub fn set_total(&mut self, now: Timestamp, replica: ReplicaId, count: u32) {
        if let Some(backend) = self.backends.get_mut(&replica) {
            backend.set_total(now, count);
            backend.admitted_by_owner();
        }
    }

    /// Takes in how many requests earlier ingress processes still have in a replica of this node. They count against its limit.
    pub fn set_earlier_requests(&mut self, now: Timestamp, replica: ReplicaId, count: u32) -> Vec<Dequeued> {
        if let Some(backend) = self.backends.get_mut(&replica) {
            backend.earlier_requests = count;
        }
        self.dequeue(now)
    }

    /// The owner of a remote replica reported room after it had declined a request.
    pub fn reopened(&mut self, now: Timestamp, replica: ReplicaId) -> Vec<Dequeued> {
        if let Some(backend) = self.backends.get_mut(&replica) {
            backend.reopened();
        }
        self.dequeue(now)
    }

    /// Tells whether a replica of this node would accept a request now, without a wake.
    pub fn has_room(&self, now: Timestamp, replica: ReplicaId) -> bool {
        let local = self.backends.get(&replica).filter(|backend| backend.owner == Owner::Local);
        local.is_some_and(|backend| backend.accepts(now, self.policy.limit))
    }

    /// Returns the exact number of requests in a replica of this node.
    pub fn in_flight(&self, replica: ReplicaId) -> u32 {
        self.backends.get(&replica).map_or(0, |backend| backend.own_requests)
    }

    /// Tells whether this ingress has requests of the app, held or in a replica.
    pub fn has_requests(&self) -> bool {
        self.queue.len() > 0 || self.backends.values().any(|backend| backend.own_requests > 0)
    }

    /// Removes a held request whose client disconnected. If it was forwarded in the meantime, the caller ends it with `done`.
    pub fn client_gone(&mut self, ticket: Ticket) -> bool {
        self.queue.remove(ticket)
    }

    /// Forwards held requests where possible and rejects those that were held too long.
    pub fn tick(&mut self, now: Timestamp) -> Vec<Dequeued> {
        self.advance_meter(now);
        // No request is refused in order to keep it for a replica that is still starting.
        if self.sharing.ends_at().is_some()
            && self.queue.next_expiry(&self.policy.hold).is_some_and(|expiry| expiry <= now)
        {
            self.sharing = Sharing::Off;
        }
        let mut dequeued = self.dequeue(now);
        let held = self.queue.len();
        for (ticket, waited) in self.queue.overdue(now, &self.policy.hold) {
            self.queue.remove(ticket);
            let (reason, private_reason) = (hold_reason(self.backends.values()), self.wait_reason.clone());
            let decision = self.reject(now, Unavailable::HeldTooLong { waited, reason, private_reason });
            dequeued.push(Dequeued { ticket, decision, ahead: 0 });
        }
        if self.queue.len() < held {
            // The requests behind the overdue ones may wake a replica.
            dequeued.extend(self.dequeue(now));
        }
        dequeued
    }

    /// Returns when `tick` is due, or `None` while the queue is empty.
    pub fn wake_at(&self, now: Timestamp) -> Option<Timestamp> {
        let expiry = self.queue.next_expiry(&self.policy.hold)?;
        let retry = self.backends.values().filter_map(|backend| backend.retry_at);
        let unrouted = self.queue.first_in(Lane::Unrouted).and_then(|ticket| self.queue.get(ticket));
        let retry = retry.chain(unrouted.map(|request| request.since + WAKE_TIMEOUT));
        let retry = retry.chain(self.sharing.ends_at()).filter(|at| *at > now).min();
        Some(retry.map_or(expiry, |at| at.min(expiry)))
    }

    /// Applies the leader's report. A partial report that is older than the current state is ignored.
    pub fn update(&mut self, now: Timestamp, update: BackendUpdate) -> Vec<Dequeued> {
        if !update.full && update.version <= self.version {
            return Vec::new();
        }
        if self.has_report && update.has_other_leader_than(self.version) {
            self.queue.keep_hold_time(self.policy.hold.time);
        }
        if update.full {
            let named = |id: &ReplicaId| update.replicas.iter().any(|replica| replica.replica == *id);
            let removed: Vec<ReplicaId> = self.backends.keys().copied().filter(|id| !named(id)).collect();
            removed.into_iter().for_each(|id| self.remove(id, false));
        }
        (self.version, self.policy, self.wait_reason) = (update.version, update.policy, update.wait_reason);
        self.starting = update.starting;
        self.has_report = true;
        update.removed.into_iter().for_each(|id| self.remove(id, false));
        for replica in update.replicas {
            self.update_routed(now, replica);
        }
        self.dequeue(now)
    }

    /// Takes in the app from the route table. Once it returns, no new request reaches a replica that the app may not use.
    pub fn set_app(&mut self, now: Timestamp, app: Arc<RoutedApp>) -> Vec<Dequeued> {
        self.backends.values_mut().for_each(|backend| backend.check_origin(Some(&app)));
        self.app = Some(app);
        self.use_fallback();
        self.dequeue(now)
    }

    /// Forgets the replicas of other nodes until the next full update, except those of the fallback route.
    pub fn forget_remote(&mut self) {
        let remote: Vec<ReplicaId> = self.remote_replicas().collect();
        remote.into_iter().for_each(|id| self.remove(id, false));
        self.version = 0;
        self.has_report = false;
        self.unreported_since = None;
        self.use_fallback();
    }

    /// Applies this agent's report about a replica of this node. Once it returns, no new request reaches a parked replica.
    pub fn update_local(&mut self, now: Timestamp, replica: LocalReplica) -> Vec<Dequeued> {
        let new = || Backend::new(replica.replica, Owner::Local);
        let backend = self.backends.entry(replica.replica).or_insert_with(new);
        backend.owner = Owner::Local;
        backend.set_attempt(replica.attempt);
        backend.address = replica.address;
        backend.trial = replica.trial;
        backend.origin = Some(BackendOrigin::Local(replica.origin));
        backend.check_origin(self.app.as_deref());
        backend.set_state(now, replica.ready, replica.parked);
        self.requests_wake |= backend.set_standby(now, replica.standby);
        self.dequeue(now)
    }

    /// Removes a replica of this node that has ended.
    pub fn remove_local(&mut self, replica: ReplicaId) {
        self.remove(replica, true);
    }

    /// Rejects all held requests, because the app was removed.
    pub fn app_removed(&mut self) -> Vec<Dequeued> {
        let tickets = self.queue.tickets();
        self.queue = HoldQueue::default();
        let reject = |ticket| Dequeued { ticket, decision: RequestDecision::Reject(Unavailable::AppRemoved), ahead: 0 };
        tickets.into_iter().map(reject).collect()
    }

    pub fn backend(&self, replica: ReplicaId) -> Option<&Backend> {
        self.backends.get(&replica)
    }

    /// Leaves `Demand::outcomes` to [`Self::take_outcomes`].
    pub fn demand(&self) -> Demand {
        let local = || self.backends.values().filter(|backend| backend.owner == Owner::Local);
        Demand {
            in_flight: local().map(|backend| (backend.replica, backend.own_requests)).collect(),
            last_requests: local().filter_map(|backend| Some((backend.replica, backend.last_request?))).collect(),
            wake_times: local().filter_map(|backend| Some((backend.replica, backend.wake.took()?))).collect(),
            metered: self.meter.read(self.backends.values().map(Backend::unanswered_while_new).sum()),
            forwarded: self.in_replicas,
            held: self.queue.len(),
            arrivals: self.arrivals,
            oldest_held: self.queue.oldest(),
            refused: self.rejected.clone(),
            callers: self.callers.keys().copied().collect(),
            outcomes: Vec::new(),
        }
    }

    /// Returns the version of the leader's latest report.
    pub fn version(&self) -> u64 {
        self.version
    }

    fn advance_meter(&mut self, now: Timestamp) {
        self.meter.advance(now, self.in_replicas + self.queue.len());
    }

    fn ready_replicas(&self) -> u32 {
        let ready = self.backends.values().filter(|backend| backend.serves());
        u32::try_from(ready.count()).unwrap_or(u32::MAX)
    }

    fn remote_replicas(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.backends.values().filter(|backend| backend.owner != Owner::Local).map(|backend| backend.replica)
    }

    /// Local replicas become known only by this agent's own report.
    fn update_routed(&mut self, now: Timestamp, replica: RoutedReplica) {
        if replica.owner != Owner::Local {
            let new = || Backend::new(replica.replica, replica.owner.clone());
            let backend = self.backends.entry(replica.replica).or_insert_with(new);
            if backend.owner != Owner::Local {
                backend.owner = replica.owner;
                backend.origin = Some(BackendOrigin::Remote(replica.node));
                backend.check_origin(self.app.as_deref());
                backend.set_state(now, replica.ready, replica.parked);
                backend.set_standby(now, replica.standby);
            }
        }
        if let Some(backend) = self.backends.get_mut(&replica.replica) {
            (backend.surplus, backend.routed) = (replica.surplus, true);
            backend.is_canary = replica.is_canary;
        }
        self.newest_routed = self.newest_routed.max(replica.replica);
    }

    /// Requests of a removed replica may still end normally. Only this agent removes its own replicas.
    fn remove(&mut self, replica: ReplicaId, local: bool) {
        let Some(backend) = self.backends.get_mut(&replica) else { return };
        if local || backend.owner != Owner::Local {
            backend.remove();
        } else if backend.is_canary {
            // Its rollout was stopped.
            backend.routed = false;
        }
        self.forget_if_drained(replica);
    }

    fn forget_if_drained(&mut self, replica: ReplicaId) {
        if self.backends.get(&replica).is_some_and(Backend::is_drained) {
            self.backends.remove(&replica);
            self.detector.forget(replica);
        }
    }
}

mod dispatch;
mod fallback;
mod lanes;
mod no_wake;
mod outcomes;
mod request;
mod standby;
#[cfg(test)]
mod tests;
