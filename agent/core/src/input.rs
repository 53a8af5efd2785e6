//! Everything that the core reacts to. [`crate::AgentCore::step`] takes nothing else.

use serde::{Deserialize, Serialize};

use bellows_types::app::DisconnectPolicy;
use bellows_types::tenant_limits::TenantLimitsTable;
use bellows_types::{Allowance, Order};

use crate::health::{CheckOutcome, Health, Probe};
use crate::ids::{AppId, Fence, Leadership, ReplicaId, SessionId, SpecDigest};
use crate::journal::Record;
use crate::report::{ExitStatus, NodeUsage};
use crate::traffic::Demand;
use crate::units::{Bytes, Millis, Resources, Timestamp};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Input {
    /// Comes once, before all others: the journal and what the runtime still runs.
    Adopted {
        /// Oldest first; empty at the very first start.
        records: Vec<Record>,
        found: Vec<FoundAttempt>,
        /// Ended replicas whose files have outlasted the previous agent.
        #[serde(default)]
        held: Vec<ReplicaId>,
        /// When this node last had a leader. It counts as disconnected from then on.
        last_contact: Timestamp,
        /// Boot id of the server. No process outlives a boot.
        boot: String,
    },
    /// Time passed; see [`crate::AgentCore::wake_at`].
    Tick,
    /// A leader opened a session. Answered by `Persist(Fence)` if the fence is new, then `Hello`, in one step.
    Greeting { leadership: Leadership, session: SessionId },
    /// The session's stream ended. Another session may be live already.
    Disconnected { session: SessionId },
    Orders {
        fence: Fence,
        session: SessionId,
        /// Specs that this session has not carried before.
        specs: Vec<(SpecDigest, RunSpec)>,
        /// In ascending sequence.
        orders: Vec<Order>,
    },
    /// The leader has recorded that these replicas ended.
    Acknowledged { session: SessionId, ended: Vec<ReplicaId> },
    /// The image with this manifest digest is unpacked.
    ImageReady { image: String },
    /// The image with this manifest digest cannot be pulled or unpacked.
    ImageFailed {
        image: String,
        /// Whether the failure is transient.
        retry: bool,
        message: String,
    },
    /// The runtime has carried out `Effect::Stop`.
    StopSignalSent { replica: ReplicaId, attempt: u32 },
    /// The attempt's program was executed.
    Launched {
        replica: ReplicaId,
        attempt: u32,
        /// Its own address on this node.
        address: String,
    },
    /// The attempt could not be started. Nothing of it remains.
    LaunchFailed { replica: ReplicaId, attempt: u32, failure: LaunchFailure },
    /// No process of the attempt remains.
    Exited { replica: ReplicaId, attempt: u32, exit: ExitStatus },
    /// The app began or stopped listening on the port that decides readiness.
    Listening { replica: ReplicaId, attempt: u32, listening: bool },
    /// The app has opened or closed a port. Answers `Effect::WatchListeners`.
    ListenersChanged { replica: ReplicaId, attempt: u32, listeners: crate::docker::ListeningPorts },
    /// The app has not listened on its port for a while. The message says where it listens instead.
    PortClosed { replica: ReplicaId, attempt: u32, message: String },
    /// A health check finished. Answers `Effect::Check`.
    Checked { replica: ReplicaId, attempt: u32, probe: Probe, outcome: CheckOutcome },
    /// The attempt has answered a request of the ingress. May be repeated.
    Answered { replica: ReplicaId, attempt: u32 },
    /// Answers `Effect::WatchBusyMark` for an attempt that did not hold its busy mark.
    WorkerSampled { replica: ReplicaId, attempt: u32, sample: WorkerSample },
    /// Answers `Effect::WatchBusyMark` for an attempt that held its busy mark.
    BusyMarkReleased { replica: ReplicaId, attempt: u32 },
    /// Answers `Effect::WarmUp`.
    WarmedUp { replica: ReplicaId, attempt: u32, failure: Option<String> },
    /// Answers `Effect::SwapOut`, unless that was cancelled.
    SwappedOut { replica: ReplicaId, attempt: u32, run: u64, outcome: Result<SwapOutResult, String> },
    /// Requests in flight and held changed, as counted by the ingress.
    Requests { replica: ReplicaId, requests: u32 },
    /// The demand for an app at this node's ingress changed.
    Demand { app: AppId, demand: Demand },
    /// Replaces all earlier allowances.
    Allowances {
        fence: Fence,
        session: SessionId,
        /// Counts within the session.
        version: u64,
        /// Specs that this session has not carried before.
        specs: Vec<(SpecDigest, RunSpec)>,
        allowances: Vec<Allowance>,
        /// Replaces the earlier list.
        bookings: Vec<bellows_types::capacity::AppBooking>,
    },
    /// Replaces the earlier table.
    TenantLimits { session: SessionId, table: TenantLimitsTable },
    /// Usage counters were read: once per interval, and as the answer to `Effect::Sample`.
    Sampled { samples: Vec<ReplicaSample> },
    /// A user wants to freeze or thaw a replica. Answered by `Effect::Freeze` or `Effect::RejectFreeze`.
    Freeze {
        replica: ReplicaId,
        frozen: bool,
        /// Freeze it even if it receives requests.
        force: bool,
        /// Identifies the request in the answer.
        request: u64,
    },
    /// A user is about to run a program in the attempt, or to copy files. It begins after the effects of this step.
    CommandStarted { replica: ReplicaId, attempt: u32 },
    /// Follows each `CommandStarted`, also if the command failed.
    CommandEnded { replica: ReplicaId, attempt: u32 },
    /// The writable layer was full when the process failed. `Exited` follows.
    FailedWithFullScratch { replica: ReplicaId, attempt: u32, problem: ScratchProblem },
    /// A backup has frozen one of the replica's volumes, or all of them are thawed again. Applies to the running attempt.
    VolumeFrozen { replica: ReplicaId, frozen: bool },
    /// The kernel's limits were compared with their use. Comes with every measurement.
    Headroom(StartHeadroom),
    /// A heartbeat is due.
    Heartbeat { load: NodeUsage },
}

