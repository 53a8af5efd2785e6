//! Passes the needs of apps on to the apps that they call. Otherwise a caller's growth takes the capacity of its callee,
//! and then waits for that callee.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::AppId;
use bellows_types::capacity::RESTS_FOR;

use crate::context::{ClusterView, LeaderContext};
use crate::model::App;
use crate::plan::conditions::dependencies;
use crate::state::app::AppStatus;
use crate::state::calls::CallerNeeds;

/// Notes that an ingress has carried a call within a tenant.
pub fn note_call(ctx: &mut LeaderContext<'_>, caller: AppId, callee: AppId) {
    let tenant = |app| ctx.model.apps.get(&app).map(|declared| &declared.current.spec.tenant);
    let is_within_tenant = caller != callee && tenant(caller).is_some() && tenant(caller) == tenant(callee);
    if let Some(status) = ctx.state.apps.get_mut(&caller).filter(|_| is_within_tenant) {
        status.callees.insert(callee, ctx.now);
    }
}

/// Computes what each app's callers need from it. Call it once in a tick.
pub fn update(ctx: &mut LeaderContext<'_>) {
    forget_unusual_calls(ctx);
    let view = ctx.view();
    let mut needs: BTreeMap<AppId, CallerNeeds> = BTreeMap::new();
    for (declared, status) in view.model.apps.values().filter_map(|one| Some((one, view.state.apps.get(&one.id)?))) {
        let has_callees = !status.callees.is_empty() || !declared.current.spec.release.depends_on.is_empty();
        if !has_callees || !has_demand(&view, declared, status) {
            continue;
        }
        let requires_replica = requires_callees(&view, declared, status);
        for callee in chain_below(&view, declared.id) {
            let need = needs.entry(callee).or_default();
            need.in_use.insert(declared.id);
            need.priority = need.priority.max(Some(declared.current.spec.priority));
            need.requires_replica |= requires_replica;
        }
    }
    for (app, status) in &mut ctx.state.apps {
        status.callers = needs.remove(app).unwrap_or_default();
    }
}

/// A call is not usual if its app has been in use for a while without repeating it.
fn forget_unusual_calls(ctx: &mut LeaderContext<'_>) {
    let now = ctx.now;
    for status in ctx.state.apps.values_mut().filter(|status| !status.callees.is_empty()) {
        let is_unused = status.scaling.as_ref().is_some_and(|scaling| scaling.reading.required(0) == 0);
        for called_at in status.callees.values_mut().filter(|_| is_unused) {
            *called_at = (*called_at + ctx.limits.tick).min(now);
        }
        status.callees.retain(|_, called_at| now < *called_at + RESTS_FOR);
    }
}

fn has_demand(view: &ClusterView<'_>, declared: &App, status: &AppStatus) -> bool {
    let of_policy = status.scaling.as_ref().map(|scaling| scaling.reading.required_by_load() > 0);
    declared.current.spec.job().is_none() && of_policy.unwrap_or_else(|| view.wanted(declared.id) > 0)
}

/// A callee starts before its caller grows. It also stays while the caller waits for capacity, or they would take turns.
fn requires_callees(view: &ClusterView<'_>, declared: &App, status: &AppStatus) -> bool {
    let base = view.bounds(declared).map_or(u32::MAX, |bounds| bounds.min.max(1));
    let grows = status.scaling.as_ref().is_some_and(|scaling| scaling.reading.required_by_load() > base);
    grows || (status.counts.staying() == 0 && status.unplaced.is_some() && status.requests.held > 0)
}

/// Returns the apps that an app calls, directly or through others.
fn chain_below(view: &ClusterView<'_>, first: AppId) -> BTreeSet<AppId> {
    let mut found = BTreeSet::new();
    let mut unvisited = vec![first];
    while let Some(app) = unvisited.pop() {
        let declared = view.model.apps.get(&app).into_iter().flat_map(|declared| dependencies(view, declared));
        let called = view.state.apps.get(&app).into_iter().flat_map(|status| status.callees.keys().copied());
        let callees = declared.filter_map(|(_, other)| Some(other?.id)).chain(called);
        unvisited.extend(callees.filter(|callee| *callee != first && found.insert(*callee)));
    }
    found
}
