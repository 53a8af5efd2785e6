//! What operators declared, replicated by Raft. The same on every member at the same log index.

pub mod access;
pub mod account_update;
pub mod acme;
mod addresses;
pub mod apply;
pub mod callers;
mod certificate_claims;
pub mod checks;
pub mod command;
mod derived;
pub mod disk_quota;
pub mod grant;
pub mod group;
pub(crate) mod images;
pub mod migrate;
mod name_match;
pub mod operations;
pub mod permitted;
pub mod pools;
pub mod quota;
mod release;
mod removed_services;
mod restored_images;
pub mod revocations;
pub mod rollout;
pub mod route_index;
pub mod routes;
pub mod runs;
pub mod secrets;
pub mod shutdown;
pub mod volumes;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ids::{
    AppId, Fence, Generation, Leadership, NodeId, OperationId, ReplicaId, RevisionNumber, SpecDigest, VolumeGeneration,
};
pub use addresses::MAX_ADDRESS;
use bellows_types::ExitStatus;
use bellows_types::ImageManifests;
use bellows_types::app::{AppSpec, MetricValue};
use bellows_types::ports::NodePorts;
use bellows_types::reason::Reason;
use bellows_types::time::Timestamp;
use bellows_types::units::Bytes;
use command::{Change, NodeState, Outcome};
pub use images::{RegistrySettings, key_tenant, owned_key, stored_manifests};
use route_index::RouteIndex;
pub use secrets::SealedSecret;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Model {
    /// Name of the cluster; empty until it is founded.
    pub cluster: String,
    /// Rises with every restored backup; 0 until the cluster is founded.
    pub incarnation: u64,
    /// After a restored backup: agents are heard, but nothing is ordered.
    pub observing: bool,
    /// The highest app id given out.
    pub last_app: AppId,
    /// The highest node id given out.
    pub last_node: NodeId,
    pub apps: BTreeMap<AppId, App>,
    /// By tenant and name. Runs have no entry.
    #[serde(with = "crate::pairs")]
    pub app_names: BTreeMap<(String, String), AppId>,
    pub nodes: BTreeMap<NodeId, Node>,
    pub node_names: BTreeMap<String, NodeId>,
    /// By name, or by [`owned_key`].
    pub images: BTreeMap<String, ImageRecord>,
    /// By host. An entry under an [`owned_key`] has only the password of a tenant.
    pub registries: BTreeMap<String, RegistrySettings>,
    /// Expiry of each join token, by the token's hash.
    pub tokens: BTreeMap<String, Timestamp>,
    /// Removed nodes, oldest first, at most `limits::MAX_REMOVED_NODES`.
    pub removed: Vec<RemovedNode>,
    /// Terminated replicas that no agent can report to a new leader, oldest first, at most `limits::MAX_RECORDED_TERMINATIONS`.
    pub ended: Vec<TerminatedReplica>,
    /// Replies to requests with an idempotency key, oldest first, at most `limits::MAX_IDEMPOTENCY_KEYS`.
    pub keys: Vec<IdempotentReply>,
    /// Chosen when the first node joins, and never changed.
    pub range: Option<bellows_types::ClusterRange>,
    pub group: group::GroupState,
    /// By [`object_key`], oldest version first.
    pub secrets: BTreeMap<String, Vec<secrets::SecretVersion>>,
    /// Versions count through the cluster, so that an old revision never names a version of a secret that was removed and set again.
    pub last_secret_version: u32,
    /// By [`object_key`].
    pub volumes: BTreeMap<String, volumes::VolumeRecord>,
    /// The highest generation of any volume. The first generation of a volume is also its id.
    pub last_volume_generation: VolumeGeneration,
    /// When the data expires that moves and restores have replaced. Files that are not listed here are never deleted unasked.
    #[serde(with = "crate::pairs")]
    pub replaced: BTreeMap<volumes::VolumeFile, Timestamp>,
    pub last_operation: OperationId,
    /// Those that have not ended.
    pub operations: BTreeMap<OperationId, operations::Operation>,
    /// Oldest end first, at most `limits::MAX_ENDED_OPERATIONS`.
    pub ended_operations: Vec<operations::Operation>,
    /// The incarnation for which ids were last skipped; 0 if none were.
    pub ids_skipped_for: u64,
    /// When that was.
    pub restored_at: Timestamp,
    /// App ids that this state has not given out, from the first to the last of each range.
    pub skipped_apps: Vec<(AppId, AppId)>,
    /// Nodes that may have newer data of volumes than this state records, because it was restored from a backup.
    pub awaited_nodes: BTreeSet<NodeId>,
    #[serde(default)]
    pub last_backup: Option<volumes::LastBackup>,
    /// For each volume whose data is still in the writable layer of a replica.
    #[serde(default)]
    pub unsaved_folders: BTreeMap<String, volumes::UnsavedFolder>,
    /// See [`Self::removed_service`]. Oldest first.
    #[serde(default)]
    pub removed_services: Vec<AppSpec>,
    /// The node that gets the volumes of each removed node. They are restored one by one, so the choice must be stored.
    #[serde(default)]
    pub successors: BTreeMap<NodeId, NodeId>,
    #[serde(default)]
    pub acme: acme::AcmeState,
    /// The leader moves replicas to even out the cluster.
    #[serde(default)]
    pub rebalances: bool,
    #[serde(default)]
    pub pools: pools::PoolRecords,
    #[serde(default)]
    pub access: access::AccessState,
    #[serde(skip)]
    pub certificate_claims: derived::Derived<certificate_claims::CertificateClaims<AppId>>,
    #[serde(skip)]
    pub route_index: RouteIndex,
    #[serde(skip)]
    pub used_addresses: addresses::UsedAddresses,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct App {
    pub id: AppId,
    /// Counts accepted changes.
    pub generation: Generation,
    /// The newest revision.
    pub current: Revision,
    pub previous: Option<Revision>,
    /// The last revision whose replica stayed ready for its `min_ready`.
    pub last_good: Option<Revision>,
    /// Declared, or the last recorded count of the policies.
    pub wanted: u32,
    pub counted: CountRecord,
    /// Number of its virtual address, from 1. Zero if all were in use.
    pub address: u32,
    /// Revisions before `previous`, oldest first.
    pub earlier: Vec<Revision>,
    /// Its next revision has a higher number, because those up to this one may have been used before a restore.
    pub skipped_revision: RevisionNumber,
    #[serde(default)]
    pub scale_override: Option<ScaleOverride>,
    /// By the name of the metric. They are in the log, because no agent could report them to a new leader.
    #[serde(default)]
    pub pushed: BTreeMap<String, PushedValue>,
    /// Set if this is a run of another app.
    #[serde(default)]
    pub run: Option<Box<runs::RunRecord>>,
    #[serde(default)]
    pub runs: runs::AppRuns,
    #[serde(default)]
    pub rollout: rollout::RolloutPhase,
    /// Recorded for an app without `resources.memory`. No agent could report it while the app has no replica.
    #[serde(default)]
    pub memory_peak: Option<MemoryPeak>,
    /// A rollback has restored its image, and no image was stored under that name since. See [`Model::restored_image`].
    #[serde(default)]
    pub keeps_restored_image: bool,
}

/// The most memory that an app's replicas have needed lately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryPeak {
    /// For each replica, without reclaimable cache.
    pub bytes: Bytes,
    /// The revision that has needed it.
    pub revision: RevisionNumber,
}

