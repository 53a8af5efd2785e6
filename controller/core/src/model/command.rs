//! Commands of the Raft log: what operators declared, and facts that no live agent could report to a new leader.
//!
//! The proposer puts time and ids into a command; `apply` depends only on the model and the command. Placements, victims, routes and load
//! are derived by each leader and never stored.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::acme::AcmeChange;
use super::operations::{OperationPhase, Work};
use super::secrets::NewSecret;
use super::volumes::{VolumeFile, VolumeRecord};
use super::{TerminatedReplica, with_tenant_flag};
use crate::ids::{AppId, Generation, NodeId, OperationId, RevisionNumber, SpecDigest, VolumeGeneration};
use bellows_types::app::{AppSpec, MetricValue};
use bellows_types::ports::NodePorts;
use bellows_types::reason::Reason;
use bellows_types::time::Timestamp;
use bellows_types::units::{Bytes, Millis};

/// `Command::by` of the leader's own records.
pub const LEADER: &str = "leader";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The proposer's clock. For people and for expiry, never for order.
    pub at: Timestamp,
    /// Name of a credential or a node, or "leader".
    pub by: String,
    /// Idempotency key, or empty. A repeated request changes nothing and gets the first reply.
    pub key: String,
    pub change: Change,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// The first command of each incarnation.
    FoundCluster {
        cluster: String,
        /// 1, or one more than that of the restored backup.
        incarnation: u64,
        /// Counts only for a new cluster.
        #[serde(default)]
        rebalances: bool,
    },
    /// The leader declares a revision: for a rollback, or a new version of a secret. A stopped app stays stopped.
    ApplyApp {
        spec: Box<AppSpec>,
        /// Of the spec's canonical encoding.
        digest: SpecDigest,
        /// Refused when the app is at another generation; 0: it must not exist. The same for `ScaleApp` and `RemoveApp`.
        expected: Option<Generation>,
    },
    /// Refused for an app that policies scale.
    ScaleApp {
        tenant: String,
        name: String,
        replicas: u32,
        expected: Option<Generation>,
    },
    RemoveApp {
        tenant: String,
        name: String,
        expected: Option<Generation>,
    },
    /// The counts that policies decided, so that a new leader starts with them. Batched.
    RecordWanted {
        wanted: BTreeMap<AppId, Decision>,
    },
    /// The measurements of apps without `resources.memory`. Batched.
    RecordMemory {
        peaks: BTreeMap<AppId, super::MemoryPeak>,
    },
    /// Terminated replicas that no agent can report: of removed nodes and of lost orders. Batched.
    RecordEnded {
        /// Oldest first.
        ended: Vec<TerminatedReplica>,
    },
    /// A replica of this revision stayed ready for its `min_ready`.
    RecordGood {
        app: AppId,
        revision: RevisionNumber,
    },
    /// Ignored if the app runs another program by now, or if the phase is outdated.
    SetRollout {
        app: AppId,
        revision: RevisionNumber,
        phase: super::rollout::RolloutPhase,
    },
    /// A server joined. The same machine that joins again under its name keeps its id.
    JoinNode {
        name: String,
        /// The server's random identity.
        machine: String,
        labels: BTreeMap<String, String>,
    },
    SetNodeState {
        node: NodeId,
        state: NodeState,
    },
    /// The node's agent has reported when its server shuts down, or no longer reports that.
    SetShutdown {
        node: NodeId,
        at: Option<Timestamp>,
    },
    RemoveNode {
        node: NodeId,
    },
    RegisterImage {
        name: String,
        /// `sha256:<64 hex>` of the manifest.
        digest: String,
        #[serde(default)]
        manifests: bellows_types::ImageManifests,
        /// Manifest, config and layers together.
        size: Bytes,
        /// See `ImageRecord::source`.
        source: String,
    },
    /// Refused while an app runs the image.
    RemoveImage {
        name: String,
    },
    /// Default settings remove the entry.
    SetRegistry {
        host: String,
        settings: super::RegistrySettings,
    },
    /// Stores the hash of a join token.
    CreateToken {
        /// SHA-256 of the secret, in hex.
        hash: String,
        expires: Timestamp,
    },
    /// Ends the observe mode after a restored backup.
    Resume,
    /// Replaces the members and settings.
    SetGroup {
        group: Box<super::group::GroupState>,
        /// For the event.
        description: String,
    },
    /// Replaces a secret by the same one under a newer cluster key. Ignored if it was changed meanwhile.
    Reseal {
        old: super::SealedSecret,
        new: super::SealedSecret,
    },
    /// Ignored if the cluster has a range.
    ChooseRange(bellows_types::ClusterRange),
    /// Adds a version of a secret. Without a value it removes the secret.
    SetSecret {
        key: String,
        value: Option<super::SealedSecret>,
    },
    /// Declares or changes all of these apps, or none.
    ApplyApps {
        apps: Vec<AppDeclaration>,
        /// By key. They get their ids now, and their files when the leader has asked the node.
        new_volumes: BTreeMap<String, NodeId>,
        /// Apps that are removed first.
        #[serde(default)]
        removed: BTreeSet<AppId>,
        /// Of the request, to recognise a repetition without keeping the specs.
        fingerprint: u64,
        /// Stored first. Other apps that use them follow, as after `bellows secret set`.
        #[serde(default)]
        secrets: Vec<NewSecret>,
        /// The apps return to earlier revisions.
        #[serde(default)]
        is_rollback: bool,
    },
    /// Skips the ids that may have been given out between the restored state and this incarnation.
    SkipIds {
        incarnation: u64,
    },
    /// Changes `Model::awaited_nodes`.
    AwaitNodes {
        added: Vec<NodeId>,
        removed: Vec<NodeId>,
    },
    /// A node has this generation of a volume with this size.
    RecordVolume {
        key: String,
        generation: VolumeGeneration,
        node: NodeId,
        size: Bytes,
    },
    /// Refused while an app or an operation uses it.
    RemoveVolume {
        key: String,
    },
    /// Refused while an app uses it.
    RemoveSecret {
        key: String,
    },
    /// A backup of the cluster and these volumes is complete.
    RecordBackup {
        volumes: BTreeSet<String>,
    },
    /// Replaces `Model::successors`.
    SetSuccessors(BTreeMap<NodeId, NodeId>),
    /// Replaced data no longer exists.
    ForgetReplaced(VolumeFile),
    StartOperation(Box<OperationStart>),
    AdvanceOperation(OperationStep),
    CancelOperation {
        id: OperationId,
    },
    /// Adds what nodes have and a restored state lacks. All of it keeps its ids, so that replicas keep running.
    Adopt {
        revision: Option<AdoptedRevision>,
        volumes: BTreeMap<String, VolumeRecord>,
    },
    AdoptNode(UnknownNode),
    /// Treats a node as removed.
    RejectNode(UnknownNode),
    Acme(AcmeChange),
    OverrideScale(OverrideRequest),
    SetMetric(MetricUpdate),
    SetRebalancing(bool),
    Pool(super::pools::PoolChange),
    Run(Box<super::runs::RunChange>),
    Access(Box<super::access::AccessChange>),
    /// The agents of these nodes have reported these ports.
    RecordPorts {
        nodes: Vec<NodeId>,
        ports: NodePorts,
    },
    /// A controller below this level cannot read the entry, so it refuses the state folder.
    RaiseFeatureLevel(u32),
    KeepFiles(KeptFiles),
    Retired(super::migrate::RetiredChange),
}

