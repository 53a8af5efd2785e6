//! The replicas of a simulated agent. They are ready as soon as they are ordered, and their use changes all the time.

use std::collections::BTreeMap;

use bellows_types::report::{InventorySummary, NodeUsage, ReplicaReadings, ReportPacker, Termination};
use bellows_types::{
    Activity, AgentReport, Bytes, CpuMilli, ExitStatus, Fence, LastOrder, Lifecycle, Millis, Order, OrderAction,
    OrderSequence, ReplicaId, ReplicaReport, Resources, SessionId, Timestamp,
};

/// As the benchmark's apps declare.
const RESERVED: Resources = Resources { cpu: CpuMilli(100), memory: Bytes(64 << 20) };

#[derive(Default)]
pub(super) struct SimulatedReplicas {
    pub(super) capacity: Resources,
    replicas: BTreeMap<ReplicaId, ReplicaReport>,
    packer: ReportPacker,
    /// Of the last heartbeat, while only readings have changed since. These are then newer than those in `replicas`.
    summary: Option<InventorySummary>,
    acknowledged: OrderSequence,
    pub(super) allowances_version: u64,
}

impl SimulatedReplicas {
    pub(super) fn with_room_for(replicas: u64) -> Self {
        let capacity =
            Resources { cpu: CpuMilli(RESERVED.cpu.0 * replicas), memory: Bytes(RESERVED.memory.0 * replicas) };
        Self { capacity, ..Self::default() }
    }

    pub(super) fn replica_count(&self) -> usize {
        self.replicas.len()
    }

    /// Begins a session, and returns the inventory for its hello.
    pub(super) fn begin_session(&mut self) -> Vec<ReplicaReport> {
        self.drop_summary();
        let mut inventory: Vec<_> = self.replicas.values().cloned().collect();
        self.packer = ReportPacker::new(&mut inventory);
        self.acknowledged = OrderSequence(0);
        self.allowances_version = 0;
        inventory
    }

    pub(super) fn request_inventory(&mut self) {
        self.drop_summary();
        self.packer.request_inventory();
    }

    /// Carries out the orders, and returns the report about them.
    pub(super) fn obey(&mut self, fence: Fence, session: SessionId, orders: Vec<Order>) -> AgentReport {
        self.drop_summary();
        let mut changed = BTreeMap::new();
        for order in orders {
            self.acknowledged = order.sequence;
            if let Some(started) = started(&order) {
                self.replicas.insert(order.replica, started);
            }
            let Some(replica) = self.replicas.get_mut(&order.replica) else { continue };
            replica.last_order = LastOrder { fence, session, sequence: order.sequence };
            replica.parked = order.action == OrderAction::Park;
            replica.activity = Activity::default();
            let mut report = replica.clone();
            if matches!(order.action, OrderAction::Stop { .. } | OrderAction::StopAfterJob { .. }) {
                self.replicas.remove(&order.replica);
                report.lifecycle = Lifecycle::Ended;
                report.ready = false;
                let (exit, reason) = (ExitStatus::Code(0), order.reason);
                report.termination = Some(Termination { exit, reason, requested: true, at: Timestamp(0) });
            }
            changed.insert(report.id, report);
        }
        self.report(None, changed.into_values().collect())
    }

    /// `elapsed` is the time since the last one.
    pub(super) fn heartbeat(&mut self, elapsed: Millis) -> AgentReport {
        // Building and comparing all reports would be a third of a simulated agent's work.
        let Some(summary) = &mut self.summary else {
            let used = self.replicas.values().fold(Resources::default(), |sum, replica| sum + replica.used);
            let report = self
                .report(Some(NodeUsage { used, ..NodeUsage::default() }), self.replicas.values().cloned().collect());
            self.summary = report.summary.clone().filter(|_| report.replicas.is_empty());
            return report;
        };
        summary.readings.iter_mut().for_each(|readings| advance(readings, elapsed));
        let used = summary.readings.iter().fold(Resources::default(), |sum, readings| sum + readings.used);
        AgentReport {
            usage: Some(NodeUsage { used, ..NodeUsage::default() }),
            summary: Some(summary.clone()),
            ..self.report(None, Vec::new())
        }
    }

    fn drop_summary(&mut self) {
        for (replica, readings) in self.replicas.values_mut().zip(self.summary.take().unwrap_or_default().readings) {
            (replica.uptime, replica.activity, replica.used) = (readings.uptime, readings.activity, readings.used);
        }
    }

    pub(super) fn report(&mut self, usage: Option<NodeUsage>, replicas: Vec<ReplicaReport>) -> AgentReport {
        let Self { acknowledged, allowances_version, .. } = *self;
        let mut report = AgentReport { acknowledged, usage, replicas, allowances_version, ..AgentReport::default() };
        self.packer.pack(&mut report);
        report
    }
}

/// A replica is busy in a tenth of the heartbeats.
fn advance(readings: &mut ReplicaReadings, elapsed: Millis) {
    let draw: u64 = rand::random();
    readings.uptime += elapsed;
    readings.used = Resources { cpu: CpuMilli(draw % 80), memory: Bytes((24 << 20) + (draw >> 8) % (16 << 20)) };
    readings.activity = match readings.activity {
        _ if (draw >> 40).is_multiple_of(10) => Activity::Busy { requests: 0 },
        Activity::Idle { duration } => Activity::Idle { duration: duration + elapsed },
        Activity::Busy { .. } => Activity::default(),
    };
}

fn started(order: &Order) -> Option<ReplicaReport> {
    let OrderAction::Start { app, revision, digest, .. } = order.action else { return None };
    Some(ReplicaReport {
        id: order.replica,
        app,
        revision,
        digest,
        attempt: 1,
        lifecycle: Lifecycle::Running,
        ready: true,
        address: format!("10.70.0.{}", order.replica.counter % 250),
        reserved: RESERVED,
        reason: order.reason.clone(),
        ..ReplicaReport::default()
    })
}
