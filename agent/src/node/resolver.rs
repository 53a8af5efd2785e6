//! Reads how the node resolves names, and keeps the ingress informed. The ingress opens no file itself.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use bellows_agent_core::Millis;
use bellows_agent_core::names::ResolverConfig;
use resolv_conf::ScopedIp;

use crate::data_plane::DataPlane;
use crate::failure_signal::propagate_panic;

const RESOLV_CONF: &str = "/etc/resolv.conf";
const HOSTS: &str = "/etc/hosts";
/// The files are polled, because tools replace them, their symbolic links and their mounts in too many ways to watch.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Larger hosts files are block lists.
const MAX_FILE_BYTES: usize = 1 << 20;
const DNS_PORT: u16 = 53;

// The limits of resolv.conf(5).
const MAX_SERVERS: usize = 3;
const MAX_NDOTS: u32 = 15;
const MAX_TIMEOUT_SECONDS: u32 = 30;
const MAX_ATTEMPTS: u32 = 5;

/// Gives the ingress the node's settings before it returns. The future passes on each change. `servers` replace those of the node.
pub(crate) fn follow(data_plane: DataPlane, servers: Option<Vec<IpAddr>>) -> impl Future<Output = ()> + use<> {
    let mut watcher = ResolverWatcher { data_plane, servers, files: None, has_failed: false };
    watcher.apply(ResolverFiles::read());
    async move {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let check = move || {
                watcher.apply(ResolverFiles::read());
                watcher
            };
            match tokio::task::spawn_blocking(check).await {
                Err(error) if error.is_cancelled() => return, // the agent's runtime is shutting down
                joined => watcher = propagate_panic(joined),
            }
        }
    }
}

struct ResolverWatcher {
    data_plane: DataPlane,
    servers: Option<Vec<IpAddr>>,
    /// What the ingress has.
    files: Option<ResolverFiles>,
    has_failed: bool,
}

impl ResolverWatcher {
    fn apply(&mut self, read: io::Result<ResolverFiles>) {
        let had_failed = std::mem::replace(&mut self.has_failed, read.is_err());
        match read {
            Ok(files) if self.files.as_ref() != Some(&files) => {
                if files.hosts.len() >= MAX_FILE_BYTES {
                    tracing::warn!("{HOSTS} is larger than 1 MiB, and replicas get only the names up to there");
                }
                let config = files.config(self.servers.as_deref());
                tracing::info!(servers = ?config.servers, search = ?config.search, "resolving outside names for replicas");
                self.data_plane.set_resolver(config);
                self.files = Some(files);
            }
            Err(error) if !had_failed => {
                tracing::warn!(%error, "cannot read {RESOLV_CONF} or {HOSTS}, so replicas do not get their changes");
            }
            Ok(_) | Err(_) => {}
        }
    }
}

/// Everything that the settings depend on.
#[derive(Debug, Default, PartialEq, Eq)]
struct ResolverFiles {
    resolv_conf: String,
    hosts: String,
    host_name: String,
}

impl ResolverFiles {
    fn read() -> io::Result<Self> {
        let interface_index = |name: &str| nix::net::if_::if_nametoindex(name).ok();
        Ok(Self {
            resolv_conf: with_numeric_zones(&read_text(RESOLV_CONF)?, interface_index),
            hosts: read_text(HOSTS)?,
            host_name: nix::unistd::gethostname()?.to_string_lossy().into_owned(),
        })
    }

    fn config(&self, servers: Option<&[IpAddr]>) -> ResolverConfig {
        // The C library skips what it does not understand, too.
        let (parsed, _) = resolv_conf::Config::parse_with_errors(self.resolv_conf.as_bytes());
        let given = servers.map(|servers| servers.iter().map(|server| SocketAddr::new(*server, DNS_PORT)).collect());
        ResolverConfig {
            servers: given.unwrap_or_else(|| node_servers(&parsed)),
            search: search_list(&parsed, &self.host_name),
            ndots: parsed.ndots.min(MAX_NDOTS),
            timeout: Millis(u64::from(parsed.timeout.clamp(1, MAX_TIMEOUT_SECONDS)) * 1_000),
            attempts: parsed.attempts.clamp(1, MAX_ATTEMPTS),
            rotate: parsed.rotate,
            use_tcp: parsed.use_vc,
            no_tld_query: parsed.no_tld_query,
            no_aaaa: parsed.no_aaaa,
            hosts: parse_hosts(&self.hosts),
        }
    }
}

