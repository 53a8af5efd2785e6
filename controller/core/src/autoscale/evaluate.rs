//! Reads the demand of elastic apps and applies the decisions.

use std::collections::BTreeMap;

use super::decide::UnorderedStart;
use super::requests::RequestDemand;
use super::{bounds, callers, hold, memory, metrics, policy, quota, requests};
use crate::capacity::ranks::longest_start;
use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::ids::AppId;
use crate::model::App;
use crate::model::command::{Change, Decision};
use crate::state::app::AppStatus;
use crate::state::scaling::DemandReading;
use bellows_types::app::{Autoscaling, Scale, ScalingPolicy};
use bellows_types::units::Millis;

/// Evaluates the elastic apps whose demand changed.
pub fn evaluate_changed(ctx: &mut LeaderContext<'_>) {
    quota::enforce(ctx);
    // The second round is for the callees of apps that have grown in the first one.
    for _ in 0..2 {
        for app in std::mem::take(&mut ctx.state.to_scale) {
            evaluate(ctx, app);
            quota::record(ctx, app);
        }
    }
    // The first replica of an app may have taken the room of another one.
    quota::enforce(ctx);
}

/// Marks all elastic apps: a count may fall because time passed.
pub fn mark_all(ctx: &mut LeaderContext<'_>) {
    let state = &mut *ctx.state;
    let elastic = state.apps.iter().filter(|(_, status)| status.scaling.is_some());
    state.to_scale.extend(elastic.map(|(app, _)| *app));
}

fn evaluate(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(declared) = ctx.model.apps.get(&app) else {
        return;
    };
    let Scale::Auto(policy) = &declared.current.spec.scale else {
        return;
    };
    bounds::follow_clock(ctx, declared, policy);
    let (now, limits) = (ctx.now, ctx.limits);
    let Some(status) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    let starting = status.counts.starting > 0;
    let Some(scaling) = &mut status.scaling else {
        return;
    };
    scaling.starting_since = starting.then(|| scaling.starting_since.unwrap_or(now));
    let surplus = scaling.surplus;
    let active = scaling.bounds.policy.clone();
    let bounds = active.as_deref().unwrap_or(policy);
    let demand = requests::read(now, status, (declared, bounds), limits);
    let oldest_held = demand.oldest_held;
    memory::note_idle_memory(ctx.state, declared, bounds);
    let Some(reading) = read_demand(&ctx.view(), declared, bounds, demand) else {
        return;
    };
    let is_in_use = reading.required(0) > 0 || has_work_without_demand(&ctx.view(), declared);
    let Some(AppStatus { scaling: Some(scaling), requests, .. }) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    if is_in_use {
        scaling.used_at = now;
    }
    let has_changed = scaling.decide(now, bounds, reading, limits);
    if scaling.wanted == 0 {
        // Otherwise the next single request would be taken for the return of the earlier load.
        requests.history.restart();
    }
    if has_changed {
        let reason = scaling.reason.clone();
        ctx.state.to_plan.insert(app);
        ctx.emit(EventKind::Scaled, EventSubject::app(app), reason);
        callers::pass_on(ctx, app);
    } else if scaling.surplus != surplus || (scaling.reading.overdue_starts > 0 && requests.held > 0) {
        ctx.state.to_plan.insert(app);
    }
    metrics::report_changes(ctx, declared);
    quota::report(ctx, declared);
    hold::update(ctx, declared, bounds, oldest_held);
}

/// Returns whether a replica holds its busy mark, or the first one is starting. Its client may give up and try again.
fn has_work_without_demand(view: &ClusterView<'_>, declared: &App) -> bool {
    let Some(status) = view.state.apps.get(&declared.id) else { return false };
    let since =
        status.scaling.as_ref().and_then(|scaling| scaling.starting_since).filter(|_| status.counts.ready() == 0);
    status.counts.marked > 0
        || since.is_some_and(|since| view.now < since + longest_start(status, &declared.serving().spec))
}

/// Raises the wanted count to the replicas that run.
pub fn accept_running(ctx: &mut LeaderContext<'_>, app: AppId, origin: UnorderedStart) {
    let Some(declared) = ctx.model.apps.get(&app) else {
        return;
    };
    let Scale::Auto(bounds) = &declared.current.spec.scale else {
        return;
    };
    let Some(status) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    let counts = status.counts;
    // During a release, a replica that is not ready yet is the successor of an outdated one.
    let running = counts.held + counts.current.max(counts.current_ready + counts.outdated);
    let Some(scaling) = &mut status.scaling else {
        return;
    };
    let active = scaling.bounds.policy.clone();
    if scaling.accept_running(ctx.now, active.as_deref().unwrap_or(bounds), running, origin) {
        let reason = scaling.reason.clone();
        ctx.state.to_plan.insert(app);
        ctx.emit(EventKind::Scaled, EventSubject::app(app), reason);
    }
}

