//! Lowers the `max` of elastic apps to what is left of their tenant's quota.
//!
//! Declared replicas, runs and the first replica of each app come first. Other elastic apps shrink for them.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bellows_types::app::Scale;
use bellows_types::{AppId, Bytes, Reason};

use super::bounds::follow_clock;
use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::model::App;
use crate::model::quota::{QuotaLimits, QuotaRoom, QuotaSize, QuotaUse};
use crate::model::runs::{RunRecord, RunTrigger};
use crate::state::quotas::QuotaShare;

/// Quotas count in steps of this size, so that an app is not planned for each allocation.
const QUOTA_STEP: u64 = 4 << 20;

fn limits_of<'a>(view: &ClusterView<'a>, declared: &App) -> Option<&'a QuotaLimits> {
    view.model.access.quotas.get(&declared.current.spec.tenant)
}

/// Returns the memory that each replica of an app needs now, if its tenant has a quota. Earlier peaks do not
/// count, so an app that has shrunk or has no replica keeps no other from starting.
pub fn memory_in_use(view: &ClusterView<'_>, declared: &App) -> Bytes {
    let is_counted = limits_of(view, declared).is_some();
    view.state.apps.get(&declared.id).filter(|_| is_counted).map_or(Bytes(0), |status| status.memory.present)
}

/// Updates what quotas count for each replica of an app.
pub fn note_present_use(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(status) = ctx.state.apps.get_mut(&app) else { return };
    let needed = status.counts.memory_of_each();
    if status.memory.present.0.abs_diff(needed.0) < QUOTA_STEP && needed > Bytes(0) {
        return;
    }
    let present = Bytes(needed.0 - needed.0 % QUOTA_STEP);
    let has_changed = std::mem::replace(&mut status.memory.present, present) != present;
    if has_changed && ctx.model.access.quotas.get(&status.tenant).is_some_and(|limits| limits.memory.is_some()) {
        ctx.state.to_plan.insert(app);
    }
}

/// Returns what each replica of an app takes of the quota.
pub fn replica_size(view: &ClusterView<'_>, declared: &App) -> QuotaSize {
    declared.quota_size(&|app| memory_in_use(view, app))
}

/// Returns what an app or a run takes of the quota. A release needs none of its own, so that a full quota cannot block it.
pub fn share(view: &ClusterView<'_>, declared: &App) -> QuotaShare {
    let status = view.state.apps.get(&declared.id);
    let least = declared.declared_replicas(view.now);
    let size = replica_size(view, declared);
    let of = |replicas| QuotaUse::of(replicas, size);
    let (all, kept) = match (&declared.run, view.bounds(declared)) {
        (Some(_), _) if !has_started(view, declared) => (0, 0),
        (Some(_), _) if is_for_release(view, declared) => {
            return QuotaShare { for_releases: of(1), ..QuotaShare::default() };
        }
        (Some(_), _) => return QuotaShare { all: of(1), runs: of(1), ..QuotaShare::default() },
        (None, Some(bounds)) => {
            let wanted = status.and_then(|status| status.scaling.as_ref()).map_or(declared.wanted, |one| one.wanted);
            (wanted.saturating_add(bounds.standby.replicas).min(bounds.max).max(least), wanted.min(1).max(least))
        }
        (None, None) => (least, least),
    };
    let waking = of((kept == 0 && waits_for_runs(view, declared)).into());
    QuotaShare { all: of(all), kept: of(kept), waking, ..QuotaShare::default() }
}

/// Returns whether an app at zero needs a replica, and would have room for it without the tenant's runs.
fn waits_for_runs(view: &ClusterView<'_>, declared: &App) -> bool {
    let fits = |limits| {
        let others = view.state.quotas.without(&declared.current.spec.tenant, declared.id);
        limit_of_one(view, limits, others.kept, declared).is_none()
    };
    required_without_quota(view, declared).is_some_and(|required| required > 0)
        && limits_of(view, declared).is_some_and(fits)
}

