//! A new leader knows what an app needs only when its metrics have been read. Lower priorities start nothing until then: they would take
//! room that was just freed for it, and be preempted again.

use bellows_types::AppId;
use bellows_types::app::MetricSource;

use crate::context::{ClusterView, LeaderContext, NODES_CONNECT_WITHIN};
use crate::state::metrics::ObservedMetric;

/// Forgets the apps that have been read, and plans the others again when they no longer have to wait.
pub(super) fn update(ctx: &mut LeaderContext<'_>) {
    let before = ctx.state.metric_readers.highest_awaited_priority();
    let mut awaited = ctx.state.metric_readers.awaited.take().unwrap_or_else(|| above_lowest_priority(&ctx.view()));
    while awaited.last().is_some_and(|(_, app)| !is_awaited(&ctx.view(), *app)) {
        awaited.pop();
    }
    ctx.state.metric_readers.awaited = Some(awaited);
    if ctx.state.metric_readers.highest_awaited_priority() < before {
        ctx.plan_all();
    }
}

/// Returns whether the app has to leave free room to others. Held requests do not wait, and a volume has its room kept.
pub fn must_wait(view: &ClusterView<'_>, app: AppId) -> bool {
    view.state.metric_readers.highest_awaited_priority().is_some_and(|highest| view.priority(app) < highest)
        && view.state.apps.get(&app).is_some_and(|status| status.requests.held == 0 && status.volumes.is_empty())
}

fn above_lowest_priority(view: &ClusterView<'_>) -> Vec<(i32, AppId)> {
    let mut apps: Vec<_> = view.model.apps.values().map(|app| (app.current.spec.priority, app.id)).collect();
    apps.sort_unstable();
    let lowest = apps.first().map(|(priority, _)| *priority);
    apps.retain(|(priority, _)| Some(*priority) > lowest);
    apps
}

fn is_awaited(view: &ClusterView<'_>, app: AppId) -> bool {
    let is_unread = |one: &ObservedMetric| one.latest.is_none() && !matches!(one.source, MetricSource::Pushed { .. });
    let scaling = view.state.apps.get(&app).and_then(|status| status.scaling.as_ref());
    view.now < view.state.since + NODES_CONNECT_WITHIN
        && (scaling.is_some_and(|scaling| scaling.metrics.values().any(is_unread))
            || view.starts_postponed_until(app).is_some())
}
