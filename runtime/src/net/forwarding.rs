//! Forwarding of packets for apps with egress, without making the node a router for other machines.
//!
//! The kernel forwards a packet if the link on which it arrives has `forwarding` on. Answers to replicas can arrive on any link, so the agent
//! turns it on for all, and drops what is neither from nor to a replica ([`TransitFilter`]).
//!
//! `net.ipv4.ip_forward` stays 0. Docker, a VPN or an administrator who wants routing sets it to 1, and the agent then removes its filter. Had
//! the agent set it, it could not notice that, and Docker would not add its own filter.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::netlink::Netlink;
use super::nftables::{self, Chain};
use super::rules::{LINK_PREFIX, TABLE_PREFIX, TRANSIT, TransitFilter};
use super::{NetError, routing};

/// Has a folder for each link.
const LINKS: &str = "/proc/sys/net/ipv4/conf";
/// Its `forwarding` is `net.ipv4.ip_forward`. A change of it overwrites that of all links.
const ALL: &str = "all";
/// New links copy its settings.
const DEFAULT: &str = "default";
const OFF: &str = "0";
/// The kernel treats every number but 0 as on. This one tells all agents which links are theirs, also after the firewall rules were lost.
const ON_FOR_REPLICAS: &str = "2";
/// Exists with `br_netfilter`, which passes bridged packets through the rules for forwarded ones.
const BRIDGE_FILTER: &str = "/proc/sys/net/bridge";

/// A node can have thousands of links to replicas. They copy [`DEFAULT`], so a regular check leaves them out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkSelection {
    All,
    WithoutReplicas,
}

/// Returns the filter that must be loaded before [`turn_on`]. `None` if another program has made the node a router.
pub fn needed_filter() -> Result<Option<TransitFilter>, NetError> {
    let read = || {
        if setting(ALL)?.as_deref() != Some(OFF) {
            return Ok(None);
        }
        let mut routing_links = BTreeSet::new();
        for link in links(LinkSelection::WithoutReplicas)? {
            if setting(&link)?.is_some_and(|value| ![OFF, ON_FOR_REPLICAS].contains(&value.as_str())) {
                routing_links.insert(link);
            }
        }
        let bridges = if Path::new(BRIDGE_FILTER).exists() { routing::bridges()? } else { BTreeSet::new() };
        Ok(Some(TransitFilter { routing_links, bridges }))
    };
    read().map_err(NetError::Forwarding)
}

/// Turns forwarding on for the links that have it off.
pub fn turn_on(selection: LinkSelection) -> Result<(), NetError> {
    let was_off = replace(DEFAULT, OFF, ON_FOR_REPLICAS).map_err(NetError::Forwarding)?;
    if was_off {
        tracing::info!("turned on forwarding from and to replicas, because an app has egress");
    }
    let selection = if was_off { LinkSelection::All } else { selection };
    replace_for(selection, OFF, ON_FOR_REPLICAS).map_err(NetError::Forwarding)
}

/// Undoes [`turn_on`], unless an agent with another table than `own_table` needs it.
pub fn turn_off(socket: &Netlink, own_table: &str) -> Result<(), NetError> {
    let is_other =
        |chain: &Chain| chain.name == TRANSIT && chain.table.starts_with(TABLE_PREFIX) && chain.table != own_table;
    if nftables::chains(socket).map_err(NetError::ReadRules)?.iter().any(is_other) {
        return Ok(());
    }
    let was_on = replace(DEFAULT, ON_FOR_REPLICAS, OFF).map_err(NetError::Forwarding)?;
    if was_on {
        tracing::info!("turned off forwarding again, because no app has egress any more");
    }
    let selection = if was_on { LinkSelection::All } else { LinkSelection::WithoutReplicas };
    replace_for(selection, ON_FOR_REPLICAS, OFF).map_err(NetError::Forwarding)
}

fn links(selection: LinkSelection) -> io::Result<Vec<OsString>> {
    let is_left_out = |name: &OsString| {
        [ALL, DEFAULT, "lo"].iter().any(|other| name == other)
            || selection == LinkSelection::WithoutReplicas && name.as_bytes().starts_with(LINK_PREFIX.as_bytes())
    };
    let names = fs::read_dir(LINKS)?.map(|entry| Ok(entry?.file_name()));
    names.filter(|name| !name.as_ref().is_ok_and(is_left_out)).collect()
}

fn replace_for(selection: LinkSelection, from: &str, to: &str) -> io::Result<()> {
    links(selection)?.iter().try_for_each(|link| replace(link, from, to).map(drop))
}

/// Returns whether the link had the value `from`. A link can disappear at any time.
fn replace(link: impl AsRef<OsStr>, from: &str, to: &str) -> io::Result<bool> {
    if setting(&link)?.as_deref() != Some(from) {
        return Ok(false);
    }
    match fs::write(path(link.as_ref()), to) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        written => written.map(|()| true),
    }
}

fn setting(link: impl AsRef<OsStr>) -> io::Result<Option<String>> {
    match fs::read_to_string(path(link.as_ref())) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => Ok(Some(text?.trim().to_owned())),
    }
}

fn path(link: &OsStr) -> PathBuf {
    Path::new(LINKS).join(link).join("forwarding")
}