fn required_without_quota(view: &ClusterView<'_>, declared: &App) -> Option<u32> {
    let scaling = view.state.apps.get(&declared.id)?.scaling.as_ref()?;
    let (min, max) = scaling.bounds.without_quota?;
    Some(scaling.reading.required(view.bounds(declared)?.spare).clamp(min, max))
}

/// Updates the sums after a change of an app.
///
/// If it has freed room, all waiting runs of its tenant are planned in this step. That happens by id, so the oldest that fits gets it.
pub fn record(ctx: &mut LeaderContext<'_>, app: AppId) {
    if ctx.model.access.quotas.is_empty() {
        return;
    }
    let before = ctx.state.quotas.recorded(app).cloned();
    match ctx.model.apps.get(&app).filter(|declared| limits_of(&ctx.view(), declared).is_some()) {
        Some(declared) => {
            let share = share(&ctx.view(), declared);
            ctx.state.quotas.set(app, &declared.current.spec.tenant, share);
        }
        None => ctx.state.quotas.remove(app),
    }
    let Some((tenant, before)) = before else { return };
    let after = ctx.state.quotas.recorded(app).map(|(_, share)| share.ahead_of_runs()).unwrap_or_default();
    if before.ahead_of_runs().0.iter().zip(after.0).any(|(before, after)| after < *before) {
        ctx.state.to_plan.extend(ctx.state.quotas.waiting(&tenant));
    }
}

/// Notes whether a run waits for room, and emits an event when that begins.
pub fn record_run(ctx: &mut LeaderContext<'_>, declared: &App, run: &RunRecord, is_blocked: bool) {
    record(ctx, run.id);
    let view = ctx.view();
    let limit = (is_blocked && !has_started(&view, declared)).then(|| limit_of_run(&view, declared)).flatten();
    let has_begun = ctx.state.quotas.set_waiting(run.id, &declared.current.spec.tenant, limit.is_some());
    if let Some(limit) = limit.filter(|_| has_begun) {
        let text =
            format!("run {} waits, because it does not fit into {} (`bellows quota ls`)", run.id.0, limit.describe());
        ctx.emit(EventKind::Unplaced, EventSubject::app(run.app), Reason::new("at_quota", text));
    }
}

/// Returns the most replicas that an elastic app may have now.
pub(super) fn room(view: &ClusterView<'_>, declared: &App) -> Option<QuotaRoom> {
    let limits = limits_of(view, declared)?;
    let others = view.state.quotas.without(&declared.current.spec.tenant, declared.id);
    let mut room = limits.room(others.all, replica_size(view, declared))?;
    // Runs can exceed the quota. That keeps an app from waking, but does not stop one that serves.
    let is_awake = share(view, declared).kept != QuotaUse::default();
    let ahead = if is_awake { others.kept } else { others.kept + others.runs };
    // The disk quota has counted the first replica since the app was declared.
    let has_first = limit_of_one(view, &QuotaLimits { disk: None, ..*limits }, ahead, declared).is_none();
    room.replicas = room.replicas.max(has_first.into()).max(declared.declared_replicas(view.now));
    Some(room)
}

/// Returns the limit that leaves no room for one replica beside what is used.
fn limit_of_one(view: &ClusterView<'_>, limits: &QuotaLimits, used: QuotaUse, declared: &App) -> Option<QuotaRoom> {
    limits.room(used, replica_size(view, declared)).filter(|room| room.replicas == 0)
}

fn has_started(view: &ClusterView<'_>, declared: &App) -> bool {
    declared.run.as_ref().is_some_and(|run| run.placed.is_some())
        || view.state.apps.get(&declared.id).is_some_and(|status| status.counts.alive() > 0)
}

/// Returns whether a run is a `before_release`, or belongs to a job for which a revision waits.
///
/// The waiting app holds its part of the quota meanwhile, so at a full quota such a run would never get room.
fn is_for_release(view: &ClusterView<'_>, declared: &App) -> bool {
    let spec = &declared.current.spec;
    let awaits_job = |app: &App| app.runs.waits && app.current.spec.release.depends_on.contains(&spec.name);
    declared.run.as_ref().is_some_and(|run| match run.trigger {
        RunTrigger::BeforeRelease => true,
        RunTrigger::Applied | RunTrigger::Schedule | RunTrigger::Manual => {
            view.model.apps_of(&spec.tenant).any(awaits_job)
        }
        RunTrigger::Command => false,
    })
}

