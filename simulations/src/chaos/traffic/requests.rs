//! The way of one request: through an ingress, perhaps a second one, into a replica, and back.

use bellows_agent_core as agent;
use bellows_agent_core::traffic::balancer::TrackedRequest;
use bellows_agent_core::traffic::{
    Admission, AppBalancer, DeclineReason, Dequeued, RequestDecision, RequestKey, RequestOutcome, RequestResult,
    ResponseStart, ResultKind,
};
use bellows_types::AppId;

use super::AppIndex;
use super::ingress::SimulatedIngress;
use super::standby::AwaitedWake;
use crate::chaos::event::{Attempt, ServerIndex};
use crate::chaos::simulation::Simulation;

pub(super) type RequestNumber = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestSender {
    Client,
    /// A replica that works on this other request.
    Caller(RequestNumber),
    /// A client that sends its next request when this one has ended.
    Steady,
    /// The arrival with this index.
    Replay(usize),
}

#[derive(Clone, Debug)]
pub(super) struct OpenRequest {
    pub(super) app: AppIndex,
    pub(super) id: AppId,
    pub(super) requester: RequestSender,
    pub(super) arrived: u64,
    pub(super) was_held: bool,
    /// The process that it reached had answered another request before.
    pub(super) met_loaded_process: bool,
    /// The server whose ingress accepted it.
    pub(super) origin: ServerIndex,
    tracked: TrackedRequest,
    pub(super) awaited_wake: Option<AwaitedWake>,
    /// The server and the process that it has reached.
    pub(super) reached: Option<(ServerIndex, Attempt)>,
    sent_at: u64,
    has_response: bool,
    /// Its call of another app has failed, so it gets a server error.
    has_failed_call: bool,
}

/// Clients ask for a few pages in turn.
fn key_of(number: RequestNumber) -> RequestKey {
    RequestKey::new(&(number % 7).to_string(), None)
}

impl Simulation {
    /// Returns false if the server does not accept connections.
    pub(super) fn send_to_ingress(&mut self, app: AppIndex, origin: ServerIndex, requester: RequestSender) -> bool {
        let Some(id) = self.app_id(app).filter(|_| self.servers[origin].agent.is_some()) else { return false };
        self.counts.count("requests sent to apps");
        self.note_arrival(app);
        let caller = match requester {
            RequestSender::Caller(number) => self.traffic.requests.get(&number).map(|request| request.id),
            _ => None,
        };
        let (tracked, decision) = self.with_balancer(origin, id, |balancer, now| {
            caller.into_iter().for_each(|caller| balancer.note_caller(now, caller));
            balancer.arrive(now, agent::Bytes(0), None)
        });
        self.traffic.last_request += 1;
        let number = self.traffic.last_request;
        let request = OpenRequest {
            app,
            id,
            requester,
            arrived: self.now,
            was_held: false,
            met_loaded_process: false,
            origin,
            tracked,
            awaited_wake: None,
            reached: None,
            sent_at: self.now,
            has_response: false,
            has_failed_call: false,
        };
        self.traffic.requests.insert(number, request);
        self.carry_out(number, decision);
        true
    }

    pub(super) fn deliver_dequeued(&mut self, server: ServerIndex, app: AppId, dequeued: Vec<Dequeued>) {
        for Dequeued { ticket, decision, ahead } in dequeued {
            if let Some(number) = self.servers[server].ingress.held.remove(&(app, ticket)) {
                self.traffic.requests.entry(number).and_modify(|request| request.tracked.ahead = ahead);
                self.carry_out(number, decision);
            }
        }
    }

    fn carry_out(&mut self, number: RequestNumber, decision: RequestDecision) {
        let Some(request) = self.traffic.requests.get_mut(&number) else { return };
        let origin = request.origin;
        match decision {
            RequestDecision::Hold => {
                request.was_held = true;
                self.servers[origin].ingress.held.insert((request.id, request.tracked.ticket), number);
                self.counts.count("requests held");
                self.report_demand_at(origin, self.now);
            }
            RequestDecision::Reject(reason) => {
                let (app, arrived) = (request.app, request.arrived);
                self.counts.count("requests refused");
                self.check_refused(app, arrived, &reason);
                self.end_request(number, RequestOutcome::Failed);
            }
            RequestDecision::Forward(replica) => {
                let app = request.id;
                request.sent_at = self.now;
                match self.connect_to_replica(origin, app, replica) {
                    Ok(reached) if self.awaits_wake(reached.0, app, replica) => self.wait_for_wake(number, reached),
                    Ok(reached) => self.connect_when_awake(number, reached),
                    Err(reason) => self.request_declined(number, replica, reason),
                }
            }
        }
    }

    fn connect_to_replica(
        &mut self,
        origin: ServerIndex,
        app: AppId,
        replica: agent::ReplicaId,
    ) -> Result<(ServerIndex, Attempt), DeclineReason> {
        let running = self.traffic.programs.range((replica, 0)..=(replica, u32::MAX)).next();
        let listening = running.filter(|(_, program)| program.listens_at <= self.now);
        let (attempt, owner) =
            listening.map(|(key, program)| (*key, program.server)).ok_or(DeclineReason::Unreachable)?;
        if owner == origin {
            return Ok((owner, attempt));
        }
        if self.servers[owner].agent.is_none() {
            return Err(DeclineReason::Unreachable);
        }
        if let Admission::Declined(reason) =
            self.with_balancer(owner, app, |balancer, now| balancer.admit(now, replica))
        {
            self.servers[owner].ingress.waiting_for_room.entry(replica).or_default().insert(origin);
            return Err(reason);
        }
        Ok((owner, attempt))
    }

