use bellows_proto::{node, types as proto};
use proto::ended::Exit;

use super::{
    Activity, AgentReport, ExitStatus, InventoryDigest, InventorySummary, Lifecycle, NodeUsage, ReplicaReadings,
    ReplicaReport, ShutdownProgress, Termination,
};
use crate::ids::{AppId, LastOrder, OrderSequence, RevisionNumber, SessionId, SpecDigest};
use crate::time::Timestamp;
use crate::units::{Bytes, CpuMilli, Millis, Permille, Resources};
use crate::wire::{InvalidField, check_count, check_text, convert_all, convert_required, truncated};

/// Replicas of one node in one message, ended ones included: 20 times what one machine has been shown to run.
const MAX_REPLICAS: usize = 100_000;
/// Orders rejected in one message: no more than the leader sends in one batch.
const MAX_REJECTED: usize = 100_000;
const MAX_ADDRESS_BYTES: usize = 256;
/// More than there are kinds of warnings.
const MAX_WARNINGS: usize = 8;

impl AgentReport {
    pub fn into_wire(self, session: SessionId) -> node::Report {
        node::Report {
            session: session.0,
            acknowledged: self.acknowledged.0,
            load: self.usage.map(Into::into),
            replicas: self.replicas.into_iter().map(Into::into).collect(),
            refused: self.rejected.into_iter().map(Into::into).collect(),
            allowed: self.allowances_version,
            summary: self.summary.map(|summary| node::InventorySummary {
                digest: summary.digest.0,
                readings: summary.readings.into_iter().map(Into::into).collect(),
            }),
        }
    }
}

impl TryFrom<node::Report> for AgentReport {
    type Error = InvalidField;

    fn try_from(report: node::Report) -> Result<Self, InvalidField> {
        check_count("refused", report.refused.len(), MAX_REJECTED)?;
        check_count("summary.readings", report.summary.as_ref().map_or(0, |one| one.readings.len()), MAX_REPLICAS)?;
        Ok(Self {
            acknowledged: OrderSequence(report.acknowledged),
            usage: report.load.map(Into::into),
            replicas: ReplicaReport::list_from_wire("replicas", report.replicas)?,
            rejected: convert_all("refused", report.refused)?,
            allowances_version: report.allowed,
            summary: report.summary.map(|summary| InventorySummary {
                digest: InventoryDigest(summary.digest),
                readings: summary.readings.into_iter().map(Into::into).collect(),
            }),
        })
    }
}

impl From<ReplicaReadings> for node::ReplicaReadings {
    fn from(readings: ReplicaReadings) -> Self {
        let (idle_ms, requests) = match readings.activity {
            Activity::Busy { requests } => (None, requests),
            Activity::Idle { duration } => (Some(duration.0), 0),
        };
        Self {
            running_ms: readings.uptime.0,
            idle_ms,
            requests,
            cpu_milli: readings.used.cpu.0,
            memory_bytes: readings.used.memory.0,
            cache_bytes: readings.cache.0,
            cpu_throttled_permille: readings.cpu_throttled.0,
            busy_mark: readings.busy_mark,
            unanswered: readings.unanswered,
        }
    }
}

impl From<node::ReplicaReadings> for ReplicaReadings {
    fn from(readings: node::ReplicaReadings) -> Self {
        let busy = Activity::Busy { requests: readings.requests };
        Self {
            uptime: Millis(readings.running_ms),
            activity: readings.idle_ms.map_or(busy, |idle_ms| Activity::Idle { duration: Millis(idle_ms) }),
            used: Resources { cpu: CpuMilli(readings.cpu_milli), memory: Bytes(readings.memory_bytes) },
            cache: Bytes(readings.cache_bytes),
            cpu_throttled: Permille(readings.cpu_throttled_permille),
            busy_mark: readings.busy_mark,
            unanswered: readings.unanswered,
        }
    }
}

