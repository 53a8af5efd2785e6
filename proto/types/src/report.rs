//! What an agent reports about its node and replicas.

mod standby;
mod summary;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::standby::{StandbyReport, StandbyState, memory_pressure_threshold};
pub use self::summary::{InventoryDigest, InventorySummary, ReplicaReadings, ReportPacker};
use crate::app::DockerState;
use crate::ids::{AppId, LastOrder, OrderSequence, ReplicaId, RevisionNumber, SpecDigest};
use crate::order::RejectedOrder;
use crate::reason::Reason;
use crate::time::Timestamp;
use crate::units::{Bytes, Millis, Permille, Resources};

/// A heartbeat, or changes between two heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentReport {
    /// The highest order sequence of this session that the agent has handled, including rejected orders.
    pub acknowledged: OrderSequence,
    /// Present in heartbeats only.
    pub usage: Option<NodeUsage>,
    /// Every replica in heartbeats without a summary, otherwise those that changed. A missing replica is never a reason
    /// to stop it.
    pub replicas: Vec<ReplicaReport>,
    pub rejected: Vec<RejectedOrder>,
    /// The last version of this session's allowances that the agent has applied.
    pub allowances_version: u64,
    /// Set by [`ReportPacker`], in heartbeats only.
    #[serde(default)]
    pub summary: Option<InventorySummary>,
}

impl AgentReport {
    /// Returns whether it is a heartbeat without the report of a replica or an order.
    pub fn has_only_measurements(&self) -> bool {
        self.usage.is_some() && self.replicas.is_empty() && self.rejected.is_empty()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeUsage {
    /// Used in the last interval by everything in the agent's cgroup subtree.
    pub used: Resources,
    /// Age of the measurement when it was sent.
    pub age: Millis,
    /// The highest of the kernel's CPU, memory and disk pressure (PSI). Absent on kernels without PSI.
    pub pressure: Option<Permille>,
    /// How busy all CPUs of the machine are, if the node is only a part of it: other programs there are missing in `used`.
    #[serde(default)]
    pub machine_cpu: Option<Permille>,
    /// The scarcest limit of the kernel, and how many more replicas it allows.
    pub headroom: Option<(KernelResource, u32)>,
    /// Time until the server shuts down; zero once that is overdue. Present from a shutdown notice to the next boot.
    #[serde(default)]
    pub shutdown_in: Option<Millis>,
}

/// How far the drain of a node is whose server shuts down. The leader sends it to the node's agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShutdownProgress {
    /// Replicas that the drain has yet to stop. Those with volumes count only until their files are saved.
    pub replicas: u32,
    /// Those of them for which no other node has capacity, and no pool has a server.
    pub without_capacity: u32,
}

/// A limit of the kernel that bounds the replicas of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KernelResource {
    FileDescriptors,
    ProcessIds,
    TrackedConnections,
    /// Of the agent's state folder. Reported only when none is left.
    DiskSpace,
}

impl KernelResource {
    pub const ALL: [Self; 4] = [Self::FileDescriptors, Self::ProcessIds, Self::TrackedConnections, Self::DiskSpace];

    /// Also identifies it in messages between agent and controller.
    pub fn name(self) -> &'static str {
        match self {
            Self::FileDescriptors => "file descriptors",
            Self::ProcessIds => "process ids",
            Self::TrackedConnections => "tracked connections",
            Self::DiskSpace => "disk space",
        }
    }
}

/// State of one attempt. Only advances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Lifecycle {
    /// The leader has ordered the start; the agent has not acted yet.
    #[default]
    Ordered,
    Pulling,
    /// The container is being launched, or the next attempt waits for its back-off.
    Starting,
    /// The app's own process was executed.
    Running,
    /// SIGTERM was sent.
    Stopping,
    /// No process is left.
    Ended,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Activity {
    Busy {
        /// Requests in flight and held. Zero when an open connection, a busy mark or CPU use keeps the replica busy.
        requests: u32,
    },
    Idle {
        duration: Millis,
    },
}

