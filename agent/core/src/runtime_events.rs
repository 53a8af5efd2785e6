//! Events of the runtime and the ingress: attempts that start, answer, work, exit and are restarted.

use bellows_types::app::DockerHealth;
use bellows_types::reason::{CHECK_PENDING, EXITED};

use crate::activity::ActivityTracker;
use crate::core::AgentCore;
use crate::docker::DockerRunSpec;
use crate::effect::Effect;
use crate::health::{CheckOutcome, Probe, ProbeTracker, ProbeVerdict};
use crate::ids::ReplicaId;
use crate::input::{LaunchFailure, ReplicaSample, ScratchProblem};
use crate::replica::{ManagedReplica, Phase};
use crate::report::{ExitStatus, Reason};
use crate::startup_cpu::StartupCpu;
use crate::units::{Millis, Timestamp};

/// Checks that fail and ports that are closed for this long after a start are normal.
pub(crate) const QUIET_START: Millis = Millis(5_000);

impl AgentCore {
    pub(crate) fn launched(&mut self, now: Timestamp, id: ReplicaId, attempt: u32, address: String) {
        let startup_cpu = StartupCpu::Until(now + self.config.max_startup_cpu);
        let launching = self.live_attempt(id, attempt).filter(|r| r.observed.phase == Phase::Launching);
        let Some(replica) = launching else { return };
        replica.begin_running(now, address, ActivityTracker::launched(now));
        replica.desired.is_untried = false;
        replica.observed.unanswered = replica.spec.ready_port.is_some() && !replica.spec.health.needs_an_answer();
        replica.observed.startup_cpu = startup_cpu;
        // It no longer counts as starting, and is not measured yet.
        if let Some(headroom) = &mut self.headroom {
            headroom.replicas = headroom.replicas.saturating_sub(1);
        }
        self.watch_port(id);
        self.lower_cpu_in_background(id);
        self.mark_changed(id);
    }

    /// Asks for news about its ports, if they decide whether the replica is ready.
    pub(crate) fn watch_port(&mut self, id: ReplicaId) {
        let Some(replica) = self.replicas.get(&id) else { return };
        if replica.spec.docker.is_some() {
            return self.effects.push(Effect::WatchListeners { replica: id, attempt: replica.observed.attempt });
        }
        let has_readiness_check = replica.spec.health.readiness.is_some();
        if let (Some(port), None, false) = (replica.spec.ready_port, &replica.desired.stop, has_readiness_check) {
            let (attempt, listening) = (replica.observed.attempt, replica.observed.listening);
            self.effects.push(Effect::WatchPort { replica: id, attempt, port, listening });
        }
    }

    pub(crate) fn launch_failed(&mut self, now: Timestamp, id: ReplicaId, attempt: u32, failure: LaunchFailure) {
        let launching = self.live_attempt(id, attempt).filter(|r| r.observed.phase == Phase::Launching);
        let Some(replica) = launching else { return };
        match (replica.desired.stop.clone(), failure) {
            (Some(stop), _) => self.end(now, id, ExitStatus::NotStarted, stop.reason),
            (None, LaunchFailure::Permanent(message)) => {
                self.end(now, id, ExitStatus::NotStarted, Reason::new("cannot_start", message));
            }
            (None, LaunchFailure::Transient(message)) => self.crashed(now, id, ExitStatus::NotStarted, message),
        }
    }

    pub(crate) fn listening(&mut self, id: ReplicaId, attempt: u32, listening: bool) {
        let Some(replica) = self.live_attempt(id, attempt).filter(|r| r.spec.ready_port.is_some()) else { return };
        if replica.observed.phase == Phase::Running && replica.observed.listening != listening {
            replica.observed.listening = listening;
            replica.observed.closed_port = None;
            self.mark_changed(id);
        }
    }

    pub(crate) fn port_closed(&mut self, id: ReplicaId, attempt: u32, message: String) {
        let Some(replica) = self.live_attempt(id, attempt) else { return };
        let observed = &mut replica.observed;
        if observed.phase == Phase::Running && observed.closed_port.as_ref() != Some(&message) {
            observed.closed_port = Some(message);
            self.unreported.insert(id);
        }
    }