impl From<NodeUsage> for node::NodeUse {
    fn from(usage: NodeUsage) -> Self {
        Self {
            used: Some(usage.used.into()),
            age_ms: usage.age.0,
            headroom: usage
                .headroom
                .map(|(limit, replicas)| proto::Headroom { limited_by: limit.name().to_owned(), replicas }),
            pressure_permille: usage.pressure.map(|pressure| pressure.0),
            machine_cpu_permille: usage.machine_cpu.map(|share| share.0),
            shutdown_in_ms: usage.shutdown_in.map(|time| time.0),
        }
    }
}

impl From<node::NodeUse> for NodeUsage {
    fn from(usage: node::NodeUse) -> Self {
        let known = |name: &str| super::KernelResource::ALL.into_iter().find(|limit| limit.name() == name);
        let headroom = usage.headroom.and_then(|headroom| Some((known(&headroom.limited_by)?, headroom.replicas)));
        Self {
            headroom,
            used: usage.used.into(),
            age: Millis(usage.age_ms),
            pressure: usage.pressure_permille.map(Permille),
            machine_cpu: usage.machine_cpu_permille.map(Permille),
            shutdown_in: usage.shutdown_in_ms.map(Millis),
        }
    }
}

impl From<ShutdownProgress> for node::ShutdownProgress {
    fn from(ShutdownProgress { replicas, without_capacity }: ShutdownProgress) -> Self {
        Self { replicas, without_capacity }
    }
}

impl From<node::ShutdownProgress> for ShutdownProgress {
    fn from(node::ShutdownProgress { replicas, without_capacity }: node::ShutdownProgress) -> Self {
        Self { replicas, without_capacity }
    }
}

impl From<ReplicaReport> for node::ReplicaReport {
    fn from(report: ReplicaReport) -> Self {
        Self {
            id: Some(report.id.into()),
            app: report.app.0,
            revision: report.revision.0,
            spec_digest: report.digest.0.to_vec(),
            obeyed_fence: Some(report.last_order.fence.into()),
            obeyed_session: report.last_order.session.0,
            obeyed_sequence: report.last_order.sequence.0,
            attempt: report.attempt,
            lifecycle: proto::Lifecycle::from(report.lifecycle).into(),
            ready: report.ready,
            parked: report.parked,
            activity: Some(report.activity.into()),
            address: report.address,
            running_ms: report.uptime.0,
            used: Some(report.used.into()),
            cache_bytes: report.cache.0,
            resources: Some(report.reserved.into()),
            reason: Some(report.reason.into()),
            ended: report.termination.map(Into::into),
            processes: report.processes,
            connections: report.connections,
            unhealthy: report.failing_check,
            quota_kill: report.quota_kill,
            oom_kills: report.oom_kills,
            warnings: report.warnings.iter().map(Into::into).collect(),
            busy_mark: report.busy_mark,
            unanswered: report.unanswered,
            lost_readiness: report.lost_readiness,
            stops_for_room: report.stops_for_room,
            cpu_throttled_permille: report.cpu_throttled.0,
            last_exit: report.last_exit.map(Into::into),
            standby: report.standby.map(|standby| (*standby).into()),
            docker: report.docker.as_deref().map(Into::into),
            version: report.version,
        }
    }
}

impl TryFrom<node::ReplicaReport> for ReplicaReport {
    type Error = InvalidField;

