//! Host names, networks and ports. Ports get their protocol later, because it depends on `x-bellows`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use bellows_types::app::bounds::is_name;
use bellows_types::app::container::OWN_ADDRESS;
use serde_json::json;

use super::draft::{AppDraft, has_one_replica};
use super::findings::{ComposeFindings, Consequence};
use super::project::ProjectModel;
use super::tree::{ComposeResult, Tree};
use super::values::is_set;
use crate::collections::MAX_ITEMS;

const ADDRESS_KEYS: &str =
    "ipv4_address ipv6_address link_local_ips mac_address interface_name driver_opts priority gw_priority";
const DNS_PORT: u16 = 53;

pub fn add_names(draft: &mut AppDraft<'_>) -> ComposeResult {
    let service = draft.service;
    draft.convert("hostname", "hostname", Tree::text);
    if let Some(hostname) =
        draft.app.field_mut("hostname").filter(|name| name.scalar().is_some_and(|name| name.contains('_')))
    {
        draft.findings.note(hostname, "has dashes instead of underscores within the replica");
        *hostname = hostname.holding(hostname.text()?.replace('_', "-"));
    }
    if service.read("network_mode", network_mode)? == Some("none") {
        draft
            .findings
            .note(service.require("network_mode")?, "has no egress and no name, but can still call the other services");
        return Ok(());
    }
    draft.findings.without_effect(service, "network_mode", "all services of a project reach each other");
    draft.app.set_default("all_ports", true);
    let mut aliases = vec![service.holding(draft.name)];
    aliases.extend(["container_name", "hostname"].iter().filter_map(|key| service.get(key)).cloned());
    for (name, network) in service.fields_at("networks") {
        if name != "default" {
            draft.project.declared("networks", name, network)?;
        }
        network.check_keys(&format!("aliases {ADDRESS_KEYS}"))?;
        draft.findings.without_effect(
            network,
            ADDRESS_KEYS,
            "the cluster assigns the addresses; call the service by its name",
        );
        aliases.extend_from_slice(network.items_at("aliases"));
    }
    aliases.extend(draft.project.uses.aliases.get(draft.name).into_iter().flatten().cloned());
    aliases.iter().try_for_each(|alias| add_alias(draft, alias))?;
    let mut has_egress = false;
    for name in networks(service) {
        has_egress |= !draft.project.find("networks", name).map_or(Ok(false), |network| is_set(network, "internal"))?;
    }
    draft.app.set_default("egress", has_egress);
    add_extra_hosts(draft)
}

fn network_mode(mode: &Tree) -> ComposeResult<&str> {
    match mode.text()? {
        "host" => mode.refuse("replicas cannot use the node's network; remove it, and publish TCP ports with `ports`"),
        text if text.contains(':') => {
            mode.refuse("replicas cannot share a network; remove it, and call the other service by its name")
        }
        text => Ok(text),
    }
}

/// Docker lets several containers have one name. Here it stays with the service of that name, or else with the first.
fn add_alias(draft: &mut AppDraft<'_>, alias: &Tree) -> ComposeResult {
    let name = alias.text()?.to_lowercase();
    if matches!(&*name, "" | "localhost") {
        return Ok(());
    }
    let is_other_service = name != draft.name && draft.project.is_active(&name);
    if is_other_service || draft.objects.claim(&format!("host name {name}"), draft.name, alias).is_err() {
        draft.findings.note_with(
            Consequence::Behavior,
            alias,
            &name,
            "requests reach only the other service that has this name",
        );
    } else {
        draft.app.push("aliases", alias.holding(name));
    }
    Ok(())
}

