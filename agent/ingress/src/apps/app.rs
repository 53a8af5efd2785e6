//! One app's traffic, shared by all threads: its load balancer behind one lock, and the tasks that wait for its decisions.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bellows_agent_core::traffic::backend::Backend;
use bellows_agent_core::traffic::balancer::{NoWakeDecision, TrackedRequest};
use bellows_agent_core::traffic::{
    Admission, AppBalancer, BackendUpdate, DeclineReason, Demand, Dequeued, LocalReplica, RequestDecision,
    RequestOutcome, RequestResult, ResponseStart, RoutedApp, StickySession, Ticket, Unavailable,
};
use bellows_agent_core::{AppId, Bytes, ReplicaId, Timestamp};
use tokio::sync::oneshot;

use super::app_state::AppState;
pub(crate) use super::backend_address::BackendAddress;
use super::backend_address::CountedIn;
use super::demand::DemandNotifier;
use super::permit::{HeldRequest, NoWakeRequest, RequestPermit};
use super::statistics::RequestStatistics;
use crate::clock::IngressClock;
use crate::handover::{DirectRequests, Handover};

pub(crate) struct AppIngress {
    pub(crate) id: AppId,
    state: Mutex<AppState>,
    /// The latest change of demand is already reported.
    reported: AtomicBool,
    /// `AppState::unanswered` may have entries, or a wake is being measured. Saves the lock for all later responses.
    awaits_answers: AtomicBool,
    demand: Arc<DemandNotifier>,
    pub(crate) clock: IngressClock,
    pub(crate) statistics: RequestStatistics,
}

pub(crate) enum AdmissionResult {
    Permitted(RequestPermit),
    Held(HeldRequest),
}

impl AppIngress {
    pub(crate) fn new(id: AppId, demand: Arc<DemandNotifier>, clock: IngressClock) -> Arc<Self> {
        let (state, reported) = (Mutex::default(), AtomicBool::new(false));
        Arc::new(Self {
            id,
            state,
            reported,
            awaits_answers: AtomicBool::new(false),
            demand,
            clock,
            statistics: RequestStatistics::default(),
        })
    }

    /// Tells the leader which app calls this one, with the next report of its demand.
    pub(crate) fn note_entry(&self, entry: &crate::calls::callers::EntryPoint) {
        if let Some(caller) = entry.caller() {
            self.lock().balancer.note_caller(self.clock.now(), caller.app);
        }
    }

    /// Admits a new request. `bytes` is the memory that it occupies while it is held.
    pub(crate) fn arrive(
        self: &Arc<Self>,
        bytes: usize,
        session: Option<StickySession>,
    ) -> Result<AdmissionResult, Unavailable> {
        let now = self.clock.now();
        let mut state = self.lock();
        if state.removed {
            return Err(Unavailable::AppRemoved);
        }
        let (request, decision) = state.balancer.arrive(now, Bytes(bytes as u64), session);
        self.apply(state, request, decision, Vec::new())
    }

    pub(crate) fn arrive_without_wake(
        self: &Arc<Self>,
        request: NoWakeRequest,
    ) -> Result<AdmissionResult, Unavailable> {
        let mut state = self.lock();
        let decision = state.balancer.arrive_without_wake(self.clock.now(), &request.declined);
        let NoWakeDecision::Forward(replica) = decision else {
            drop(state);
            return if decision == NoWakeDecision::Asleep {
                Err(Unavailable::Asleep)
            } else {
                self.arrive(request.bytes, None)
            };
        };
        let address = state.address(replica);
        self.demand_changed(state);
        let Some(address) = address else {
            self.finish_without_wake(CountedIn { replica, is_direct: false }, RequestOutcome::ClientGone);
            return Err(Unavailable::AppRemoved);
        };
        Ok(AdmissionResult::Permitted(RequestPermit::without_wake(self.clone(), address, request)))
    }

    pub(crate) fn finish_without_wake(&self, counted: CountedIn, outcome: RequestOutcome) {
        self.release(counted, |balancer, now| balancer.no_wake_done(now, counted.replica, outcome));
    }

