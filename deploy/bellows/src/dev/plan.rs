//! Computes the folders, names and addresses of a `dev` cluster, and each node's share of the machine.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use bellows_runtime::handle::{Capacity, Ipv4Subnet, SubnetError};
use sha2::{Digest, Sha256};

/// Limited by the number of /20 subnets in a /16 and of id ranges below 2^32 (see [`UID_STEP`]).
pub const MAX_NODES: u32 = 14;

/// Prefix length of a node's subnet, which has 4,094 addresses.
const NODE_PREFIX: u8 = 20;

/// Host user ids of one node: 65,537 for each of its 4,094 addresses. The first range starts at one step, above all ordinary users.
const UID_STEP: u32 = 1 << 28;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodePlan {
    /// Counted from 1.
    pub number: u32,
    pub name: String,
    pub state: PathBuf,
    /// Directly below the root of each hierarchy, so that removing it leaves no parent behind.
    pub cgroup: String,
    pub capacity: Capacity,
    pub subnet: Ipv4Subnet,
    pub uid_base: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DevFolders {
    pub root: PathBuf,
}

impl DevFolders {
    pub fn controller(&self, number: u8) -> PathBuf {
        self.root.join(if number == 1 { "controller".to_owned() } else { format!("controller-{number}") })
    }

    /// Images, shared by the controller and all agents.
    pub fn store(&self) -> PathBuf {
        self.root.join("images")
    }

    pub fn nodes(&self) -> PathBuf {
        self.root.join("nodes")
    }

    pub fn credential(&self) -> PathBuf {
        self.root.join("credential.json")
    }

    pub fn lock(&self) -> PathBuf {
        self.root.join("lock")
    }

    /// The range of IP addresses of the last start.
    pub fn range(&self) -> PathBuf {
        self.root.join("range")
    }

    /// Part of the names of cgroups, so that several `dev` clusters on a machine do not collide.
    pub fn tag(&self) -> String {
        let digest = Sha256::digest(self.root.as_os_str().as_encoded_bytes());
        hex::encode(&digest[..4])
    }
}

/// `number` counts from 1.
pub fn node(folders: &DevFolders, number: u32, capacity: Capacity, range: Ipv4Subnet) -> NodePlan {
    let name = format!("node-{number}");
    NodePlan {
        number,
        state: folders.nodes().join(&name),
        cgroup: format!("bellows-{}-{name}", folders.tag()),
        capacity,
        subnet: subnet(range, number),
        uid_base: number.min(MAX_NODES) * UID_STEP,
        name,
    }
}

/// Returns `10.97.<number * 16>.0/20` for `10.97.0.0/16`. The first /20 stays unused, because routers often have an address in it.
fn subnet(range: Ipv4Subnet, number: u32) -> Ipv4Subnet {
    let first = u32::from(range.address(0).expect("a /16 has addresses")) & 0xFFFF_0000;
    let step = 1 << (32 - u32::from(NODE_PREFIX));
    Ipv4Subnet::new(Ipv4Addr::from(first + number.min(15) * step), NODE_PREFIX).expect("20 is between 8 and 30")
}

/// Parses a /16, which is divided among the nodes.
pub fn parse_range(text: &str) -> Result<Ipv4Subnet, String> {
    let subnet: Ipv4Subnet = text.parse().map_err(|error: SubnetError| error.to_string())?;
    if subnet.room() == (1 << 16) - 2 {
        Ok(subnet)
    } else {
        Err(format!("expected a /16 subnet, for example 10.97.0.0/16, but {text} has another size"))
    }
}

/// Returns the numbers of all nodes that have a folder, including those of earlier starts.
pub fn existing_nodes(folders: &DevFolders) -> std::io::Result<Vec<u32>> {
    let entries = match std::fs::read_dir(folders.nodes()) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut numbers = Vec::new();
    for entry in entries {
        numbers.extend(node_number(Path::new(&entry?.file_name())));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

fn node_number(name: &Path) -> Option<u32> {
    let number = name.to_str()?.strip_prefix("node-")?.parse().ok()?;
    (1..=MAX_NODES).contains(&number).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn plans(count: u32) -> Vec<NodePlan> {
        let folders = DevFolders { root: "/state".into() };
        let capacity = Capacity { cpu_milli: 1000, memory_bytes: 1 << 30 };
        (1..=count).map(|n| node(&folders, n, capacity, parse_range("10.97.0.0/16").expect("a /16"))).collect()
    }

    #[test]
    fn nodes_share_nothing() {
        let plans = plans(MAX_NODES);
        let distinct = |of: fn(&NodePlan) -> String| plans.iter().map(of).collect::<BTreeSet<_>>().len();
        assert_eq!(distinct(|p| p.state.display().to_string()), plans.len());
        assert_eq!(distinct(|p| p.cgroup.clone()), plans.len());
        assert_eq!(distinct(|p| p.subnet.to_string()), plans.len());
        assert_eq!(distinct(|p| p.uid_base.to_string()), plans.len());
    }

    #[test]
    fn id_ranges_end_below_the_last_id() {
        for plan in plans(MAX_NODES) {
            let last = u64::from(plan.uid_base) + u64::from(plan.subnet.room()) * 65_537;
            assert!(last <= u64::from(u32::MAX), "{plan:?}");
        }
    }

    #[test]
    fn clusters_in_different_folders_have_different_tags() {
        let tag = |root: &str| DevFolders { root: root.into() }.tag();
        assert_ne!(tag("/a"), tag("/b"));
        assert_eq!(plans(1)[0].subnet.to_string(), "10.97.16.0/20");
    }

    #[test]
    fn only_a_16_bit_range_is_accepted() {
        assert!(
            parse_range("10.97.0.0/20").is_err() && parse_range("10.97.0.0/8").is_err() && parse_range("ten").is_err()
        );
    }

    #[test]
    fn nodes_of_earlier_starts_are_listed() {
        let root = tempfile::tempdir().expect("a temporary folder");
        let folders = DevFolders { root: root.path().to_owned() };
        assert_eq!(existing_nodes(&folders).expect("a missing folder is empty"), [0; 0]);
        for name in ["node-12", "node-3", "node-0", "node-99", "else"] {
            std::fs::create_dir_all(folders.nodes().join(name)).expect("writable");
        }
        assert_eq!(existing_nodes(&folders).expect("readable"), [3, 12]);
    }
}
