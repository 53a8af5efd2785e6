//! The ports of controllers and agents. The constants are the defaults of their flags.

use serde::{Deserialize, Serialize};

/// A controller's `--listen`.
pub const CONTROLLER_PORT: u16 = 7400;
/// A controller's `--dashboard`.
pub const DASHBOARD_PORT: u16 = 7480;
/// An agent's `--links`, on which nodes forward requests to each other.
pub const LINK_PORT: u16 = 7443;
/// An agent's `--metrics auto`.
pub const AGENT_METRICS_PORT: u16 = 7481;
/// An agent's `--health`.
pub const HEALTH_PORT: u16 = 7482;
/// An agent's `--ingress-port`.
pub const INGRESS_PORT: u16 = 8080;
/// An agent's `--ingress-tls-port`.
pub const INGRESS_TLS_PORT: u16 = 8443;

/// The ports that an agent's flags set.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodePorts {
    /// Shared by the routes without `listen`.
    pub http: Vec<u16>,
    /// The same, with TLS.
    pub tls: Vec<u16>,
    /// A shared port with TLS that is opened only for routes with a certificate.
    pub on_demand_tls: Option<u16>,
    /// For links, health checks and metrics.
    pub reserved: Vec<u16>,
}

impl NodePorts {
    pub fn shared(&self) -> impl Iterator<Item = &u16> {
        self.http.iter().chain(&self.tls).chain(&self.on_demand_tls)
    }
}
