//! The wire format of the settings of an ingress process.

use bellows_proto::ingress::{NodeIdentity, Settings};
use bellows_types::wire::{InvalidField, convert_each, port_number};

use crate::config::{IngressConfig, Timeouts};
use crate::link::LinkIdentity;

/// Leaves the fields that are not part of the configuration empty. The timeouts are always the defaults.
pub fn settings_to_wire(config: &IngressConfig) -> Settings {
    let IngressConfig { threads, shared_ports, tls_ports, identity, timeouts: _, name_servers } = config.clone();
    let identity = identity.map(|identity| NodeIdentity {
        certificate: identity.certificate_pem,
        key: identity.key_pem,
        authority: identity.authority_pem,
    });
    Settings {
        threads: u32::try_from(threads).unwrap_or(u32::MAX),
        shared_ports: shared_ports.into_iter().map(Into::into).collect(),
        tls_ports: tls_ports.into_iter().map(Into::into).collect(),
        identity,
        name_servers: name_servers.iter().map(ToString::to_string).collect(),
        ..Settings::default()
    }
}

pub(super) fn settings_from_wire(settings: Settings) -> Result<IngressConfig, InvalidField> {
    let ports = |field, ports| convert_each(field, ports, |port| port_number("port", port));
    let address = |text: String| text.parse().map_err(|_| InvalidField::new("address", "is not an IP address"));
    let identity = settings.identity.map(|identity| LinkIdentity {
        certificate_pem: identity.certificate,
        key_pem: identity.key,
        authority_pem: identity.authority,
    });
    Ok(IngressConfig {
        threads: settings.threads as usize,
        shared_ports: ports("shared_ports", settings.shared_ports)?,
        tls_ports: ports("tls_ports", settings.tls_ports)?,
        identity,
        timeouts: Timeouts::default(),
        name_servers: convert_each("name_servers", settings.name_servers, address)?,
    })
}
