//! What clients request, and who they are.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::CheckTiming;
use bellows_types::{AppId, AppSpec, Bytes, ClusterRange, Generation, Millis, OperationId, ReplicaId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::model::access::AccessChange;
use crate::model::acme::AcmeSettings;
use crate::model::command::{MetricUpdate, NodeState, OverrideRequest};
use crate::model::disk_quota::PlannedImage;
use crate::model::group::GroupState;
use crate::model::secrets::CertificateReading;
use crate::model::{RegistrySettings, SealedSecret};

/// Each with the name that events show.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Requester {
    /// A client with all rights, whose credential needs no check.
    Operator(String),
    /// A user or a token. Admission looks up its rights.
    Account { id: String, name: String },
    /// A server with a join token.
    Joining(String),
    /// This controller itself.
    Controller(String),
}

impl Requester {
    pub fn name(&self) -> &str {
        let (Self::Operator(name) | Self::Account { name, .. } | Self::Joining(name) | Self::Controller(name)) = self;
        name
    }
}

/// What clients request. Answered by one `Effect::Reply` with the same token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// All of them are applied, or none.
    Apply {
        apps: Vec<AppRequest>,
        /// Versions of secrets that cannot be the value of a variable.
        unfit_secrets: BTreeSet<u32>,
        /// The secrets that routes name, by version.
        certificates: BTreeMap<u32, CertificateReading>,
        /// Removes the other apps of the same projects, except those with these names.
        #[serde(default)]
        prune_except: Option<BTreeSet<String>>,
        #[serde(default)]
        extras: ApplyExtras,
    },
    Revise {
        tenant: String,
        name: String,
        /// `None` restarts the app. 0 selects the last other revision that worked.
        roll_back_to: Option<u32>,
        /// For a rollback, the `VOLUME`s of the kept revisions' images, by digest. Version 0.4 has stored no volumes for them.
        #[serde(default)]
        folders: BTreeMap<String, Vec<String>>,
    },
    /// Ends the current step of a canary, or with `is_full` all steps.
    Promote {
        tenant: String,
        name: String,
        is_full: bool,
    },
    RestartReplica {
        id: ReplicaId,
    },
    Scale {
        tenant: String,
        name: String,
        replicas: u32,
        expected: Option<Generation>,
    },
    OverrideScale(OverrideRequest),
    /// Stops an app and its runs, or starts it again.
    SetStopped {
        tenant: String,
        name: String,
        is_stopped: bool,
    },
    /// Says what the `VOLUME`s of an app are that an earlier release has stored.
    CompleteStoredApp {
        app: AppId,
        generation: Generation,
        /// Of the images of its newest and its last good revision.
        folders: Vec<String>,
    },
    SetMetric(MetricUpdate),
    SetRebalancing(bool),
    /// Lets node pools delete servers again after a restored backup.
    ResumePools,
    Remove {
        tenant: String,
        name: String,
        expected: Option<Generation>,
    },
    SetNodeState {
        /// The node's name.
        node: String,
        state: NodeState,
    },
    RemoveNode {
        /// The node's name.
        node: String,
    },
    /// The caller has checked the join token.
    Join {
        name: String,
        /// The server's random identity.
        machine: String,
        labels: BTreeMap<String, String>,
    },
    RegisterImage {
        name: String,
        /// Of the manifest.
        digest: String,
        #[serde(default)]
        manifests: bellows_types::ImageManifests,
        size: Bytes,
        /// See `ImageRecord::source`.
        source: String,
    },
    RemoveImage {
        name: String,
    },
    CreateToken {
        /// SHA-256 of the secret, in hex.
        hash: String,
        expires: Timestamp,
    },
    /// Ends the observe mode after a restored backup.
    Resume,
    ChooseRange(ClusterRange),
    /// The leader repeats this until the cluster has its own level.
    RaiseFeatureLevel {
        /// The lowest level of all controllers.
        offered: u32,
    },
    SetRegistry {
        host: String,
        settings: RegistrySettings,
    },
    /// The result of one of the changes that `GroupState` offers.
    SetGroup {
        group: Box<GroupState>,
        description: String,
    },
    SetSecret {
        key: String,
        /// `None`: it has this value already.
        value: Option<SealedSecret>,
        /// The value is short text.
        fits_variable: bool,
        /// The value as the certificate of routes.
        certificate: CertificateReading,
    },
    RemoveSecret {
        key: String,
    },
    /// See `AcmeSettings::updated`.
    UpdateAcmeSettings {
        add: AcmeSettings,
        remove: AcmeSettings,
    },
    RotateKey,
    MoveVolume {
        key: String,
        /// The node's name. `None`: the leader chooses. The same for `RestoreVolume`.
        node: Option<String>,
    },
    RestoreVolume {
        key: String,
        node: Option<String>,
        /// Of the file system in the backup.
        size: Bytes,
        /// Names the client's stream in `StagedData::Upload`.
        upload: u64,
        /// The upload is an earlier state of the volume, and no local folder.
        is_backup: bool,
    },
    /// As `RestoreVolume`, but only if the volume's node was removed. It goes to the successor of that node.
    RestoreStrandedVolume {
        key: String,
        size: Bytes,
        upload: u64,
    },
    /// A backup of the cluster and these volumes is complete.
    RecordBackup {
        volumes: BTreeSet<String>,
    },
    RemoveVolume {
        key: String,
    },
    /// Drains a node and moves its volumes.
    DrainWithVolumes {
        node: String,
        deadline: Timestamp,
    },
    CancelOperation {
        id: OperationId,
    },
    AdoptOrphan {
        id: String,
    },
    RemoveOrphan {
        id: String,
    },
    /// Ends a replica that is being stopped, without its time for a job or for requests.
    KillReplica {
        id: ReplicaId,
    },
    Access(Box<AccessChange>),
    StartRun(Box<RunRequest>),
    StopRun {
        tenant: String,
        id: AppId,
        /// How the program of an interactive run has ended. `None` cancels the run.
        exit_code: Option<i32>,
    },
}

