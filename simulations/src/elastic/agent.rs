//! An agent whose replicas always start, and are idle unless they are given requests.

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
use bellows_types::{Millis, Resources, Timestamp};

const START_TIME: Millis = Millis(5_000);

#[derive(Default)]
pub(super) struct SimpleAgent {
    pub name: String,
    pub facts: NodeFacts,
    pub session: Option<(SessionId, Fence)>,
    pub acknowledged: OrderSequence,
    /// With the time of their start.
    pub replicas: BTreeMap<ReplicaId, (ReplicaReport, Timestamp)>,
    pub rejected: Vec<RejectedOrder>,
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
            OrderAction::Stop { .. } | OrderAction::StopAfterJob { .. } => {
                (report.lifecycle, report.ready) = (Lifecycle::Ended, false);
                report.termination =
                    Some(Termination { exit: ExitStatus::Signal(15), reason, requested: true, at: now });
            }
            OrderAction::Start { .. } | OrderAction::Standby(_) | OrderAction::Wake(_) => {}
        }
    }

    /// Lets one second pass.
    pub fn advance(&mut self, now: Timestamp) {
        for (report, started) in self.replicas.values_mut().filter(|(report, _)| report.termination.is_none()) {
            report.uptime = now - *started;
            report.ready = report.uptime >= START_TIME;
            if let Activity::Idle { duration } = &mut report.activity {
                *duration += Millis(1_000);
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
        AgentReport {
            acknowledged: self.acknowledged,
            usage: Some(NodeUsage { used, ..NodeUsage::default() }),
            replicas: self.reports().cloned().collect(),
            rejected: std::mem::take(&mut self.rejected),
            allowances_version: 0,
        }
    }
}
