//! Standby replicas under load: their programs, the requests that wait for a wake, and what the operator does to them.

use bellows_agent_core as agent;
use bellows_agent_core::traffic::{DeclineReason, RequestOutcome, WAKE_TIMEOUT};
use bellows_types::AppId;

use super::TrafficEvent;
use super::requests::RequestNumber;
use crate::chaos::client_workload::RequestTarget;
use crate::chaos::event::{Attempt, ServerIndex, SimulationEvent};
use crate::chaos::simulation::{CONTROLLERS, Simulation};

/// The owner's ingress holds a request until its agent has woken the replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct AwaitedWake {
    pub(super) owner: ServerIndex,
    attempt: Attempt,
    until: u64,
}

impl Simulation {
    /// Copies the state of a process to its program. A thawed program continues its work.
    pub(crate) fn update_program_standby(&mut self, server: ServerIndex, attempt: Attempt) {
        let standby = self.standby_of(server, attempt);
        let Some(running) = self.program_mut(attempt) else { return };
        running.standby = standby;
        let resumed = if standby.is_frozen { Vec::new() } else { std::mem::take(&mut running.suspended) };
        resumed.into_iter().for_each(|event| self.traffic_at(self.now, event));
        self.note_replica_count();
    }

    /// Keeps the event of a frozen program until its thaw. Returns the other events.
    pub(super) fn unless_frozen(&mut self, event: TrafficEvent) -> Option<TrafficEvent> {
        let attempt = match event {
            TrafficEvent::Loaded { attempt } | TrafficEvent::JobDone { attempt } => Some(attempt),
            TrafficEvent::WorkDone { request } => {
                self.traffic.requests.get(&request).and_then(|open| Some(open.reached?.1))
            }
            _ => None,
        };
        let running = attempt.and_then(|attempt| self.traffic.programs.get_mut(&attempt));
        let Some(running) = running.filter(|running| running.standby.is_frozen) else { return Some(event) };
        running.suspended.push(event);
        None
    }

    pub(crate) fn delay_program(&mut self, attempt: Attempt, delay: u64) {
        self.traffic.programs.entry(attempt).and_modify(|running| running.resumes_at = self.now + delay);
    }

    pub(crate) fn time_until_loaded(&self, attempt: Attempt) -> u64 {
        let running = self.traffic.programs.get(&attempt);
        running.map_or(0, |running| (running.started_at + running.program.start_ms).saturating_sub(self.now))
    }

    pub(super) fn awaits_wake(&self, owner: ServerIndex, app: AppId, replica: agent::ReplicaId) -> bool {
        self.servers[owner].ingress.balancers.get(&app).is_some_and(|balancer| balancer.awaits_wake(replica))
    }

    pub(super) fn wait_for_wake(&mut self, number: RequestNumber, (owner, attempt): (ServerIndex, Attempt)) {
        let Some(request) = self.traffic.requests.get_mut(&number) else { return };
        let until = self.now + WAKE_TIMEOUT.0;
        request.awaited_wake = Some(AwaitedWake { owner, attempt, until });
        let is_local = request.origin == owner;
        self.counts.count(if is_local {
            "requests that waited for a wake"
        } else {
            "requests that waited for a remote wake"
        });
        self.servers[owner].ingress.waiting_for_wake.entry(attempt.0).or_default().push(number);
        self.traffic_at(until, TrafficEvent::WakeTimeout { request: number });
    }

    /// Call after each report of the agent about a replica.
    pub(super) fn recheck_wake(&mut self, owner: ServerIndex, app: AppId, replica: agent::ReplicaId) {
        if !self.awaits_wake(owner, app, replica) {
            let waiting = self.servers[owner].ingress.waiting_for_wake.remove(&replica);
            waiting.into_iter().flatten().for_each(|number| self.end_wait_for_wake(number));
        }
    }