/// A number of replicas that applies instead of a policy. It expires without an entry in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScaleOverride {
    pub replicas: u32,
    pub until: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushedValue {
    pub value: MetricValue,
    pub at: Timestamp,
}

/// Why a wanted count is what it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountRecord {
    pub at: Timestamp,
    /// Name of a credential, or `apply::POLICIES`.
    pub by: String,
    pub why: Reason,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// Counts from 1.
    pub number: RevisionNumber,
    /// The first of the revisions up to this one that run the same program: a change of counts or rules replaces no replica.
    pub runs_since: RevisionNumber,
    /// Earlier revisions that also run it, from the first to the last of each range. Their replicas stay when it is applied again.
    #[serde(default)]
    pub same_as: Vec<(RevisionNumber, RevisionNumber)>,
    /// It worked: it was `last_good` once, or runs the same program.
    #[serde(default)]
    pub proven: bool,
    /// The names of the volumes that were added to its spec later, when they took over the files of a replica.
    #[serde(default)]
    pub later_volumes: Vec<String>,
    /// A rollback has made it.
    #[serde(default)]
    pub is_rollback: bool,
    /// Of the spec's canonical encoding.
    pub digest: SpecDigest,
    pub spec: Box<AppSpec>,
    pub at: Timestamp,
    pub by: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: NodeId,
    pub name: String,
    /// Random identity of the server.
    pub machine: String,
    /// As given at the join.
    pub labels: BTreeMap<String, String>,
    /// Always `Draining` during a shutdown. See [`Node::declared_state`].
    pub state: NodeState,
    pub joined: Timestamp,
    /// As its agent has last reported them. Empty in a cluster that has never had an account or a quota.
    #[serde(default)]
    pub ports: NodePorts,
    #[serde(default)]
    pub shutdown: Option<shutdown::NodeShutdown>,
}