/// A missing file counts as an empty one.
fn read_text(path: &str) -> io::Result<String> {
    let mut bytes = Vec::new();
    match File::open(path) {
        Ok(file) => drop(file.take(MAX_FILE_BYTES as u64).read_to_end(&mut bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Replaces the interface in `nameserver fe80::1%br-lan` with its index. The parser rejects many names, and an index may change by itself.
fn with_numeric_zones(text: &str, interface_index: impl Fn(&str) -> Option<u32>) -> String {
    let numeric = |line: &str| {
        let (start, rest) = line.split_once('%').filter(|_| line.starts_with("nameserver"))?;
        Some(format!("{start}%{}", interface_index(rest.split_whitespace().next()?)?))
    };
    text.lines().map(|line| numeric(line).unwrap_or_else(|| line.to_owned()) + "\n").collect()
}

fn node_servers(parsed: &resolv_conf::Config) -> Vec<SocketAddr> {
    let address = |server: &ScopedIp| match server {
        ScopedIp::V4(address) => SocketAddr::from((*address, DNS_PORT)),
        ScopedIp::V6(address, zone) => {
            let index = zone.as_ref().and_then(|zone| zone.parse().ok());
            SocketAddrV6::new(*address, DNS_PORT, 0, index.unwrap_or(0)).into()
        }
    };
    match parsed.nameservers.is_empty() {
        true => vec![SocketAddr::from((Ipv4Addr::LOCALHOST, DNS_PORT))],
        false => parsed.nameservers.iter().take(MAX_SERVERS).map(address).collect(),
    }
}

/// Without `search` and `domain`, the list is the domain of the host name. `search .` turns that off.
fn search_list(parsed: &resolv_conf::Config, host_name: &str) -> Vec<String> {
    let mut domains: Vec<&str> = parsed.get_last_search_or_domain().map(String::as_str).collect();
    if domains.is_empty() {
        domains.extend(host_name.split_once('.').map(|(_, domain)| domain));
    }
    domains.into_iter().map(normalized).filter(|domain| !domain.is_empty()).collect()
}

/// Leaves out loopback addresses: they mean the node there, and would mean the replica itself.
fn parse_hosts(text: &str) -> BTreeMap<String, Vec<IpAddr>> {
    // The limit may have cut the last line.
    let whole_lines =
        if text.len() < MAX_FILE_BYTES { text } else { text.rsplit_once('\n').map_or("", |(start, _)| start) };
    let mut hosts: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
    for line in whole_lines.lines() {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let address = words.next().and_then(|word| word.parse::<IpAddr>().ok());
        let Some(address) = address.filter(|address| !address.to_canonical().is_loopback()) else { continue };
        for name in words {
            let addresses = hosts.entry(normalized(name)).or_default();
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
    }
    hosts
}

fn normalized(name: &str) -> String {
    name.trim_matches('.').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(resolv_conf: &str, host_name: &str) -> ResolverConfig {
        let resolv_conf = with_numeric_zones(resolv_conf, |name| (name == "br-lan.7").then_some(4));
        ResolverFiles { resolv_conf, host_name: host_name.to_owned(), hosts: String::new() }.config(None)
    }

    #[test]
    fn the_first_three_servers_count_whatever_their_addresses() {
        let cases = [
            ("", "127.0.0.1:53"),
            (
                "nameserver 127.0.0.53\nnameserver 169.254.0.9 # cloud\nnameserver ::1",
                "127.0.0.53:53 169.254.0.9:53 [::1]:53",
            ),
            ("nameserver fe80::1%br-lan.7\nnameserver fe80::2%9", "[fe80::1%4]:53 [fe80::2%9]:53"),
            ("; old\n#nameserver 192.0.2.9\nnameserver wrong\nnonsense\nnameserver\t192.0.2.1\r\n", "192.0.2.1:53"),
            (&"nameserver 192.0.2.1\n".repeat(4), "192.0.2.1:53 192.0.2.1:53 192.0.2.1:53"),
        ];
        for (text, expected) in cases {
            let servers: Vec<_> = config(text, "node").servers.iter().map(SocketAddr::to_string).collect();
            assert_eq!(servers.join(" "), expected);
        }
    }

    #[test]
    fn the_last_search_list_counts_or_else_the_domain_of_the_host() {
        let cases = [
            ("", "node", ""),
            ("", "node.Corp.test", "corp.test"),
            ("search .", "node.corp.test", ""),
            ("search a b.\nsearch C.test d.", "node.corp.test", "c.test d"),
            ("search a b\ndomain c", "node", "c"),
            ("domain c\nsearch 1 2 3 4 5 6 7", "node", "1 2 3 4 5 6 7"),
        ];
        for (text, host_name, expected) in cases {
            assert_eq!(config(text, host_name).search.join(" "), expected, "{text}");
        }
    }

    #[test]
    fn options_are_read_and_capped() {
        let default = config("", "node");
        assert_eq!(ResolverConfig { servers: Vec::new(), ..default.clone() }, ResolverConfig::default());
        let all = "options ndots:99 unknown timeout:99 attempts:99\noptions rotate use-vc no-tld-query no-aaaa";
        let flags =
            ResolverConfig { rotate: true, use_tcp: true, no_tld_query: true, no_aaaa: true, ..default.clone() };
        assert_eq!(config(all, "node"), ResolverConfig { ndots: 15, timeout: Millis(30_000), attempts: 5, ..flags });
        let least = ResolverConfig { ndots: 0, timeout: Millis(1_000), attempts: 1, ..default };
        assert_eq!(config("options ndots:0 timeout:0 attempts:0", "node"), least);
    }

    #[test]
    fn given_servers_replace_only_the_servers() {
        let files = ResolverFiles { resolv_conf: "nameserver 192.0.2.1\nsearch a".to_owned(), ..Default::default() };
        let given = IpAddr::from([192, 0, 2, 2]);
        let expected = ResolverConfig { servers: vec![SocketAddr::new(given, 53)], ..files.config(None) };
        assert_eq!(files.config(Some(&[given])), expected);
    }

    #[test]
    fn the_hosts_file_is_read_without_its_loopback_addresses() {
        let text = "127.0.1.1 node\n::1 localhost\n192.0.2.1\tNAS.corp.test nas # old\n192.0.2.1 nas\n2001:db8::1 nas\nwrong x";
        let hosts = format!("{:?}", parse_hosts(text));
        assert_eq!(hosts, r#"{"nas": [192.0.2.1, 2001:db8::1], "nas.corp.test": [192.0.2.1]}"#);
        let cut = format!("192.0.2.1 a\n#{}\n192.0.2.2 b", " ".repeat(MAX_FILE_BYTES));
        assert_eq!(parse_hosts(&cut).len(), 1);
    }

    #[test]
    fn a_missing_file_is_an_empty_one() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        assert_eq!(read_text(&folder.path().join("none").to_string_lossy()).expect("no error"), "");
    }
}
