//! The node pools and their servers, for `bellows pool ls` and `explain`.

use std::collections::BTreeMap;

use crate::model::pools::ServerPhase;
use crate::plan::retire::drain_deadline;
use crate::state::pools::DeliveredServer;
use bellows_types::NodeId;
use bellows_types::pool::{HourlyPrice, PoolSpec};

use super::View;
use crate::context::ClusterView;
use crate::pools::servers::{NodesWithData, ObservedServer, PoolServerState, all_servers, creation_failure};
use crate::pools::why_pinned;
use crate::state::pools::{PoolStatus, UnneededKind};

/// A cloud's list may lag behind.
const LISTED_WITHIN: bellows_types::Millis = bellows_types::Millis(30_000);
const NEEDS_RESUME: &str = "no server is deleted since a backup was restored; adopt the nodes of `bellows orphan ls`, then run `bellows pool resume`";

#[derive(Clone, Debug, Default)]
pub struct PoolRow {
    pub name: String,
    /// `None` if servers are recorded for a pool that this leader is not configured with.
    pub spec: Option<PoolSpec>,
    pub servers: Vec<PoolServerRow>,
    /// Each as "cause; what to do".
    pub problems: Vec<String>,
    /// The servers that may exist, also those that are starting or being deleted.
    pub rented: u64,
}

impl PoolRow {
    /// Returns `None` for a pool without a price.
    pub fn hourly_cost(&self) -> Option<HourlyPrice> {
        Some(HourlyPrice(self.spec.as_ref()?.price?.0.saturating_mul(self.rented)))
    }
}

#[derive(Clone, Debug)]
pub struct PoolServerRow {
    pub key: String,
    pub state: &'static str,
    pub detail: String,
}

impl View<'_> {
    pub fn pools(&self) -> Vec<PoolRow> {
        let Some(view) = self.cluster() else { return Vec::new() };
        let data = NodesWithData::new(&view);
        let configured = view.state.pools.pools.iter().zip(all_servers(&view)).map(|(pool, servers)| {
            let shown = servers.iter().filter(|server| server.state != PoolServerState::Deleted);
            let row = |server: &ObservedServer<'_>| PoolServerRow {
                key: server.key.to_owned(),
                state: server.state.into(),
                detail: detail(&view, &data, pool, server),
            };
            PoolRow {
                name: pool.spec.name.clone(),
                spec: Some(pool.spec.clone()),
                servers: shown.map(row).collect(),
                problems: problems(&view, pool, &servers),
                rented: servers.iter().filter(|server| server.may_exist).count() as u64,
            }
        });
        configured.chain(unconfigured(&view)).collect()
    }

    pub(super) fn pool_fact(&self, node: NodeId) -> Option<String> {
        let (record, name) = (self.model().pool_server_of(node)?, self.node_name(node));
        let pool = self.pools().into_iter().find(|pool| pool.name == record.pool)?;
        let server = pool.servers.into_iter().find(|server| server.key == name)?;
        Some(format!("a server of pool {}: {}", record.pool, server.detail))
    }
}

fn unconfigured(view: &ClusterView<'_>) -> impl Iterator<Item = PoolRow> {
    let mut pools: BTreeMap<&str, Vec<PoolServerRow>> = BTreeMap::new();
    // The record of a deleted server stays for some minutes, and for good if its pool is removed meanwhile.
    let records = view.model.pools.servers.iter().filter(|(_, record)| record.phase != ServerPhase::Deleting);
    for (key, record) in records.filter(|(_, record)| view.state.pools.position(&record.pool).is_none()) {
        let row = PoolServerRow {
            key: key.clone(),
            state: PoolServerState::Foreign.into(),
            detail: "the leader leaves it alone".to_owned(),
        };
        pools.entry(&record.pool).or_default().push(row);
    }
    let problem = "the leader is not configured with this pool; start every controller with the same --pools, and remove a pool only when it has no servers";
    pools.into_iter().map(|(name, servers)| PoolRow {
        name: name.to_owned(),
        spec: None,
        rented: servers.len() as u64,
        servers,
        problems: vec![problem.to_owned()],
    })
}

