//! Keeps the room that preempted replicas free for the apps that wait for it.

use std::collections::BTreeSet;

use bellows_types::units::{Millis, Resources};

use super::own_room::kept_for_volume_apps;
use crate::context::ClusterView;
use crate::ids::{AppId, NodeId, OrderSequence};
use crate::state::replica::{Retirement, RetirementCause};

/// A new leader knows within this time which app a preemption was for.
const PROMISED_AGAIN_WITHIN: Millis = Millis(5_000);

/// Returns whether a node's room is kept for another app. Otherwise a preempted app would start again in the room of its first replica,
/// while the second one is still ending.
pub fn is_promised(view: &ClusterView<'_>, node: NodeId, app: AppId) -> bool {
    apps_ahead(view, node, app).next().is_some() || kept_for_volume_apps(view, app).any(|(kept_on, _)| kept_on == node)
}

fn apps_ahead<'a>(view: &'a ClusterView<'_>, node: NodeId, app: AppId) -> impl Iterator<Item = AppId> + 'a {
    let promised = view.state.promised.get(&node).filter(|apps| !apps.contains(&app)).into_iter().flatten().copied();
    promised.filter(move |other| view.state.unplaced.contains(other) && view.priority(*other) >= view.priority(app))
}

/// Returns the nodes whose room is kept for another app, or may be because an earlier leader has preempted this app there.
pub(super) fn promised_nodes(view: &ClusterView<'_>, app: AppId) -> BTreeSet<NodeId> {
    let is_inherited = |one: &Retirement| {
        one.cause == RetirementCause::Preempted
            && one.order == OrderSequence(0)
            && view.now < one.since + PROMISED_AGAIN_WITHIN
    };
    let retiring =
        view.state.apps.get(&app).filter(|status| status.is_worker).into_iter().flat_map(|status| &status.retiring);
    let preempted = retiring
        .filter_map(|id| view.state.replicas.get(*id))
        .filter(|one| one.retirement.as_deref().is_some_and(is_inherited));
    let known = view.state.promised.keys().copied().filter(|node| is_promised(view, *node, app));
    let for_volumes = kept_for_volume_apps(view, app).map(|(node, _)| node);
    known.chain(preempted.map(|replica| replica.node)).chain(for_volumes).collect()
}

/// Returns whether the waiting apps still fit on the node beside a new replica. They may wait for a job that takes an hour.
pub(super) fn leaves_promised_room(view: &ClusterView<'_>, node: NodeId, app: AppId, resources: Resources) -> bool {
    let Some(status) = view.state.node(node).filter(|_| is_promised(view, node, app)) else { return false };
    let replicas = status.replicas.values().map(|slot| view.state.replicas.at(*slot));
    let leaving = replicas.filter(|replica| replica.is_retiring_for_room());
    let kept = kept_for_volume_apps(view, app).filter(|(kept_on, _)| *kept_on == node);
    let kept = kept.fold(Resources::default(), |sum, (_, resources)| sum + resources);
    if kept != Resources::default() && !(kept + resources).fits(&status.free()) {
        return false;
    }
    let mut room = leaving.fold(status.free() - kept, |sum, replica| sum + replica.resources);
    for other in apps_ahead(view, node, app) {
        let unplaced = view.state.apps.get(&other).and_then(|status| status.unplaced.as_ref());
        let (Some(unplaced), Some(declared)) = (unplaced, view.model.apps.get(&other)) else { continue };
        let needed = if unplaced.trial { &declared.current } else { declared.serving() }.spec.resources;
        if !needed.fits(&room) {
            return false;
        }
        for _ in 0..unplaced.count.max(1) {
            if !needed.fits(&room) {
                break;
            }
            room = room - needed;
        }
    }
    resources.fits(&room)
}
