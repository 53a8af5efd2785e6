//! Configuration of a controller.

use std::net::SocketAddr;
use std::path::PathBuf;

pub use bellows_core::Rules;
use bellows_types::AppSpec;

#[derive(Clone, Debug)]
pub struct ControllerConfig {
    /// State directory: the Raft log, the authority's key and the administrator's credential.
    pub state: PathBuf,
    /// Address of the gRPC services, with mutual TLS. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Address of the web page, `/metrics` and `/health`: plain HTTP and read-only, so it should be a loopback address.
    pub dashboard: SocketAddr,
    /// Image store, with blobs in `blobs/sha256/<hex>`. An agent on the same machine can share it.
    pub store: PathBuf,
    /// The cluster's name. Used only when the state directory is new.
    pub cluster: String,
    /// Host names and addresses of this controller, for its certificate. Clients use the first one. Empty: the address of `listen`, or
    /// 127.0.0.1 when that is unspecified.
    pub advertise: Vec<String>,
    pub permitted: PermittedOptions,
    /// The cluster's address range, used only if it has none yet. `None`: a free one is chosen.
    pub range: Option<bellows_types::ClusterRange>,
    /// Varies election timeouts and the choice among equal nodes.
    pub seed: u64,
    /// `Rules::default()` in production; benchmarks compare others.
    pub rules: Rules,
}

/// Capabilities and system calls that apps may add to the default set.
#[derive(Clone, Debug, Default)]
pub struct PermittedOptions {
    pub capabilities: Vec<PermittedOption>,
    pub calls: Vec<PermittedOption>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PermittedOption {
    /// Absent: every tenant.
    pub tenant: Option<String>,
    /// Name of a capability or system call.
    pub name: String,
}

/// An option of an app that its tenant may not use.
pub(crate) struct ForbiddenOption {
    /// Field in `security`.
    pub(crate) field: &'static str,
    /// The controller's flag that permits it.
    pub(crate) flag: &'static str,
    pub(crate) name: String,
}

impl PermittedOptions {
    pub(crate) fn find_forbidden(&self, spec: &AppSpec) -> Option<ForbiddenOption> {
        let security = &spec.security;
        let lists = [
            ("add_capabilities", "--allow-capability", &self.capabilities, &security.add_capabilities),
            ("add_calls", "--allow-call", &self.calls, &security.add_calls),
        ];
        lists.into_iter().find_map(|(field, flag, permitted, requested)| {
            let applies = |option: &PermittedOption| option.tenant.as_ref().is_none_or(|tenant| *tenant == spec.tenant);
            let is_permitted = |name: &String| permitted.iter().any(|option| option.name == *name && applies(option));
            let name = requested.iter().find(|name| !is_permitted(name))?.clone();
            Some(ForbiddenOption { field, flag, name })
        })
    }
}

impl ControllerConfig {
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
