//! The wire format of a node's resolver settings.

use bellows_agent_core::Millis;
use bellows_agent_core::names::ResolverConfig;
use bellows_proto::ingress::{HostAddresses, Resolver};
use bellows_types::wire::{InvalidField, convert_each};

pub fn resolver_to_wire(config: ResolverConfig) -> Resolver {
    let ResolverConfig { servers, search, ndots, timeout, attempts, rotate, use_tcp, no_tld_query, no_aaaa, hosts } =
        config;
    let hosts =
        hosts.into_iter().map(|(name, addresses)| HostAddresses { name, addresses: texts(&addresses) }).collect();
    let servers = texts(&servers);
    Resolver { servers, search, ndots, timeout_ms: timeout.0, attempts, rotate, use_tcp, no_tld_query, no_aaaa, hosts }
}

pub fn resolver_from_wire(resolver: Resolver) -> Result<ResolverConfig, InvalidField> {
    let Resolver { servers, search, ndots, timeout_ms, attempts, rotate, use_tcp, no_tld_query, no_aaaa, hosts } =
        resolver;
    let host = |host: HostAddresses| Ok((host.name, convert_each("addresses", host.addresses, parse_address)?));
    Ok(ResolverConfig {
        servers: convert_each("servers", servers, parse_address)?,
        search,
        ndots,
        timeout: Millis(timeout_ms),
        attempts,
        rotate,
        use_tcp,
        no_tld_query,
        no_aaaa,
        hosts: convert_each("hosts", hosts, host)?.into_iter().collect(),
    })
}

fn texts(addresses: &[impl ToString]) -> Vec<String> {
    addresses.iter().map(ToString::to_string).collect()
}

fn parse_address<A: std::str::FromStr>(text: String) -> Result<A, InvalidField> {
    text.parse().map_err(|_| InvalidField::new("address", "is not an address"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_arrive_unchanged_with_the_zone_of_a_server() {
        let config = ResolverConfig {
            servers: ["[fe80::1%4]:53", "127.0.0.53:53"].map(|text| text.parse().expect("an address")).into(),
            search: vec!["corp.test".to_owned()],
            hosts: [("nas".to_owned(), vec![[192, 0, 2, 1].into()])].into(),
            rotate: true,
            ..ResolverConfig::default()
        };
        assert_eq!(resolver_from_wire(resolver_to_wire(config.clone())).expect("a valid message"), config);
    }
}