    fn try_from(report: node::ReplicaReport) -> Result<Self, InvalidField> {
        check_text("address", &report.address, MAX_ADDRESS_BYTES)?;
        Ok(Self {
            id: convert_required("id", report.id)?,
            app: AppId(report.app),
            revision: RevisionNumber(report.revision),
            digest: SpecDigest::from_wire("spec_digest", &report.spec_digest)?,
            last_order: LastOrder {
                // An absent fence belongs to no leader, so the order confirms nothing.
                fence: report.obeyed_fence.map(Into::into).unwrap_or_default(),
                session: SessionId(report.obeyed_session),
                sequence: OrderSequence(report.obeyed_sequence),
            },
            attempt: report.attempt,
            last_exit: report.last_exit.map(|last| Termination::from(last).exit),
            lifecycle: Lifecycle::from_wire("lifecycle", report.lifecycle)?,
            ready: report.ready,
            parked: report.parked,
            activity: report.activity.into(),
            address: report.address,
            uptime: Millis(report.running_ms),
            used: report.used.into(),
            cache: Bytes(report.cache_bytes),
            reserved: report.resources.into(),
            reason: report.reason.into(),
            termination: report.ended.map(Into::into),
            processes: report.processes,
            connections: report.connections,
            failing_check: truncated(report.unhealthy),
            quota_kill: truncated(report.quota_kill),
            oom_kills: report.oom_kills,
            warnings: report.warnings.into_iter().take(MAX_WARNINGS).map(|warning| Some(warning).into()).collect(),
            busy_mark: report.busy_mark,
            unanswered: report.unanswered,
            lost_readiness: report.lost_readiness,
            stops_for_room: report.stops_for_room,
            cpu_throttled: Permille(report.cpu_throttled_permille),
            version: report.version,
            docker: report.docker.map(|state| Box::new(state.into())),
            standby: report
                .standby
                .map(|standby| convert_required("standby", Some(standby)).map(Box::new))
                .transpose()?,
        })
    }
}

impl ReplicaReport {
    /// Converts the replicas of a message's `field`, within the limit for one node.
    pub fn list_from_wire(field: &str, reports: Vec<node::ReplicaReport>) -> Result<Vec<Self>, InvalidField> {
        check_count(field, reports.len(), MAX_REPLICAS)?;
        convert_all(field, reports)
    }
}

impl From<Lifecycle> for proto::Lifecycle {
    fn from(lifecycle: Lifecycle) -> Self {
        match lifecycle {
            Lifecycle::Ordered => Self::Ordered,
            Lifecycle::Pulling => Self::Pulling,
            Lifecycle::Starting => Self::Starting,
            Lifecycle::Running => Self::Running,
            Lifecycle::Stopping => Self::Stopping,
            Lifecycle::Ended => Self::Ended,
        }
    }
}

impl Lifecycle {
    fn from_wire(field: &str, value: i32) -> Result<Self, InvalidField> {
        Ok(match proto::Lifecycle::try_from(value) {
            Ok(proto::Lifecycle::Ordered) => Self::Ordered,
            Ok(proto::Lifecycle::Pulling) => Self::Pulling,
            Ok(proto::Lifecycle::Starting) => Self::Starting,
            Ok(proto::Lifecycle::Running) => Self::Running,
            Ok(proto::Lifecycle::Stopping) => Self::Stopping,
            Ok(proto::Lifecycle::Ended) => Self::Ended,
            Ok(proto::Lifecycle::Unspecified) | Err(_) => return Err(InvalidField::unknown_value(field, value)),
        })
    }
}

impl From<Activity> for proto::Activity {
    fn from(activity: Activity) -> Self {
        match activity {
            Activity::Busy { requests } => Self { busy: true, requests, idle_ms: 0 },
            Activity::Idle { duration } => Self { busy: false, requests: 0, idle_ms: duration.0 },
        }
    }
}

impl From<Option<proto::Activity>> for Activity {
    /// An absent activity counts as busy, so that no replica is stopped because of an incomplete report.
    fn from(activity: Option<proto::Activity>) -> Self {
        match activity {
            Some(activity) if !activity.busy => Self::Idle { duration: Millis(activity.idle_ms) },
            Some(activity) => Self::Busy { requests: activity.requests },
            None => Self::Busy { requests: 0 },
        }
    }
}

impl From<Termination> for proto::Ended {
    fn from(termination: Termination) -> Self {
        Self {
            why: Some(termination.reason.into()),
            at_unix_ms: termination.at.0,
            wanted: termination.requested,
            ..termination.exit.into()
        }
    }
}

