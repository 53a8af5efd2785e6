//! What a replica's DNS question means, and how a name outside the cluster is looked up: as the node's C library does it.
//!
//! `scope` separates the names of apps from outside names, and `directory` finds the app. `search` applies the node's search list to an outside name. `failover` asks the
//! node's name servers for one of the resulting names.

mod directory;
mod failover;
mod scope;
mod search;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

pub use directory::{AppDirectory, CallerScope};
pub use failover::{FailoverStep, ServerFailover};
pub use scope::{NameScope, OutsideName};
pub use search::{NameSearch, SearchCandidate};

use crate::units::Millis;

/// How a node resolves names: its resolv.conf(5) and hosts(5). All names are in lower case and have no final dot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolverConfig {
    pub servers: Vec<SocketAddr>,
    pub search: Vec<String>,
    /// A name with fewer dots is tried in the search domains first.
    pub ndots: u32,
    /// For one question to one server.
    pub timeout: Millis,
    /// How often each server is asked.
    pub attempts: u32,
    pub rotate: bool,
    /// `use-vc`
    pub use_tcp: bool,
    pub no_tld_query: bool,
    pub no_aaaa: bool,
    pub hosts: BTreeMap<String, Vec<IpAddr>>,
}

impl Default for ResolverConfig {
    /// Has the options of an empty resolv.conf, and no server.
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            search: Vec::new(),
            ndots: 1,
            timeout: Millis(5_000),
            attempts: 2,
            rotate: false,
            use_tcp: false,
            no_tld_query: false,
            no_aaaa: false,
            hosts: BTreeMap::new(),
        }
    }
}

impl ResolverConfig {
    /// Returns the answer to a question for addresses, if no server has to be asked. It may be empty.
    pub fn local_addresses(&self, name: &OutsideName, ipv6: bool) -> Option<Vec<IpAddr>> {
        let listed = match name {
            OutsideName::AsAsked(name) => self.hosts.get(name).map_or(&[][..], Vec::as_slice),
            OutsideName::Relative(_) => &[],
        };
        let addresses: Vec<IpAddr> = listed.iter().copied().filter(|address| address.is_ipv6() == ipv6).collect();
        // Programs ask for both families at once. On the node, an IPv4 address in the hosts file ends both lookups.
        let is_known = !addresses.is_empty() || (ipv6 && (self.no_aaaa || !listed.is_empty()));
        is_known.then_some(addresses)
    }
}

/// The result of a question. A search reports the greatest of its results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QueryOutcome {
    /// NXDOMAIN.
    NoName,
    /// The server did not answer in time.
    Silent,
    /// The server cannot be reached, or does not serve this question.
    Refused,
    /// SERVFAIL.
    ServerFailure,
    /// The name exists, but has no record of this type.
    NoData,
    /// Records, or an error that only the client can handle.
    Answer,
}

impl QueryOutcome {
    /// Tells whether another server may know better.
    pub fn is_failure(self) -> bool {
        matches!(self, Self::Silent | Self::Refused | Self::ServerFailure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_file_answers_as_it_does_on_the_node() {
        let v4 = IpAddr::from([192, 0, 2, 1]);
        let v6 = IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1]);
        let hosts = [("four", vec![v4]), ("six", vec![v6]), ("both", vec![v4, v6])];
        let config =
            ResolverConfig { hosts: hosts.map(|(name, all)| (name.to_owned(), all)).into(), ..Default::default() };
        let cases = [
            ("four", Some(vec![v4]), Some(vec![])),
            ("six", None, Some(vec![v6])),
            ("both", Some(vec![v4]), Some(vec![v6])),
            ("other", None, None),
        ];
        for (name, a, aaaa) in cases {
            let name = OutsideName::AsAsked(name.to_owned());
            assert_eq!([false, true].map(|ipv6| config.local_addresses(&name, ipv6)), [a, aaaa], "{name:?}");
        }
        let (config, name) = (ResolverConfig { no_aaaa: true, ..config }, OutsideName::AsAsked("other".to_owned()));
        assert_eq!([false, true].map(|ipv6| config.local_addresses(&name, ipv6)), [None, Some(vec![])]);
    }
}
