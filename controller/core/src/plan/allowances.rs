//! Decides which agents may start the first replica of an idle app without an order: the first request then needs no leader.
//!
//! An allowance reserves a replica id and a part of `policy.max`, but no room: the agent checks its own when it uses one. It ends when
//! its replica is reported or ordered, or when the agent confirms its withdrawal.
//!
//! ```text
//!   idle app with requests at a node ──▶ allowed ──▶ used: the replica is reported and counts by itself
//!                                           └──▶ withdrawn (the app has replicas again) ──▶ confirmed by the agent: released
//! ```
//! A new leader adopts the allowances that agents report. Those of a lost node are released.

use std::borrow::Cow;

use super::start::start_allowed;
use crate::capacity::ledger::{available_to, list_for_agent};
use crate::context::{ClusterView, LeaderContext};
use crate::effect::Effect;
use crate::ids::{AppId, NodeId, ReplicaId};
use crate::model::App;
use crate::placement::filters::out_of_service;
use crate::placement::measured::{follows_peak, memory_by_peak, placed_spec};
use crate::placement::rank::rank;
use crate::state::allowance::{Allowance, GrantedAllowance};
use crate::state::node::NodeStatus;
use bellows_types::app::{AppSpec, ScalingPolicy};

/// Gives and withdraws allowances whenever the app is planned.
pub fn plan(ctx: &mut LeaderContext<'_>, app: AppId) {
    let nodes = nodes_to_allow(&ctx.view(), app);
    let declared = ctx.model.apps.get(&app);
    let is_valid = |one: &GrantedAllowance| {
        let same_revision = declared.is_some_and(|declared| declared.serving().number == one.allowance.revision);
        one.withdrawn_in.is_some() || (same_revision && nodes.contains(&one.node))
    };
    for granted in allowances_of(&ctx.view(), app) {
        if !is_valid(&granted) {
            withdraw(ctx, granted);
        }
    }
    let Some(declared) = declared else { return };
    for node in nodes {
        if !allowances_of(&ctx.view(), app).iter().any(|one| one.node == node) {
            allow(ctx, declared, node);
        }
    }
}

/// Orders the replicas of up to `most` allowances, and returns how many. Their agents may be using them at this moment, so orders with
/// new ids could start two replicas for one request.
pub fn order_replicas(ctx: &mut LeaderContext<'_>, app: AppId, most: u32) -> u32 {
    if most == 0 {
        return 0;
    }
    let view = ctx.view();
    let mut usable: Vec<GrantedAllowance> =
        allowances_of(&view, app).into_iter().filter(|one| may_order(&view, one)).collect();
    usable.sort_by_key(|granted| !holds_requests(&view, granted));
    let mut ordered = 0;
    for granted in usable.into_iter().take(most as usize) {
        ordered += u32::from(start_allowed(ctx, granted));
        ctx.state.allowance_changes.insert(granted.node);
    }
    ordered
}

fn holds_requests(view: &ClusterView<'_>, granted: &GrantedAllowance) -> bool {
    let ingress =
        view.state.apps.get(&granted.allowance.app).and_then(|status| status.requests.ingresses.get(&granted.node));
    ingress.is_some_and(|ingress| ingress.held > 0)
}

fn may_order(view: &ClusterView<'_>, granted: &GrantedAllowance) -> bool {
    let GrantedAllowance { allowance, node, .. } = *granted;
    let (Some(declared), Some(status)) = (view.model.apps.get(&allowance.app), view.state.node(node)) else {
        return false;
    };
    let spec = &*allowed_spec(view, declared);
    let is_avoided =
        status.is_overloaded(status.load()) || status.distrust() > 0 || view.state.pools.unneeded.contains_key(&node);
    let is_good_node = spec.spread.is_none() && !is_avoided;
    // The agent waits for the image, and a node that has it is faster.
    let image_holder = view.state.images.holders(spec.manifest_digests(), node).next();
    (is_good_node || holds_requests(view, granted))
        && allowance.id.fence == view.state.fence
        && allowance.revision == declared.serving().number
        && image_holder.is_none_or(|first| first == node)
        && view.replicas_on(allowance.app, node) == 0
        && out_of_service(view, node, spec).is_none()
        && spec.resources().fits(&available_to(view, node, allowance.app))
}