    /// Admits a request of another ingress to a replica of this node.
    pub(crate) fn admit(self: &Arc<Self>, replica: ReplicaId) -> Result<RequestPermit, DeclineReason> {
        let now = self.clock.now();
        let mut state = self.lock();
        if state.handover.is_some() {
            return Err(DeclineReason::Parked); // its next link leads to the successor
        }
        match state.balancer.admit(now, replica) {
            Admission::Declined(reason) => Err(reason),
            Admission::Admitted => {
                let address = state.address(replica);
                self.demand_changed(state);
                let Some(address) = address else {
                    let counted = CountedIn { replica, is_direct: false };
                    self.release(counted, |balancer, now| {
                        balancer.admitted_done(now, replica, RequestOutcome::ClientGone)
                    });
                    return Err(DeclineReason::Parked);
                };
                Ok(RequestPermit::new(self.clone(), address, None))
            }
        }
    }

    /// Applies the leader's report about the app's replicas.
    pub(crate) fn update(&self, update: BackendUpdate) {
        let now = self.clock.now();
        let mut state = self.lock();
        state.update_remote_addresses(&update);
        let dequeued = state.balancer.update(now, update);
        state.deliver(dequeued);
        let holds_requests = state.balancer.wake_at(now).is_some();
        self.demand_changed(state);
        if holds_requests {
            self.demand.queued.notify_one(); // the new policy may hold them for a shorter time
        }
    }

    pub(crate) fn set_app(&self, app: Arc<RoutedApp>) {
        let now = self.clock.now();
        let mut state = self.lock();
        let dequeued = state.balancer.set_app(now, app);
        let changed = !dequeued.is_empty();
        state.deliver(dequeued);
        if changed {
            self.demand_changed(state);
        }
    }

    pub(crate) fn forget_remote(&self) {
        let mut state = self.lock();
        state.balancer.forget_remote();
        state.addresses.retain(|_, address| matches!(address, BackendAddress::Local { .. }));
    }

    /// Applies this agent's report about a replica. Once it returns, no new request reaches a parked replica.
    pub(crate) fn update_local(&self, replica: LocalReplica) {
        let now = self.clock.now();
        let mut state = self.lock();
        let (id, attempt) = (replica.replica, replica.attempt);
        let address = replica.address.parse().unwrap_or(Ipv4Addr::UNSPECIFIED);
        if !state.is_current_attempt(id, attempt) {
            state.unanswered.insert(id);
            self.awaits_answers.store(true, Ordering::Release);
        }
        let dequeued = state.balancer.update_local(now, replica);
        let awaits_wake = state.balancer.awaits_wake(id);
        state.addresses.insert(id, BackendAddress::Local { replica: id, attempt, address, awaits_wake });
        if state.balancer.backend(id).is_some_and(Backend::measures_wake) {
            self.awaits_answers.store(true, Ordering::Release);
        }
        state.wake_waiters.remove(&id);
        state.deliver(dequeued);
        state.notify_capacity(now, id);
        self.demand_changed(state);
    }

    pub(crate) fn remove_local(&self, replica: ReplicaId) {
        let mut state = self.lock();
        state.balancer.remove_local(replica);
        state.addresses.remove(&replica);
        state.unanswered.remove(&replica);
        state.capacity_waiters.remove(&replica);
        state.wake_waiters.remove(&replica);
        self.demand_changed(state);
    }

    /// Rejects all held and future requests, because the app was removed.
    pub(crate) fn remove(&self) {
        let mut state = self.lock();
        state.removed = true;
        let dequeued = state.balancer.app_removed();
        state.deliver(dequeued);
    }

    /// Expires held requests. Returns when to call it again.
    pub(crate) fn tick(&self) -> Option<Timestamp> {
        let now = self.clock.now();
        let mut state = self.lock();
        let dequeued = state.balancer.tick(now);
        let changed = !dequeued.is_empty();
        if changed {
            state.deliver(dequeued);
        }
        let wake = state.balancer.wake_at(now);
        if changed {
            self.demand_changed(state);
        }
        wake
    }

