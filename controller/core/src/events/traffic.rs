//! Takes in the request counts of ingresses and owners. Counts that are not reported again stay as they were.

use crate::context::LeaderContext;
use crate::events::sessions::is_live;
use crate::ids::{AppId, NodeId, ReplicaId, SessionId};
use crate::input::{AppTraffic, TrafficReport};
use crate::routing;
use crate::state::requests::IngressCounts;
use bellows_types::time::Timestamp;

/// The node's ingress starts or stops to accept requests for these apps.
pub fn subscribe(ctx: &mut LeaderContext<'_>, node: NodeId, session: SessionId, apps: Vec<AppId>, dropped: Vec<AppId>) {
    if !is_live(ctx, node, session) {
        return;
    }
    for app in dropped {
        unsubscribe(ctx, node, app);
    }
    for app in apps {
        let at = ctx.now;
        let requests = &mut ctx.state.apps.entry(app).or_default().requests;
        requests.ingresses.entry(node).or_insert_with(|| IngressCounts {
            at,
            forwarded: Some(0),
            metered: Some(Default::default()),
            ..IngressCounts::default()
        });
        if let Some(status) = ctx.state.node_mut(node) {
            status.subscriptions.insert(app);
        }
        routing::subscribe(ctx, node, session, app);
        ctx.state.to_plan.insert(app);
    }
}

fn unsubscribe(ctx: &mut LeaderContext<'_>, node: NodeId, app: AppId) {
    if let Some(status) = ctx.state.node_mut(node) {
        status.subscriptions.remove(&app);
    }
    if let Some(status) = ctx.state.apps.get_mut(&app) {
        status.requests.remove_ingress(node);
    }
    routing::unsubscribe(ctx, node, app);
    ctx.state.to_scale.insert(app);
    ctx.state.to_plan.insert(app);
}

/// Takes in a report. The autoscaler decides in the same step.
pub fn report(ctx: &mut LeaderContext<'_>, node: NodeId, session: SessionId, report: TrafficReport) {
    if !is_live(ctx, node, session) {
        return;
    }
    for (id, requests) in report.replicas {
        set_in_flight(ctx, node, id, requests);
    }
    for counts in report.apps {
        set_ingress_counts(ctx, node, counts);
    }
    end_unreported_subscriptions(ctx, node);
}

fn set_in_flight(ctx: &mut LeaderContext<'_>, node: NodeId, id: ReplicaId, requests: u32) {
    let slot = ctx.state.node(node).and_then(|status| status.replicas.get(&id)).copied();
    if let Some(slot) = slot {
        ctx.state.change(slot, |replica| replica.observed.requests = requests);
    }
}

fn set_ingress_counts(ctx: &mut LeaderContext<'_>, node: NodeId, counts: AppTraffic) {
    let AppTraffic { app, held, forwarded, arrivals, refused, last_refusal, oldest_held, metered, callers, outcomes } =
        counts;
    outcomes.into_iter().for_each(|outcomes| super::outcomes::take_in(ctx, app, outcomes));
    callers.into_iter().for_each(|caller| crate::autoscale::callers::note_call(ctx, caller, app));
    let Some(requests) = ctx.state.apps.get_mut(&app).map(|status| &mut status.requests) else {
        return;
    };
    let at = ctx.now;
    let last_refusal = last_refusal.map(|(why, ago)| (why, Timestamp(at.0.saturating_sub(ago.0))));
    let report =
        IngressCounts { held, forwarded, arrivals, refused, last_refusal, oldest_held, metered, at, current: true };
    requests.note_report(node, report, ctx.limits.request_rate_window);
    ctx.state.to_scale.insert(app);
    ctx.state.waiting_reason_changed(app);
}

/// A session begins. The ingress learns all apps with routes, and reports its subscriptions and counts before its first heartbeat.
pub fn session_started(ctx: &mut LeaderContext<'_>, node: NodeId, session: SessionId) {
    routing::send_all_apps(ctx, node, session);
    routing::mark_fallbacks_on(ctx, node);
    ctx.state.awaiting_counts.insert(node);
}

/// The session ended. Its counts stay valid until the node reports again or is lost.
pub fn ingress_silent(ctx: &mut LeaderContext<'_>, node: NodeId) {
    ctx.state.awaiting_counts.remove(&node);
    for app in subscriptions(ctx, node) {
        let requests = ctx.state.apps.get_mut(&app).map(|status| &mut status.requests);
        if let Some(ingress) = requests.and_then(|requests| requests.ingresses.get_mut(&node)) {
            ingress.current = false;
        }
        routing::unsubscribe(ctx, node, app);
    }
}

/// The first counts of a session are complete, and come before its first heartbeat. Subscriptions that they lack have ended.
pub fn end_unreported_subscriptions(ctx: &mut LeaderContext<'_>, node: NodeId) {
    if !ctx.state.awaiting_counts.remove(&node) {
        return;
    }
    for app in subscriptions(ctx, node) {
        let ingress = ctx.state.apps.get(&app).and_then(|status| status.requests.ingresses.get(&node));
        if ingress.is_none_or(|ingress| !ingress.current) {
            unsubscribe(ctx, node, app);
        }
    }
}

/// The node is lost or removed, and with it the clients that waited there.
pub fn ingress_lost(ctx: &mut LeaderContext<'_>, node: NodeId) {
    ctx.state.awaiting_counts.remove(&node);
    for app in subscriptions(ctx, node) {
        unsubscribe(ctx, node, app);
    }
}

fn subscriptions(ctx: &LeaderContext<'_>, node: NodeId) -> Vec<AppId> {
    ctx.state.node(node).map(|status| status.subscriptions.iter().copied().collect()).unwrap_or_default()
}
