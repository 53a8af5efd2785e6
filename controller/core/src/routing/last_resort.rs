//! Keeps the replicas of a lost node in the routes until others can take their requests.
//!
//! A node is lost when its agent is silent, but its ingress and its replicas may still serve. A replica that was given up stays so: otherwise
//! each start from zero would first wait for a node that failed long ago.

use crate::context::LeaderContext;
use crate::ids::AppId;
use crate::state::replica::ReplicaSlot;

/// Call before the replica is marked as lost.
pub fn keep_as_last_resort(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let replica = ctx.state.replicas.at(slot);
    let (id, app) = (replica.id, replica.app);
    let serves = replica.route_status().is_some_and(|route| route.ready && !route.parked);
    ctx.state.change(slot, |replica| replica.is_last_resort = serves);
    if let Some(status) = ctx.state.apps.get_mut(&app).filter(|_| serves) {
        status.last_resorts.insert(id);
    }
}

/// Takes them out of the routes once another replica is ready, or the app must not serve.
pub fn give_up_last_resorts(ctx: &mut LeaderContext<'_>, app: AppId) {
    let view = ctx.view();
    let Some(status) = view.state.apps.get(&app).filter(|status| !status.last_resorts.is_empty()) else { return };
    let may_serve = view.model.apps.get(&app).is_some_and(|declared| !view.is_paused(declared)) && view.wanted(app) > 0;
    if may_serve && status.counts.current_ready + status.counts.outdated_ready == 0 {
        return;
    }
    let slots: Vec<_> = status.last_resorts.iter().filter_map(|id| status.replicas.get(id).copied()).collect();
    slots.into_iter().for_each(|slot| ctx.state.change(slot, |replica| replica.is_last_resort = false));
    if let Some(status) = ctx.state.apps.get_mut(&app) {
        status.last_resorts.clear();
    }
}