    pub(crate) fn checked(&mut self, now: Timestamp, id: ReplicaId, attempt: u32, probe: Probe, outcome: CheckOutcome) {
        let Some(replica) = self.live_attempt(id, attempt) else { return };
        if replica.observed.phase != Phase::Running || replica.desired.stop.is_some() {
            return;
        }
        // The check began before the swap-out, which may have frozen the replica.
        let outcome = if replica.is_asleep() { CheckOutcome::NotRun } else { outcome };
        let was_ready = replica.is_ready();
        if replica.is_loading_in_background(now) {
            replica.observed.probes.extend_start(&replica.spec.health, now);
        }
        let is_pending = match replica.docker_state() {
            Some(state) => state.health == Some(DockerHealth::Starting),
            None => !replica.observed.was_ready,
        };
        let observed = &mut replica.observed;
        observed.check_warning.take_if(|(warned, _)| *warned == probe);
        let warning = |code, text: &str| Some((probe, Reason::new(code, format!("its {} check {text}", probe.name()))));
        match &outcome {
            CheckOutcome::PassedWithWarning(text) => observed.check_warning = warning("redirect", text),
            // With a long period, the check counts as failed only after minutes.
            CheckOutcome::Failed(text) if is_pending && now - observed.started_at >= QUIET_START => {
                observed.check_warning = warning(CHECK_PENDING, &format!("has not passed yet: {text}"))
            }
            _ => {}
        }
        let verdict = observed.probes.record(&replica.spec.health, observed.started_at, now, probe, outcome);
        let must_report = match verdict {
            ProbeVerdict::Unchanged => replica.is_ready() != was_ready,
            ProbeVerdict::Passed => {
                observed.failing_check = None;
                true
            }
            ProbeVerdict::NotReady(message) => {
                let is_new = observed.failing_check.is_none();
                observed.failing_check.get_or_insert(message);
                is_new
            }
            ProbeVerdict::EndAttempt(message) => {
                observed.failing_check = Some(message);
                observed.probes.cancel();
                let grace = replica.spec.stop_grace;
                return self.send_stop_signal(now, id, grace);
            }
        };
        self.touched.insert(id);
        if must_report {
            self.unreported.insert(id);
        }
    }

    pub(crate) fn volume_frozen(&mut self, now: Timestamp, id: ReplicaId, frozen: bool) {
        if let Some(replica) = self.replicas.get_mut(&id) {
            replica.observed.probes.set_volume_frozen(now, frozen);
        }
    }

    pub(crate) fn requests(&mut self, now: Timestamp, id: ReplicaId, requests: u32) {
        let Some(replica) = self.replicas.get_mut(&id).filter(|replica| replica.has_process()) else { return };
        let may_wake = requests > 0 && replica.is_standby();
        if replica.observed.activity.set_requests(now, requests) {
            self.unreported.insert(id);
        }
        if may_wake {
            self.touched.insert(id);
        }
    }

    pub(crate) fn sampled(&mut self, now: Timestamp, samples: Vec<ReplicaSample>) {
        for sample in samples {
            self.take_sample(now, sample);
        }
    }

    /// Updates the activity, and decides a conditional stop that waited for this sample.
    fn take_sample(&mut self, now: Timestamp, sample: ReplicaSample) {
        let config = self.config.clone();
        let ReplicaSample { replica: id, attempt, counters } = sample;
        let Some(replica) = self.live_attempt(id, attempt).filter(|replica| replica.has_process()) else { return };
        let activity = &mut replica.observed.activity;
        let changed = counters.is_some_and(|counters| activity.add_sample(now, counters, &config));
        let busy_reason = match counters {
            Some(_) => replica.busy_reason(replica.observed.activity.requests()),
            None => Some("its use cannot be measured".to_owned()),
        };
        // The ingress runs in another process, so a request can arrive between the sample and the stop signal.
        let in_rotation = || replica.may_get_requests().then(|| "it has become ready and is not parked".to_owned());
        let busy_reason = busy_reason.or_else(in_rotation);
        let stop_if_idle = replica.desired.stop_if_idle.take();
        if changed {
            self.unreported.insert(id);
        }
        match (stop_if_idle, busy_reason) {
            (Some(stop), Some(reason)) => self.reject_stop(id, &stop, reason),
            (Some(stop), None) => self.begin_stop(now, id, stop.order, stop.request),
            (None, _) => {}
        }
        if let Some(counters) = counters {
            self.thaw_if_marked(id, &counters);
            self.sampled_in_standby(now, id, &counters);
            self.end_if_stalled(now, id);
            if counters.scratch_problem == Some(ScratchProblem::LostWrites) {
                self.end_for_new_mount(now, id);
            }
        }
    }

    /// A restart in place would keep the mount. Only a leader starts the replacement, so nothing is ended without one.
    fn end_for_new_mount(&mut self, now: Timestamp, id: ReplicaId) {
        if self.session.is_some() && self.replicas.get(&id).is_some_and(|replica| replica.desired.stop.is_none()) {
            let text = "its node's disk was full or has failed, so its last writes without `fsync` may be lost; \
                        the next replica gets all other files";
            self.end_by_itself(now, id, "lost_writes", text);
        }
    }

    pub(crate) fn exited(&mut self, now: Timestamp, id: ReplicaId, attempt: u32, exit: ExitStatus) {
        // An adopted container may belong to no replica, or to one that has ended.
        if !self.replicas.get(&id).is_some_and(ManagedReplica::is_live) {
            return self.effects.push(Effect::DeleteFiles { replica: id });
        }
        let Some(replica) = self.live_attempt(id, attempt) else { return };
        if replica.observed.phase != Phase::Launching && !replica.has_process() {
            return;
        }
        if let Some(stop) = replica.desired.stop_if_idle.take() {
            self.begin_stop(now, id, stop.order, stop.request); // without a process it is idle
        }
        match self.replicas.get(&id).and_then(|replica| replica.desired.stop.clone()) {
            Some(stop) => self.end(now, id, exit, stop.reason),
            None if self.runs_once(id) || self.stays_stopped(id, exit) => {
                self.end(now, id, exit, Reason::new(EXITED, self.describe_exit(id, exit)))
            }
            None => self.crashed(now, id, exit, self.describe_exit(id, exit)),
        }
    }

