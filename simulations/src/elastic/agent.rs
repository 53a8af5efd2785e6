//! An agent whose replicas always start, crash only when told to, and are idle unless they are given requests. A worker finishes its job after its stop signal.

use std::collections::BTreeMap;

use bellows_core::effect::{Order, OrderAction};
use bellows_core::ids::AppId;
use bellows_core::ids::{Fence, OrderSequence, ReplicaId, SessionId};
use bellows_core::input::{
    Activity, AgentReport, ExitStatus, LastOrder, Lifecycle, NodeFacts, NodeUsage, RejectedOrder, RejectionCause,
    ReplicaReport, Termination,
};
use bellows_core::model::Model;
use bellows_core::state::metrics::MetricAssignment;
use bellows_types::reason::{ROOM, Reason};
use bellows_types::report::KernelResource;
use bellows_types::{Millis, Resources, Timestamp};

use crate::random::RandomStream;

const START_TIME: Millis = Millis(5_000);
/// A job takes one to four times this long after the stop signal.
const JOB_STEP: Millis = Millis(60_000);
/// Longer than any job.
pub(super) const TIME_FOR_JOB: Millis = Millis(300_000);

/// The job that a stopping worker finishes, or the shutdown of a slow server.
#[derive(Clone, Debug)]
pub(super) struct LastJob {
    done_at: Timestamp,
    pub kill_at: Timestamp,
    reason: Reason,
}

impl LastJob {
    pub fn is_interrupted(&self) -> bool {
        self.kill_at < self.done_at
    }
}

#[derive(Default)]
pub(super) struct SimpleAgent {
    pub name: String,
    pub facts: NodeFacts,
    /// Heartbeats in a row that have said so.
    pub full_disk_reports: u32,
    pub session: Option<(SessionId, Fence)>,
    pub acknowledged: OrderSequence,
    /// With the time of their start.
    pub replicas: BTreeMap<ReplicaId, (ReplicaReport, Timestamp)>,
    pub rejected: Vec<RejectedOrder>,
    pub jobs: BTreeMap<ReplicaId, LastJob>,
    /// How long each of the next servers takes to stop. Further ones end at once.
    pub stop_times: Vec<Millis>,
    /// The metrics that it reads in this session.
    pub assignments: BTreeMap<AppId, MetricAssignment>,
}

impl SimpleAgent {
    pub fn obey(&mut self, now: Timestamp, model: &Model, Order { sequence, replica: id, action, reason }: Order) {
        self.acknowledged = sequence;
        if let OrderAction::Start { app, revision, digest } = action {
            let reserved = model.apps.get(&app).map(|declared| declared.current.spec.resources).unwrap_or_default();
            let (lifecycle, reason) = (Lifecycle::Running, reason.clone());
            self.replicas.insert(
                id,
                (
                    ReplicaReport {
                        id,
                        app,
                        revision,
                        digest,
                        reserved,
                        reason,
                        lifecycle,
                        attempt: 1,
                        ..Default::default()
                    },
                    now,
                ),
            );
        }
        let (Some((report, _)), Some((session, fence))) = (self.replicas.get_mut(&id), self.session) else { return };
        report.last_order = LastOrder { fence, session, sequence };
        match action {
            OrderAction::Park | OrderAction::Unpark => report.parked = action == OrderAction::Park,
            OrderAction::Stop { only_if_idle: true, .. } if matches!(report.activity, Activity::Busy { .. }) => {
                self.rejected.push(RejectedOrder {
                    sequence,
                    replica: id,
                    cause: RejectionCause::Busy,
                    message: "it has requests".to_owned(),
                });
            }
            OrderAction::Stop { grace, .. } => self.stop(now, model, id, now + grace, reason),
            OrderAction::StopAfterJob { deadline, grace } => self.stop(now, model, id, now + deadline + grace, reason),
            OrderAction::Start { .. } | OrderAction::Standby(_) | OrderAction::Wake(_) => {}
        }
    }

