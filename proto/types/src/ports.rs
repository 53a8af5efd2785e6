//! The ports that controllers and agents use unless their flags name others.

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
