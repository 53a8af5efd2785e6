//! Reads the demand of elastic apps and applies the decisions.

use std::collections::BTreeMap;

use super::policy;
use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::ids::AppId;
use crate::input::Activity;
use crate::model::App;
use crate::model::command::{Change, Decision};
use crate::state::app::AppStatus;
use crate::state::scaling::{DemandReading, ScalingDemand};
use bellows_types::app::{Autoscaling, Scale, ScalingPolicy};
use bellows_types::units::{Bytes, Permille};

/// Evaluates the elastic apps whose demand changed.
pub fn evaluate_changed(ctx: &mut LeaderContext<'_>) {
    for app in std::mem::take(&mut ctx.state.to_scale) {
        evaluate(ctx, app);
    }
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
    let Scale::Auto(bounds) = &declared.current.spec.scale else {
        return;
    };
    let (now, limits) = (ctx.now, ctx.limits);
    let Some(status) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    let in_flight = status.requests.in_flight(now, status.counts.in_flight);
    let starting = status.counts.starting > 0;
    let Some(scaling) = &mut status.scaling else {
        return;
    };
    scaling.starting_since = starting.then(|| scaling.starting_since.unwrap_or(now));
    let surplus = scaling.surplus;
    let Some(reading) = read_demand(&ctx.view(), declared, bounds, in_flight) else {
        return;
    };
    let Some(scaling) = ctx.state.apps.get_mut(&app).and_then(|status| status.scaling.as_mut()) else {
        return;
    };
    if scaling.decide(now, bounds, reading, limits) {
        let reason = scaling.reason.clone();
        ctx.state.to_plan.insert(app);
        ctx.emit(EventKind::Scaled, EventSubject::app(app), reason);
    } else if scaling.surplus != surplus {
        ctx.state.to_plan.insert(app);
    }
}

/// Raises the wanted count to the replicas that run, after an agent used an allowance.
pub fn accept_started(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(declared) = ctx.model.apps.get(&app) else {
        return;
    };
    let Scale::Auto(bounds) = &declared.current.spec.scale else {
        return;
    };
    let Some(status) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    let running = status.counts.current + status.counts.held;
    let Some(scaling) = &mut status.scaling else {
        return;
    };
    if scaling.accept_started(ctx.now, bounds, running, ctx.limits) {
        let reason = scaling.reason.clone();
        ctx.emit(EventKind::Scaled, EventSubject::app(app), reason);
    }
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

fn read_demand(view: &ClusterView<'_>, declared: &App, bounds: &Autoscaling, in_flight: u64) -> Option<DemandReading> {
    let status = view.state.apps.get(&declared.id)?;
    let wanted = status.scaling.as_ref()?.wanted;
    let (counts, resources) = (&status.counts, &declared.current.spec.resources);
    let demand = ScalingDemand {
        in_flight,
        held: status.requests.held,
        per_second: status.requests.arrivals.per_second(view.now, view.limits.request_rate_window),
    };
    let usage = |policy: &ScalingPolicy| match policy {
        ScalingPolicy::Cpu { target } => policy::cpu_load(counts, resources.cpu, *target).0,
        ScalingPolicy::Memory { target } => memory_load(view, status, resources.memory, *target).0,
        ScalingPolicy::Concurrency { .. } | ScalingPolicy::RequestsPerSecond { .. } => 0,
    };
    let policies =
        bounds.policies.iter().map(|policy| policy::evaluate(policy, &demand, usage(policy), resources)).collect();
    let (unreadable, incomplete) = (unreadable(view, status, wanted), !view.state.awaiting_counts.is_empty());
    Some(DemandReading { at: view.now, policies, demand, unreadable, incomplete })
}

/// Above this number of replicas all memory counts as load, because a scan would cost too much.
const MAX_SCANNED: u32 = 10_000;

/// Returns the memory that fewer replicas would have to hold. An idle replica's memory ends with it, unless it is above the target.
fn memory_load(view: &ClusterView<'_>, status: &AppStatus, declared: Bytes, target: Permille) -> Bytes {
    if status.counts.measured > MAX_SCANNED {
        return status.counts.used_memory;
    }
    let most = Bytes(declared.0 / 1_000 * u64::from(target.0));
    let replicas = status.replicas.values().map(|slot| view.state.replicas.at(*slot));
    let ready = replicas.filter(|replica| replica.observed.ready && !replica.is_stopping());
    let loaded = ready
        .map(|replica| &replica.observed)
        .filter(|observed| matches!(observed.activity, Activity::Busy { .. }) || observed.used.memory > most);
    loaded.fold(Bytes(0), |sum, observed| sum + observed.used.memory)
}

/// Counts replicas and ingresses whose load is unknown at the moment.
fn unreadable(view: &ClusterView<'_>, status: &AppStatus, wanted: u32) -> u32 {
    let counts = &status.counts;
    let unknown_nodes = u32::from(view.may_miss_replicas());
    let not_replaced = if counts.current_ready < wanted { counts.lost } else { 0 };
    // The first request after idleness may be gone before its replica is ready, and its client tries again later.
    let since = status.scaling.as_ref().and_then(|scaling| scaling.starting_since);
    let in_time = since.is_some_and(|since| view.now < since + view.limits.max_start_time);
    let starting = if in_time { counts.starting } else { 0 };
    starting + counts.silent_ready + counts.held + not_replaced + unknown_nodes + status.requests.silent_ingresses()
}
