//! The state of each server of a pool, from its record, its node and the provider's list.

use std::collections::BTreeSet;

use bellows_types::pool::PoolSpec;
use bellows_types::{ExitStatus, NodeId};

use super::CREATE_ENDS_WITHIN;
use crate::context::ClusterView;
use crate::model::App;
use crate::model::command::NodeState;
use crate::model::pools::{PoolServer, ServerPhase};
use crate::own_layer::awaited_node;
use crate::placement::layers::services_with_files;
use crate::state::node::Liveness;
use crate::state::pools::{PoolStatus, ServerProgress};

/// Programs see these names in snake case, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum PoolServerState {
    /// Ordered, and not connected yet.
    Starting,
    /// It was not created, or has not joined in time.
    Failed,
    Active,
    Cordoned,
    Draining,
    Lost,
    Deleting,
    /// The provider does not list it any more. Its record waits for a creation that ends late.
    Deleted,
    /// The provider lists it, and no record does.
    Foreign,
}

#[derive(Clone, Copy, Debug)]
pub struct ObservedServer<'a> {
    pub key: &'a str,
    pub state: PoolServerState,
    pub record: Option<&'a PoolServer>,
    pub progress: Option<&'a ServerProgress>,
    pub node: Option<NodeId>,
    /// It may exist, and so counts for the pool's `max`.
    pub may_exist: bool,
    /// A step for it is proposed.
    pub is_changing: bool,
    /// It is still starting, and takes much longer than usual.
    pub is_late: bool,
}

impl ObservedServer<'_> {
    /// Returns whether its node is lost, and may come back with the files that an app waits for.
    pub fn is_awaited(&self, view: &ClusterView<'_>) -> bool {
        let mut waiting = view.state.unplaced.iter().filter_map(|app| view.model.apps.get(app));
        self.may_exist
            && waiting
                .any(|app| awaited_node(view, app.id, &app.serving().spec).is_some_and(|node| Some(node) == self.node))
    }

    /// Returns whether it counts for the pool's `min`, once the proposed step is committed.
    pub fn is_serving(&self) -> bool {
        match self.state {
            PoolServerState::Starting => true,
            PoolServerState::Active => !self.is_changing,
            PoolServerState::Draining => self.is_changing,
            _ => false,
        }
    }
}

impl<'a> ClusterView<'a> {
    /// Returns the pool that has created a node's server, if this leader is configured with that pool.
    pub fn pool_of(&self, node: NodeId) -> Option<&'a PoolSpec> {
        let pools = &self.state.pools;
        Some(&pools.pools[pools.position(&self.model.pool_server_of(node)?.pool)?].spec)
    }
}

/// Returns the servers of each configured pool.
pub fn all_servers<'a>(view: &ClusterView<'a>) -> Vec<Vec<ObservedServer<'a>>> {
    let (status, records) = (&view.state.pools, &view.model.pools.servers);
    let mut all = vec![Vec::new(); status.pools.len()];
    for (key, record) in records {
        if let Some(at) = status.position(&record.pool) {
            all[at].push(observe(view, &status.pools[at], key, record));
        }
    }
    let unrecorded = |key, state, progress| ObservedServer {
        key,
        state,
        record: None,
        progress,
        node: None,
        may_exist: true,
        is_changing: true,
        is_late: false,
    };
    for (key, progress) in status
        .servers
        .iter()
        .filter(|(key, progress)| view.now < progress.proposed_until && !records.contains_key(*key))
    {
        if let Some(at) = progress.ordered_for.filter(|_| !progress.has_create_begun) {
            all[at].push(unrecorded(key.as_str(), PoolServerState::Starting, Some(progress)));
        }
    }
    for (servers, pool) in all.iter_mut().zip(&status.pools) {
        let foreign = pool.listing.iter().flat_map(|listing| &listing.keys).filter(|key| !records.contains_key(*key));
        servers.extend(foreign.map(|key| unrecorded(key.as_str(), PoolServerState::Foreign, None)));
    }
    all
}

