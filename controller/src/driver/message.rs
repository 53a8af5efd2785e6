//! Messages to the driver.

use bellows_core::admission::AdmittedRequest;
use bellows_core::input::{AgentIdentity, ImageReport, Input, NodeFacts, Request, Requester, TrafficReport};
use bellows_core::model::command::Outcome;
use bellows_core::model::grant::Grant;
use bellows_core::task::{Task, TaskId};
use bellows_proto::operator as proto;
use bellows_types::metric_reading::MetricReading;
use bellows_types::volume::VolumeReport;
use bellows_types::{AgentReport, AppId, Leadership, NodeId, ReplicaId, ReplicaReport, SessionId};
use tokio::sync::oneshot;
use tonic::Status;

use super::outbox::Outbox;
use super::view::Gauges;
use crate::auth::ApiCall;

/// Changes the driver's state.
pub(crate) enum DriverMessage {
    /// Requests a change of the declared state.
    Change { by: Requester, key: String, request: Request, reply: oneshot::Sender<ChangeResult> },
    /// Progress or result of a task.
    Task(Input),
}

/// From the driver to the task runner.
pub(crate) enum TaskOrder {
    Start(TaskId, Task),
    Cancel(TaskId),
    /// See `Effect::Certificates`.
    PublishCertificates(bellows_core::state::certificates::PublishedCertificates),
    PublishChallenges {
        version: u64,
        challenges: Vec<bellows_core::task::HttpChallenge>,
    },
    /// This member no longer leads.
    CancelAll,
}

#[derive(Debug)]
pub(crate) enum ChangeResult {
    /// Committed, or rejected by the model.
    Decided(Outcome),
    /// Not committed so far. It may still take effect, for example under another leader.
    Undecided(String),
}

/// Messages of a node's session.
pub(crate) enum AgentMessage {
    ChallengesServed {
        node: NodeId,
        version: u64,
    },
    Connecting {
        node: NodeId,
        agent: AgentIdentity,
        /// The highest leadership that the agent has obeyed.
        obeyed: Leadership,
        outbox: Outbox,
        session: oneshot::Sender<SessionId>,
    },
    Hello {
        node: NodeId,
        session: SessionId,
        facts: Box<NodeFacts>,
        inventory: Vec<ReplicaReport>,
        remembered: Vec<ReplicaReport>,
    },
    /// Answers a probe, which was sent because of the session `newcomer`.
    Alive {
        node: NodeId,
        session: SessionId,
        newcomer: SessionId,
    },
    Report {
        node: NodeId,
        session: SessionId,
        report: AgentReport,
    },
    Subscribe {
        node: NodeId,
        session: SessionId,
        apps: Vec<AppId>,
        dropped: Vec<AppId>,
    },
    Traffic {
        node: NodeId,
        session: SessionId,
        report: TrafficReport,
    },
    Revocations {
        node: NodeId,
        session: SessionId,
        version: u64,
        revocations: Vec<bellows_core::model::revocations::Revocation>,
    },
    Images {
        node: NodeId,
        session: SessionId,
        report: ImageReport,
    },
    Volumes {
        node: NodeId,
        session: SessionId,
        report: VolumeReport,
    },
    Metrics {
        node: NodeId,
        session: SessionId,
        readings: Vec<MetricReading>,
    },
    /// The agent sent an invalid message, or is too old. Ends the session.
    Refused {
        node: NodeId,
        session: SessionId,
        reason: String,
        /// The agent may connect again by itself.
        retry: bool,
    },
    Disconnected {
        node: NodeId,
        session: SessionId,
    },
}

impl AgentMessage {
    /// Returns whether requests wait for what the leader decides about it.
    pub(super) fn is_wake(&self) -> bool {
        matches!(self, Self::Traffic { report, .. } if report.apps.iter().any(|app| app.held > 0))
    }

    /// Returns whether it is a heartbeat with only measurements.
    pub(super) fn is_plain_heartbeat(&self) -> bool {
        matches!(self, Self::Report { report, .. } if report.has_only_measurements())
    }
}

pub(super) type Reply<T> = oneshot::Sender<Result<T, Status>>;

/// Reads the driver's state without changing it. A grant selects the apps that the answer covers.
pub(crate) enum Query {
    Status(Grant, Reply<proto::StatusResponse>),
    Settled {
        request: proto::AwaitRequest,
        reply: Reply<proto::AwaitProgress>,
    },
    Explain {
        with_nodes: bool,
        tenant: String,
        subject: String,
        reply: Reply<Vec<proto::Explanation>>,
    },
    /// See `Handle::confirm_leadership`.
    ConfirmLeadership(Reply<()>),
    /// Returns what a request would do.
    Preview {
        by: Requester,
        key: String,
        request: Request,
        reply: Reply<AdmittedRequest>,
    },
    /// Checks that the caller may use a replica, and returns its node.
    NodeOf {
        by: Box<ApiCall>,
        replica: ReplicaId,
        reply: Reply<NodeId>,
    },
    /// Returns whether a join token with this hash is valid.
    IsTokenValid {
        hash: String,
        reply: Reply<bool>,
    },
    /// Returns the cluster's id if the node belongs to the cluster.
    Membership {
        node: NodeId,
        reply: Reply<String>,
    },
    /// Returns the values for `/metrics`.
    Gauges(Reply<Gauges>),
    /// Runs a function on the core. See `Handle::read`.
    Read(Box<dyn FnOnce(&bellows_core::Core) + Send>),
}
