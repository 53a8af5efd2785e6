//! Chooses the subnet of this node's replicas. It stays the same over restarts, so that running replicas keep their addresses.

use std::io;
use std::path::Path;

use bellows_runtime::handle::Ipv4Subnet;
use bellows_types::ClusterRange;

use crate::state_dir::{StateDir, StateError, file_error, read_if_exists, replace_file};

#[derive(Debug, thiserror::Error)]
pub enum SubnetChoiceError {
    #[error(transparent)]
    State(#[from] StateError),
    #[error("this server has routes into all address ranges that Bellows tries: name a free /20 with --subnet")]
    NoneFree,
}

/// Returns the candidates for the cluster's range that this server uses otherwise.
pub(crate) fn used_candidates() -> Result<Vec<String>, StateError> {
    let routes = routes()?;
    Ok(ClusterRange::candidates().filter(|range| range.is_routed(&routes)).map(|range| range.to_string()).collect())
}

pub(crate) fn choose(
    dir: &StateDir,
    configured: Option<Ipv4Subnet>,
    cluster: Option<ClusterRange>,
) -> Result<Ipv4Subnet, SubnetChoiceError> {
    if let Some(subnet) = configured.or(stored(dir)?) {
        return Ok(subnet);
    }
    let subnet = replica_subnet(free_range(cluster, &routes()?).ok_or(SubnetChoiceError::NoneFree)?);
    remember(dir, subnet)?;
    Ok(subnet)
}

/// Returns the range for the virtual addresses of apps. `cluster` is `None` if the node has not stored the cluster's range.
pub(crate) fn for_apps(cluster: Option<ClusterRange>, replicas: Ipv4Subnet) -> Option<Ipv4Subnet> {
    let mut ranges = cluster
        .into_iter()
        .chain([ClusterRange(198, 19), ClusterRange(198, 18)])
        .filter_map(|range| range.apps().parse().ok());
    ranges.find(|apps: &Ipv4Subnet| !apps.contains(replicas.first()) && !replicas.contains(apps.first()))
}

pub(crate) fn remember(dir: &StateDir, subnet: Ipv4Subnet) -> Result<(), StateError> {
    match stored(dir)? == Some(subnet) {
        true => Ok(()),
        false => replace_file(&dir.subnet(), subnet.to_string().as_bytes(), 0o600),
    }
}

fn stored(dir: &StateDir) -> Result<Option<Ipv4Subnet>, StateError> {
    let path = dir.subnet();
    let parsed = read_if_exists(&path)?.map(|text| text.trim().parse()).transpose();
    parsed.map_err(|error| file_error("parse", &path)(io::Error::other(error)))
}

fn free_range(cluster: Option<ClusterRange>, routes: &str) -> Option<ClusterRange> {
    let free = cluster.into_iter().chain(ClusterRange::candidates()).find(|range| !range.is_routed(routes))?;
    if let Some(cluster) = cluster.filter(|cluster| *cluster != free) {
        tracing::warn!(%cluster, subnet = free.replicas(), "this server has routes into the cluster's address range; its replicas use another subnet");
    }
    Some(free)
}

fn replica_subnet(range: ClusterRange) -> Ipv4Subnet {
    range.replicas().parse().expect("a /20 is a valid subnet")
}

fn routes() -> Result<String, StateError> {
    let path = Path::new(ClusterRange::ROUTES_FILE);
    std::fs::read_to_string(path).map_err(file_error("read", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_routed_range_is_avoided() {
        let cluster = Some(ClusterRange(10, 75));
        assert_eq!(free_range(cluster, ""), cluster);
        let all_of_ten = "|-- 10.0.0.0\n/8 link UNICAST";
        assert_eq!(free_range(cluster, all_of_ten), Some(ClusterRange(198, 18)));
    }

    #[test]
    fn the_subnet_survives_restarts() {
        let folder = tempfile::tempdir().expect("a directory");
        let dir = StateDir::open(folder.path()).expect("it is unlocked");
        let chosen = |second| choose(&dir, None, Some(ClusterRange(10, second))).expect("a free range").to_string();
        let first = chosen(75);
        assert_eq!(chosen(76), first);
    }
}
