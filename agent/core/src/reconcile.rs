//! Chooses and starts the next action of one replica, from its desired and its observed state.

use bellows_types::app::DisconnectPolicy;

use crate::core::AgentCore;
use crate::effect::Effect;
use crate::ids::ReplicaId;
use crate::images::ImageState;
use crate::input::SingleRun;
use crate::journal::Record;
use crate::replica::{ManagedReplica, Phase, StopRequest};
use crate::report::{ExitStatus, Reason, Termination};
use crate::units::{Millis, Timestamp};

/// A restarted agent repeats the signal of a stop with at most this grace, so that such stops need no second record.
const SHORT_STOP: Millis = Millis(15_000);
/// An interactive run without a command is stopped after this, because its client is gone.
const UNUSED_RUN_TIME: Millis = Millis(60_000);

#[derive(Clone, Debug, PartialEq, Eq)]
enum NextAction {
    /// Wait for the next input.
    Nothing,
    WaitUntil(Timestamp),
    /// The image must be pulled first.
    Pull {
        under_way: bool,
    },
    Launch,
    RunDueChecks,
    /// Stop it because it was without a controller for this long, as its app demands.
    StopDisconnected(Millis),
    StopUnusedRun,
    WaitForJob,
    SendStopSignal(Millis),
    Kill,
    /// It must stop and has no process.
    End(Reason),
}

impl AgentCore {
    pub(crate) fn reconcile(&mut self, now: Timestamp, id: ReplicaId) {
        self.update_docker_readiness(now, id);
        if let Some(replica) = self.replicas.get_mut(&id) {
            replica.observed.was_ready |= replica.is_ready();
            replica.observed.has_served |= replica.observed.was_ready;
        }
        let Some(replica) = self.replicas.get(&id) else { return };
        match self.next_action(now, replica) {
            NextAction::Nothing => {}
            NextAction::WaitUntil(until) => {
                self.timers.insert((until, id));
            }
            NextAction::Pull { under_way } => self.pull(id, under_way),
            NextAction::Launch => self.launch(now, id),
            NextAction::RunDueChecks => self.run_due_checks(now, id),
            NextAction::StopDisconnected(delay) => self.stop_disconnected(now, id, delay),
            NextAction::StopUnusedRun => {
                let request = StopRequest::at_once(
                    replica.spec.stop_grace,
                    Reason::new("client_gone", "its client has disconnected"),
                );
                self.begin_stop(now, id, replica.desired.last_order, request);
            }
            NextAction::WaitForJob => self.wait_for_job(now, id),
            NextAction::SendStopSignal(grace) => self.stop_when_room(now, id, grace),
            NextAction::Kill => self.kill(id),
            NextAction::End(reason) => {
                // Between two attempts, the last process was that of the earlier one.
                let exit = replica.observed.last_exit.unwrap_or(ExitStatus::NotStarted);
                self.end(now, id, exit, reason);
            }
        }
    }

    fn next_action(&self, now: Timestamp, replica: &ManagedReplica) -> NextAction {
        match &replica.desired.stop {
            Some(stop) => {
                // The leader replaces a replica that is cut off, so the wait for its job must not outlast `when_cut_off`.
                let waits_longer = stop.after_job.is_some() && now + replica.spec.stop_grace < stop.kill_at(now);
                let cut_off = self.disconnect_action(now, replica).filter(|_| waits_longer && replica.is_live());
                cut_off.unwrap_or_else(|| next_to_stop(now, &replica.observed.phase, stop))
            }
            None if replica.is_live() => {
                self.disconnect_action(now, replica).unwrap_or_else(|| self.next_to_run(now, replica))
            }
            None => NextAction::Nothing,
        }
    }

    fn disconnect_action(&self, now: Timestamp, replica: &ManagedReplica) -> Option<NextAction> {
        match (self.disconnected_since, replica.spec.on_disconnect) {
            (Some(since), DisconnectPolicy::StopAfter(delay)) if since + delay <= now => {
                Some(NextAction::StopDisconnected(delay))
            }
            _ => None,
        }
    }

    fn next_to_run(&self, now: Timestamp, replica: &ManagedReplica) -> NextAction {
        match replica.observed.phase {
            Phase::BackingOff { until } if now < until => NextAction::WaitUntil(until),
            Phase::New | Phase::Pulling | Phase::BackingOff { .. } => {
                let Some(image) = self.missing_image(&replica.spec) else { return NextAction::Launch };
                match self.images.get(image) {
                    Some(ImageState::RetryAt(at)) if now < *at => NextAction::WaitUntil(*at),
                    state => NextAction::Pull { under_way: state == Some(&ImageState::Pulling) },
                }
            }
            Phase::Running if replica.spec.once == Some(SingleRun::Interactive) && replica.observed.commands == 0 => {
                let until = replica.observed.started_at.max(replica.observed.command_ended_at) + UNUSED_RUN_TIME;
                if now < until { NextAction::WaitUntil(until) } else { NextAction::StopUnusedRun }
            }
            // A frozen replica cannot answer its checks, and they would bring the memory of a standby replica back.
            Phase::Running if replica.observed.frozen || replica.is_asleep() => NextAction::Nothing,
            Phase::Running => match replica.observed.probes.next_due() {
                Some(due) if due <= now => NextAction::RunDueChecks,
                Some(due) => NextAction::WaitUntil(due),
                None => NextAction::Nothing,
            },
            // A health check ended this attempt. The next one begins after its exit.
            Phase::Stopping { kill_at, killed } => next_to_kill(now, kill_at, killed),
            Phase::Launching | Phase::FinishingJob { .. } | Phase::Ended(_) => NextAction::Nothing,
        }
    }