/// Returns the limit for which a run waits. One for a release needs no room, unless started runs already exceed the quota.
pub fn limit_of_run(view: &ClusterView<'_>, declared: &App) -> Option<QuotaRoom> {
    let limits = limits_of(view, declared)?;
    // Runs of every kind count in both cases: a job continues when the release that it was started for is withdrawn.
    if !is_for_release(view, declared) {
        let others = view.state.quotas.without(&declared.current.spec.tenant, declared.id);
        return limit_of_one(view, limits, others.ahead_of_runs(), declared);
    }
    let apps = || view.model.apps_of(&declared.current.spec.tenant);
    let runs = apps().flat_map(|app| &app.runs.active).filter_map(|id| view.model.apps.get(id));
    let started = runs.filter(|other| other.id != declared.id && has_started(view, other));
    let of_runs = started.map(|other| QuotaUse::of(1, replica_size(view, other))).reduce(|sum, one| sum + one)?;
    let stored = view.state.quotas.stored(&declared.current.spec.tenant);
    let used = apps().fold(of_runs + stored, |sum, app| sum + share(view, app).kept);
    limit_of_one(view, limits, used, declared).filter(|_| !limits.allows(used))
}

/// Takes in the changed apps, and shrinks elastic apps of the tenants that are above their quota.
pub(super) fn enforce(ctx: &mut LeaderContext<'_>) {
    let model = ctx.model;
    if model.access.quotas.is_empty() {
        return;
    }
    super::disk_quota::update_sums(ctx);
    let changed = ctx.state.to_plan.clone();
    for app in &changed {
        // No node reports the use of an app whose last replica has ended.
        note_present_use(ctx, *app);
        record(ctx, *app);
    }
    let tenants: BTreeSet<_> =
        changed.iter().filter_map(|app| Some(&model.apps.get(app)?.current.spec.tenant)).collect();
    for tenant in tenants {
        if model.access.quotas.get(tenant).is_none_or(|limits| limits.allows(ctx.state.quotas.of(tenant).all)) {
            continue;
        }
        let mut apps: Vec<&App> = model.apps_of(tenant).collect();
        apps.sort_by_cached_key(|app| (app.current.spec.priority, Reverse(ctx.view().wanted(app.id))));
        for declared in apps {
            if let Scale::Auto(policy) = &declared.current.spec.scale {
                follow_clock(ctx, declared, policy);
                record(ctx, declared.id);
            }
        }
    }
}

/// Returns why an app has fewer replicas than its load or its schedule asks for, if that is the quota.
pub fn shortage(view: &ClusterView<'_>, declared: &App) -> Option<Reason> {
    let scaling = view.state.apps.get(&declared.id)?.scaling.as_ref()?;
    let room = scaling.bounds.quota.filter(|room| scaling.wanted >= room.replicas)?;
    let required = required_without_quota(view, declared)?;
    (required > room.replicas).then(|| {
        let text = format!(
            "it requires {required}, but {} allows only {}; ask an admin to raise it (`bellows quota ls`)",
            room.describe(),
            room.replicas
        );
        Reason::new("at_quota", text)
    })
}

/// Emits one event each time that an app reaches the quota.
pub(super) fn report(ctx: &mut LeaderContext<'_>, declared: &App) {
    let shortage = shortage(&ctx.view(), declared);
    let Some(scaling) = ctx.state.apps.get_mut(&declared.id).and_then(|status| status.scaling.as_mut()) else { return };
    let bounds = &mut scaling.bounds;
    bounds.is_quota_reported &= bounds.quota.is_some_and(|room| scaling.wanted >= room.replicas);
    if let Some(reason) = shortage.filter(|_| !bounds.is_quota_reported) {
        bounds.is_quota_reported = true;
        ctx.emit(EventKind::Scaled, EventSubject::app(declared.id), reason);
    }
}