/// How many replicas the node can start before it exhausts a limit of the kernel, such as file descriptors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartHeadroom {
    pub resource: bellows_types::report::KernelResource,
    pub replicas: u32,
    /// Names the limit and how to raise it.
    pub limited_by: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LaunchFailure {
    /// It can never run on this node (no such program, an impossible limit): the replica ends.
    Permanent(String),
    /// The next attempt may succeed. Counts as a crash.
    Transient(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaSample {
    pub replica: ReplicaId,
    pub attempt: u32,
    /// `None` when they could not be read.
    pub counters: Option<UsageCounters>,
}

/// The kernel's counters for one attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageCounters {
    /// CPU time since its start, in microseconds.
    pub cpu_us: u64,
    pub memory: Bytes,
    /// Processes and threads.
    pub processes: u32,
    /// Established TCP connections. Only reported: the next two fields decide whether they are work.
    pub connections: u32,
    /// Open incoming connections, except those of the ingress, which counts them as requests.
    pub incoming_connections: u32,
    /// Time since data last moved on an outgoing connection, or on an incoming one that the app only reads from. `None` without those.
    pub silent_for: Option<Millis>,
    /// Total length of the scheduler periods in which it reached its CPU limit, in microseconds. Does not start at zero.
    pub throttled_us: u64,
    /// The app holds its busy mark open.
    pub busy_mark: bool,
    /// Processes of this attempt that the kernel has killed for lack of memory.
    pub oom_kills: u64,
    pub scratch_problem: Option<ScratchProblem>,
    /// Its processes are frozen. Known only while it may swap, like the next field.
    pub frozen: bool,
    /// The memory that its pages take in zram.
    pub compressed: Bytes,
    /// The part of `memory` that the kernel can drop. May be zero while `memory` is within its reservation.
    pub cache: Bytes,
}

/// Why writes into the writable layer of a replica fail, or are about to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScratchProblem {
    Full,
    /// The disk under it is full.
    DiskFull,
    /// Its stored layer could not write what it had accepted. The disk has room again, so a new mount would work.
    LostWrites,
}

