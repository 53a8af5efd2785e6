//! Who may call an app, and what it may reach outside the cluster.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::bounds::{self, is_name};
use super::validate::{Validator, number};
use super::{AppSpec, Protocol};

/// Clouds and container tools have names below `NAME.internal`.
const FOREIGN_DOMAINS: [&str; 5] = ["ec2", "compute", "google", "docker", "containers"];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressRule {
    /// See [`parse_range`].
    pub to: String,
    /// TCP and UDP ports. Empty: all traffic.
    pub ports: Vec<u32>,
}

/// Parses `192.0.2.7` or `192.0.2.0/24` into the first address and the length of the prefix.
pub fn parse_range(text: &str) -> Option<(Ipv4Addr, u8)> {
    let (address, prefix) = text.split_once('/').unwrap_or((text, "32"));
    let prefix = prefix.parse::<u8>().ok().filter(|prefix| *prefix <= 32)?;
    let mask = u32::MAX.checked_shl(32 - u32::from(prefix)).unwrap_or(0);
    Some((address.parse::<Ipv4Addr>().ok()? & Ipv4Addr::from(mask), prefix))
}

/// Returns whether a text is `TENANT/APP`. The app may be `*`.
pub fn is_caller(text: &str) -> bool {
    text.split_once('/').is_some_and(|(tenant, app)| is_name(tenant) && (app == "*" || is_name(app)))
}

impl AppSpec {
    pub(super) fn validate_access(&self, validator: &mut Validator) {
        for (index, caller) in self.allow.iter().enumerate() {
            validator.require(
                is_caller(caller),
                &format!("allow[{index}]"),
                format!("{caller:?} names no app"),
                "use TENANT/APP or TENANT/*",
            );
        }
        if !self.allow.is_empty() && FOREIGN_DOMAINS.contains(&self.tenant.as_str()) {
            let problem = format!(
                "{}.{}.internal would hide a name of a cloud or container tool from other tenants",
                self.name, self.tenant
            );
            validator.reject("allow", problem, "use a tenant with another name");
        }
        for (index, EgressRule { to, ports }) in self.template.network.egress_to.iter().enumerate() {
            let field = format!("egress[{index}]");
            validator.require(
                parse_range(to).is_some(),
                &field,
                format!("{to:?} is not an IPv4 range"),
                "use for example 192.0.2.0/24",
            );
            ports.iter().for_each(|port| validator.require_range(bounds::PORT, &field, (*port).into(), number));
        }
        if let Some(index) = self.ports().iter().position(|port| port.proxy_protocol && port.protocol != Protocol::Tcp)
        {
            validator.reject(
                &format!("ports[{index}].proxy_protocol"),
                "needs `protocol: tcp`",
                "remove it: HTTP requests have a Forwarded header",
            );
        }
    }
}