    pub(crate) fn failed_with_full_scratch(&mut self, id: ReplicaId, attempt: u32, problem: ScratchProblem) {
        if let Some(replica) = self.live_attempt(id, attempt) {
            replica.observed.filled_scratch_in = Some((attempt, problem));
        }
    }

    fn runs_once(&self, id: ReplicaId) -> bool {
        self.replicas.get(&id).is_some_and(|replica| replica.spec.once.is_some())
    }

    fn stays_stopped(&self, id: ReplicaId, exit: ExitStatus) -> bool {
        let Some(replica) = self.replicas.get(&id) else { return false };
        replica.spec.docker.as_ref().is_some_and(|rules| rules.stays_stopped(replica.observed.attempt, exit))
    }

    /// Returns the exit, with the quota or the failed health check if that ended the attempt.
    fn describe_exit(&self, id: ReplicaId, exit: ExitStatus) -> String {
        if let Some(cause) = self.replicas.get(&id).and_then(|replica| replica.quota_kill(exit)) {
            return format!("{exit}: {cause}");
        }
        let stopped = self.replicas.get(&id).filter(|r| matches!(r.observed.phase, Phase::Stopping { .. }));
        match stopped.and_then(|replica| replica.observed.failing_check.as_ref()) {
            Some(check) => format!("{check} ({exit})"),
            None if let Some(problem) = self.replicas.get(&id).and_then(ManagedReplica::fatal_scratch_problem) => {
                format!("{exit}, with a full writable layer; {}", problem.remedy())
            }
            None => exit.to_string(),
        }
    }

    /// Schedules the next attempt after a delay that doubles. After too many consecutive crashes the replica ends.
    fn crashed(&mut self, now: Timestamp, id: ReplicaId, exit: ExitStatus, description: String) {
        let (stable_after, max_crashes) = (self.config.stable_after, self.config.max_crashes);
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        // The next attempt inherits a stale lock file or a full layer. However slowly these make it fail, only a new
        // replica helps.
        let observed = &replica.observed;
        let has_worked = observed.was_ready && replica.fatal_scratch_problem().is_none();
        let was_stable = has_worked && replica.has_process() && now - observed.started_at >= stable_after;
        let crashes = if was_stable { 1 } else { replica.observed.consecutive_crashes + 1 };
        replica.observed.consecutive_crashes = crashes;
        // A new replica would count its restarts from zero.
        let is_counted = replica.spec.docker.as_deref().is_some_and(DockerRunSpec::limits_restarts);
        if crashes >= max_crashes && (!is_counted || exit == ExitStatus::NotStarted) {
            // An app that returns 0 has not crashed, unless a health check ended it.
            let finished = exit == ExitStatus::Code(0) && description == exit.to_string();
            let reason = match finished {
                true => Reason::new(
                    "finished",
                    format!("finished {crashes} times in a row (exit code 0); a service must keep running"),
                ),
                false => {
                    Reason::new("crash_loop", format!("crashed {crashes} times in a row, the last time: {description}"))
                }
            };
            return self.end(now, id, exit, reason);
        }
        let until = now + self.config.backoff(crashes);
        self.schedule_attempt(id, exit, until);
    }

    /// Restarts a replica at once whose process was lost without a fault of its own (its processes did not survive the agent).
    pub(crate) fn process_lost(&mut self, now: Timestamp, id: ReplicaId) {
        match self.replicas.get(&id).and_then(|replica| replica.desired.stop.clone()) {
            Some(stop) => self.end(now, id, ExitStatus::Unknown, stop.reason),
            None if self.runs_once(id) => {
                let reason =
                    Reason::new("process_lost", "its process was lost with its agent, so the result is unknown");
                self.end(now, id, ExitStatus::Unknown, reason);
            }
            None => self.schedule_attempt(id, ExitStatus::Unknown, now),
        }
    }

    fn schedule_attempt(&mut self, id: ReplicaId, exit: ExitStatus, until: Timestamp) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        if exit != ExitStatus::Unknown {
            replica.observed.last_quota_kill = replica.quota_kill(exit);
        }
        let observed = &mut replica.observed;
        observed.attempt += 1;
        // An exit that was not observed does not replace one that was.
        observed.last_exit =
            Some(exit).filter(|exit| *exit != ExitStatus::Unknown).or(observed.last_exit).or(Some(exit));
        observed.phase = Phase::BackingOff { until };
        observed.listening = false;
        observed.probes = ProbeTracker::default();
        observed.address = String::new();
        // The log of the previous attempt is kept.
        if let Some(attempt) = observed.attempt.checked_sub(2).filter(|attempt| *attempt > 0) {
            self.effects.push(Effect::Forget { replica: id, attempt });
        }
        self.restart_standby(id);
        self.mark_changed(id);
    }
}
