//! Everything that can happen to the leader. `Core::step` takes nothing else.

use std::collections::{BTreeMap, BTreeSet};

pub use bellows_types::order::{RejectedOrder, RejectionCause};
pub use bellows_types::ports::NodePorts;
pub use bellows_types::report::*;
pub use bellows_types::{Allowance, LastOrder};
use serde::{Deserialize, Serialize};

use crate::ids::{AppId, Leadership, LogIndex, NodeId, ReplicaId, SessionId, SpecDigest, Token};
use crate::model::Model;
use crate::model::command::Command;
use crate::model::revocations::Revocation;
pub use crate::request::{
    AppRequest, ApplyExtras, ImageFacts, ImageVolumeNames, Request, Requester, RunRequest, SecretRequest,
};
use crate::task::{TaskId, TaskResult};
use bellows_types::app::AppSpec;
use bellows_types::metric_reading::MetricReading;
use bellows_types::request_totals::MeteredRequests;
use bellows_types::time::Timestamp;
use bellows_types::units::{Bytes, Millis, Resources};
use bellows_types::volume::VolumeReport;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Input {
    /// Time passed. Sent at least every `Limits::tick`.
    Tick,
    /// What agents have sent since this time may not have been read yet. Precedes a tick.
    Backlog { since: Timestamp },
    /// Raft committed a command. Every member applies it, in the order of the log.
    Committed {
        index: LogIndex,
        /// The token of the request, if this process proposed the command.
        token: Option<Token>,
        command: Command,
    },
    /// A snapshot replaces the declared state: at start, or on a member that lagged behind.
    Restored {
        /// The last index that it contains.
        index: LogIndex,
        model: Box<Model>,
    },
    /// This member leads, and has applied everything committed before its term.
    BecameLeader { term: u64 },
    /// This member no longer leads. Everything but the declared state is dropped.
    SteppedDown,
    /// Whether a quorum answered within the election timeout. Without one no order is sent.
    Quorum { heard: bool },
    /// A proposal will not be committed.
    ProposalDropped {
        token: Token,
        /// Shown to the client.
        why: String,
    },
    Request {
        /// Returned in `Effect::Reply`.
        token: Token,
        by: Requester,
        /// Idempotency key, or empty.
        key: String,
        request: Request,
    },
    /// An agent opened a stream. Answered by `Effect::Greet` or `Effect::CloseSession`.
    Connecting {
        /// From the agent's certificate.
        node: NodeId,
        /// Unique while this process leads.
        session: SessionId,
        agent: AgentIdentity,
        /// The highest leadership that the agent has obeyed.
        obeyed: Leadership,
    },
    /// The agent has persisted this leader's fence and taken its inventory.
    Hello {
        node: NodeId,
        session: SessionId,
        facts: Box<NodeFacts>,
        /// All running replicas, and terminated ones that no leader has acknowledged.
        inventory: Vec<ReplicaReport>,
        /// Terminated replicas that an earlier leader acknowledged. Only for explanations.
        remembered: Vec<ReplicaReport>,
    },
    /// The agent of a live session answers a probe.
    Alive {
        node: NodeId,
        session: SessionId,
        /// The session of the second agent that caused the probe.
        newcomer: SessionId,
    },
    /// A heartbeat, or news between two heartbeats.
    Report { node: NodeId, session: SessionId, report: AgentReport },
    /// An ingress subscribes to apps' routes until its session ends.
    Subscribe {
        node: NodeId,
        session: SessionId,
        apps: Vec<AppId>,
        /// Apps without requests for a long time.
        dropped: Vec<AppId>,
    },
    /// Request counts.
    Traffic { node: NodeId, session: SessionId, report: TrafficReport },
    /// Answers `Effect::ReadMetrics`.
    Metrics { node: NodeId, session: SessionId, readings: Vec<MetricReading> },
    /// The images on a node. May arrive before `Hello`.
    Images { node: NodeId, session: SessionId, report: ImageReport },
    /// The revocations that a node keeps. Precedes `Hello`. The caller has verified their signature.
    Revocations {
        node: NodeId,
        session: SessionId,
        /// Of the node's list. 0: it has no valid one.
        version: u64,
        /// Empty if the greeting had that version.
        revocations: Vec<Revocation>,
    },
    /// The volume files on a node have changed.
    Volumes { node: NodeId, session: SessionId, report: VolumeReport },
    /// A node answers the challenges of this version.
    ChallengesServed { node: NodeId, version: u64 },
    /// A task has transferred this much so far.
    TaskProgress { id: TaskId, transferred: Bytes },
    /// Answers `Effect::StartTask`.
    TaskEnded { id: TaskId, result: TaskResult },
    /// A stream ended. Another session of the node may be live already.
    Disconnected { node: NodeId, session: SessionId },
}