impl Default for Activity {
    fn default() -> Self {
        Self::Idle { duration: Millis(0) }
    }
}

/// Everything that an agent reports about one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    pub id: ReplicaId,
    pub app: AppId,
    pub revision: RevisionNumber,
    pub digest: SpecDigest,
    pub last_order: LastOrder,
    /// Counts from 1.
    pub attempt: u32,
    /// Exit of the latest earlier attempt whose exit was observed. `Unknown` when earlier attempts exist but none was observed.
    pub last_exit: Option<ExitStatus>,
    pub lifecycle: Lifecycle,
    pub ready: bool,
    pub parked: bool,
    pub activity: Activity,
    /// Reachable from its own node only. Empty until the replica has one.
    pub address: String,
    /// Since the current attempt started.
    pub uptime: Millis,
    /// Measured in the last interval.
    pub used: Resources,
    /// The part of the used memory that the kernel can reclaim. May be zero within the reservation.
    #[serde(default)]
    pub cache: Bytes,
    /// Declared by its spec, so that a new leader can count a replica whose revision it does not know.
    pub reserved: Resources,
    /// Why the leader placed the replica on this node.
    pub reason: Reason,
    /// Set when the replica has ended for good.
    pub termination: Option<Termination>,
    pub processes: u32,
    /// Established TCP connections.
    pub connections: u32,
    /// Describes the health check that fails, or that ended the previous attempt. Empty while all checks pass.
    #[serde(default)]
    pub failing_check: String,
    /// Processes of this attempt that the kernel has killed for lack of memory.
    pub oom_kills: u64,
    /// `CAUSE; REMEDY` if its tenant's memory quota explains those kills, or else `last_exit`. Otherwise empty.
    #[serde(default)]
    pub quota_kill: String,
    /// It held its busy mark at the latest measurement.
    #[serde(default)]
    pub busy_mark: bool,
    /// Share of the last seconds' scheduler periods in which it reached its CPU limit.
    #[serde(default)]
    pub cpu_throttled: Permille,
    /// Nothing has shown yet that the attempt has loaded: it has answered neither a request nor an HTTP or exec check.
    #[serde(default)]
    pub unanswered: bool,
    /// The attempt has been ready, and is not ready now.
    #[serde(default)]
    pub lost_readiness: bool,
    /// It is being stopped because another replica needs its room.
    #[serde(default)]
    pub stops_for_room: bool,
    /// Present once it has been in standby.
    #[serde(default)]
    pub standby: Option<Box<StandbyReport>>,
    /// Present while a replica with `like_docker` runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker: Option<Box<DockerState>>,
    /// Problems that do not end it, such as a full file system. At most one for each code.
    #[serde(default)]
    pub warnings: Vec<Reason>,
    /// Set by [`ReportPacker`]. It rises within a session when more than the report's readings has changed.
    #[serde(default)]
    pub version: u32,
}

/// How and why a replica ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Termination {
    pub exit: ExitStatus,
    // The agent's journal stores this type: `why` and `wanted` are its stored field names.
    #[serde(rename = "why")]
    pub reason: Reason,
    /// True when an order stopped the replica, or its disconnect policy did. The order may come from an earlier leader.
    #[serde(default, rename = "wanted")]
    pub requested: bool,
    /// By the agent's clock.
    pub at: Timestamp,
}

/// How a replica's process ended. Stored in the agent's journal: a renamed variant needs `#[serde(rename)]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitStatus {
    Code(i32),
    Signal(i32),
    /// Killed by the kernel for lack of memory.
    OutOfMemory,
    NotStarted,
    /// The exit was not observed, for example because the server rebooted.
    Unknown,
}

impl fmt::Display for ExitStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit code {code}"),
            Self::Signal(signal) => write!(f, "signal {signal}"),
            Self::OutOfMemory => f.write_str("killed by the kernel: out of memory"),
            Self::NotStarted => f.write_str("never started"),
            Self::Unknown => f.write_str("exit status unknown"),
        }
    }
}

#[cfg(feature = "wire")]
mod wire;