fn add_extra_hosts(draft: &mut AppDraft<'_>) -> ComposeResult {
    let Some(declared) = draft.service.get("extra_hosts") else { return Ok(()) };
    let mut entries = Vec::new();
    for (name, addresses) in declared.fields() {
        for address in addresses.items() {
            entries.push((address, (name.as_str(), address.text()?)));
        }
    }
    for item in declared.items().iter().filter(|_| declared.map().is_err()) {
        entries.push((item, item.text()?.split_once(['=', ':']).ok_or_else(|| item.expected("NAME=ADDRESS"))?));
    }
    for (place, (name, address)) in entries {
        if address == "host-gateway" {
            draft.findings.no_effect(place, "replicas cannot reach their node");
        } else if !add_host(&mut draft.app, &name.to_lowercase(), place.holding(address.trim_matches(['[', ']']))) {
            draft.findings.no_effect(place, "a name has only its first address");
        }
    }
    Ok(())
}

/// Returns whether the name is new.
fn add_host(app: &mut Tree, name: &str, address: Tree) -> bool {
    app.set_default("extra_hosts", json!({}));
    let hosts = app.field_mut("extra_hosts").filter(|hosts| hosts.field(name).is_none());
    hosts.map(|hosts| hosts.insert(name, address)).is_some()
}

/// A service's names lead only to ready replicas. A replica that checks itself by such a name, or binds to it, needs its own address.
/// Several replicas keep different host names, because programs such as Celery identify themselves by them.
pub fn add_own_names(AppDraft { app, name, .. }: &mut AppDraft<'_>) -> ComposeResult {
    if app.has("aliases") && is_name(name) && has_one_replica(app) {
        app.set_default("hostname", *name);
    }
    for alias in app.items_at("aliases").to_vec() {
        let name = alias.text()?;
        if app.scalar_at("hostname") != Some(name) {
            add_host(app, name, alias.holding(OWN_ADDRESS));
        }
    }
    Ok(())
}

fn networks(service: &Tree) -> Vec<&str> {
    service.get("networks").map(Tree::names).filter(|names| !names.is_empty()).unwrap_or_else(|| vec!["default"])
}

pub fn note_separate_networks(project: &ProjectModel<'_>, findings: &mut ComposeFindings) {
    let mut members = BTreeMap::<&str, usize>::new();
    for network in project.active.iter().flat_map(|(_, service)| networks(service)) {
        *members.entry(network).or_default() += 1;
    }
    if members.values().any(|count| *count == project.active.len()) {
        return;
    }
    // Services with the same networks are apart from the same others.
    let mut by_networks = BTreeMap::new();
    for (name, service) in &project.active {
        by_networks.entry(networks(service)).or_insert((name, service));
    }
    for (own, (name, service)) in &by_networks {
        let Some(place) = service.get("networks") else { continue };
        if let Some((_, (other, _))) =
            by_networks.iter().find(|(others, _)| !others.iter().any(|one| own.contains(one)))
        {
            return findings
                .note(place, format!("networks do not separate services: {name} and {other} can reach each other"));
        }
    }
}

/// An item of `ports` or `expose`.
struct PortMapping {
    target: RangeInclusive<u16>,
    published: Option<RangeInclusive<u16>>,
    address: Option<IpAddr>,
    transport: String,
}

impl PortMapping {
    fn read(item: &Tree) -> ComposeResult<Self> {
        let (mapping, transport) = match item.scalar() {
            Some(text) => text
                .split_once('/')
                .map_or((text.to_owned(), None), |(ports, transport)| (ports.to_owned(), Some(transport))),
            None => {
                item.check_keys("target published host_ip protocol app_protocol mode name")?;
                let part = |key| item.read(key, Tree::text).map(Option::unwrap_or_default);
                (
                    [part("host_ip")?, part("published")?, item.require("target")?.text()?].join(":"),
                    item.read("protocol", Tree::text)?,
                )
            }
        };
        let invalid = || item.expected("ports from 1 to 65535, for example 8080:80 or 127.0.0.1:8080:80");
        let mut parts = mapping.rsplitn(3, ':');
        let target = parts.next().and_then(port_range).ok_or_else(invalid)?;
        let published =
            parts.next().filter(|text| !matches!(*text, "" | "0")).map(|text| port_range(text).ok_or_else(invalid));
        let address = parts
            .next()
            .filter(|text| !text.is_empty())
            .map(|text| text.trim_matches(['[', ']']).parse().map_err(|_| invalid()));
        let transport = transport.unwrap_or("tcp").to_uppercase();
        Ok(Self { target, published: published.transpose()?, address: address.transpose()?, transport })
    }