/// An attempt that the runtime still knew when the agent started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundAttempt {
    pub replica: ReplicaId,
    pub attempt: u32,
    pub state: FoundState,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FoundState {
    Alive {
        address: String,
        started_at: Timestamp,
        /// An ingress that has outlived the previous agent knows it as not ready.
        #[serde(default)]
        was_unready: bool,
    },
    /// It exited while no agent was running.
    Ended(ExitStatus),
}

/// What a worker's main thread is doing just before its stop signal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerSample {
    /// Also while it waits for a CPU.
    pub is_running: bool,
    pub waits_for_child: bool,
    /// As in [`UsageCounters`].
    pub silent_for: Option<Millis>,
}

/// The part of an app's spec that the core needs. The live agent keeps the whole spec by its digest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunSpec {
    /// Manifest digest of the image.
    #[serde(rename = "image")]
    pub image: String,
    /// Manifest digests of the images with its large files.
    #[serde(rename = "packed_files", default, skip_serializing_if = "Vec::is_empty")]
    pub packed_files: Vec<String>,
    /// The reservation.
    #[serde(rename = "resources")]
    pub resources: Resources,
    /// Listening on this port makes the replica ready. Without a port it is ready once it runs.
    #[serde(rename = "ready_port")]
    pub ready_port: Option<u16>,
    /// Time between the stop signal and SIGKILL when the agent stops the replica by itself.
    #[serde(rename = "stop_grace")]
    pub stop_grace: Millis,
    #[serde(rename = "when_cut_off")]
    pub on_disconnect: DisconnectPolicy,
    #[serde(rename = "health", default)]
    pub health: Health,
    /// Its replacement can start on no other node.
    #[serde(rename = "has_volumes", default, skip_serializing_if = "std::ops::Not::not")]
    pub has_volumes: bool,
    /// It takes calls even without `ready_port`.
    #[serde(rename = "all_ports", default, skip_serializing_if = "std::ops::Not::not")]
    pub all_ports: bool,
    /// Set for the replica of a run, whose process is never restarted.
    #[serde(rename = "once", default, skip_serializing_if = "Option::is_none")]
    pub once: Option<SingleRun>,
    /// Set for a service with `like_docker`. Neither `ready_port` nor the readiness check decide alone then.
    #[serde(rename = "docker", default, skip_serializing_if = "Option::is_none")]
    pub docker: Option<Box<crate::docker::DockerRunSpec>>,
    #[serde(rename = "memory", default, skip_serializing_if = "MemoryTerms::is_default")]
    pub memory: Box<MemoryTerms>,
}

/// What decides a replica's memory limit, and its rank when memory runs short.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryTerms {
    #[serde(rename = "tenant")]
    pub tenant: String,
    #[serde(rename = "priority")]
    pub priority: i32,
    /// `None`: the reservation is the limit.
    #[serde(rename = "limit")]
    pub limit: Option<Bytes>,
}

impl MemoryTerms {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SingleRun {
    /// It ends with its program.
    #[serde(rename = "program")]
    Program,
    /// It has no program, and ends when no client uses it.
    #[serde(rename = "interactive")]
    Interactive,
}

/// Measured by the swap-out itself. Samples may be a second old, and leave out what is in swap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwapOutResult {
    /// What the attempt still takes, with its swap cache and its compressed pages.
    pub memory: Bytes,
    /// What it would take if it read all of its pages back, without caches.
    pub awake_memory: Bytes,
}
