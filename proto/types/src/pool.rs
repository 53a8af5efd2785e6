//! Node pools: groups of equal servers that the leader creates and deletes through a provider program.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::app::AppSpec;
use crate::architecture::Architecture;
use crate::units::{Millis, Permille, Resources};

/// A provider that has not ended after this time is killed.
pub const PROVIDER_TIMEOUT: Millis = Millis(120_000);
/// Leaves room for the rest of a key in a DNS label.
pub const MAX_POOL_NAME_BYTES: usize = 40;
const KEY_DIGITS: usize = 10;
/// With these, a start-up script still fits into the 16 KiB of user data that EC2 accepts.
const MAX_AGENT_FLAGS_BYTES: usize = 2_048;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSpec {
    pub name: String,
    /// What one server offers to replicas.
    pub size: Resources,
    pub architecture: Architecture,
    pub labels: BTreeMap<String, String>,
    pub min: u32,
    pub max: u32,
    pub headroom: PoolHeadroom,
    /// From the order of a server until it must have joined.
    pub join_timeout: Millis,
    /// How long a server must have been unneeded before it is drained.
    pub unneeded_after: Millis,
    /// Further arguments of the agents that the start-up script starts.
    pub agent_flags: Vec<String>,
    /// A program and its first arguments.
    pub provider: Vec<String>,
    /// Of one server. Either all pools have a price or none has.
    pub price: Option<HourlyPrice>,
    /// The cloud can take a server back at short notice, so no volume is placed on it.
    pub is_spot: bool,
}

/// Millionths of the operator's currency for one hour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HourlyPrice(pub u64);

impl HourlyPrice {
    /// The value of one unit of the currency.
    pub const UNIT: u64 = 1_000_000;
}

/// Formats exactly, without trailing zeros: `2`, `0.0125`.
impl fmt::Display for HourlyPrice {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = format!("{}.{:06}", self.0 / Self::UNIT, self.0 % Self::UNIT);
        formatter.pad(text.trim_end_matches('0').trim_end_matches('.'))
    }
}

/// Room that stays free on the nodes that have the pool's labels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolHeadroom {
    #[default]
    None,
    Servers(u32),
    /// Of what is reserved there.
    Share(Permille),
}

impl PoolSpec {
    /// Returns a server's key, which is also the name of its node.
    pub fn key(&self, random: u64) -> String {
        format!("{}-{:0KEY_DIGITS$x}", self.name, random >> (64 - 4 * KEY_DIGITS))
    }

    pub fn is_key(&self, text: &str) -> bool {
        let digits = text.strip_prefix(&self.name).and_then(|rest| rest.strip_prefix('-'));
        digits.is_some_and(|digits| digits.len() == KEY_DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
    }

    /// Returns the number by which pools are compared: the price, or without prices the size.
    pub fn cost(&self) -> u64 {
        self.price.map_or_else(|| size_as_cost(self.size), |price| price.0)
    }

    /// Returns whether the free capacity of such a node counts for this pool's headroom.
    pub fn shares_headroom(&self, labels: &BTreeMap<String, String>, architecture: Architecture) -> bool {
        architecture == self.architecture && self.has_labels(labels)
    }

    /// Returns whether an empty server could run a replica of the app.
    pub fn suits(&self, app: &AppSpec) -> bool {
        app.resources().fits(&self.size) && app.accepts_labels(&self.labels) && app.runs_on(self.architecture)
    }

    /// Returns whether a node with these labels counts for the headroom.
    pub fn has_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        self.labels.iter().all(|(key, value)| labels.get(key) == Some(value))
    }
}

/// Returns CPU and memory as one number. One CPU counts like 4 GiB, the usual ratio of a cloud's servers.
pub fn size_as_cost(size: Resources) -> u64 {
    size.cpu.0 + (size.memory.0 >> 22)
}

/// Checks the arguments that a start-up script gives to its agent. They end up in an environment file of systemd.
pub fn check_agent_flags(flags: &[String]) -> Result<(), String> {
    if flags.iter().map(|flag| flag.len() + 1).sum::<usize>() > MAX_AGENT_FLAGS_BYTES {
        return Err(format!("the flags have more than {MAX_AGENT_FLAGS_BYTES} bytes; use fewer"));
    }
    let is_special = |one: char| one.is_whitespace() || one.is_control() || "\"'\\".contains(one);
    flags.iter().find(|flag| flag.is_empty() || flag.contains(is_special)).map_or(Ok(()), |flag| {
        Err(format!(
            "systemd would split or unquote {flag:?}; give each word by itself, without spaces, quotes and backslashes"
        ))
    })
}
