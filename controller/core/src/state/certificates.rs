//! The certificates that routes need, what the nodes were told, and how far this leader is with its ACME orders.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::{CertificateScope, CertificateSource};
use bellows_types::{AppId, NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::model::SealedSecret;
use crate::model::acme::AcmeChange;
use crate::model::secrets::CertificateReading;
use crate::task::{HttpChallenge, TaskId};

/// `None` while the leader has no certificate that it can serve. The nodes then keep the one that they have.
pub type PublishedCertificates = Vec<(CertificateScope, Option<SealedCertificate>)>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedCertificate {
    pub purpose: String,
    pub sealed: SealedSecret,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct CertificatesStatus {
    /// Apps with a certificate on a published route.
    pub apps: BTreeSet<AppId>,
    /// Something has changed that `needed` or `published` depend on.
    pub outdated: bool,
    /// Something has happened that orders may wait for.
    pub due: bool,
    #[serde(serialize_with = "crate::pairs::serialize")]
    pub needed: BTreeMap<CertificateScope, NeededCertificate>,
    /// `None` until this leader has published.
    pub published: Option<PublishedCertificates>,
    /// By version of the secret.
    pub readings: BTreeMap<u32, CertificateReading>,
    pub reading_task: Option<TaskId>,
    /// By host.
    pub orders: BTreeMap<String, AcmeOrder>,
    /// As the nodes were told.
    pub challenges: Vec<HttpChallenge>,
    /// Rises with each change of `challenges`, also under later leaders.
    pub challenges_version: u64,
    /// The highest version that each node has confirmed.
    pub confirmed: BTreeMap<NodeId, u64>,
    /// From when the leader looks for due orders again.
    pub next_scan: Timestamp,
    /// The same for unused hosts. No event brings it forward, because the last proposals may still be on their way.
    pub next_use_record: Timestamp,
}

#[derive(Clone, Debug, Serialize)]
pub struct NeededCertificate {
    pub tenant: String,
    pub source: CertificateSource,
    /// Time of the newest revision of the apps that need it.
    pub changed: Timestamp,
}

/// Lives only as long as this leader leads. The next one starts another after the recorded wait.
#[derive(Clone, Debug, Serialize)]
pub struct AcmeOrder {
    pub phase: AcmePhase,
    /// Answered by the nodes until the authority has decided.
    pub challenge: Option<HttpChallenge>,
}

#[derive(Clone, Debug, Serialize)]
pub enum AcmePhase {
    /// Waits until this change is committed, and proposes it again at that time.
    Recording(AcmeChange, Timestamp),
    /// Its attempt is recorded. It registers the account if there is none, or places the order.
    Ready,
    Registering(TaskId),
    Placing(TaskId),
    /// Waits until the nodes answer the challenge.
    Publishing {
        url: String,
        version: u64,
        deadline: Timestamp,
    },
    /// The authority validates the challenge and issues the certificate.
    Completing(TaskId),
}

impl AcmePhase {
    pub fn task(&self) -> Option<TaskId> {
        match self {
            Self::Registering(task) | Self::Placing(task) | Self::Completing(task) => Some(*task),
            Self::Recording(..) | Self::Ready | Self::Publishing { .. } => None,
        }
    }
}