    /// Returns the current demand. The next change is reported again.
    pub(crate) fn take_demand(&self) -> Demand {
        self.reported.store(false, Ordering::Release);
        let mut state = self.lock();
        let mut demand = Demand { outcomes: state.balancer.take_outcomes(), ..state.balancer.demand() };
        if let Some(handover) = &state.handover {
            demand.in_flight.iter_mut().for_each(|(replica, count)| *count = handover.count(*replica));
        }
        demand
    }

    /// Leaves out the requests that a successor counts.
    pub(crate) fn in_flight(&self, replica: ReplicaId) -> u32 {
        let state = self.lock();
        state.handover.as_ref().map_or_else(|| state.balancer.in_flight(replica), |handover| handover.count(replica))
    }

    /// Sends all further requests for replicas of this node to the successor. Only the first call has an effect.
    pub(crate) fn hand_over(&self, handover: &Arc<Handover>) {
        let mut state = self.lock();
        if state.handover.replace(handover.clone()).is_some() {
            return;
        }
        for (replica, count) in state.balancer.demand().in_flight.into_iter().filter(|(_, count)| *count > 0) {
            handover.add(DirectRequests { app: self.id, replica, count });
        }
        // Other ingresses find the free places at the successor.
        state.capacity_waiters.clear();
    }

    /// Takes in how many requests earlier ingresses still have in a replica of this node.
    pub(crate) fn set_earlier_requests(&self, replica: ReplicaId, count: u32) {
        let now = self.clock.now();
        let mut state = self.lock();
        let dequeued = state.balancer.set_earlier_requests(now, replica, count);
        state.deliver(dequeued);
        state.notify_capacity(now, replica);
        self.demand_changed(state);
    }

    pub(crate) fn note_answer(&self, from: &BackendAddress) {
        let BackendAddress::Local { replica, attempt, .. } = *from else { return };
        if !self.awaits_answers.load(Ordering::Acquire) {
            return;
        }
        let mut state = self.lock();
        let mut ends_wake = false;
        if state.is_current_attempt(replica, attempt) {
            state.unanswered.remove(&replica);
            ends_wake = state.balancer.local_answer_began(self.clock.now(), replica);
        }
        self.awaits_answers.store(!state.unanswered.is_empty() || state.balancer.measures_wake(), Ordering::Release);
        if ends_wake {
            self.demand_changed(state);
        }
    }

    pub(crate) fn has_answered(&self, replica: ReplicaId, attempt: u32) -> bool {
        let state = self.lock();
        state.is_current_attempt(replica, attempt) && !state.unanswered.contains(&replica)
    }

    pub(crate) fn has_requests(&self) -> bool {
        self.lock().balancer.has_requests()
    }

    /// Returns a receiver that is ready when a replica of this node has capacity or has ended.
    pub(crate) fn capacity(&self, replica: ReplicaId) -> oneshot::Receiver<()> {
        let now = self.clock.now();
        let (sender, receiver) = oneshot::channel();
        let mut state = self.lock();
        if !state.balancer.has_room(now, replica) && state.addresses.contains_key(&replica) && state.handover.is_none()
        {
            let waiters = state.capacity_waiters.entry(replica).or_default();
            waiters.retain(|sender| !sender.is_closed());
            waiters.push(sender);
        }
        receiver // is ready at once if the sender was dropped
    }

    /// The owner of a remote replica reported capacity after it had declined a request.
    pub(crate) fn reopened(&self, replica: ReplicaId) {
        let now = self.clock.now();
        let mut state = self.lock();
        let dequeued = state.balancer.reopened(now, replica);
        state.deliver(dequeued);
        self.demand_changed(state);
    }

