//! The provider for node pools: adds and deletes hosts of a running local cluster.

use std::collections::BTreeMap;
use std::path::Path;

use crate::cluster::{Error, GRACE};
use crate::names::ClusterName;
use crate::plan::{HostLimits, HostSpec, OrderedServer};
use crate::{cgroup, enter, network, processes, servers, state};

/// The end of a key tells servers apart.
const KEY_CHARS_IN_HOST_NAME: usize = 10;

pub struct ServerOrder {
    pub server: OrderedServer,
    pub size: HostLimits,
    pub labels: BTreeMap<String, String>,
    pub token: String,
}

/// Returns when the new host's agent has joined. The host is listed first, so that the pool deletes what a failure leaves.
pub fn create(cluster: &ClusterName, program: &Path, order: ServerOrder) -> Result<(), Error> {
    let ServerOrder { server, size, labels, token } = order;
    let end: String =
        server.key.chars().skip(server.key.chars().count().saturating_sub(KEY_CHARS_IN_HOST_NAME)).collect();
    let spec = HostSpec { name: format!("p{end}").parse()?, size, labels };
    let lock = state::lock(cluster)?;
    let mut plan = state::plan(cluster)?;
    let host = plan.add(&spec, server)?;
    state::save_plan(&plan)?;
    cgroup::make(&enter::system_cgroup(cluster, &host.name))?;
    servers::hold(program, cluster, &host.name)?.expect_line(enter::READY)?;
    network::attach(cluster, &host)?;
    let mut agent = servers::serve(program, &plan, &host, Some(&token))?;
    drop(lock);
    Ok(agent.ready::<serde_json::Value>().map(drop)?)
}

pub fn list(cluster: &ClusterName, pool: &str) -> Result<Vec<String>, Error> {
    let servers = state::plan(cluster)?.hosts.into_iter().filter_map(|host| host.server);
    Ok(servers.filter(|server| server.pool == pool).map(|server| server.key).collect())
}

/// Does nothing if no such server exists. The host is listed until all of it is gone.
pub fn delete(cluster: &ClusterName, server: &OrderedServer) -> Result<(), Error> {
    let _lock = state::lock(cluster)?;
    let mut plan = state::plan(cluster)?;
    let Some(at) = plan.hosts.iter().position(|host| host.server.as_ref() == Some(server)) else { return Ok(()) };
    let host = plan.hosts.remove(at).name;
    cgroup::end(&plan.cgroup(&host))?;
    let holders = enter::holders(cluster).into_iter().filter(|(name, _)| name == host.as_str()).map(|(_, pid)| pid);
    if let left @ 1.. = processes::kill_and_wait(&holders.collect(), GRACE) {
        return Err(Error::StillRunning { host, left });
    }
    state::remove_host(&plan, &host)?;
    Ok(state::save_plan(&plan)?)
}