fn observe<'a>(view: &ClusterView<'a>, pool: &PoolStatus, key: &'a str, record: &'a PoolServer) -> ObservedServer<'a> {
    let (progress, node) = (view.state.pools.servers.get(key), view.model.node_named(key));
    let is_called = progress.is_some_and(|progress| progress.task.is_some());
    // An earlier leader's clock may differ.
    let since = progress.and_then(|progress| progress.call_ended).unwrap_or_default().max(record.since.min(view.now));
    let is_unlisted = !is_called && pool.lacks(key, since);
    let status = node.and_then(|node| view.state.node(node.id));
    let state = match (record.phase, node.map(|node| node.state)) {
        (ServerPhase::Deleting, None) if is_unlisted => PoolServerState::Deleted,
        (ServerPhase::Deleting, None) => PoolServerState::Deleting,
        (_, None) if !is_called && creation_failure(view, pool, key, record).is_some() => PoolServerState::Failed,
        (_, None) => PoolServerState::Starting,
        (_, Some(NodeState::Cordoned)) => PoolServerState::Cordoned,
        // A shutdown drains it, and must not undo the operator's wish to keep it.
        _ if node.is_some_and(|node| node.declared_state() == NodeState::Cordoned) => PoolServerState::Cordoned,
        _ if status.is_none_or(|status| status.liveness == Liveness::Lost) => PoolServerState::Lost,
        (_, Some(NodeState::Draining { .. })) => PoolServerState::Draining,
        _ if status.is_some_and(|status| !status.ever_heard) => PoolServerState::Starting,
        (_, Some(NodeState::Active)) => PoolServerState::Active,
    };
    let is_omitted =
        state == PoolServerState::Lost && progress.is_some_and(|progress| progress.was_listed == Some(false));
    let may_exist = !is_unlisted
        || is_omitted
        || !matches!(state, PoolServerState::Deleted | PoolServerState::Failed | PoolServerState::Lost);
    let is_changing = progress.is_some_and(|progress| view.now < progress.proposed_until);
    ObservedServer {
        key,
        state,
        record: Some(record),
        progress,
        node: node.map(|node| node.id),
        may_exist,
        is_changing,
        is_late: state == PoolServerState::Starting && view.now >= record.ordered + pool.late_after(),
    }
}

/// Returns why a server that has not joined is given up.
pub fn creation_failure(view: &ClusterView<'_>, pool: &PoolStatus, key: &str, record: &PoolServer) -> Option<String> {
    let own = view.state.pools.servers.get(key).filter(|progress| progress.ordered_for.is_some());
    if let Some(error) = own.and_then(|progress| progress.error.clone()) {
        return Some(error);
    }
    if view.now >= record.ordered + pool.spec.join_timeout {
        return Some(format!("it has not joined within {}", pool.spec.join_timeout));
    }
    let is_missing = own.is_none() && pool.lacks(key, view.state.since + CREATE_ENDS_WITHIN);
    is_missing.then(|| "the leader changed before it was created".to_owned())
}

/// Tells which nodes may have the only copy of some data.
pub struct NodesWithData(BTreeSet<NodeId>);

impl NodesWithData {
    pub fn new(view: &ClusterView<'_>) -> Self {
        Self(view.model.nodes_with_data().collect())
    }

    /// Returns why a node's server must not be deleted.
    pub fn obstacle(&self, view: &ClusterView<'_>, node: NodeId) -> Option<&'static str> {
        let (model, disk) = (view.model, view.state.volumes.disk(node));
        if self.0.contains(&node) || disk.is_some_and(|disk| !disk.files.is_empty()) {
            return Some("it has data of a volume");
        }
        if services_with_files(view, node).any(|app| view.wanted(app.id) == 0 && !has_completed(app)) {
            return Some("it has the files of a stopped service");
        }
        // Data that a restore has replaced is in no record.
        let is_new = model
            .nodes
            .get(&node)
            .is_some_and(|declared| declared.joined >= view.state.since && !model.awaited_nodes.contains(&node));
        let had_volumes = model.last_volume_generation.0 > 0 || !model.volumes.is_empty();
        (view.is_unheard(node) && had_volumes && !is_new)
            .then_some("it has not told this leader whether it has data of a volume")
    }
}

/// A service that only prepares something for others would keep its server forever.
fn has_completed(app: &App) -> bool {
    app.runs.exit().is_some_and(|ended| ended.exit == ExitStatus::Code(0))
}
