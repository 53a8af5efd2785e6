//! Restores the volumes of removed nodes. All volumes of one removed node go to one node, its successor.
//!
//! They fitted together before, so they fit on a server of the same size. Placed one by one, they might not.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bellows_types::{AppId, Bytes, NodeId, Resources};

use super::nodes_for_volumes::VolumePlanner;
use super::transfers::{check_replaceable, require_session, transfer, with_others_of_app};
use crate::context::ClusterView;
use crate::model::App;
use crate::model::command::{Change, OperationStart, Refusal};
use crate::model::operations::TransferSource;
use crate::model::volumes::{VolumeRecord, restore_command};
use crate::placement::filters::meets_constraints;

/// The volumes that one removed node still has.
#[derive(Default)]
struct StrandedGroup<'a> {
    bytes: Bytes,
    /// The apps that use them.
    apps: BTreeMap<AppId, &'a App>,
}

/// The lowest is the best. Only disk space excludes a node: apps at zero replicas may need more CPU and memory together
/// than any node has, and their data must still come back.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SuccessorRank {
    apps_with_unmet_constraints: usize,
    has_other_name: bool,
    /// Removed nodes whose successor it is already.
    predecessors: usize,
    /// Another removed node may want it for its name.
    is_namesake: bool,
    missing_memory: Bytes,
    lacks_cpu: bool,
    /// A volume would keep the pool from deleting the server.
    is_of_pool: bool,
    /// Leaves the larger nodes for the following groups.
    memory: Bytes,
    node: NodeId,
}

pub(super) fn plan_stranded(
    view: &ClusterView<'_>,
    key: &str,
    size: Bytes,
    upload: u64,
) -> Result<OperationStart, Refusal> {
    let own = view.model.volumes.get(key).ok_or_else(|| Refusal::unknown_volume(key))?;
    let refuse = |problem| Refusal::Conflict(format!("volume {key} cannot be restored: {problem}"));
    if !view.model.is_stranded(own) {
        let node = view.node_name(own.node);
        return Err(refuse(format!("it is on {node} by now; {} replaces its data there", restore_command(key))));
    }
    check_replaceable(view, key)?;

    // An operator may have restored another volume of the app to a node of their choice.
    let home = with_others_of_app(view, key).into_values().find(|other| !view.model.is_stranded(other));
    let (to, with) = match home.map(|other| other.node).or_else(|| successor(view, own.node)) {
        Some(to) => (to, None),
        None => {
            let successors = choose_successors(view).map_err(refuse)?;
            let to = *successors.get(&own.node).ok_or_else(|| refuse(describe_lack(view, key, own.node)))?;
            (to, Some(Change::SetSuccessors(successors)))
        }
    };

    let size = size.max(own.size);
    require_session(view, to)
        .and_then(|()| VolumePlanner::new(*view, Default::default()).take_room(to, size))
        .map_err(refuse)?;
    let next = VolumeRecord { id: own.id, node: to, size, ..VolumeRecord::default() };
    let start = transfer(view, TransferSource::Upload(upload), to, [(key.to_owned(), next)].into());
    // The warning would say that the old node is unreachable, which its removal has settled.
    Ok(OperationStart { with, warning: None, ..start })
}

fn successor(view: &ClusterView<'_>, removed: NodeId) -> Option<NodeId> {
    view.model.successors.get(&removed).copied().filter(|node| !view.is_gone(*node))
}

/// Chooses for all removed nodes at once, so that a small group does not take the only node on which a large one fits.
/// A group that fits nowhere gets no entry.
fn choose_successors(view: &ClusterView<'_>) -> Result<BTreeMap<NodeId, NodeId>, String> {
    let model = view.model;
    if let Some(node) = model.nodes.values().find(|node| !view.is_gone(node.id) && !view.is_connected(node.id)) {
        return Err(format!("{} is not connected yet; retry in a few seconds", node.name));
    }
    let active = model.nodes.keys().copied().filter(|node| view.is_schedulable(*node));
    let mut predecessors: BTreeMap<NodeId, usize> =
        active.filter(|node| require_session(view, *node).is_ok()).map(|node| (node, 0)).collect();

    // Earlier choices stay, and the largest group chooses next.
    let mut groups: Vec<_> = stranded_groups(view).into_iter().collect();
    groups.sort_by_key(|(removed, group)| (successor(view, *removed).is_none(), Reverse(group.bytes)));
    let namesakes = groups.iter().filter_map(|(removed, _)| Some(model.node_named(&view.node_name(*removed))?.id));
    let namesakes: BTreeSet<NodeId> = namesakes.collect();

    let mut planner = VolumePlanner::new(*view, Default::default());
    let mut successors = BTreeMap::new();
    for (removed, group) in groups {
        let earlier = successor(view, removed);
        let candidates = predecessors.iter().filter(|(node, _)| earlier.is_none_or(|earlier| earlier == **node));
        let mut ranked: Vec<_> =
            candidates.map(|(node, count)| rank(view, removed, &group, *node, *count, &namesakes)).collect();
        ranked.sort_unstable();
        let fitting =
            ranked.into_iter().map(|rank| rank.node).find(|node| planner.take_room(*node, group.bytes).is_ok());
        if let Some(node) = fitting.or(earlier) {
            successors.insert(removed, node);
            predecessors.entry(node).and_modify(|count| *count += 1);
        }
    }
    Ok(successors)
}

fn stranded_groups<'a>(view: &ClusterView<'a>) -> BTreeMap<NodeId, StrandedGroup<'a>> {
    let mut groups: BTreeMap<NodeId, StrandedGroup<'a>> = BTreeMap::new();
    for (key, record) in view.model.volumes.iter().filter(|(_, record)| view.model.is_stranded(record)) {
        let group = groups.entry(record.node).or_default();
        group.bytes += record.size;
        group.apps.extend(view.volume_users(key).filter(|app| app.run.is_none()).map(|app| (app.id, app)));
    }
    groups
}

fn rank(
    view: &ClusterView<'_>,
    removed: NodeId,
    group: &StrandedGroup<'_>,
    node: NodeId,
    predecessors: usize,
    namesakes: &BTreeSet<NodeId>,
) -> SuccessorRank {
    let capacity = view.state.node(node).map(|status| status.facts.capacity).unwrap_or_default();
    let resources = group.apps.values().map(|app| app.serving().spec.resources().times(app.wanted.max(1)));
    let needed = resources.fold(Resources::default(), |sum, one| sum + one);
    let is_unmet = |app: &App| {
        let spec = &app.serving().spec;
        view.state.node(node).is_some_and(|status| !spec.runs_on(status.facts.architecture))
            || !meets_constraints(view, node, spec)
    };
    SuccessorRank {
        apps_with_unmet_constraints: group.apps.values().filter(|app| is_unmet(app)).count(),
        has_other_name: view.node_name(node) != view.node_name(removed),
        predecessors,
        is_namesake: namesakes.contains(&node),
        missing_memory: needed.memory - capacity.memory,
        lacks_cpu: needed.cpu > capacity.cpu,
        is_of_pool: view.model.pool_server_of(node).is_some(),
        memory: capacity.memory,
        node,
    }
}

fn describe_lack(view: &ClusterView<'_>, key: &str, removed: NodeId) -> String {
    let volumes = view.model.volumes.values().filter(|record| record.node == removed);
    let bytes = volumes.fold(Bytes(0), |sum, record| sum + record.size);
    format!(
        "the volumes of {} need {bytes} on one node, and no active node has that much disk space left. Add a node, or distribute them with {}",
        view.node_name(removed),
        restore_command(key)
    )
}