/// Lowers the wanted count of an elastic app, because another app needs the room.
pub fn lower_wanted(ctx: &mut LeaderContext<'_>, app: AppId, count: u32, why: &str) {
    let Some(min) = ctx.model.apps.get(&app).and_then(|declared| Some(ctx.view().bounds(declared)?.min)) else {
        return;
    };
    let Some(scaling) = ctx.state.apps.get_mut(&app).and_then(|status| status.scaling.as_mut()) else {
        return;
    };
    if scaling.yield_room(ctx.now, count.max(min), why) {
        let reason = scaling.reason.clone();
        ctx.state.to_plan.insert(app);
        ctx.emit(EventKind::Scaled, EventSubject::app(app), reason);
    }
}

/// Keeps an elastic app from replacing a replica that has given up its room.
pub fn lower_wanted_to_running(ctx: &mut LeaderContext<'_>, app: AppId, why: &str) {
    let running = ctx.state.apps.get(&app).map_or(0, |status| status.counts.current + status.counts.outdated);
    lower_wanted(ctx, app, running, why);
}

/// Proposes the decided counts to Raft in one batch, so that a new leader starts with them.
pub fn record_counts(ctx: &mut LeaderContext<'_>) {
    if ctx.now < ctx.state.counts_recorded_at + ctx.limits.record_counts_every {
        return;
    }
    let mut wanted = BTreeMap::new();
    for (app, status) in &ctx.state.apps {
        let (Some(scaling), Some(declared)) = (&status.scaling, ctx.model.apps.get(app)) else {
            continue;
        };
        if scaling.wanted != declared.wanted || scaling.reason != declared.counted.why {
            let (replicas, at, why) = (scaling.wanted, scaling.decided_at, scaling.reason.clone());
            wanted.insert(*app, Decision { replicas, at, why });
        }
    }
    if !wanted.is_empty() {
        ctx.state.counts_recorded_at = ctx.now;
        ctx.propose(Change::RecordWanted { wanted });
    }
}

fn read_demand(
    view: &ClusterView<'_>,
    declared: &App,
    bounds: &Autoscaling,
    RequestDemand { demand, calculation, filled, .. }: RequestDemand,
) -> Option<DemandReading> {
    let status = view.state.apps.get(&declared.id)?;
    let wanted = status.scaling.as_ref()?.wanted;
    let (counts, resources) = (&status.counts, &declared.current.spec.resources());
    let usage = |policy: &ScalingPolicy| match policy {
        ScalingPolicy::Cpu { target } => {
            policy::cpu_load(counts, resources.cpu, *target, wanted.saturating_sub(bounds.spare)).0
        }
        ScalingPolicy::Memory { target } => memory::memory_load(view, status, resources.memory, *target).0,
        ScalingPolicy::Concurrency { .. } | ScalingPolicy::RequestsPerSecond { .. } => 0,
    };
    let evaluate = |policy| {
        policy::without_last_replica(
            policy,
            bounds,
            policy::evaluate(policy, (&demand, calculation.as_deref()), usage(policy), resources),
        )
    };
    // A wake costs next to nothing, so `idle_grace: auto` need not keep replicas that all fit into the standby.
    let returns_from_standby =
        bounds.standby.replicas > 0 && wanted.saturating_sub(bounds.min) <= bounds.standby.replicas;
    let mut reading = DemandReading {
        at: view.now,
        policies: bounds.policies.iter().map(evaluate).collect(),
        demand,
        unreadable: unreadable(view, declared, status, wanted),
        incomplete: !view.state.awaiting_counts.is_empty(),
        overloaded: status.requests.held > 0 || counts.overloaded > 0,
        filled,
        ready: counts.ready(),
        start_time: if returns_from_standby { Millis(0) } else { time_to_first_answer(status) },
        is_required_by_callers: status.callers.requires_replica
            && bounds.policies.iter().any(ScalingPolicy::counts_requests),
        overdue_starts: u32::try_from(super::overdue_starts::find(view, declared, status).len()).unwrap_or(u32::MAX),
        missing_metrics: Vec::new(),
        required_by_metrics: 0,
    };
    metrics::evaluate(view, declared, status, &mut reading);
    Some(reading)
}

/// Adds the time that a program needs after it listens.
pub fn time_to_first_answer(status: &AppStatus) -> Millis {
    status.start_time.unwrap_or_default() + status.requests.loading_time()
}

/// Counts replicas and ingresses whose load is unknown at the moment.
fn unreadable(view: &ClusterView<'_>, declared: &App, status: &AppStatus, wanted: u32) -> u32 {
    let counts = &status.counts;
    let unknown_nodes = u32::from(view.may_miss_replicas());
    let not_replaced = if counts.current_ready < wanted { counts.lost } else { 0 };
    // The first request after idleness may be gone before its replica is ready, and its client tries again later.
    let since = status.scaling.as_ref().and_then(|scaling| scaling.starting_since);
    let longest = view.limits.max_start_time.max(declared.serving().spec.template.main.health.declared_start_time());
    let in_time = since.is_some_and(|since| view.now < since + longest);
    let starting = if in_time { counts.starting } else { 0 };
    starting + counts.silent_ready + counts.held + not_replaced + unknown_nodes + status.requests.silent_ingresses()
}
