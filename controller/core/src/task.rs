//! Slow work that the leader hands to its driver. The bytes of volumes and the cluster key never pass through the core.
//!
//! Every task but the creation of a server can be repeated, because a new leader does not know how far the last one came.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::pool::PoolSpec;
use bellows_types::volume::{HeldLayer, StoppedFolder, VolumeAction, VolumeLabel};
use bellows_types::{Bytes, Fence, NodeId};
use serde::{Deserialize, Serialize};

use crate::model::SealedSecret;
use crate::model::acme::{AcmeAccount, AcmeFailure, AcmeSettings, IssuedCertificate};
use crate::model::secrets::{CertificateReading, SecretVersion};

/// Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TaskId {
    pub fence: Fence,
    pub counter: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    Volume {
        node: NodeId,
        label: VolumeLabel,
        action: VolumeAction,
        /// A volume that is created gets these files.
        files_of: Option<StoppedFolder>,
    },
    DeleteLayer {
        node: NodeId,
        layer: HeldLayer,
    },
    /// Gives a stored layer that no replica uses the rank in its name.
    RankLayer {
        node: NodeId,
        layer: HeldLayer,
    },
    /// Copies a stored layer that no replica uses.
    CopyLayer {
        from: NodeId,
        to: NodeId,
        layer: HeldLayer,
    },
    /// Stores data as a staged file of at least this size.
    Stage {
        data: StagedData,
        node: NodeId,
        label: VolumeLabel,
        size: Bytes,
    },
    /// Makes all members store a new key, and then seal with it.
    DistributeKey,
    /// Seals each secret with the newest key.
    ResealSecrets,
    /// Opens secrets, each with its key, and parses the certificates in them.
    ReadCertificates(Vec<(String, SecretVersion)>),
    Acme(AcmeSettings, AcmeStep),
    Provider(Box<PoolSpec>, ProviderCall),
}

/// A run of a pool's provider, with the key of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProviderCall {
    List,
    Create(String),
    Delete(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcmeStep {
    /// Registers an account, or gives this one the e-mail address of the settings.
    Register(Option<SealedSecret>),
    Place {
        account: SealedSecret,
        host: String,
    },
    /// Asks the authority to validate the order at this URL, and fetches a certificate for a new key.
    Complete {
        account: SealedSecret,
        host: String,
        url: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcmeResult {
    Registered(AcmeAccount),
    /// There is no challenge if the authority remembers an earlier validation.
    Placed {
        url: String,
        challenge: Option<HttpChallenge>,
    },
    Issued(IssuedCertificate),
    Failed(AcmeFailure),
}

/// An HTTP-01 challenge (RFC 8555, section 8.3).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpChallenge {
    pub host: String,
    pub token: String,
    pub key_authorization: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StagedData {
    /// An active file that no replica uses.
    File { node: NodeId, label: VolumeLabel },
    /// The backup that a client sends to this controller under this number.
    Upload(u64),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskResult {
    Done,
    /// Each secret before and after.
    Resealed(Vec<(SealedSecret, SealedSecret)>),
    /// By version of the secret.
    CertificatesRead(BTreeMap<u32, CertificateReading>),
    Acme(AcmeResult),
    /// The keys of a pool's servers.
    Listed(BTreeSet<String>),
    /// A repetition would fail too.
    Failed(String),
    /// A connection broke.
    Interrupted(String),
}