    pub(super) fn connect_when_awake(&mut self, number: RequestNumber, (owner, attempt): (ServerIndex, Attempt)) {
        if let Some(request) = self.traffic.requests.get_mut(&number).filter(|request| request.origin != owner) {
            let (origin, app, replica) = (request.origin, request.id, attempt.0);
            let total = self.servers[owner].ingress.in_flight(app, replica);
            request.tracked.ahead = total.saturating_sub(1);
            self.with_balancer(origin, app, |balancer, now| balancer.set_total(now, replica, total));
        }
        self.enter_program(number, (owner, attempt));
    }

    pub(super) fn request_declined(&mut self, number: RequestNumber, replica: agent::ReplicaId, reason: DeclineReason) {
        let Some(mut request) = self.traffic.requests.remove(&number) else { return };
        let (origin, app) = (request.origin, request.id);
        let (decision, mut dequeued) = self
            .with_balancer(origin, app, |balancer, now| balancer.declined(now, &mut request.tracked, replica, reason));
        // The balancer may hold the request and forward it in the same call.
        let own = dequeued.iter().position(|other| other.ticket == request.tracked.ticket);
        let own = own.map(|at| dequeued.remove(at));
        request.tracked.ahead = own.as_ref().map_or(request.tracked.ahead, |own| own.ahead);
        let decision = own.map_or(decision, |own| own.decision);
        self.traffic.requests.insert(number, request);
        self.counts.count("requests declined by a replica");
        self.carry_out(number, decision);
        self.deliver_dequeued(origin, app, dequeued);
    }

    pub(super) fn begin_response(&mut self, number: RequestNumber) {
        let Some(request) = self.traffic.requests.get_mut(&number).filter(|request| !request.has_response) else {
            return;
        };
        let Some((owner, attempt @ (replica, _))) = request.reached else { return };
        self.traffic.programs.entry(attempt).and_modify(|running| running.has_answered = true);
        request.has_response = true;
        let (origin, app) = (request.origin, request.id);
        let sent_at = self.servers[origin].clock(request.sent_at);
        let response =
            ResponseStart { sent_at, ahead: request.tracked.ahead, is_server_error: request.has_failed_call };
        let kind = if request.has_failed_call { ResultKind::Failure } else { ResultKind::Success };
        self.with_balancer(origin, app, |balancer, now| {
            balancer.response_began(now, replica, response);
            balancer.record(now, RequestResult { replica, key: key_of(number), sent_at, kind });
        });
        if self.servers[owner].ingress.balancers.get(&app).is_some_and(AppBalancer::measures_wake) {
            self.with_balancer(owner, app, |balancer, now| balancer.local_answer_began(now, replica));
        }
    }

    pub(super) fn end_request(&mut self, number: RequestNumber, outcome: RequestOutcome) {
        let Some(request) = self.traffic.requests.remove(&number) else { return };
        let OpenRequest { id: app, origin, .. } = request;
        if let Some((owner, attempt)) = request.reached {
            let replica = attempt.0;
            self.leave_program(attempt, number);
            if owner != origin && self.servers[owner].agent.is_some() {
                self.update_balancer(owner, app, |balancer, now| balancer.admitted_done(now, replica, outcome));
            }
            if self.servers[origin].agent.is_some() {
                if outcome == RequestOutcome::Failed {
                    let sent_at = self.servers[origin].clock(request.sent_at);
                    let result = RequestResult { replica, key: key_of(number), sent_at, kind: ResultKind::Failure };
                    self.with_balancer(origin, app, |balancer, now| balancer.record(now, result));
                }
                if request.has_response {
                    self.with_balancer(origin, app, AppBalancer::response_ended);
                }
                self.update_balancer(origin, app, |balancer, now| balancer.done(now, replica, outcome));
            }
            self.announce_room(owner, app, replica);
        }
        match request.requester {
            RequestSender::Client => {}
            RequestSender::Steady => self.repeat_steady_request(request.app, outcome == RequestOutcome::Answered),
            RequestSender::Caller(caller) => {
                let has_failed = outcome != RequestOutcome::Answered || request.has_failed_call;
                self.traffic.requests.entry(caller).and_modify(|caller| caller.has_failed_call = has_failed);
                self.schedule_work(caller);
            }
            RequestSender::Replay(index) => self.note_replayed(index, request.arrived, outcome),
        }
    }

    /// Fails the requests that pass through a server whose agent has ended.
    pub(crate) fn lose_ingress(&mut self, server: ServerIndex) {
        self.servers[server].ingress = SimulatedIngress::default();
        let waits = |request: &OpenRequest| {
            request.awaited_wake.is_some_and(|awaited| awaited.owner == server || request.origin == server)
        };
        let waiting = self.traffic.requests.iter().filter(|(_, request)| waits(request)).map(|(number, _)| *number);
        waiting.collect::<Vec<_>>().into_iter().for_each(|number| self.end_wait_for_wake(number));
        let passes = |request: &OpenRequest| {
            request.origin == server || request.reached.is_some_and(|(owner, _)| owner == server)
        };
        let lost = self.traffic.requests.iter().filter(|(_, request)| passes(request)).map(|(number, _)| *number);
        for number in lost.collect::<Vec<_>>() {
            self.end_request(number, RequestOutcome::Failed);
        }
    }
}
