//! Everything that the core can ask the live agent to do. The agent performs the effects of a step in their order.
//!
//! Records are written before all other effects of their step, and synced where [`Record::durable`] says so.

use bellows_types::Allowance;
use bellows_types::app::{StandbyMode, WarmUpRequest};
use bellows_types::volume::PendingVolume;
use serde::{Deserialize, Serialize};

use crate::demand::AppDemand;
use crate::health::Probe;
use crate::ids::{AppId, Fence, ReplicaId, SessionId, SpecDigest};
use crate::journal::Record;
use crate::report::{AgentReport, ReplicaReport};
use crate::units::Millis;

/// How the ingress of this node reaches a replica of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaEndpoint {
    pub id: ReplicaId,
    pub app: AppId,
    pub attempt: u32,
    /// Empty while it has no process.
    pub address: String,
    pub ready: bool,
    /// Receives no new requests.
    pub parked: bool,
    /// A request that no other replica accepts may be counted in it, which wakes it. It is `parked` too.
    pub standby: bool,
    /// Ended for good: no further attempt follows.
    pub ended: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// Append to the journal.
    Persist(Record),
    /// Answer the leader's greeting. The live agent adds the node's own facts.
    Hello {
        fence: Fence,
        session: SessionId,
        /// Live replicas, and ended ones that no leader has acknowledged.
        inventory: Vec<ReplicaReport>,
        /// The latest ended replicas that were acknowledged. A new leader needs them to explain the ends.
        remembered: Vec<ReplicaReport>,
        allowances: Vec<Allowance>,
        /// The latest list of any leader.
        bookings: Vec<bellows_types::capacity::AppBooking>,
    },
    /// Ask the leader for the routes of apps that were requested at this node.
    Subscribe {
        fence: Fence,
        session: SessionId,
        apps: Vec<AppId>,
        /// Apps without requests for long. What the ingress knows of their replicas on other nodes is outdated from now on.
        dropped: Vec<AppId>,
    },
    /// Report changed demand to the leader.
    Traffic {
        fence: Fence,
        session: SessionId,
        /// Demand at this node's ingress.
        apps: Vec<(AppId, AppDemand)>,
        /// Requests in flight in replicas of this node.
        replicas: Vec<(ReplicaId, u32)>,
    },
    /// Update the ingress of this node. Comes before the report of the same change to the leader.
    PublishEndpoint(ReplicaEndpoint),
    /// Send a report in this session. Dropped when another session is live.
    Report { fence: Fence, session: SessionId, report: AgentReport },
    /// Close this connection and open another one.
    CloseSession { session: SessionId, message: String },
    /// Pull and unpack an image, by manifest digest. Answered by `ImageReady` or `ImageFailed`.
    Pull { image: String },
    /// Start an attempt, which may use idle CPU beyond its limit until `LimitCpu`. Answered by `Launched` or `LaunchFailed`, later by `Exited`.
    /// [`crate::AgentCore::quota_limit`] replaces the memory limit of the spec.
    /// With `is_untried`, a conflict in a volume that follows a folder fails the launch.
    Launch { replica: ReplicaId, attempt: u32, digest: SpecDigest, oom_score: i16, is_untried: bool },
    /// Give all processes of the attempt this `oom_score_adj`.
    SetOomScore { replica: ReplicaId, attempt: u32, score: i16 },
    /// The replica has started: apply its own CPU limit.
    /// With `is_borrowed`, it gets the lowest CPU weight instead of its declared one.
    LimitCpu { replica: ReplicaId, attempt: u32, is_borrowed: bool },
    /// The attempt starts in the background: give it the lowest CPU weight, until `LimitCpu` or `Wake`.
    LowerCpu { replica: ReplicaId, attempt: u32 },
    /// Send this request once. Answered by `WarmedUp`.
    WarmUp { replica: ReplicaId, attempt: u32, request: WarmUpRequest },
    /// Move the attempt's memory to swap. Answered by `SwappedOut`, unless `Wake`, `Stop`, `Kill` or another `SwapOut` cancels it.
    SwapOut {
        replica: ReplicaId,
        attempt: u32,
        run: u64,
        mode: StandbyMode,
        /// Sent in between, to learn which pages requests use.
        rehearsal: Option<WarmUpRequest>,
    },
    /// Forbid swap, thaw the attempt, and give it start-up CPU until `LimitCpu`. A request waits for this.
    Wake { replica: ReplicaId, attempt: u32 },
    /// Record the pages that the attempt has used since its wake, so that its next swap-out keeps them.
    LearnPages { replica: ReplicaId, attempt: u32 },
    /// Send `Listening` when the app begins or stops listening on its port.
    WatchPort {
        replica: ReplicaId,
        attempt: u32,
        port: u16,
        /// What the core assumes now.
        listening: bool,
    },
    /// Send `ListenersChanged` when the app opens or closes any port.
    WatchListeners { replica: ReplicaId, attempt: u32 },
    /// Send `BusyMarkReleased` once the attempt releases its busy mark, or `WorkerSampled` now if it does not hold it.
    WatchBusyMark { replica: ReplicaId, attempt: u32 },
    /// Run this health check. Answered by `Checked`.
    Check { replica: ReplicaId, attempt: u32, probe: Probe },
    /// Freeze or thaw all processes, then answer the caller that waits for `request`.
    Freeze { replica: ReplicaId, attempt: u32, frozen: bool, request: u64 },
    /// Tell the caller that waits for `request` why nothing was frozen or thawed.
    RejectFreeze { request: u64, message: String },
    /// Thaw before the effects that follow, because the replica has work to do. Cancels its swap-out.
    Thaw { replica: ReplicaId, attempt: u32 },
    /// Read this replica's usage counters now. Answered by `Sampled`.
    Sample { replica: ReplicaId, attempt: u32 },
    /// Send the stop signal. `Kill` follows when the app has not exited within the grace period.
    Stop {
        replica: ReplicaId,
        attempt: u32,
        /// For information: the core measures the time.
        grace: Millis,
    },
    /// Kill every process of the attempt.
    Kill { replica: ReplicaId, attempt: u32 },
    /// Let the writable layer outlast the agent, until `DeleteFiles`. It is done before any later effect.
    HoldFiles { replica: ReplicaId, attempt: u32 },
    /// Create these volumes from the files of a replica that has ended. The next leader finds them in the node's report.
    CreateVolumes { replica: ReplicaId, volumes: Vec<PendingVolume> },
    /// No attempt follows: delete the writable layer, which each attempt leaves to the next one. A stored layer stays.
    /// For a service's last replica on the node, this comes only when a leader has acknowledged the end.
    DeleteFiles { replica: ReplicaId },
    /// Delete the attempt's log and record. The runtime may not know the attempt any more.
    Forget { replica: ReplicaId, attempt: u32 },
    /// No replica and no live session refers to this spec any more.
    DropSpec { digest: SpecDigest },
    /// The runtime runs a container that the journal does not know. It is left alone and logged for the operator.
    UnknownContainer { replica: ReplicaId, attempt: u32 },
}
