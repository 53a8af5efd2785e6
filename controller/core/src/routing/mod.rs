//! Tells ingresses what they need to route requests: all apps with routes and a few replicas of each, and to subscribers all replicas of their apps.
//! A changed replica updates only its app's table and is sent only to that app's subscribers.

mod fallback;
mod last_resort;
mod notices;
mod published;
mod updates;

use std::collections::BTreeSet;

use crate::context::{ClusterView, LeaderContext};
use crate::effect::Effect;
use crate::ids::{AppId, NodeId, ReplicaId, SessionId};
use crate::state::routes::RouteTable;

pub use fallback::{mark_fallbacks_on, refresh_fallbacks};
pub use last_resort::{give_up_last_resort, keep_as_last_resort, update_last_resorts};
pub use notices::send_notices;
pub use published::{app_changed, mark_unconfirmed, send_all_apps};
pub use updates::{hold_time, resend_replicas_on};

/// Subscribes a node to an app's replicas, and sends it all that are known.
pub fn subscribe(ctx: &mut LeaderContext<'_>, node: NodeId, session: SessionId, app: AppId) {
    let status = ctx.state.apps.entry(app).or_default();
    if status.routes.is_none() {
        let replicas = status.replicas.values().map(|slot| ctx.state.replicas.at(*slot));
        let replicas = replicas.filter_map(|replica| Some((replica.id, replica.route_status()?))).collect();
        let version = ctx.state.route_changes.next_version(ctx.state.fence.term);
        status.routes = Some(Box::new(RouteTable { replicas, version, ..RouteTable::default() }));
        updates::refresh_terms(ctx, app);
    }
    let Some(table) = ctx.state.apps.get_mut(&app).and_then(|status| status.routes.as_mut()) else {
        return;
    };
    table.subscribers.insert(node);
    let ids: Vec<ReplicaId> = table.replicas.keys().copied().collect();
    let (whole, fence) = (ctx.state.route_changes.complete, ctx.state.fence);
    if let Some(update) = updates::route_update(&ctx.view(), app, whole, &ids) {
        ctx.effects.push(Effect::Routes { node, session, fence, updates: vec![update] });
    }
}

pub fn unsubscribe(ctx: &mut LeaderContext<'_>, node: NodeId, app: AppId) {
    let Some(status) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    let Some(table) = status.routes.as_mut() else {
        return;
    };
    table.subscribers.remove(&node);
    if table.subscribers.is_empty() {
        status.routes = None;
    }
}

/// Sends what changed in this step, one message per node.
pub fn send_changes(ctx: &mut LeaderContext<'_>) {
    let completed = !ctx.state.route_changes.complete && is_complete(&ctx.view());
    if completed {
        fallback::refresh_now(ctx);
        let changes = &mut ctx.state.route_changes;
        changes.complete = true;
        changes.apps.extend(&changes.published);
    }
    let replicas = std::mem::take(&mut ctx.state.route_changes.replicas);
    let apps: BTreeSet<AppId> = std::mem::take(&mut ctx.state.route_changes.apps);
    published::send_changed_apps(ctx, &apps);
    apps.iter().for_each(|app| resubscribe(ctx, *app));
    updates::send_updates(ctx, apps, replicas, completed);
}

/// An app that is not declared loses its subscribers. It can return by adoption, and ingresses do not subscribe a second time.
fn resubscribe(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(status) = ctx.state.apps.get(&app).filter(|_| ctx.model.apps.contains_key(&app)) else { return };
    let subscribers = status.routes.as_ref().map(|table| &table.subscribers);
    if subscribers.map_or(0, BTreeSet::len) == status.requests.ingresses.len() {
        return;
    }
    let dropped = status
        .requests
        .ingresses
        .iter()
        .filter(|(node, ingress)| ingress.current && subscribers.is_none_or(|all| !all.contains(node)));
    let sessions = dropped.filter_map(|(node, _)| Some((*node, ctx.state.node(*node)?.live_session()?.id)));
    for (node, session) in sessions.collect::<Vec<_>>() {
        subscribe(ctx, node, session, app);
    }
}

/// Returns whether all replicas are known: no node that did not report yet can run others.
fn is_complete(view: &ClusterView<'_>) -> bool {
    view.state.all_accounted || view.now >= view.state.reports_due
}

/// Lets the ingresses know when an app with `no_wake` has gone to zero, or has left it.
pub fn mark_asleep(ctx: &mut LeaderContext<'_>, app: AppId) {
    if ctx.model.apps.get(&app).is_some_and(|declared| declared.current.spec.has_no_wake()) {
        ctx.state.route_changes.apps.insert(app);
    }
}
