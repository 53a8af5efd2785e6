//! The parts of a running controller that handlers and background tasks share.

use std::sync::Arc;
use std::time::Duration;

use bellows_proto::node::MemberAddresses;
use tokio::sync::{Mutex, watch};

use crate::admin_credential::AdminCredential;
use crate::api::Pacer;
use crate::calls::CallHub;
use crate::certificates::CertificateHub;
use crate::clock::Clock;
use crate::driver::Handle;
use crate::executables::NodeExecutables;
use crate::group::GroupService;
use crate::history::History;
use crate::identity::MemberIdentity;
use crate::images::ImageService;
use crate::peers::Peers;
use crate::tasks::Uploads;
use crate::telemetry::Telemetry;

#[derive(Clone)]
pub(crate) struct Services {
    pub(crate) driver: Handle,
    pub(crate) identity: Arc<MemberIdentity>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) group: Arc<GroupService>,
    pub(crate) history: Arc<History>,
    pub(crate) images: Arc<ImageService>,
    pub(crate) clock: Clock,
    pub(crate) calls: CallHub,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) uploads: Uploads,
    pub(crate) executables: Arc<NodeExecutables>,
    pub(crate) certificates: CertificateHub,
    pub(crate) addresses: watch::Receiver<MemberAddresses>,
    /// Held while a request stores a version of a secret. Apps that are applied with one name its number in advance.
    pub(crate) secret_lock: Arc<Mutex<()>>,
    /// See [`crate::migrate::note_folders`].
    pub(crate) folders_noted_under: Arc<Mutex<Option<bellows_types::Fence>>>,
    pub(crate) pacer: Arc<Pacer>,
    pub(crate) admin_credential: Arc<AdminCredential>,
    pub(crate) certificate_life: Duration,
    /// See `ControllerConfig::range`.
    pub(crate) range: Option<bellows_types::ClusterRange>,
}
