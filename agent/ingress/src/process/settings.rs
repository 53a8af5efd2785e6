//! The wire format of the settings of an ingress process.

use bellows_proto::ingress::{NodeIdentity, Settings};
use bellows_types::wire::{InvalidField, convert_each, port_number};

use crate::config::{IngressConfig, Timeouts};
use crate::link::LinkIdentity;
use crate::trusted_proxies::TrustedProxies;

/// Leaves the fields that are not part of the configuration empty. The timeouts are always the defaults.
pub fn settings_to_wire(config: &IngressConfig) -> Settings {
    let IngressConfig {
        threads,
        shared_ports,
        tls_ports,
        on_demand_tls_port,
        identity,
        timeouts: _,
        descriptor_limit: _,
        trusted_proxies,
    } = config.clone();
    let identity = identity.map(|identity| NodeIdentity {
        certificate: identity.certificate_pem,
        key: identity.key_pem,
        authority: identity.authority_pem,
    });
    Settings {
        threads: u32::try_from(threads).unwrap_or(u32::MAX),
        shared_ports: shared_ports.into_iter().map(Into::into).collect(),
        tls_ports: tls_ports.into_iter().map(Into::into).collect(),
        on_demand_tls_port: on_demand_tls_port.map_or(0, Into::into),
        identity,
        trusted_proxies: trusted_proxies.ranges.iter().map(ToString::to_string).collect(),
        proxy_protocol_ports: trusted_proxies.proxy_protocol_ports.into_iter().map(Into::into).collect(),
        ..Settings::default()
    }
}

pub(super) fn settings_from_wire(settings: Settings, descriptor_limit: u64) -> Result<IngressConfig, InvalidField> {
    let ports = |field, ports| convert_each(field, ports, |port| port_number("port", port));
    let range = |text: String| text.parse().map_err(|_| InvalidField::new("range", "is not a range of addresses"));
    let identity = settings.identity.map(|identity| LinkIdentity {
        certificate_pem: identity.certificate,
        key_pem: identity.key,
        authority_pem: identity.authority,
    });
    Ok(IngressConfig {
        threads: settings.threads as usize,
        shared_ports: ports("shared_ports", settings.shared_ports)?,
        tls_ports: ports("tls_ports", settings.tls_ports)?,
        on_demand_tls_port: Some(port_number("on_demand_tls_port", settings.on_demand_tls_port)?)
            .filter(|port| *port != 0),
        identity,
        timeouts: Timeouts::default(),
        descriptor_limit,
        trusted_proxies: TrustedProxies {
            ranges: convert_each("trusted_proxies", settings.trusted_proxies, range)?,
            proxy_protocol_ports: ports("proxy_protocol_ports", settings.proxy_protocol_ports)?,
        },
    })
}
