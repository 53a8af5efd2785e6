//! Hosts, addresses and limits of a local cluster, computed before anything is created.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::names::{ClusterName, HostName, nearest};

/// As many ranges of user ids as fit below 2^32 (see [`UID_STEP`]), without the one of ordinary users.
pub const MAX_AGENTS: u32 = 30;

/// 2,046 addresses for replicas. All hosts use the same ones, because they are valid inside a host only.
pub const REPLICA_SUBNET: &str = "10.96.0.0/21";

/// User ids of one agent: 65,537 for each of the 2,046 addresses.
const UID_STEP: u32 = 1 << 27;

/// Last octet of this machine.
pub(crate) const OWN_OCTET: u8 = 1;
/// Last octet of the first controller. Agents start at [`FIRST_AGENT`].
const FIRST_MEMBER: u8 = 2;
const FIRST_AGENT: u8 = 11;

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("\"{0}\" is not a subnet for hosts: expected a /24, for example 10.98.7.0/24")]
pub struct RangeError(String);

/// Parses a range for hosts: a /24, whose first address belongs to this machine.
pub fn parse_range(text: &str) -> Result<Ipv4Net, RangeError> {
    let range = text.parse::<Ipv4Net>().ok().filter(|range| range.prefix_len() == 24 && *range == range.trunc());
    range.ok_or_else(|| RangeError(text.to_owned()))
}

/// Returns the ranges that are tried in turn without `--range`.
pub fn candidate_ranges() -> impl Iterator<Item = Ipv4Net> {
    (0..=u8::MAX).map(|third| Ipv4Net::new_assert(Ipv4Addr::new(10, 98, third, 0), 24))
}

pub(crate) fn address_in(range: Ipv4Net, last_octet: u8) -> Ipv4Addr {
    range.network() | Ipv4Addr::new(0, 0, 0, last_octet)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostRole {
    Member,
    Agent,
}

impl HostRole {
    /// Returns the command that runs on such a host, by which its process is recognized.
    pub fn verb(self) -> &'static str {
        match self {
            Self::Member => "controller",
            Self::Agent => "agent",
        }
    }
}

/// Limits for all processes of a host together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostLimits {
    pub cpu_milli: u64,
    pub memory_bytes: u64,
}

/// An agent's host as requested by the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostSpec {
    pub name: HostName,
    pub size: HostLimits,
    pub labels: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    pub name: HostName,
    pub role: HostRole,
    pub address: Ipv4Addr,
    /// Limits of its cgroup; controllers have none.
    pub size: Option<HostLimits>,
    pub labels: BTreeMap<String, String>,
    /// First user id of its replicas.
    pub uid_base: u32,
    /// Set if a node pool has ordered it.
    #[serde(default)]
    pub server: Option<OrderedServer>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderedServer {
    pub pool: String,
    /// May be too long for the name of a host.
    pub key: String,
}