    /// Takes in the number of requests that the owner of a remote replica reported.
    pub(crate) fn set_total(&self, replica: ReplicaId, count: u32) {
        let now = self.clock.now();
        self.lock().balancer.set_total(now, replica, count);
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, AppState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Turns a decision into a permit or a held request, and delivers the other decisions that it caused.
    pub(crate) fn apply(
        self: &Arc<Self>,
        mut state: MutexGuard<'_, AppState>,
        request: TrackedRequest,
        decision: RequestDecision,
        dequeued: Vec<Dequeued>,
    ) -> Result<AdmissionResult, Unavailable> {
        let replica = match decision {
            RequestDecision::Reject(reason) => Err(reason),
            RequestDecision::Forward(replica) => Ok(replica),
            RequestDecision::Hold => {
                let (sender, receiver) = oneshot::channel();
                state.held.insert(request.ticket, sender);
                state.deliver(dequeued);
                state.balancer.take_wake_request(); // this report is urgent anyway
                drop(state);
                self.reported.store(true, Ordering::Release);
                self.demand.notify_held(self.id);
                return Ok(AdmissionResult::Held(HeldRequest::new(self.clone(), request, receiver)));
            }
        };
        let address = replica.as_ref().ok().and_then(|replica| state.address(*replica));
        state.deliver(dequeued);
        self.demand_changed(state);
        let replica = replica?;
        let Some(address) = address else {
            // Balancer and addresses change under one lock, so the replica has just ended.
            let counted = CountedIn { replica, is_direct: false };
            self.release(counted, |balancer, now| balancer.done(now, replica, RequestOutcome::ClientGone));
            return Err(Unavailable::AppRemoved);
        };
        Ok(AdmissionResult::Permitted(RequestPermit::new(self.clone(), address, Some(request))))
    }

    /// Ends a request that was counted in a replica.
    pub(crate) fn finish(&self, at: &BackendAddress, outcome: RequestOutcome) {
        self.release(at.counted_in(), |balancer, now| balancer.done(now, at.replica(), outcome));
    }

    pub(crate) fn response_began(&self, replica: ReplicaId, response: ResponseStart, result: Option<RequestResult>) {
        let now = self.clock.now();
        let mut state = self.lock();
        state.balancer.response_began(now, replica, response);
        if let Some(result) = result {
            state.balancer.record(now, result);
        }
        self.demand_changed(state);
    }

    pub(crate) fn record(&self, result: RequestResult) {
        let now = self.clock.now();
        let mut state = self.lock();
        state.balancer.record(now, result);
        self.demand_changed(state);
    }

    /// The same as `finish`, for a request whose response has begun.
    pub(crate) fn finish_response(&self, at: &BackendAddress, outcome: RequestOutcome) {
        self.release(at.counted_in(), |balancer, now| {
            balancer.response_ended(now);
            balancer.done(now, at.replica(), outcome)
        });
    }

    /// The same as `finish`, for a request of another ingress.
    pub(crate) fn finish_admitted(&self, at: &BackendAddress, outcome: RequestOutcome) {
        self.release(at.counted_in(), |balancer, now| balancer.admitted_done(now, at.replica(), outcome));
    }

    fn release(&self, counted: CountedIn, done: impl FnOnce(&mut AppBalancer, Timestamp) -> Vec<Dequeued>) {
        let now = self.clock.now();
        let mut state = self.lock();
        let dequeued = done(&mut state.balancer, now);
        state.end_request(counted);
        if !dequeued.is_empty() {
            state.deliver(dequeued);
        }
        state.notify_capacity(now, counted.replica);
        self.demand_changed(state);
    }

    /// Removes a held request whose client disconnected.
    pub(crate) fn client_gone(&self, ticket: Ticket) {
        let mut state = self.lock();
        state.balancer.client_gone(ticket);
        state.held.remove(&ticket);
        self.demand_changed(state);
    }

    /// Releases the lock and has the demand reported: at once if a request waits for a wake.
    fn demand_changed(&self, mut state: MutexGuard<'_, AppState>) {
        let urgent = state.balancer.take_wake_request();
        drop(state);
        if !self.reported.swap(true, Ordering::AcqRel) || urgent {
            self.demand.notify(self.id, urgent);
        }
    }
}
