//! Chooses the few replicas of each app that all ingresses know.
//!
//! Every change goes to all nodes. So a replica stays chosen for as long as it takes requests, and changes are sent in batches.

use bellows_types::app::FallbackReplica;
use bellows_types::units::Millis;

use crate::context::{ClusterView, LeaderContext};
use crate::ids::{AppId, NodeId};
use crate::state::app::AppStatus;
use crate::state::replica::Replica;

/// An app stays reachable without a leader when two of these fail.
const REPLICAS: usize = 3;
/// Shortest time between two batches.
const INTERVAL: Millis = Millis(1_000);

/// Updates the choices if a batch is due. Only a tick calls it, so that no batch delays the answer to a report.
pub fn refresh_fallbacks(ctx: &mut LeaderContext<'_>) {
    if ctx.now >= ctx.state.route_changes.fallbacks_due && refresh_now(ctx) {
        ctx.state.route_changes.fallbacks_due = ctx.now + INTERVAL;
    }
}

/// Returns whether a choice has changed.
pub(super) fn refresh_now(ctx: &mut LeaderContext<'_>) -> bool {
    let mut has_changed = false;
    for app in std::mem::take(&mut ctx.state.route_changes.fallbacks) {
        let chosen = ctx.state.apps.get(&app).map(|status| choose(&ctx.view(), status)).unwrap_or_default();
        if let Some(status) = ctx.state.apps.get_mut(&app).filter(|status| status.fallback != chosen) {
            status.fallback = chosen;
            ctx.state.route_changes.apps.insert(app);
            has_changed = true;
        }
    }
    has_changed
}

/// Marks the apps that run on a node, whose address may be another one in a new session.
pub fn mark_fallbacks_on(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let apps: Vec<AppId> = ctx.view().replicas_of_node(node).map(|replica| replica.app).collect();
    let changes = &mut ctx.state.route_changes;
    changes.fallbacks.extend(apps.into_iter().filter(|app| changes.published.contains(app)));
}

/// Takes one replica for each node first, and further ones only if there are too few nodes. The earlier choice comes first in both passes, so
/// the other replicas are not looked at while it is still good. Standby replicas fill the places that are left.
fn choose(view: &ClusterView<'_>, status: &AppStatus) -> Vec<FallbackReplica> {
    let Some(published) = &status.published else { return Vec::new() };
    let mut chosen: Vec<FallbackReplica> = Vec::new();
    let passes = [(false, false), (false, true), (true, false), (true, true)];
    for (standby, may_share_node) in passes.into_iter().filter(|(standby, _)| !standby || status.counts.standby > 0) {
        let earlier = status.fallback.iter().filter_map(|replica| status.replicas.get(&replica.id));
        let replicas = earlier.chain(status.replicas.values()).map(|slot| view.state.replicas.at(*slot));
        let replicas = replicas.filter(|replica| replica.is_standby() == standby);
        let with_data = replicas.filter(|replica| published.volume_node.is_none_or(|node| node == replica.node));
        let mut candidates = with_data.filter_map(|replica| Some((replica, link_address(view, replica)?)));
        while chosen.len() < REPLICAS {
            let differs = |one: &FallbackReplica, other: &Replica| {
                one.id != other.id && (may_share_node || one.node != other.node)
            };
            let next = candidates.find(|(replica, _)| chosen.iter().all(|one| differs(one, replica)));
            let Some((replica, owner)) = next else { break };
            chosen.push(FallbackReplica { id: replica.id, node: replica.node, owner: owner.to_owned(), standby });
        }
    }
    chosen.sort_by_key(|replica| replica.id);
    chosen
}

/// Returns where other nodes send a replica's requests. `None` if it takes none, if only a share is meant for it, or if
/// its node has no link.
fn link_address<'a>(view: &ClusterView<'a>, replica: &Replica) -> Option<&'a str> {
    replica.route_status().filter(|route| route.takes_requests() && !route.is_canary)?;
    Some(view.state.node(replica.node)?.facts.ingress.as_str()).filter(|address| !address.is_empty())
}
