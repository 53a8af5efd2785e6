//! What clients request, and who they are.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::{AppSpec, Bytes, ClusterRange, Generation, OperationId, ReplicaId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::model::acme::AcmeSettings;
use crate::model::command::{MetricUpdate, NodeState, OverrideRequest};
use crate::model::group::GroupState;
use crate::model::secrets::CertificateReading;
use crate::model::{RegistrySettings, SealedSecret};

/// Each with the name that events show.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Requester {
    /// A client with an operator's certificate.
    Operator(String),
    /// A server with a join token.
    Joining(String),
    /// This controller itself.
    Controller(String),
}

impl Requester {
    pub fn name(&self) -> &str {
        let (Self::Operator(name) | Self::Joining(name) | Self::Controller(name)) = self;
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
    },
    Revise {
        tenant: String,
        name: String,
        /// `None` restarts the app. 0 selects the last other revision that worked.
        roll_back_to: Option<u32>,
    },
    Scale {
        tenant: String,
        name: String,
        replicas: u32,
        expected: Option<Generation>,
    },
    OverrideScale(OverrideRequest),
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
}

impl Request {
    /// Returns a request that applies these apps, whatever their generations are.
    pub fn apply(specs: impl IntoIterator<Item = AppSpec>) -> Self {
        let apps = specs.into_iter().map(|spec| AppRequest { spec, expected: None, default_memory: false });
        Self::Apply { apps: apps.collect(), unfit_secrets: BTreeSet::new(), certificates: BTreeMap::new() }
    }
}