impl Change {
    /// Returns the specs that it declares.
    pub fn specs(&self) -> Vec<&AppSpec> {
        match self {
            Self::ApplyApp { spec, .. } => vec![spec],
            Self::ApplyApps { apps, .. } => apps.iter().map(|app| &*app.spec).collect(),
            Self::Adopt { revision, .. } => revision.iter().map(|revision| &*revision.declaration.spec).collect(),
            _ => Vec::new(),
        }
    }
}

/// Adds volumes that get the files of an app's replica when it stops. It replaces no replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptFiles {
    pub app: AppId,
    pub generation: Generation,
    /// New specs for kept revisions.
    #[serde(with = "crate::pairs")]
    pub revisions: BTreeMap<RevisionNumber, AppDeclaration>,
    /// The node and the files of each volume.
    pub volumes: BTreeMap<String, (NodeId, super::volumes::UnsavedFolder)>,
}

/// Gives an app with a policy a number of replicas for a time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverrideRequest {
    pub tenant: String,
    pub name: String,
    /// The number and the time. `None` ends an override.
    pub replicas_for: Option<(u32, Millis)>,
    pub expected: Option<Generation>,
}

/// A new value of a pushed metric.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricUpdate {
    pub tenant: String,
    pub app: String,
    pub name: String,
    pub value: MetricValue,
}

/// The fields of [`Change::ApplyApp`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppDeclaration {
    pub spec: Box<AppSpec>,
    pub digest: SpecDigest,
    pub expected: Option<Generation>,
}

