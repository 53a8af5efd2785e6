//! The services, known to every ingress. Those without ports are included, so that a call to one can be refused with the remedy.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::admission::ports::split_taken_routes;
use crate::context::{ClusterView, LeaderContext};
use crate::effect::Effect;
use crate::ids::{AppId, NodeId, SessionId};
use crate::model::volumes::volume_keys;
use crate::model::{App, split_key};
use crate::placement::succession::revision_that_stays;
use crate::state::app::AppStatus;
use crate::state::routes::{PublishedApp, PublishedChanges, PublishedFallback};
use bellows_types::app::{AppKind, AppNames, Scale};

/// Sends all apps to a new session. Agents without an ingress ignore them.
pub fn send_all_apps(ctx: &mut LeaderContext<'_>, node: NodeId, session: SessionId) {
    let all = ctx.state.route_changes.all_apps.take();
    // They are as the other sessions know them. Changes of this step follow at its end.
    let changes = all.unwrap_or_else(|| {
        let statuses = ctx.state.route_changes.published.iter().filter_map(|app| ctx.state.apps.get(app));
        let apps = statuses.filter_map(|status| status.published.clone()).collect();
        let removed = ctx.model.removed.iter().map(|node| node.id).collect();
        Arc::new(PublishedChanges { whole: true, apps, gone: Vec::new(), removed })
    });
    ctx.state.route_changes.all_apps = Some(changes.clone());
    ctx.effects.push(Effect::Entrances { node, session, fence: ctx.state.fence, changes });
}

/// Marks the apps whose routes may differ now that one was declared, changed or removed.
pub fn app_changed(ctx: &mut LeaderContext<'_>, app: AppId) {
    let changes = &mut ctx.state.route_changes;
    changes.apps.insert(app);
    changes.apps.append(&mut changes.with_earlier_routes);
}

/// Sends apps whose routes changed, and removed nodes, to all nodes.
pub(super) fn send_changed_apps(ctx: &mut LeaderContext<'_>, candidates: &BTreeSet<AppId>) {
    let (mut apps, mut gone) = (Vec::new(), Vec::new());
    for app in candidates {
        if ctx.model.apps.get(app).is_some_and(App::publishes_earlier_routes)
            || revision_that_stays(&ctx.view(), *app).is_some()
        {
            ctx.state.route_changes.with_earlier_routes.insert(*app);
        }
        let next = ctx.model.apps.get(app).and_then(|app| published_app(&ctx.view(), app));
        let Some(status) = ctx.state.apps.get_mut(app) else {
            continue;
        };
        if status.published == next {
            continue;
        }
        let for_fallback = |app: &Option<PublishedApp>| {
            app.as_ref().map(|app| (app.volume_node, app.ports.is_empty(), app.names.all_ports))
        };
        if for_fallback(&status.published) != for_fallback(&next) {
            ctx.state.route_changes.fallbacks.insert(*app);
        }
        status.published.clone_from(&next);
        match next {
            Some(next) => {
                ctx.state.route_changes.published.insert(*app);
                apps.push(next);
            }
            None => {
                ctx.state.route_changes.published.remove(app);
                gone.push(*app);
            }
        }
    }
    let removed = newly_removed_nodes(ctx);
    if apps.is_empty() && gone.is_empty() && removed.is_empty() {
        return;
    }
    ctx.state.route_changes.all_apps = None;
    let fence = ctx.state.fence;
    let changes = Arc::new(PublishedChanges { whole: false, apps, gone, removed });
    for (node, status) in ctx.state.nodes() {
        let Some(session) = status.live_session().map(|session| session.id) else {
            continue;
        };
        ctx.effects.push(Effect::Entrances { node, session, fence, changes: changes.clone() });
    }
}

/// Marks the apps whose generations were published as unconfirmed, because that can end without a change of the app.
pub fn mark_unconfirmed(ctx: &mut LeaderContext<'_>) {
    if ctx.model.incarnation > 1 {
        let is_unconfirmed = |status: &AppStatus| status.published.as_ref().is_some_and(|app| app.volumes_unconfirmed);
        let apps = ctx.state.apps.iter().filter(|(_, status)| is_unconfirmed(status));
        ctx.state.route_changes.apps.extend(apps.map(|(app, _)| *app));
    }
}

/// Returns the removed nodes when there is a new one: their certificates must be rejected.
fn newly_removed_nodes(ctx: &mut LeaderContext<'_>) -> Vec<NodeId> {
    let last = ctx.model.removed.last().map(|node| node.id);
    match std::mem::replace(&mut ctx.state.route_changes.last_removed, last) == last {
        true => Vec::new(),
        false => ctx.model.removed.iter().map(|node| node.id).collect(),
    }
}

/// While a new revision is on trial or waits, the ports are those of the revision that serves.
fn published_app(view: &ClusterView<'_>, declared: &App) -> Option<PublishedApp> {
    let newest = declared.current.spec.as_ref();
    let stays = revision_that_stays(view, declared.id);
    let serving = stays.unwrap_or(declared.serving()).spec.as_ref();
    let lacks_port = stays.is_some_and(|old| declared.lacks_routed_port(old));
    let volumes: Vec<_> = volume_keys(serving).filter_map(|key| Some((view.newest_generation(&key)?, key))).collect();
    (newest.template.kind == AppKind::Service).then(|| PublishedApp {
        app: declared.id,
        name: newest.name.clone(),
        tenant: newest.tenant.clone(),
        routes: match lacks_port || declared.publishes_earlier_routes() {
            true => split_taken_routes(view, serving).0,
            false => declared.published_routes().to_vec(),
        },
        ports: serving.template.network.ports.clone(),
        elastic: matches!(newest.scale, Scale::Auto(_)),
        asleep: newest.has_no_wake()
            && view.bounds(declared).is_some()
            && !view.is_paused(declared)
            && view.wanted(declared.id) == 0,
        drain_deadline: newest.drain_deadline,
        address: declared.address,
        allow: newest.allow.clone(),
        sticky: newest.traffic.sticky.clone(),
        logs: newest.observability.logs,
        is_like_docker: serving.template.like_docker.is_some(),
        refused_ports: crate::plan::docker::refused_ports(view, declared),
        names: AppNames { all_ports: serving.template.network.all_ports, ..newest.names() },
        volume_generations: volumes
            .iter()
            .map(|((generation, _), key)| (split_key(key).1.to_owned(), *generation))
            .collect(),
        volume_node: volumes.iter().max().map(|((_, node), _)| *node),
        volumes_unconfirmed: view.waits_for_newer_data(declared),
        fallback: (serving.takes_calls() && view.state.route_changes.complete).then(|| PublishedFallback {
            replicas: view.state.apps.get(&declared.id).map(|status| status.fallback.clone()).unwrap_or_default(),
            limit: newest.traffic.limit,
            hold: newest.traffic.hold,
        }),
    })
}