    /// Returns whether the order starts a replica although the leader knows that the disk is full.
    pub fn is_futile(&self, order: &Order) -> bool {
        self.facts.is_disk_full && self.full_disk_reports > 1 && matches!(order.action, OrderAction::Start { .. })
    }

    /// A later order can only bring the kill forward.
    fn stop(&mut self, now: Timestamp, model: &Model, id: ReplicaId, kill_at: Timestamp, reason: Reason) {
        let Some((report, _)) = self.replicas.get_mut(&id).filter(|(report, _)| report.termination.is_none()) else {
            return;
        };
        let is_worker = model.apps.get(&report.app).is_some_and(|declared| declared.current.spec.takes_jobs());
        // A worker takes jobs before it is ready.
        if report.lifecycle == Lifecycle::Running {
            let job_time = is_worker.then(|| Millis(JOB_STEP.0 * (1 + report.uptime.0 / 1_000 % 4)));
            if let Some(time) = job_time.or_else(|| self.stop_times.pop()) {
                self.jobs.insert(id, LastJob { done_at: now + time, kill_at, reason: reason.clone() });
            }
        }
        (report.lifecycle, report.ready, report.stops_for_room) = (Lifecycle::Stopping, false, reason.code == ROOM);
        match self.jobs.get_mut(&id) {
            Some(job) => job.kill_at = job.kill_at.min(kill_at),
            None => end(report, reason, now),
        }
    }

    pub fn crash_one(&mut self, now: Timestamp, random: &mut RandomStream) {
        let ready = self.reports().filter(|report| report.ready).count() as u64;
        let mut reports = self.replicas.values_mut().map(|(report, _)| report).filter(|report| report.ready);
        if let Some(report) = reports.nth(random.below(ready.max(1)) as usize) {
            let (exit, reason) = (ExitStatus::Code(1), Reason::new("crashed", "it keeps crashing"));
            (report.lifecycle, report.ready) = (Lifecycle::Ended, false);
            report.termination = Some(Termination { exit, reason, requested: false, at: now });
        }
    }

    /// Lets one second pass.
    pub fn advance(&mut self, now: Timestamp) {
        for (report, started) in self.replicas.values_mut().filter(|(report, _)| report.termination.is_none()) {
            report.uptime = now - *started;
            report.ready = report.uptime >= START_TIME && report.lifecycle == Lifecycle::Running;
            if let Activity::Idle { duration } = &mut report.activity {
                *duration += Millis(1_000);
            }
            if let Some(job) = self.jobs.get(&report.id).filter(|job| now >= job.done_at.min(job.kill_at)) {
                end(report, job.reason.clone(), now);
                self.jobs.remove(&report.id);
            }
        }
    }

    pub fn reports(&self) -> impl Iterator<Item = &ReplicaReport> {
        self.replicas.values().map(|(report, _)| report)
    }

    pub fn running(&self) -> usize {
        self.reports().filter(|report| report.termination.is_none()).count()
    }

    pub fn heartbeat(&mut self) -> AgentReport {
        let used = self.reports().fold(Resources::default(), |sum, report| sum + report.used);
        self.full_disk_reports = if self.facts.is_disk_full { self.full_disk_reports + 1 } else { 0 };
        let headroom = self.facts.is_disk_full.then_some((KernelResource::DiskSpace, 0));
        AgentReport {
            acknowledged: self.acknowledged,
            usage: Some(NodeUsage { used, headroom, ..NodeUsage::default() }),
            replicas: self.reports().cloned().collect(),
            rejected: std::mem::take(&mut self.rejected),
            allowances_version: 0,
        }
    }
}

fn end(report: &mut ReplicaReport, reason: Reason, now: Timestamp) {
    report.lifecycle = Lifecycle::Ended;
    report.termination = Some(Termination { exit: ExitStatus::Signal(15), reason, requested: true, at: now });
}