    fn run_due_checks(&mut self, now: Timestamp, id: ReplicaId) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let attempt = replica.observed.attempt;
        for probe in replica.observed.probes.start_due(now) {
            self.effects.push(Effect::Check { replica: id, attempt, probe });
        }
        if let Some(due) = replica.observed.probes.next_due() {
            self.timers.insert((due, id));
        }
    }

    fn launch(&mut self, now: Timestamp, id: ReplicaId) {
        if !self.reserve_for_restart(now, id) {
            return;
        }
        let oom_score = self.prepare_memory(id);
        let Some((replica, oom_score)) = self.replicas.get_mut(&id).zip(oom_score) else { return };
        replica.observed.phase = Phase::Launching;
        let (attempt, digest) = (replica.observed.attempt, replica.digest);
        let (crashes, last_exit) = (replica.observed.consecutive_crashes, replica.observed.last_exit);
        let quota_limit = replica.observed.memory.quota_limit;
        let is_untried = replica.desired.is_untried;
        self.persist(Record::Attempt { replica: id, attempt, crashes, last_exit, quota_limit });
        self.effects.push(Effect::Launch { replica: id, attempt, digest, oom_score, is_untried });
        self.unreported.insert(id);
    }

    fn stop_disconnected(&mut self, now: Timestamp, id: ReplicaId, delay: Millis) {
        let Some(replica) = self.replicas.get(&id) else { return };
        let text = format!("no controller was reachable for {delay}, and the app's `when_cut_off` says to stop then");
        let request = StopRequest::at_once(replica.spec.stop_grace, Reason::new("cut_off", text));
        self.begin_stop(now, id, replica.desired.last_order, request);
    }

    pub(crate) fn send_stop_signal(&mut self, now: Timestamp, id: ReplicaId, grace: Millis) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let (kill_at, attempt) = (now + grace, replica.observed.attempt);
        replica.observed.phase = Phase::Stopping { kill_at, killed: false };
        self.timers.insert((kill_at, id));
        self.effects.push(Effect::Stop { replica: id, attempt, grace });
        self.unreported.insert(id);
    }

    /// Records the signal, so that a restarted agent does not repeat it: many workers take a second one as the order to abort their
    /// job. A record written before the signal could outlast an agent that never sent it.
    pub(crate) fn stop_signal_sent(&mut self, now: Timestamp, id: ReplicaId, attempt: u32) {
        let Some(replica) = self.live_attempt(id, attempt).filter(|replica| !replica.is_asleep()) else { return };
        let Phase::Stopping { kill_at, .. } = replica.observed.phase else { return };
        let Some(stop) = replica.desired.stop.as_mut().filter(|_| kill_at > now + SHORT_STOP) else { return };
        stop.kill_uptime = Some(kill_at - replica.observed.started_at);
        let record = stop.clone().record(id, replica.desired.last_order);
        self.persist(record);
    }

    fn kill(&mut self, id: ReplicaId) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        if let Phase::Stopping { killed, .. } = &mut replica.observed.phase {
            *killed = true;
        }
        self.effects.push(Effect::Kill { replica: id, attempt: replica.observed.attempt });
    }

    /// Records that the replica ended for good. It stays in the inventory until a leader acknowledges it.
    pub(crate) fn end(&mut self, now: Timestamp, id: ReplicaId, exit: ExitStatus, reason: Reason) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        let requested = replica.desired.stop.is_some();
        let ended = Termination { exit, reason, requested, at: now };
        replica.observed.phase = Phase::Ended(ended.clone());
        replica.desired.stop_if_idle = None;
        let (app, attempt, is_service) = (replica.app, replica.observed.attempt, replica.spec.once.is_none());
        // The leader may be about to ask for a volume with the files of a service's only replica.
        let has_successor =
            self.replicas.values().any(|other| other.app == app && other.is_live() && other.observed.has_served);
        let keeps_files = is_service && !has_successor;
        self.replicas.entry(id).and_modify(|replica| replica.observed.keeps_files = keeps_files);
        self.persist(Record::Ended { replica: id, attempt, ended });
        self.effects.extend((!keeps_files).then_some(Effect::DeleteFiles { replica: id }));
        self.unreported.insert(id);
    }
}

fn next_to_stop(now: Timestamp, phase: &Phase, stop: &StopRequest) -> NextAction {
    match phase {
        Phase::New | Phase::Pulling | Phase::BackingOff { .. } => NextAction::End(stop.reason.clone()),
        Phase::Running | Phase::FinishingJob { .. } if stop.signal_at(now) == now => {
            NextAction::SendStopSignal(stop.grace)
        }
        Phase::Running => NextAction::WaitForJob,
        Phase::FinishingJob { next_sample: Some(at), .. } if *at <= now => NextAction::WaitForJob,
        Phase::FinishingJob { .. } => NextAction::WaitUntil(stop.signal_at(now)),
        Phase::Stopping { kill_at, killed } => next_to_kill(now, *kill_at, *killed),
        // The launch must finish first: one action at a time.
        Phase::Launching | Phase::Ended(_) => NextAction::Nothing,
    }
}

fn next_to_kill(now: Timestamp, kill_at: Timestamp, killed: bool) -> NextAction {
    match killed {
        true => NextAction::Nothing,
        false if kill_at <= now => NextAction::Kill,
        false => NextAction::WaitUntil(kill_at),
    }
}
