//! Configuration of a controller.

use bellows_types::feature_level;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use bellows_core::Rules;
pub use bellows_core::model::permitted::{PermittedOption, PermittedOptions};

/// 365 days.
pub const DEFAULT_CERTIFICATE_LIFE: Duration = Duration::from_secs(365 * 86_400);

pub const DEFAULT_ELECTION_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Debug)]
pub struct ControllerConfig {
    /// State directory: the Raft log, the authority's key and the administrator's credential.
    pub state: PathBuf,
    /// Address of the gRPC services, with mutual TLS. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Address of the pages, the HTTP API, `/metrics` and `/health`, over HTTP and HTTPS.
    pub dashboard: SocketAddr,
    /// PEM file with the dashboard's certificate chain and key. Absent: the cluster's authority issues one.
    pub dashboard_certificate: Option<PathBuf>,
    /// Of the certificates that this controller issues to itself and to nodes. They are renewed after a third of it.
    pub certificate_life: Duration,
    /// Image store, with blobs in `blobs/sha256/<hex>`. An agent on the same machine can share it.
    pub store: PathBuf,
    /// The cluster's name. Used only when the state directory is new.
    pub cluster: String,
    /// Host names and addresses of this controller, for its certificate. Clients use the first one. Empty: the address of `listen`, or
    /// 127.0.0.1 when that is unspecified.
    pub advertise: Vec<String>,
    /// Used until the settings are stored in the cluster, which the first change of settings or members does.
    pub permitted: PermittedOptions,
    /// Addresses of other controllers. With a new state directory, this one joins their cluster instead of founding one.
    pub join: Vec<String>,
    /// Needed until this controller has joined.
    pub token: Option<String>,
    /// The highest feature level that this controller offers.
    pub feature_level: u32,
    /// The cluster's address range, used only if it has none yet. `None`: a free one is chosen.
    pub range: Option<bellows_types::ClusterRange>,
    /// This controller starts an election when it has heard no leader for between this time and twice as long. At least 200 ms.
    pub election_timeout: Duration,
    /// Varies election timeouts and the choice among equal nodes.
    pub seed: u64,
    /// `Rules::default()` in production; benchmarks compare others.
    pub rules: Rules,
    /// In the order in which they are tried. Used while this controller leads.
    pub pools: Vec<bellows_types::pool::PoolSpec>,
}

impl ControllerConfig {
    /// Returns the defaults, with free ports on the loopback address.
    pub fn new(state: PathBuf, store: PathBuf) -> Self {
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        Self {
            state,
            store,
            listen: any_port,
            dashboard: any_port,
            dashboard_certificate: None,
            certificate_life: DEFAULT_CERTIFICATE_LIFE,
            cluster: "bellows".to_owned(),
            advertise: Vec::new(),
            permitted: PermittedOptions::default(),
            join: Vec::new(),
            token: None,
            feature_level: feature_level::LATEST,
            range: None,
            election_timeout: DEFAULT_ELECTION_TIMEOUT,
            seed: rand::random(),
            rules: Rules::default(),
            pools: Vec::new(),
        }
    }

    /// Returns whether the state directory belongs to a cluster.
    pub fn has_identity(&self) -> bool {
        crate::identity::MemberIdentity::exists(&self.state)
    }

    pub(crate) fn has_no_address(&self) -> bool {
        self.advertise.is_empty() && self.listen.ip().is_unspecified()
    }

    /// Returns the host name or address for clients.
    pub(crate) fn advertised_host(&self) -> String {
        match self.advertise.first() {
            Some(host) => host.clone(),
            None if self.listen.ip().is_unspecified() => "127.0.0.1".to_owned(),
            None => self.listen.ip().to_string(),
        }
    }
}

/// Formats an address for a URL, with brackets around an IPv6 address.
pub(crate) fn host_and_port(host: &str, port: u16) -> String {
    match host.parse::<std::net::Ipv6Addr>() {
        Ok(address) => format!("[{address}]:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}