/// Identifies one agent among all that may show the same node certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AgentIdentity {
    /// Random, stored beside the certificate. A cloned disk has the same.
    pub machine: String,
    /// Changes at every boot of the server. A clone on another server has a different one.
    pub boot: String,
    /// Random, changes at every start of the agent.
    pub instance: String,
    /// With which the node joined.
    #[serde(default)]
    pub name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// The apps for which its agent has shown a valid proof from an earlier leader.
    #[serde(default)]
    pub proven_apps: Vec<AppId>,
    /// What an earlier session has booked on it. `plan::bookings` takes them out.
    #[serde(default)]
    pub bookings: Vec<bellows_types::capacity::AppBooking>,
    /// Changes at every boot of the server.
    pub boot: String,
    /// What the agent's cgroup subtree may use.
    pub capacity: Resources,
    #[serde(default)]
    pub architecture: bellows_types::Architecture,
    /// From the agent's configuration. They replace the labels of the join.
    pub labels: BTreeMap<String, String>,
    /// Of the agent.
    pub version: String,
    /// Address at which other nodes reach its ingress; empty when they cannot.
    #[serde(default)]
    pub ingress: String,
    /// Unused allowances of an earlier leader.
    #[serde(default)]
    pub allowances: Vec<Allowance>,
    /// See `bellows_types::feature_level`.
    #[serde(default)]
    pub feature_level: u32,
    /// Only such an agent reads metrics.
    #[serde(default)]
    pub has_ingress: bool,
    /// The leader moves this, and the specs, into its own tables.
    #[serde(default)]
    pub volumes: VolumeReport,
    /// Of the replicas that another incarnation has started.
    #[serde(default)]
    pub specs: Vec<(SpecDigest, AppSpec)>,
    #[serde(default)]
    pub ports: NodePorts,
    /// No replica can start. Heartbeats update it.
    #[serde(default)]
    pub is_disk_full: bool,
}

/// Complete after a hello, later only what changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficReport {
    /// Counted by the node's ingress.
    pub apps: Vec<AppTraffic>,
    /// Requests in flight in each replica of the node.
    pub replicas: Vec<(ReplicaId, u32)>,
}

/// What one ingress counts for one app.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppTraffic {
    pub app: AppId,
    /// The apps whose replicas have called it lately, or whose calls are queued.
    #[serde(default)]
    pub callers: Vec<AppId>,
    /// The results of requests since the previous report.
    #[serde(default)]
    pub outcomes: Vec<bellows_types::outcomes::ReplicaOutcomes>,
    /// Requests of this ingress's own clients that are in replicas now, on any node. `None` from an agent that does not count them.
    #[serde(default)]
    pub forwarded: Option<u32>,
    /// Requests that wait now because no replica can take them.
    pub held: u32,
    /// Since the session began.
    pub arrivals: u64,
    /// How long the oldest held request has waited.
    pub oldest_held: Millis,
    /// Since the session began.
    #[serde(default)]
    pub refused: u64,
    /// Why the last request was refused, and how long ago.
    #[serde(default)]
    pub last_refusal: Option<(String, Millis)>,
    /// `None` from an agent that does not measure times.
    #[serde(default)]
    pub metered: Option<MeteredRequests>,
}

/// The images on a node, by their digests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageReport {
    pub ready: BTreeSet<String>,
    /// Progress or last error of each pull.
    pub pulls: BTreeMap<String, String>,
}