/// Empty fields keep what the app declares.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRequest {
    pub tenant: String,
    pub name: String,
    pub command: Vec<String>,
    pub args: Vec<String>,
    pub env: BTreeMap<String, String>,
    pub user: Option<String>,
    pub working_dir: Option<String>,
    pub is_interactive: bool,
    pub deadline: Option<Millis>,
}

/// What a request stores or needs besides its apps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyExtras {
    /// The secrets of a project, each once.
    pub secrets: Vec<SecretRequest>,
    /// For a dry run: the images that the real request would pull first.
    pub pulls: Vec<PlannedImage>,
    /// For a dry run: the images that its client would build and load first.
    pub builds: Vec<PlannedImage>,
    /// The names of the volumes that must exist already.
    pub external_volumes: BTreeSet<String>,
}

/// Has the fields of [`Request::SetSecret`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretRequest {
    pub key: String,
    pub value: Option<SealedSecret>,
    pub fits_variable: bool,
    pub certificate: CertificateReading,
}

/// One app of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppRequest {
    /// With the digest of its image.
    pub spec: AppSpec,
    /// Refused when the app is at another generation. The same for `Scale` and `Remove`.
    pub expected: Option<Generation>,
    /// The app's file declares no memory.
    pub default_memory: bool,
    /// The app's file has neither `replicas` nor a policy.
    #[serde(default)]
    pub default_replicas: bool,
    /// Paths of shared volumes that the file's author has not marked so.
    #[serde(default)]
    pub assumed_shared: Vec<String>,
    /// Well-known TCP ports for which the file names no protocol.
    #[serde(default)]
    pub ports_without_protocol: BTreeSet<u32>,
    #[serde(default)]
    pub image: ImageFacts,
    #[serde(default)]
    pub image_volumes: Option<ImageVolumeNames>,
}

/// What an app can take from its image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageFacts {
    /// The TCP ports of `EXPOSE`.
    pub ports: Vec<u16>,
    /// The program of `HEALTHCHECK`. Empty without one.
    pub check: Vec<String>,
    pub timing: CheckTiming,
    /// The folders of `VOLUME`, sorted.
    pub folders: Vec<String>,
}

/// What a file says about the volumes for its image's `VOLUME`s.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageVolumeNames {
    /// The start of their names.
    pub prefix: String,
    /// By name, for those that do not have the default size.
    pub sizes: BTreeMap<String, Bytes>,
}

impl From<AppSpec> for AppRequest {
    fn from(spec: AppSpec) -> Self {
        Self {
            spec,
            expected: None,
            default_memory: false,
            default_replicas: false,
            assumed_shared: Vec::new(),
            ports_without_protocol: BTreeSet::new(),
            image: ImageFacts::default(),
            image_volumes: None,
        }
    }
}

impl Request {
    /// Returns a request that applies these apps, whatever their generations are.
    pub fn apply(specs: impl IntoIterator<Item = AppSpec>) -> Self {
        let apps = specs.into_iter().map(AppRequest::from);
        Self::Apply {
            apps: apps.collect(),
            unfit_secrets: BTreeSet::new(),
            certificates: BTreeMap::new(),
            prune_except: None,
            extras: ApplyExtras::default(),
        }
    }
}

impl From<AccessChange> for Request {
    fn from(change: AccessChange) -> Self {
        Self::Access(Box::new(change))
    }
}