impl Host {
    pub fn node_name(&self) -> &str {
        self.server.as_ref().map_or(self.name.as_str(), |server| &server.key)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub name: ClusterName,
    pub range: Ipv4Net,
    /// Controllers first.
    pub hosts: Vec<Host>,
    /// Number of the agent that was added last.
    #[serde(default)]
    pub last_agent: u8,
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum PlanError {
    #[error("a cluster needs at least one agent")]
    NoAgent,
    #[error("{requested} agents are too many: the maximum is {MAX_AGENTS}")]
    TooMany { requested: usize },
    #[error("two hosts have the name {0}")]
    DuplicateName(HostName),
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("local cluster {cluster} has no host \"{text}\"{}", hint(nearest.as_deref()))]
pub struct UnknownHost {
    cluster: ClusterName,
    text: String,
    nearest: Option<String>,
}

fn hint(nearest: Option<&str>) -> String {
    nearest.map_or_else(String::new, |name| format!("; did you mean {name}?"))
}

impl Plan {
    /// Plans up to nine controllers and these agents. The final range is set with [`Plan::within`] when it has been claimed.
    pub fn new(name: ClusterName, range: Ipv4Net, controllers: u8, specs: &[HostSpec]) -> Result<Self, PlanError> {
        if specs.is_empty() {
            return Err(PlanError::NoAgent);
        }
        if specs.len() > MAX_AGENTS as usize {
            return Err(PlanError::TooMany { requested: specs.len() });
        }
        let mut hosts: Vec<Host> = (0..controllers).map(|index| member(range, index)).collect();
        for (spec, number) in specs.iter().zip(1..) {
            if hosts.iter().any(|host| host.name == spec.name) {
                return Err(PlanError::DuplicateName(spec.name.clone()));
            }
            hosts.push(agent(range, spec, number));
        }
        Ok(Self { name, range, hosts, last_agent: 0 })
    }

    /// Adds an agent. An address is used again as late as possible, because other hosts remember its link address for a while.
    pub fn add(&mut self, spec: &HostSpec, server: OrderedServer) -> Result<Host, PlanError> {
        if self.hosts.iter().any(|host| host.name == spec.name) {
            return Err(PlanError::DuplicateName(spec.name.clone()));
        }
        let numbers = (0..MAX_AGENTS).map(|step| ((u32::from(self.last_agent) + step) % MAX_AGENTS + 1) as u8);
        let mut free =
            numbers.filter(|number| self.hosts.iter().all(|host| host.uid_base != u32::from(*number) * UID_STEP));
        self.last_agent = free.next().ok_or(PlanError::TooMany { requested: MAX_AGENTS as usize + 1 })?;
        let host = Host { server: Some(server), ..agent(self.range, spec, self.last_agent) };
        self.hosts.push(host.clone());
        Ok(host)
    }

    /// Returns the same plan with addresses of another range.
    pub fn within(mut self, range: Ipv4Net) -> Self {
        for host in &mut self.hosts {
            host.address = address_in(range, host.address.octets()[3]);
        }
        Self { range, ..self }
    }

    pub fn host(&self, text: &str) -> Result<&Host, UnknownHost> {
        let names = || self.hosts.iter().map(|host| host.name.as_str());
        self.hosts.iter().find(|host| host.name.as_str() == text || host.node_name() == text).ok_or_else(|| {
            UnknownHost {
                cluster: self.name.clone(),
                text: text.to_owned(),
                nearest: nearest(text, names()).map(str::to_owned),
            }
        })
    }

    /// Returns the hosts with this role.
    pub fn of(&self, role: HostRole) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(move |host| host.role == role)
    }

    pub fn folder(&self, host: &HostName) -> PathBuf {
        self.name.folder().join("hosts").join(host.as_str())
    }

    /// Returns the host's cgroup, relative to the root of every hierarchy.
    pub fn cgroup(&self, host: &HostName) -> String {
        format!("{}/{host}", self.name.cgroup())
    }
}

fn member(range: Ipv4Net, index: u8) -> Host {
    let name = format!("m{}", index + 1).parse().expect("it is a valid name");
    let address = address_in(range, FIRST_MEMBER + index);
    Host { name, role: HostRole::Member, address, size: None, labels: BTreeMap::new(), uid_base: 0, server: None }
}

fn agent(range: Ipv4Net, spec: &HostSpec, number: u8) -> Host {
    Host {
        name: spec.name.clone(),
        role: HostRole::Agent,
        address: address_in(range, FIRST_AGENT + number - 1),
        size: Some(spec.size),
        labels: spec.labels.clone(),
        uid_base: u32::from(number) * UID_STEP,
        server: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn specs(count: usize) -> Vec<HostSpec> {
        let size = HostLimits { cpu_milli: 1000, memory_bytes: 1 << 30 };
        let name = |number: usize| format!("n{number}").parse().expect("a name");
        (1..=count).map(|number| HostSpec { name: name(number), size, labels: BTreeMap::new() }).collect()
    }

    fn plan(count: usize) -> Plan {
        let range = "10.98.7.0/24".parse().expect("a range");
        Plan::new("local".parse().expect("a name"), range, 1, &specs(count)).expect("the hosts are valid")
    }

    #[test]
    fn no_two_hosts_share_an_address_or_a_user() {
        let plan = plan(MAX_AGENTS as usize);
        let addresses: BTreeSet<_> = plan.hosts.iter().map(|host| host.address).collect();
        let users: BTreeSet<_> = plan.hosts.iter().map(|host| host.uid_base).collect();
        assert_eq!((addresses.len(), users.len()), (plan.hosts.len(), plan.hosts.len()));
        let last = plan.hosts.iter().map(|host| u64::from(host.uid_base)).max().expect("there are hosts");
        assert!(last + 2_046 * 65_537 <= u64::from(u32::MAX));
    }

    #[test]
    fn other_addresses_change_nothing_else() {
        let moved = plan(2).within("10.98.9.0/24".parse().expect("a range"));
        let addresses: Vec<_> = moved.hosts.iter().map(|host| host.address.to_string()).collect();
        assert_eq!(addresses, ["10.98.9.2", "10.98.9.11", "10.98.9.12"]);
    }

    #[test]
    fn impossible_wishes_are_refused() {
        let of = |specs: &[HostSpec]| Plan::new("x".parse().expect("a name"), plan(1).range, 1, specs);
        assert_eq!(of(&[]), Err(PlanError::NoAgent));
        assert_eq!(of(&specs(31)), Err(PlanError::TooMany { requested: 31 }));
        let twice = [specs(1), specs(1)].concat();
        assert_eq!(of(&twice), Err(PlanError::DuplicateName("n1".parse().expect("a name"))));
    }

    #[test]
    fn an_unknown_host_is_told_the_nearest() {
        let output = plan(3).host("n33").expect_err("there is none").to_string();
        assert_eq!(output, "local cluster local has no host \"n33\"; did you mean n3?");
    }

    #[test]
    fn ranges_are_whole() {
        for bad in ["10.98.7.0", "10.98.7.1/24", "10.98.7.0/16", "x/24"] {
            assert!(parse_range(bad).is_err(), "{bad}");
        }
    }
}
