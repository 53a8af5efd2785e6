//! Keeps the replicas of a lost node in the routes until others can take their requests.
//!
//! A node is lost when its agent is silent, but its ingress and its replicas may still serve. A replica that was given up stays so: otherwise
//! each start from zero would first wait for a node that failed long ago.

use crate::context::LeaderContext;
use crate::ids::AppId;
use crate::state::replica::ReplicaSlot;

/// Call before the replica is marked as lost.
pub fn keep_as_last_resort(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let serves = ctx.state.replicas.at(slot).route_status().is_some_and(|route| route.ready && !route.parked);
    set_last_resort(ctx, slot, serves);
}

pub fn give_up_last_resort(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    set_last_resort(ctx, slot, false);
}

fn set_last_resort(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, is_kept: bool) {
    let (id, app) = ctx.state.change(slot, |replica| {
        replica.is_last_resort = is_kept;
        (replica.id, replica.app)
    });
    let Some(status) = ctx.state.apps.get_mut(&app) else { return };
    if is_kept {
        status.last_resorts.insert(id);
        status.uses_last_resorts = None;
    } else {
        status.last_resorts.remove(&id);
    }
}

/// They get requests only while no other replica is ready. They are given up when the app has all its replicas again, or must not serve.
pub fn update_last_resorts(ctx: &mut LeaderContext<'_>, app: AppId) {
    let view = ctx.view();
    let Some(status) = view.state.apps.get(&app).filter(|status| !status.last_resorts.is_empty()) else { return };
    let ready = status.counts.current_ready + status.counts.outdated_ready;
    let is_kept =
        view.model.apps.get(&app).is_some_and(|declared| !view.is_paused(declared)) && ready < view.wanted(app);
    let is_used = is_kept && ready == 0;
    if status.uses_last_resorts != Some(is_used) {
        let slots: Vec<_> = status.last_resorts.iter().filter_map(|id| status.replicas.get(id).copied()).collect();
        slots.into_iter().for_each(|slot| ctx.state.change(slot, |replica| replica.is_last_resort = is_used));
    }
    let Some(status) = ctx.state.apps.get_mut(&app) else { return };
    status.uses_last_resorts = Some(is_used);
    if !is_kept {
        status.last_resorts.clear();
    }
}