fn detail(view: &ClusterView<'_>, data: &NodesWithData, pool: &PoolStatus, server: &ObservedServer<'_>) -> String {
    let age = server.record.map(|record| view.now - record.ordered).unwrap_or_default();
    let replicas = server.node.and_then(|node| view.state.node(node)).map_or(0, |status| status.replicas.len());
    let pinned = server.node.and_then(|node| match server.state {
        PoolServerState::Active => why_pinned(view, data, node),
        PoolServerState::Lost if server.is_awaited(view) => Some("a service waits for its files there"),
        _ => data.obstacle(view, node),
    });
    match (server.state, pinned) {
        (_, Some(why)) => format!("it stays, because {why}"),
        (PoolServerState::Starting, _) if server.is_late => {
            format!("requested {age} ago, so other pools are tried; it has {} to join", pool.spec.join_timeout)
        }
        (PoolServerState::Starting, _) => format!("requested {age} ago; it has {} to join", pool.spec.join_timeout),
        (PoolServerState::Failed, _) => {
            server.record.and_then(|record| creation_failure(view, pool, server.key, record)).unwrap_or_default()
        }
        (PoolServerState::Active, _) => detail_of_active(view, pool, server.node),
        (PoolServerState::Cordoned, _) => "it stays while it is cordoned".to_owned(),
        (PoolServerState::Draining, _) => {
            format!("it is deleted when its replicas and clients are gone; replicas left: {replicas}")
        }
        (PoolServerState::Lost, _) => {
            let drained = server.node.filter(|node| !view.model.is_drained_by_pool(*node));
            let deadline = drained.and_then(|node| drain_deadline(view, node));
            let at_latest =
                deadline.map(|at| format!("; at the deadline of its drain at the latest, in {}", at - view.now));
            format!(
                "it is deleted {} after it was last heard, or later if most nodes are lost{}",
                pool.spec.join_timeout,
                at_latest.unwrap_or_default()
            )
        }
        (PoolServerState::Deleting | PoolServerState::Deleted, _) => server
            .progress
            .and_then(|progress| progress.error.clone())
            .unwrap_or_else(|| "the provider has yet to drop it from its list".to_owned()),
        (PoolServerState::Foreign, _) => {
            "the pool has no record of it: it counts for `max`, and is never deleted".to_owned()
        }
    }
}

fn detail_of_active(view: &ClusterView<'_>, pool: &PoolStatus, node: Option<NodeId>) -> String {
    let kind = node.and_then(|node| view.state.pools.unneeded.get(&node));
    // The newest entry gives the longest wait.
    let since = pool.unneeded_since.last().copied().unwrap_or(view.now);
    match kind {
        None => "it is needed for replicas, a `spread`, `headroom` or `min`".to_owned(),
        Some(_) if pool.current_listing().is_none() || view.model.is_deletion_paused() => {
            "it is not needed, but the pool may not delete any server now".to_owned()
        }
        Some(UnneededKind::Now | UnneededKind::AfterWork) => {
            format!("it is not needed, and is drained within {}", since + pool.wait_before_drain() - view.now)
        }
        Some(UnneededKind::AfterBoot) => "it is not needed once the starting servers have joined".to_owned(),
        Some(UnneededKind::Replaceable(pools)) => {
            let mut names: Vec<&str> = pools.iter().map(|at| &*view.state.pools.pools[*at].spec.name).collect();
            names.dedup();
            let due = pool.unneeded_since.first().copied().unwrap_or(view.now) + pool.wait_before_replacement();
            let when = match view.now < due {
                true => format!("in {} at the earliest", due - view.now),
                false => "when other servers have finished starting or leaving".to_owned(),
            };
            format!("cheaper servers of pool {} can replace it, and are requested {when}", names.join(" and "))
        }
    }
}

fn problems(view: &ClusterView<'_>, pool: &PoolStatus, servers: &[ObservedServer<'_>]) -> Vec<String> {
    let with_advice = |cause: &str, advice: &str| format!("{}; {advice}", cause.replace("; ", ", "));
    let mut deleting = servers.iter().filter(|server| server.state == PoolServerState::Deleting);
    let undeleted = deleting
        .find_map(|server| Some((server.key, server.progress.filter(|own| own.has_delete_begun)?.error.as_ref()?)));
    let is_omitted = |server: &&ObservedServer<'_>| {
        server.state == PoolServerState::Active
            && server.record.is_some_and(|record| pool.lacks(server.key, record.since + LISTED_WITHIN))
    };
    let omitted = servers.iter().find(is_omitted);
    let all = [
        pool.list_error
            .as_ref()
            .map(|error| with_advice(error, "repair the provider, because no server is deleted meanwhile")),
        pool.recent_failure(view.now).map(|failure| {
            with_advice(failure, "other pools are tried first. Unless it is out of stock, check the provider and the server's start-up script")
        }),
        undeleted.map(|(key, error)| {
            with_advice(&format!("server {key}: {error}"), "repair the provider, or delete the server yourself")
        }),
        omitted
            .map(|server| format!("`list` lacks server {}, whose node is connected; correct the provider", server.key)),
        pool.latest_server.as_ref().and_then(|server| difference(&pool.spec, server)),
        view.model.is_deletion_paused().then(|| NEEDS_RESUME.to_owned()),
    ];
    all.into_iter().flatten().collect()
}

/// The size of a cloud's servers varies a little.
fn difference(spec: &PoolSpec, DeliveredServer { key, facts, .. }: &DeliveredServer) -> Option<String> {
    let (size, promised) = (facts.capacity, spec.size);
    let what = match size.cpu < promised.cpu || size.memory.0 < promised.memory.0 - promised.memory.0 / 20 {
        true => format!("has only {} CPU and {} of memory", size.cpu, size.memory),
        false if facts.architecture != spec.architecture => {
            format!("is {}, but the pool's `architecture` is {}", facts.architecture, spec.architecture)
        }
        false => (!spec.has_labels(&facts.labels)).then(|| "lacks labels of the pool".to_owned())?,
    };
    Some(format!("server {key} {what}; correct the provider or the pool"))
}