impl From<AppDeclaration> for Change {
    fn from(AppDeclaration { spec, digest, expected }: AppDeclaration) -> Self {
        Self::ApplyApp { spec, digest, expected }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationStart {
    pub work: Work,
    pub parent: Option<OperationId>,
    pub deadline: Timestamp,
    pub warning: Option<String>,
    /// Applied together with the start: a secret's new version, or the node's new state.
    pub with: Option<Change>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationStep {
    pub id: OperationId,
    pub from: OperationPhase,
    pub to: OperationPhase,
    pub failure: Option<String>,
    /// See `Transfer::keep_replaced`.
    pub keep_replaced: bool,
}

/// A revision that replicas run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptedRevision {
    pub app: AppId,
    pub number: RevisionNumber,
    pub declaration: AppDeclaration,
}

/// A node that joined after the restored backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnknownNode {
    pub id: NodeId,
    pub name: String,
    pub machine: String,
}

/// A count that policies decided.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    pub replicas: u32,
    pub at: Timestamp,
    pub why: Reason,
}

/// What operators want of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NodeState {
    #[default]
    Active,
    /// Keeps its replicas and gets no new ones.
    Cordoned,
    /// Its replicas are replaced on other nodes. Those left at the deadline are stopped.
    Draining { deadline: Timestamp },
}

/// The same on every member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    App {
        app: AppId,
        generation: Generation,
        /// False when the app already was as requested.
        changed: bool,
    },
    /// Several apps were applied together.
    Apps {
        changed: Vec<(AppId, Generation)>,
    },
    Node {
        node: NodeId,
    },
    /// It was started or cancelled.
    Operation {
        id: OperationId,
    },
    Done,
    /// Nothing was changed.
    Refused(Refusal),
}

/// Why nothing was changed, and what to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("there is no app \"{name}\" in tenant \"{tenant}\"{}; `bellows apps` lists them", suggestion(.nearest))]
    UnknownApp { tenant: String, name: String, nearest: Option<String> },
    #[error("there is no node \"{name}\"{}; `bellows nodes` lists them", suggestion(.nearest))]
    UnknownNode { name: String, nearest: Option<String> },
    #[error("there is no image \"{name}\"{}; load it with `bellows image load`, or choose one that `bellows image ls` lists", suggestion(.nearest))]
    UnknownImage { name: String, nearest: Option<String> },
    #[error(
        "app \"{name}\" is at generation {actual}, not {expected}: it was changed meanwhile. Check the change, then retry with the new generation"
    )]
    WrongGeneration { name: String, expected: Generation, actual: Generation },
    #[error(
        "app \"{name}\" is scaled by policies between {min} and {max}. Override them for a time with `--for 1h`, change them with `bellows apply`, or declare `replicas` instead of `policy`"
    )]
    ScaledByPolicy { name: String, min: u32, max: u32 },
    #[error("app \"{app}\" runs image \"{name}\"; remove or change the app first")]
    ImageInUse { name: String, app: String },
    #[error(
        "another server joined as node \"{name}\". If this one is a cloned disk, remove the folder `identity` in its agent's state folder; otherwise start its agent with another --name, or run `bellows node rm {name}` if the other server is gone"
    )]
    NodeNameTaken { name: String },
    #[error("idempotency key \"{key}\" was used for a different request; use a new one")]
    KeyReused { key: String },
    #[error("{0}")]
    BadSpec(String),
    /// The request is valid, but the state does not allow it now.
    #[error("{0}")]
    Conflict(String),
    /// The tenant's quota does not allow the request.
    #[error("{prefix}{0}", prefix = bellows_types::reason::QUOTA_EXCEEDED)]
    OverQuota(String),
    /// A volume, a secret, a revision, an operation or an orphan does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The caller lacks the right.
    #[error("{0}")]
    Forbidden(String),
}

impl Refusal {
    pub fn unknown_volume(key: &str) -> Self {
        Self::NotFound(format!("there is no volume {key}; `bellows volume ls` lists them"))
    }

    pub fn unknown_run(id: AppId) -> Self {
        Self::NotFound(format!("there is no run {}, or its app was removed; `bellows job ls` lists them", id.0))
    }

    pub fn unknown_operation(id: OperationId) -> Self {
        Self::NotFound(format!("there is no operation {id}; `bellows operation ls` lists them"))
    }

    /// Names the app if the request has several.
    pub fn of_app(self, spec: &AppSpec, apps_in_request: usize) -> Self {
        let named = |text| format!("app {}: {text}", with_tenant_flag(&spec.tenant, &spec.name));
        match self {
            Self::BadSpec(text) if apps_in_request > 1 => Self::BadSpec(named(text)),
            Self::Conflict(text) if apps_in_request > 1 => Self::Conflict(named(text)),
            Self::OverQuota(text) if apps_in_request > 1 => Self::OverQuota(named(text)),
            other => other,
        }
    }
}

fn suggestion(nearest: &Option<String>) -> String {
    nearest.as_ref().map(|name| format!(" (did you mean \"{name}\"?)")).unwrap_or_default()
}