    fn is_tcp(&self) -> bool {
        self.transport == "TCP"
    }
}

fn port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| *range.start() > 0 && !range.is_empty())
}

pub fn add_ports(draft: &mut AppDraft<'_>) -> ComposeResult {
    draft.each("ports", |draft, item| match PortMapping::read(item)? {
        mapping if mapping.is_tcp() => publish(draft, item, &mapping),
        mapping => check_other_transport(draft, item, &mapping),
    });
    draft.each("expose", |draft, item| {
        let mapping = PortMapping::read(item)?;
        if !mapping.is_tcp() {
            return check_other_transport(draft, item, &mapping);
        }
        // `all_ports` covers a range.
        if mapping.target.len() == 1 {
            declare(draft, item, *mapping.target.start());
        }
        Ok(())
    });
    Ok(())
}

/// A server that offers a port by both transports, as for HTTP/3 or syslog, is of use with TCP alone. A name server is not.
fn check_other_transport(
    draft: &mut AppDraft<'_>,
    item: &Tree,
    PortMapping { target, transport, .. }: &PortMapping,
) -> ComposeResult {
    let mut all = ["ports", "expose"].iter().flat_map(|key| draft.service.items_at(key)).flat_map(PortMapping::read);
    if target.contains(&DNS_PORT) || !all.any(|other| other.is_tcp() && other.target == *target) {
        return item.refuse(format!(
            "{transport} is not supported, only TCP; remove this port, or run the service outside the cluster"
        ));
    }
    draft
        .findings
        .note(item, format!("has no effect: {transport} is not supported, so clients must use this port by TCP"));
    Ok(())
}

fn declare(draft: &mut AppDraft<'_>, item: &Tree, port: u16) {
    let protocol = item.scalar_at("app_protocol").map(|protocol| match protocol {
        "http" | "ws" => "http",
        "http2" | "h2c" | "grpc" => "http2",
        _ => "tcp",
    });
    let declared = item.holding(json!({ "port": port, "protocol": protocol }));
    if !draft.app.items_at("ports").iter().any(|other| other.get("port") == declared.get("port")) {
        draft.app.push("ports", declared);
    }
}

fn publish(
    draft: &mut AppDraft<'_>,
    item: &Tree,
    PortMapping { target, published, address, .. }: &PortMapping,
) -> ComposeResult {
    if address.is_some_and(|address| !address.is_loopback() && !address.is_unspecified()) {
        return item.refuse("a port is open on all addresses of the nodes, or on 127.0.0.1; use one of these");
    } else if target.len() + draft.app.items_at("routes").len().max(draft.app.items_at("ports").len()) > MAX_ITEMS {
        return item.refuse(format!("an app has at most {MAX_ITEMS} ports; use a smaller range"));
    }
    draft.findings.without_effect(item, "name", "ports are known by their numbers");
    if item.scalar_at("mode") != Some("ingress") {
        draft.findings.without_effect(item, "mode", "every node opens the port");
    }
    target.clone().for_each(|port| declare(draft, item, port));
    let Some(published) = published else {
        draft.findings.note(item, "is not published on a random port; write both ports, as in 8080:80");
        return Ok(());
    };
    if published.len() != target.len() {
        if target.len() > 1 {
            return item.refuse("the two ranges differ in length; correct one of them");
        }
        draft.findings.note(item, format!("only port {} is opened; it leads to all replicas", published.start()));
    }
    let loopback = address.filter(IpAddr::is_loopback);
    if loopback.is_some_and(|address| address != IpAddr::from([127, 0, 0, 1])) {
        draft.findings.note(item, "is opened on 127.0.0.1 instead");
    }
    for (listen, to) in published.clone().zip(target.clone()) {
        draft.objects.claim(&format!("port {listen}"), draft.name, item)?;
        draft
            .app
            .push("routes", item.holding(json!({ "listen": listen, "to": to, "loopback": loopback.map(|_| true) })));
    }
    Ok(())
}