impl From<proto::Ended> for Termination {
    fn from(ended: proto::Ended) -> Self {
        let exit = match ended.exit {
            Some(Exit::Code(code)) => ExitStatus::Code(code),
            Some(Exit::Signal(signal)) => ExitStatus::Signal(signal),
            Some(Exit::OutOfMemory(_)) => ExitStatus::OutOfMemory,
            Some(Exit::NotStarted(_)) => ExitStatus::NotStarted,
            Some(Exit::Unknown(_)) | None => ExitStatus::Unknown,
        };
        Self { exit, reason: ended.why.into(), requested: ended.wanted, at: Timestamp(ended.at_unix_ms) }
    }
}

impl From<ExitStatus> for proto::Ended {
    /// Sets the exit status only.
    fn from(status: ExitStatus) -> Self {
        let exit = match status {
            ExitStatus::Code(code) => Exit::Code(code),
            ExitStatus::Signal(signal) => Exit::Signal(signal),
            ExitStatus::OutOfMemory => Exit::OutOfMemory(true),
            ExitStatus::NotStarted => Exit::NotStarted(true),
            ExitStatus::Unknown => Exit::Unknown(true),
        };
        Self { exit: Some(exit), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn valid() -> node::ReplicaReport {
        node::ReplicaReport {
            id: Some(proto::ReplicaId { fence: Some(proto::Fence::default()), counter: 1 }),
            spec_digest: vec![0; 32],
            lifecycle: proto::Lifecycle::Running.into(),
            ..Default::default()
        }
    }

    fn convert(report: node::Report) -> Result<AgentReport, String> {
        AgentReport::try_from(report).map_err(|error| error.to_string())
    }

    #[test]
    fn rejections_name_the_field() {
        let rejection = |replica| {
            let report = node::Report { replicas: vec![valid(), replica], ..Default::default() };
            convert(report).expect_err("invalid replica")
        };
        assert_eq!(rejection(node::ReplicaReport { id: None, ..valid() }), "replicas[1].id: is missing");
        let short = node::ReplicaReport { spec_digest: vec![1, 2], ..valid() };
        assert_eq!(rejection(short), "replicas[1].spec_digest: has 2 bytes, a SHA-256 has 32");
        let unknown = node::ReplicaReport { lifecycle: 99, ..valid() };
        assert!(rejection(unknown).starts_with("replicas[1].lifecycle: value 99 is unknown"));
        let two_lines = node::ReplicaReport { address: "10.0.0.1\n10.0.0.2".to_owned(), ..valid() };
        assert!(rejection(two_lines).starts_with("replicas[1].address: contains control characters"));

        let order = node::RefusedOrder { replica: valid().id, ..Default::default() };
        let report = node::Report { refused: vec![order], ..Default::default() };
        assert!(convert(report).expect_err("no cause").starts_with("refused[0].why: value 0 is unknown"));
    }

    #[test]
    fn a_summary_survives_the_wire() {
        let busy = ReplicaReadings {
            uptime: Millis(1),
            activity: Activity::Busy { requests: 2 },
            used: Resources { cpu: CpuMilli(3), memory: Bytes(4) },
            cache: Bytes(2),
            cpu_throttled: Permille(5),
            busy_mark: true,
            unanswered: false,
        };
        let readings = vec![busy, ReplicaReadings { unanswered: true, ..ReplicaReadings::default() }];
        let summary = Some(InventorySummary { digest: InventoryDigest(u64::MAX), readings });
        let report = AgentReport { summary, ..AgentReport::default() };
        assert_eq!(convert(report.clone().into_wire(SessionId(1))), Ok(report));
    }

    #[test]
    fn absent_activity_counts_as_busy() {
        let report = node::Report { replicas: vec![valid()], ..Default::default() };
        assert_eq!(convert(report).expect("valid").replicas[0].activity, Activity::Busy { requests: 0 });
    }
}