/// Returns the spec with the resources that an agent needs to use the allowance.
fn allowed_spec<'a>(view: &ClusterView<'_>, declared: &'a App) -> Cow<'a, AppSpec> {
    let serving = declared.serving();
    if follows_peak(&serving.spec) { placed_spec(view, declared.id, serving) } else { Cow::Borrowed(&serving.spec) }
}

fn has_room(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> bool {
    out_of_service(view, node, spec).is_none()
        && view.state.node(node).is_some_and(|status| spec.resources().fits(&status.free()))
}

/// Plans the apps whose allowances depend on a change of the node's load.
pub fn load_reported(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let Some(status) = ctx.state.node_mut(node).filter(|status| !status.subscriptions.is_empty()) else { return };
    let is_overloaded = status.is_overloaded(status.load());
    let was_overloaded = std::mem::replace(&mut status.was_overloaded, is_overloaded);
    let apps: Vec<AppId> = match is_overloaded {
        // A light node may have appeared.
        true => status.allowances.values().map(|granted| granted.allowance.app).collect(),
        false if was_overloaded => status.subscriptions.iter().copied().collect(),
        false => return,
    };
    ctx.state.to_plan.extend(apps);
}

fn allow(ctx: &mut LeaderContext<'_>, declared: &App, node: NodeId) {
    let id = ctx.state.next_replica_id();
    let serving = declared.serving();
    let (app, revision, digest) = (declared.id, serving.number, serving.digest);
    let measured_memory = memory_by_peak(&ctx.view(), app, serving);
    let allowance = Allowance { id, app, revision, digest, measured_memory };
    ctx.state.add_allowance(GrantedAllowance { allowance, node, withdrawn_in: None });
    ctx.state.allowance_changes.insert(node);
}

/// The agent may be about to use it, so it stays reserved until the agent confirms the next version.
fn withdraw(ctx: &mut LeaderContext<'_>, granted: GrantedAllowance) {
    let (node, id) = (granted.node, granted.allowance.id);
    let Some(status) = ctx.state.node_mut(node) else {
        return;
    };
    let next = status.session.as_ref().map_or(0, |session| session.allowances_version) + 1;
    if let Some(granted) = status.allowances.get_mut(&id) {
        granted.withdrawn_in = Some(next);
    }
    ctx.state.allowance_changes.insert(node);
}

/// Releases what was withdrawn up to the version that the agent confirms.
pub fn confirmed(ctx: &mut LeaderContext<'_>, node: NodeId, version: u64) {
    let Some(status) = ctx.state.node(node).filter(|status| !status.allowances.is_empty()) else {
        return;
    };
    let ended = |one: &&GrantedAllowance| one.withdrawn_in.is_some_and(|withdrawn| withdrawn <= version);
    let ids: Vec<ReplicaId> = status.allowances.values().filter(ended).map(|one| one.allowance.id).collect();
    ids.into_iter().for_each(|id| ctx.state.release_allowance(node, id));
}

/// Drops the reported allowances whose replicas this leader has ordered. The order was lost, and its id is not used
/// again.
pub fn drop_ordered(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let reported = ctx.state.node(node).map(|status| status.facts.allowances.clone()).unwrap_or_default();
    let (ordered, unused): (Vec<_>, Vec<_>) =
        reported.into_iter().partition(|one| ctx.state.replicas.find(one.id).is_some());
    if let Some(status) = ctx.state.node_mut(node).filter(|_| !ordered.is_empty()) {
        status.facts.allowances = unused;
        ctx.state.allowance_changes.insert(node);
    }
}

/// Adopts the allowances that an agent reports in its hello. All others of the node were used or lost.
pub fn adopt(ctx: &mut LeaderContext<'_>, node: NodeId) {
    release_all(ctx, node);
    let Some(status) = ctx.state.node(node) else {
        return;
    };
    let reported = status.facts.allowances.clone();
    if !reported.is_empty() {
        // The answer withdraws those that are not valid any more.
        ctx.state.allowance_changes.insert(node);
    }
    for allowance in reported {
        let declared = ctx
            .model
            .apps
            .get(&allowance.app)
            .filter(|app| (app.serving().number, app.serving().digest) == (allowance.revision, allowance.digest));
        let unused = ctx.state.replicas.find(allowance.id).is_none();
        if declared.is_some() && unused {
            ctx.state.add_allowance(GrantedAllowance { allowance, node, withdrawn_in: None });
            ctx.state.to_plan.insert(allowance.app);
        }
    }
}

/// Releases all allowances of a node that is lost, removed or about to report anew.
pub fn release_all(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let Some(status) = ctx.state.node(node) else {
        return;
    };
    let ids: Vec<ReplicaId> = status.allowances.keys().copied().collect();
    ids.into_iter().for_each(|id| ctx.state.release_allowance(node, id));
}

/// Sends each agent whose allowances or bookings changed in this step both lists.
pub fn send(ctx: &mut LeaderContext<'_>) {
    let fence = ctx.state.fence;
    for node in std::mem::take(&mut ctx.state.bookings.changed) {
        let session = ctx.state.node(node).and_then(NodeStatus::live_session);
        if session.is_some_and(|session| session.bookings != list_for_agent(&ctx.view(), node)) {
            ctx.state.allowance_changes.insert(node);
        }
    }
    for node in std::mem::take(&mut ctx.state.allowance_changes) {
        let bookings = list_for_agent(&ctx.view(), node);
        let Some(status) = ctx.state.node_mut(node) else {
            continue;
        };
        let valid = status.allowances.values().filter(|one| one.withdrawn_in.is_none());
        let allowances = valid.map(|one| one.allowance).collect();
        let Some(session) = status.session.as_mut().filter(|session| session.live) else {
            continue;
        };
        session.allowances_version += 1;
        session.bookings.clone_from(&bookings);
        let (session, version) = (session.id, session.allowances_version);
        ctx.effects.push(Effect::Allowances { node, session, fence, version, allowances, bookings });
    }
}

fn allowances_of(view: &ClusterView<'_>, app: AppId) -> Vec<GrantedAllowance> {
    let Some(status) = view.state.apps.get(&app) else {
        return Vec::new();
    };
    let of = |(id, node): (&ReplicaId, &NodeId)| view.state.node(*node)?.allowances.get(id).copied();
    status.allowances.iter().filter_map(of).collect()
}

/// Returns the best nodes for the app's first replica among those whose ingress gets its requests; none while the app is not idle.
fn nodes_to_allow(view: &ClusterView<'_>, app: AppId) -> Vec<NodeId> {
    let (Some(declared), Some(status)) = (view.model.apps.get(&app), view.state.apps.get(&app)) else {
        return Vec::new();
    };
    let Some(bounds) = view.bounds(declared) else {
        return Vec::new();
    };
    let idle = view.wanted(app) == 0 && status.counts.alive() - status.counts.trial + status.counts.held == 0;
    // An agent cannot know whether another revision runs elsewhere.
    let needs_order =
        declared.has_volumes() || declared.recreates() || super::conditions::blocks_starts(view, declared);
    if !idle || needs_order || !bounds.policies.iter().any(ScalingPolicy::counts_requests) {
        return Vec::new();
    }
    let spec = &*allowed_spec(view, declared);
    let is_overloaded = |status: &NodeStatus| status.is_overloaded(status.load());
    let has_light_node = std::cell::LazyCell::new(|| {
        view.state.nodes().any(|(node, status)| !is_overloaded(status) && has_room(view, node, spec))
    });
    let is_other_node_better = |node: NodeId| view.state.node(node).is_some_and(is_overloaded) && *has_light_node;
    let allowed = allowances_of(view, app);
    let has_allowance = |node: NodeId| allowed.iter().any(|one| one.node == node && one.withdrawn_in.is_none());
    let fits = |node: &NodeId| {
        out_of_service(view, *node, spec).is_none()
            && view.state.node(*node).is_some_and(|status| spec.resources().fits(&status.facts.capacity))
            && !is_other_node_better(*node)
            && !status.backoff.is_full(*node, view.now)
            && status.backoff.distrust(*node, view.now) == 0
    };
    let mut nodes: Vec<NodeId> = status.requests.ingresses.keys().copied().filter(fits).collect();
    // A node keeps its allowance: moving it to a slightly less loaded node gains nothing.
    nodes.sort_by_key(|node| (!has_allowance(*node), !has_room(view, *node, spec), rank(view, *node, 0, 0)));
    nodes.truncate(view.limits.max_allowances.min(bounds.max) as usize);
    nodes
}