    pub(super) fn wake_timed_out(&mut self, number: RequestNumber) {
        let awaited = self.traffic.requests.get(&number).and_then(|request| request.awaited_wake);
        if awaited.is_some_and(|awaited| awaited.until <= self.now) {
            self.end_wait_for_wake(number);
        }
    }

    /// Connects if the replica is awake. Otherwise the sender's balancer decides anew.
    pub(super) fn end_wait_for_wake(&mut self, number: RequestNumber) {
        let Some(request) = self.traffic.requests.get_mut(&number) else { return };
        let Some(AwaitedWake { owner, attempt, .. }) = request.awaited_wake.take() else { return };
        let (origin, app, replica) = (request.origin, request.id, attempt.0);
        let ingress = &mut self.servers[owner].ingress;
        ingress.waiting_for_wake.entry(replica).and_modify(|waiting| waiting.retain(|other| *other != number));
        let is_awake = ingress.balancers.get(&app).is_some_and(|balancer| balancer.is_awake(replica));
        let has_sender = self.servers[origin].agent.is_some();
        if is_awake && has_sender && self.traffic.programs.contains_key(&attempt) {
            return self.connect_when_awake(number, (owner, attempt));
        }
        self.counts.count("requests whose wake failed");
        let reason = match self.servers[owner].agent {
            None => DeclineReason::Unreachable,
            Some(_) if owner == origin => DeclineReason::NotWoken,
            Some(_) => {
                self.servers[owner].ingress.waiting_for_room.entry(replica).or_default().insert(origin);
                let outcome = RequestOutcome::ClientGone;
                self.update_balancer(owner, app, |balancer, now| balancer.admitted_done(now, replica, outcome));
                DeclineReason::Parked
            }
        };
        if has_sender {
            self.request_declined(number, replica, reason);
        }
    }

    pub(super) fn disturb_standby(&mut self) {
        if !self.faults_active() {
            return;
        }
        match self.standby.random.below(100) {
            0..50 => self.change_standby_policy(),
            50..92 => self.crash_standby_replica(),
            _ => self.stop_all_controllers(),
        }
        let next = self.now + self.standby.random.between(10_000, 40_000);
        self.traffic_at(next, TrafficEvent::StandbyAction);
    }

    fn change_standby_policy(&mut self) {
        let index = self.standby.random.below(self.traffic.apps.len() as u64) as usize;
        if self.clients.open.contains_key(&RequestTarget::App(index)) {
            return;
        }
        let spec = &mut self.traffic.apps[index].spec;
        let before = spec.scale.clone();
        self.standby.draw_policy(spec);
        if spec.scale != before {
            self.counts.count("standby policies changed");
            self.event_log.note(self.now, "standby policy of an app is changed", index as u64, 0);
            self.apply_app(index);
        }
    }

    fn crash_standby_replica(&mut self) {
        let asleep = self.traffic.programs.iter().filter(|(_, running)| running.standby.asleep_since.is_some());
        let asleep: Vec<_> = asleep.map(|(attempt, running)| (running.server, *attempt, running.app)).collect();
        let Some((server, attempt, app)) = self.standby.random.pick(&asleep) else { return };
        self.counts.count("crashes in standby");
        self.event_log.note(self.now, "replica of an app crashes in standby", app as u64, attempt.0.counter);
        self.traffic.apps[app].record.was_changed = true;
        self.end_process(server, attempt, agent::ExitStatus::Signal(11));
    }

    fn stop_all_controllers(&mut self) {
        if !self.is_undisturbed(self.now) {
            return;
        }
        let length = self.standby.random.between(5_000, 20_000);
        self.counts.count("all controllers stopped under load");
        self.note_failure("all controllers stop", 0, length);
        self.traffic.leaderless = self.now..self.now + length;
        self.traffic.apps.iter_mut().for_each(|app| app.record.has_started_once = false);
        for controller in 0..CONTROLLERS {
            self.crash_controller(controller);
            self.schedule_in(length, SimulationEvent::ControllerStart { controller });
        }
    }
}
