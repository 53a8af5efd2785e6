//! Decides which agents may start the first replica of an idle app without an order: the first request then needs no leader.
//!
//! An allowance reserves a replica id, room on one node and a part of `policy.max`. It ends when its replica is reported, or when the
//! agent confirms its withdrawal; until then nothing else may use what it reserves.
//!
//! ```text
//!   idle app with requests at a node ──▶ allowed ──▶ used: the replica is reported and counts by itself
//!                                           └──▶ withdrawn (the app has replicas again) ──▶ confirmed by the agent: released
//! ```
//! A new leader adopts the allowances that agents report. Those of a lost node are released.

use crate::context::{ClusterView, LeaderContext};
use crate::effect::Effect;
use crate::ids::{AppId, NodeId, ReplicaId};
use crate::model::App;
use crate::placement::filters::out_of_service;
use crate::placement::rank::rank;
use crate::state::allowance::{Allowance, Reservation};
use bellows_types::app::{Scale, ScalingPolicy};

/// Gives and withdraws allowances whenever the app is planned.
pub fn plan(ctx: &mut LeaderContext<'_>, app: AppId) {
    let nodes = nodes_to_allow(&ctx.view(), app);
    let declared = ctx.model.apps.get(&app);
    let is_valid = |one: &Reservation| {
        let same_revision = declared.is_some_and(|declared| declared.serving().number == one.allowance.revision);
        one.withdrawn_in.is_some() || (same_revision && nodes.contains(&one.node))
    };
    for reservation in reservations(&ctx.view(), app) {
        if !is_valid(&reservation) {
            withdraw(ctx, reservation);
        }
    }
    let Some(declared) = declared else { return };
    for node in nodes {
        if !reservations(&ctx.view(), app).iter().any(|one| one.node == node) {
            allow(ctx, declared, node);
        }
    }
}

fn allow(ctx: &mut LeaderContext<'_>, declared: &App, node: NodeId) {
    let id = ctx.state.next_replica_id();
    let serving = declared.serving();
    let (app, revision, digest) = (declared.id, serving.number, serving.digest);
    let allowance = Allowance { id, app, revision, digest };
    let resources = serving.spec.resources;
    ctx.state.add_allowance(Reservation { allowance, node, resources, withdrawn_in: None });
    ctx.state.allowance_changes.insert(node);
}

/// The agent may be about to use it, so it stays reserved until the agent confirms the next version.
fn withdraw(ctx: &mut LeaderContext<'_>, reservation: Reservation) {
    let (node, id) = (reservation.node, reservation.allowance.id);
    let Some(status) = ctx.state.node_mut(node) else {
        return;
    };
    let next = status.session.as_ref().map_or(0, |session| session.allowances_version) + 1;
    if let Some(reservation) = status.allowances.get_mut(&id) {
        reservation.withdrawn_in = Some(next);
    }
    ctx.state.allowance_changes.insert(node);
}

/// Releases what was withdrawn up to the version that the agent confirms.
pub fn confirmed(ctx: &mut LeaderContext<'_>, node: NodeId, version: u64) {
    let Some(status) = ctx.state.node(node).filter(|status| !status.allowances.is_empty()) else {
        return;
    };
    let ended = |one: &&Reservation| one.withdrawn_in.is_some_and(|withdrawn| withdrawn <= version);
    let ids: Vec<ReplicaId> = status.allowances.values().filter(ended).map(|one| one.allowance.id).collect();
    ids.into_iter().for_each(|id| ctx.state.release_allowance(node, id));
}

/// Adopts the allowances that an agent reports in its hello. All others of the node were used or lost.
pub fn adopt(ctx: &mut LeaderContext<'_>, node: NodeId) {
    release_all(ctx, node);
    let Some(status) = ctx.state.node(node) else {
        return;
    };
    let reported = status.facts.allowances.clone();
    if !reported.is_empty() {
        // The answer also withdraws those that are not valid any more.
        ctx.state.allowance_changes.insert(node);
    }
    for allowance in reported {
        let declared = ctx
            .model
            .apps
            .get(&allowance.app)
            .filter(|app| (app.serving().number, app.serving().digest) == (allowance.revision, allowance.digest));
        let unused = ctx.state.replicas.find(allowance.id).is_none();
        if let Some(declared) = declared.filter(|_| unused) {
            let resources = declared.serving().spec.resources;
            ctx.state.add_allowance(Reservation { allowance, node, resources, withdrawn_in: None });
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

/// Sends each agent whose allowances changed in this step all that are valid.
pub fn send(ctx: &mut LeaderContext<'_>) {
    let fence = ctx.state.fence;
    for node in std::mem::take(&mut ctx.state.allowance_changes) {
        let Some(status) = ctx.state.node_mut(node) else {
            continue;
        };
        let valid = status.allowances.values().filter(|one| one.withdrawn_in.is_none());
        let allowances = valid.map(|one| one.allowance).collect();
        let Some(session) = status.session.as_mut().filter(|session| session.live) else {
            continue;
        };
        session.allowances_version += 1;
        let (session, version) = (session.id, session.allowances_version);
        ctx.effects.push(Effect::Allowances { node, session, fence, version, allowances });
    }
}

fn reservations(view: &ClusterView<'_>, app: AppId) -> Vec<Reservation> {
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
    let spec = declared.serving().spec.as_ref();
    let Scale::Auto(bounds) = &declared.current.spec.scale else {
        return Vec::new();
    };
    let idle = view.wanted(app) == 0 && status.counts.alive() - status.counts.trial + status.counts.held == 0;
    if !idle || declared.has_volumes() || !bounds.policies.iter().any(ScalingPolicy::counts_requests) {
        return Vec::new();
    }
    let fits = |node: &NodeId| {
        let free = view.state.node(*node).map(|status| status.free()).unwrap_or_default();
        out_of_service(view, *node, spec).is_none()
            && (has_allowance(view, *node, app) || spec.resources.fits(&free))
            && !status.backoff.is_full(*node, view.now)
            && status.backoff.distrust(*node, view.now) == 0
    };
    let mut nodes: Vec<NodeId> = status.requests.ingresses.keys().copied().filter(fits).collect();
    // A node keeps its allowance: moving it to a slightly less loaded node gains nothing.
    nodes.sort_by_key(|node| (!has_allowance(view, *node, app), rank(view, *node, 0, 0)));
    nodes.truncate(view.limits.max_allowances.min(bounds.max) as usize);
    nodes
}

fn has_allowance(view: &ClusterView<'_>, node: NodeId, app: AppId) -> bool {
    let Some(status) = view.state.node(node) else {
        return false;
    };
    status.allowances.values().any(|one| one.allowance.app == app && one.withdrawn_in.is_none())
}