/// Its id is never given out again; its name may be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedNode {
    pub id: NodeId,
    pub name: String,
    pub at: Timestamp,
    pub by: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminatedReplica {
    pub id: ReplicaId,
    pub app: AppId,
    pub node: NodeId,
    pub revision: RevisionNumber,
    pub exit: ExitStatus,
    /// Why it ended.
    pub why: Reason,
    /// Why it ran on this node.
    pub placed: Reason,
    /// By its node's clock, or by the leader's when no agent reported it.
    pub at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// `sha256:<64 hex>` of the manifest.
    pub digest: String,
    #[serde(default, skip_serializing_if = "ImageManifests::is_only_amd64")]
    pub manifests: ImageManifests,
    /// Manifests, configs and layers together. A pulled image counts the architectures that the cluster had at its pull.
    pub size: Bytes,
    /// Registry and repository that it was pulled from. Empty: it was loaded from a file.
    pub source: String,
    pub at: Timestamp,
}

/// The reply that a repeated request gets again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotentReply {
    pub key: String,
    pub change: Change,
    pub outcome: Outcome,
}

impl Model {
    pub fn draining_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.values().filter(|node| matches!(node.state, NodeState::Draining { .. })).map(|node| node.id)
    }

    pub fn apps_of<'a>(&'a self, tenant: &str) -> impl Iterator<Item = &'a App> {
        let names = self.app_names.range((tenant.to_owned(), String::new())..);
        names.take_while(move |((of, _), _)| of == tenant).filter_map(|(_, id)| self.apps.get(id))
    }

    /// Returns the app with the spec's tenant and name.
    pub fn app_named(&self, spec: &AppSpec) -> Option<&App> {
        self.apps.get(self.app_names.get(&(spec.tenant.clone(), spec.name.clone()))?)
    }

    /// Returns the stored reply to a request with this idempotency key.
    pub fn reply_to(&self, key: &str) -> Option<&IdempotentReply> {
        self.keys.iter().find(|reply| !key.is_empty() && reply.key == key)
    }

    /// Returns whether this state has given out an app id. If it has not, the app was declared after the backup that was restored.
    pub fn has_given_out(&self, app: AppId) -> bool {
        app <= self.last_app && !self.skipped_apps.iter().any(|(first, last)| (*first..=*last).contains(&app))
    }

    /// Returns whether ids would be used again that were given out after the restored backup.
    pub fn has_ids_to_skip(&self) -> bool {
        self.incarnation > self.ids_skipped_for.max(1)
    }

    /// Returns a leader with this state as agents remember it.
    pub fn leadership(&self, fence: Fence, id: u64) -> Leadership {
        Leadership { fence, id, restored_unix_ms: self.restored_at.0 }
    }

    /// Returns the node's name, also after its removal; its id when the name is forgotten.
    pub fn node_name(&self, id: NodeId) -> Cow<'_, str> {
        let declared = self.nodes.get(&id).map(|node| node.name.as_str());
        let name = declared.or_else(|| self.removed_node(id).map(|node| node.name.as_str()));
        name.map_or_else(|| id.to_string().into(), Cow::from)
    }

    pub fn removed_node(&self, id: NodeId) -> Option<&RemovedNode> {
        self.removed.iter().rev().find(|node| node.id == id)
    }
}

/// Returns the key of a secret or a volume.
pub fn object_key(tenant: &str, name: &str) -> String {
    format!("{tenant}/{name}")
}

/// Names an object in a command that people copy. Without the flag, the command could change another tenant's object of that name.
pub fn with_tenant_flag(tenant: &str, name: &str) -> String {
    if tenant == "default" { name.to_owned() } else { format!("{name} --tenant {tenant}") }
}

/// Returns the tenant and the name in a key.
pub fn split_key(key: &str) -> (&str, &str) {
    key.split_once('/').unwrap_or_default()
}
