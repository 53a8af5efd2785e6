//! One replica: its desired state, written only by orders, and its observed state, written only by events of the runtime.

use crate::activity::ActivityTracker;
use crate::docker::ListeningPorts;
use crate::effect::ReplicaEndpoint;
use crate::health::{Probe, ProbeTracker};
use crate::ids::{AppId, LastOrder, ReplicaId, RevisionNumber, SpecDigest};
use crate::input::RunSpec;
use crate::input::ScratchProblem;
use crate::journal::{JobDeadline, Record};
use crate::report::{Activity, ExitStatus, Lifecycle, Reason, ReplicaReport, Termination};
use crate::standby::Standby;
use crate::startup_cpu::StartupCpu;
use crate::tenant_limits::AttemptMemory;
use crate::units::{Bytes, Millis, Timestamp};
use bellows_types::app::DockerState;
use bellows_types::reason::ROOM;

impl ScratchProblem {
    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Self::Full => "raise `resources.scratch`, set `resources.scratch_on: disk`, or add a volume",
            Self::DiskFull | Self::LostWrites => {
                "free space on its node's disk, for example with `bellows image prune`"
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ManagedReplica {
    pub(crate) id: ReplicaId,
    pub(crate) app: AppId,
    pub(crate) revision: RevisionNumber,
    pub(crate) digest: SpecDigest,
    pub(crate) spec: RunSpec,
    /// Why it was placed on this node.
    pub(crate) reason: Reason,
    pub(crate) desired: DesiredState,
    pub(crate) observed: ObservedState,
    /// Present from its first order about standby on.
    pub(crate) standby: Option<Box<Standby>>,
    /// What the ingress of this node was told last.
    pub(crate) published: Option<ReplicaEndpoint>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DesiredState {
    pub(crate) last_order: LastOrder,
    pub(crate) parked: bool,
    pub(crate) stop: Option<StopRequest>,
    /// A conditional stop that waits for a fresh measurement. Not persisted: it ends with its session.
    pub(crate) stop_if_idle: Option<ConditionalStop>,
    /// What it must offer before it is ready for the first time. See [`crate::docker`].
    pub(crate) predecessor: Option<Box<DockerState>>,
    /// What the leader has reserved at its start, if its app declares no memory. Not persisted: after a restart of the
    /// agent, the replica's own use counts.
    pub(crate) measured_memory: Bytes,
    /// See [`crate::Effect::Launch`]. It ends with the first launch that works, and is not persisted.
    pub(crate) is_untried: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StopRequest {
    pub(crate) grace: Millis,
    pub(crate) reason: Reason,
    /// Set when the stop signal waits for the end of a job.
    pub(crate) after_job: Option<JobDeadline>,
    /// See `Record::Stop`.
    pub(crate) kill_uptime: Option<Millis>,
}

impl StopRequest {
    pub(crate) fn at_once(grace: Millis, reason: Reason) -> Self {
        Self { grace, reason, after_job: None, kill_uptime: None }
    }

    /// Returns when the stop signal is due at the latest, if it was not sent before `now`.
    pub(crate) fn signal_at(&self, now: Timestamp) -> Timestamp {
        self.after_job.map_or(now, |job| now.max(job.ordered_at + job.length))
    }

    pub(crate) fn kill_at(&self, now: Timestamp) -> Timestamp {
        self.signal_at(now) + self.grace
    }

    /// Returns whether this request takes the place of an earlier one. No request extends the wait for a job.
    pub(crate) fn replaces(&self, earlier: &Self, now: Timestamp) -> bool {
        self.after_job.or(earlier.after_job).is_none() || self.kill_at(now) < earlier.kill_at(now)
    }

    pub(crate) fn record(self, replica: ReplicaId, order: LastOrder) -> Record {
        let Self { grace, reason, after_job, kill_uptime } = self;
        Record::Stop { replica, grace, reason, order, after_job, kill_uptime }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConditionalStop {
    pub(crate) order: LastOrder,
    pub(crate) request: StopRequest,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObservedState {
    pub(crate) attempt: u32,
    pub(crate) consecutive_crashes: u32,
    pub(crate) phase: Phase,
    pub(crate) address: String,
    /// The app listens on its port, or has none. With `like_docker` this alone makes the attempt ready.
    pub(crate) listening: bool,
    /// Known only with `like_docker`.
    pub(crate) listeners: ListeningPorts,
    pub(crate) probes: ProbeTracker,
    pub(crate) startup_cpu: StartupCpu,
    /// It was started or woken although the CPU of its node was reserved, and that is still so.
    pub(crate) borrows_cpu: bool,
    /// See `ReplicaReport::unanswered`. False for an attempt that was found running.
    pub(crate) unanswered: bool,
    /// The current attempt has been ready.
    pub(crate) was_ready: bool,
    /// Any attempt has been ready, so its files may have the data of users.
    pub(crate) has_served: bool,
    /// Also while the freeze is under way.
    pub(crate) frozen: bool,
    /// Commands of users that run in the current attempt. They end with the agent, so they are not stored.
    pub(crate) commands: u32,
    /// When the last of them ended.
    pub(crate) command_ended_at: Timestamp,
    /// The last attempt that has failed with a full writable layer.
    pub(crate) filled_scratch_in: Option<(u32, ScratchProblem)>,
    /// It has ended, and its files stay until a leader acknowledges that.
    pub(crate) keeps_files: bool,
    /// Why a check has passed without reaching the page that should decide, or has not passed yet.
    pub(crate) check_warning: Option<(Probe, Reason)>,
    /// The message of the check that fails now, or that ended the attempt before.
    pub(crate) failing_check: Option<String>,
    /// Set while the current attempt does not listen on its port.
    pub(crate) closed_port: Option<String>,
    /// The last exit that was observed. `Unknown` when attempts were lost and none was observed.
    pub(crate) last_exit: Option<ExitStatus>,
    /// Cause and remedy, if its tenant's quota explains `last_exit`. Not stored.
    pub(crate) last_quota_kill: Option<String>,
    /// Of the attempt that was launched last.
    pub(crate) memory: AttemptMemory,
    /// Start of the current attempt.
    pub(crate) started_at: Timestamp,
    pub(crate) activity: ActivityTracker,
}

/// Phase of the current attempt. At most one runtime action is under way for a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    New,
    Pulling,
    Launching,
    BackingOff {
        until: Timestamp,
    },
    Running,
    /// It must stop. The signal waits until it releases its busy mark, and while it may be fetching a job.
    FinishingJob {
        since: Timestamp,
        /// `None` while the runtime's answer is outstanding.
        next_sample: Option<Timestamp>,
    },
    /// The stop signal was sent.
    Stopping {
        kill_at: Timestamp,
        killed: bool,
    },
    Ended(Termination),
}

/// A start order that was accepted, or an allowance that was used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AcceptedStart {
    pub(crate) replica: ReplicaId,
    pub(crate) app: AppId,
    pub(crate) revision: RevisionNumber,
    pub(crate) digest: SpecDigest,
    pub(crate) reason: Reason,
    pub(crate) order: LastOrder,
    pub(crate) predecessor: Option<Box<DockerState>>,
}

impl AcceptedStart {
    pub(crate) fn record(self) -> Record {
        let Self { replica, app, revision, digest, reason, order, predecessor } = self;
        Record::Ordered { replica, app, revision, digest, reason, order, predecessor }
    }
}

impl ManagedReplica {
    pub(crate) fn new(now: Timestamp, start: AcceptedStart, spec: RunSpec) -> Self {
        let AcceptedStart { replica: id, app, revision, digest, reason, order, predecessor } = start;
        let desired = DesiredState {
            last_order: order,
            parked: false,
            stop: None,
            stop_if_idle: None,
            predecessor,
            measured_memory: Bytes(0),
            is_untried: false,
        };
        let observed = ObservedState {
            attempt: 1,
            consecutive_crashes: 0,
            last_exit: None,
            last_quota_kill: None,
            memory: AttemptMemory::default(),
            phase: Phase::New,
            address: String::new(),
            listening: false,
            listeners: ListeningPorts::default(),
            probes: ProbeTracker::default(),
            startup_cpu: StartupCpu::EndedAt(now),
            borrows_cpu: reason.borrows_cpu(),
            unanswered: false,
            was_ready: false,
            has_served: false,
            frozen: false,
            commands: 0,
            command_ended_at: Timestamp(0),
            check_warning: None,
            filled_scratch_in: None,
            keeps_files: false,
            failing_check: None,
            closed_port: None,
            started_at: now,
            activity: ActivityTracker::launched(now),
        };
        Self { id, app, revision, digest, spec, reason, desired, observed, standby: None, published: None }
    }

    pub(crate) fn begin_running(&mut self, started_at: Timestamp, address: String, activity: ActivityTracker) {
        self.observed.phase = Phase::Running;
        self.observed.address = address;
        self.observed.started_at = started_at;
        self.observed.listening = self.spec.ready_port.is_none() && self.spec.docker.is_none();
        self.observed.listeners = ListeningPorts::default();
        self.observed.was_ready = false;
        self.observed.frozen = false;
        self.observed.commands = 0;
        self.observed.closed_port = None;
        self.observed.probes = ProbeTracker::new(&self.spec.health, started_at);
        self.observed.activity = activity;
    }

    /// Returns the problem of its writable layer with which the current attempt has failed.
    pub(crate) fn fatal_scratch_problem(&self) -> Option<ScratchProblem> {
        self.observed.filled_scratch_in.filter(|(attempt, _)| *attempt == self.observed.attempt).map(|(_, one)| one)
    }

    pub(crate) fn is_live(&self) -> bool {
        !matches!(self.observed.phase, Phase::Ended(_))
    }

    pub(crate) fn has_process(&self) -> bool {
        matches!(self.observed.phase, Phase::Running | Phase::FinishingJob { .. } | Phase::Stopping { .. })
    }

    /// Ready: running, past its startup check, and passing its readiness check. Without a readiness check it must listen.
    pub(crate) fn is_ready(&self) -> bool {
        let (observed, health) = (&self.observed, &self.spec.health);
        let of_check = observed.probes.readiness(health).filter(|_| self.spec.docker.is_none());
        let available = of_check.unwrap_or(observed.listening);
        observed.phase == Phase::Running && observed.probes.has_started(health) && available
    }

    /// Also while it is not ready any more: the ingress may not have heard of that yet.
    pub(crate) fn may_get_requests(&self) -> bool {
        self.takes_calls() && self.observed.was_ready && !self.desired.parked
    }

    /// Returns `None` when it is idle. The timers and the background work of a standby replica do not count.
    pub(crate) fn busy_reason(&self, requests: u32) -> Option<String> {
        let activity = &self.observed.activity;
        activity
            .busy_reason_with(requests)
            .filter(|_| !self.is_standby() || requests > 0 || activity.latest().busy_mark || self.has_busy_command())
    }

    pub(crate) fn lifecycle(&self) -> Lifecycle {
        match self.observed.phase {
            // Only the attempt is stopping: another one follows in place.
            Phase::Stopping { .. } if self.desired.stop.is_none() => Lifecycle::Running,
            Phase::New => Lifecycle::Ordered,
            Phase::Pulling => Lifecycle::Pulling,
            Phase::Launching | Phase::BackingOff { .. } => Lifecycle::Starting,
            Phase::Running => Lifecycle::Running,
            Phase::FinishingJob { .. } | Phase::Stopping { .. } => Lifecycle::Stopping,
            Phase::Ended(_) => Lifecycle::Ended,
        }
    }

    pub(crate) fn report(&self, now: Timestamp) -> ReplicaReport {
        let observed = &self.observed;
        let mut report = ReplicaReport {
            id: self.id,
            app: self.app,
            revision: self.revision,
            digest: self.digest,
            last_order: self.desired.last_order,
            attempt: observed.attempt,
            lifecycle: self.lifecycle(),
            ready: self.is_ready(),
            parked: self.desired.parked,
            last_exit: observed.last_exit,
            reserved: self.spec.resources,
            reason: self.reason.clone(),
            activity: Activity::default(),
            standby: self.standby_report(),
            docker: self.docker_state().map(Box::new),
            warnings: self.warnings(),
            quota_kill: self.reported_quota_kill().unwrap_or_default(),
            // The agent itself ends standby replicas for a wake, which owns that room.
            stops_for_room: !self.is_asleep()
                && self.desired.stop.as_ref().is_some_and(|stop| stop.reason.code == ROOM),
            failing_check: observed.failing_check.clone().or_else(|| observed.closed_port.clone()).unwrap_or_default(),
            ..ReplicaReport::default()
        };
        if self.has_process() {
            self.report_process(now, &mut report);
        }
        if let Phase::Ended(termination) = &observed.phase {
            report.termination = Some(termination.clone());
        }
        report
    }

    fn warnings(&self) -> Vec<Reason> {
        let observed = &self.observed;
        let of_check = observed.check_warning.iter().map(|(_, warning)| warning.clone());
        let state = match (observed.activity.latest().scratch_problem, observed.filled_scratch_in) {
            (Some(problem), _) if self.has_process() => Some(("is full", problem)),
            (_, Some((attempt, problem))) if attempt + 1 == observed.attempt => {
                Some(("was full when it last crashed", problem))
            }
            _ => None,
        };
        let full = state.map(|(state, problem)| {
            Reason::new("scratch_full", format!("its writable layer {state}; {}", problem.remedy()))
        });
        of_check.chain(full).chain(self.private_port_warning()).collect()
    }

    fn report_process(&self, now: Timestamp, report: &mut ReplicaReport) {
        let activity = &self.observed.activity;
        report.address = self.observed.address.clone();
        report.uptime = now - self.observed.started_at;
        report.activity = match self.is_asleep() && !self.has_work_in_standby() {
            true => Activity::Idle { duration: now - activity.last_request().unwrap_or(self.observed.started_at) },
            false => activity.activity(now),
        };
        report.used = activity.used();
        report.cache = activity.latest().cache;
        // Start-up CPU is not load. In full it would make a CPU policy start many more replicas, each with start-up CPU again.
        if self.observed.startup_cpu.applied_after(activity.cpu_measured_since()) {
            report.used.cpu = report.used.cpu.min(self.spec.resources.cpu);
        }
        report.busy_mark = activity.latest().busy_mark;
        report.unanswered = self.observed.unanswered;
        report.lost_readiness = self.observed.was_ready && !report.ready;
        report.cpu_throttled = activity.throttled();
        report.oom_kills = activity.latest().oom_kills;
        report.processes = activity.latest().processes;
        report.connections = activity.latest().connections;
    }

    fn takes_calls(&self) -> bool {
        self.spec.ready_port.is_some() || self.spec.all_ports
    }

    /// Returns what the ingress must know. `None` for an app without a port, and before the replica has an address.
    pub(crate) fn endpoint(&self) -> Option<ReplicaEndpoint> {
        if !self.takes_calls() {
            return None;
        }
        let running = self.observed.phase == Phase::Running;
        if self.published.is_none() && !running {
            return None;
        }
        Some(ReplicaEndpoint {
            id: self.id,
            app: self.app,
            attempt: self.observed.attempt,
            address: if running { self.observed.address.clone() } else { String::new() },
            ready: self.is_ready(),
            parked: self.desired.parked || self.desired.stop.is_some() || self.is_standby(),
            standby: self.is_wakeable(),
            ended: !self.is_live(),
        })
    }
}
