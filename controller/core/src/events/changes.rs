//! Applies a change of the declared state to the replicas and nodes that it concerns.

use crate::autoscale::bounds::lead_time;
use crate::autoscale::decide::UnorderedStart;
use crate::autoscale::disk_quota;
use crate::autoscale::evaluate::accept_running;
use crate::certificates;
use crate::context::{EventSubject, LeaderContext};
use crate::effect::{Effect, EventKind, OrderAction};
use crate::events::{liveness, node_ports, revocations, sessions, terminated, traffic, volumes};
use crate::ids::{AppId, NodeId, RevisionNumber};
use crate::input::{ExitStatus, Lifecycle};
use crate::model::App;
use crate::model::access::AccessChange;
use crate::model::command::{AdoptedRevision, Change, Command, NodeState, Outcome};
use crate::model::operations::Operation;
use crate::operations::{self, secret_rollout};
use crate::plan::{allowances, orders, trial};
use crate::state::app::AppStatus;
use crate::state::release_check::ReleaseCheck;
use crate::state::replica::{OwnershipStatus, Reachability, ReplicaRole, ReplicaSlot, RetirementStage};
use crate::state::scaling::ScalingState;
use crate::state::schedule::BoundsSource;
use bellows_types::app::Scale;
use bellows_types::reason::Reason;
use bellows_types::{Millis, Timestamp};

/// Ended runs whose replicas `explain` still knows. Without a limit, a schedule would use more memory with each run.
const MAX_REMEMBERED_RUNS: usize = 1_000;

/// Runs when this member becomes the leader.
pub fn start_leading(ctx: &mut LeaderContext<'_>, member: u64) {
    let text = format!("controller m{member} leads with fence {}", ctx.state.fence);
    ctx.emit(EventKind::Leader, EventSubject::default(), Reason::new("leads", text));
    // Nodes may look lost because this member was cut off itself: replacements start slowly.
    ctx.state.replacement_limiter.active_until = ctx.now + ctx.limits.limit_replacements_for;
    terminated::load_recorded(ctx);
    model_replaced(ctx);
}

/// Re-evaluates everything, after a snapshot or a change of leader.
pub fn model_replaced(ctx: &mut LeaderContext<'_>) {
    let watched: Vec<NodeId> = ctx.state.nodes().map(|(id, _)| id).collect();
    for node in watched.into_iter().chain(ctx.model.nodes.keys().copied()) {
        node_changed(ctx, node);
    }
    node_ports::collect(ctx);
    let apps: Vec<AppId> = ctx.model.apps.keys().chain(ctx.state.apps.keys()).copied().collect();
    ctx.state.operations.due = true;
    ctx.state.certificates.outdated = true;
    ctx.state.tenant_limits.is_current = false;
    for app in apps {
        app_changed(ctx, app);
        if let (Some(declared), Some(status)) = (ctx.model.apps.get(&app), ctx.state.apps.get_mut(&app)) {
            status.assumed = status.assumed.max(declared.wanted);
        }
    }
}

/// Re-evaluates what a committed command concerns.
pub fn committed(ctx: &mut LeaderContext<'_>, command: &Command, outcome: &Outcome) {
    let change = &command.change;
    if matches!(outcome, Outcome::Refused(_)) {
        return;
    }
    apps_and_nodes_changed(ctx, change, outcome);
    volumes_of_change(ctx, change, outcome).iter().for_each(|key| volumes::changed(ctx, key));
    match change {
        Change::SkipIds { .. } | Change::RaiseFeatureLevel(_) => model_replaced(ctx),
        Change::Run(change) => {
            ctx.state.apps.entry(change.subject).or_default().run_step_proposed_at = None;
            app_changed(ctx, change.subject);
        }
        Change::Access(change) if matches!(**change, AccessChange::SetQuota { .. }) => {
            ctx.state.quotas = Default::default();
            ctx.state.tenant_limits.is_current = false;
            ctx.plan_all();
        }
        Change::Access(change) => revocations::committed(ctx, change),
        Change::SetRollout { app, revision, phase } => {
            if ctx.model.apps.get(app).is_some_and(|declared| declared.current.runs_like(*revision)) {
                ctx.state.apps.entry(*app).or_default().release.proposed.take_if(|(proposed, _)| proposed == phase);
            }
            app_changed(ctx, *app);
        }
        Change::RecordGood { app, .. } => app_changed(ctx, *app),
        Change::RecordPorts { .. } => node_ports::recorded(ctx),
        Change::Pool(change) => ctx.state.pools.note_committed(&change.key),
        Change::RejectNode(node) => drop(ctx.state.unknown_nodes.remove(&node.id)),
        Change::Adopt { revision: Some(adopted), .. } => {
            discard_under_other_id(ctx, adopted);
            accept_running(ctx, adopted.app, UnorderedStart::EarlierLeader);
        }
        Change::StartOperation(start) => {
            ctx.state.images.prefetch_planned_at = Default::default();
            if let Some(Change::SetNodeState { node, .. }) = &start.with {
                node_changed(ctx, *node);
            }
        }
        // There is no operation if the secret had no app when the request arrived.
        Change::SetSecret { key, value: Some(_) } => {
            for release in secret_rollout::releases(&ctx.view(), key) {
                trial::before_change(ctx, &release);
                ctx.propose_as(&command.by, release);
            }
        }
        _ => {}
    }
    metrics_changed(ctx, change);
    disk_quota::committed(ctx, change);
    certificates::committed(ctx, change);
    operations::resume(ctx);
}

/// Passes a pushed value to the autoscaler, and a new version of a secret to the agents that read metrics with it.
fn metrics_changed(ctx: &mut LeaderContext<'_>, change: &Change) {
    match change {
        Change::SetMetric(update) => {
            ctx.state.to_scale.extend(ctx.model.find_app(&update.tenant, &update.app).map(|app| app.id))
        }
        Change::SetSecret { key, .. } => {
            ctx.state.metric_readers.outdated.extend(ctx.model.secret_users(key).map(|app| app.id))
        }
        Change::ApplyApps { secrets, .. } => {
            let users = secrets.iter().flat_map(|secret| ctx.model.secret_users(&secret.key));
            ctx.state.metric_readers.outdated.extend(users.map(|app| app.id));
        }
        Change::StartOperation(start) => start.with.iter().for_each(|with| metrics_changed(ctx, with)),
        _ => {}
    }
}

/// A revision that was adopted by an app with another id cannot keep its replicas, so they make room for new ones.
fn discard_under_other_id(ctx: &mut LeaderContext<'_>, adopted: &AdoptedRevision) {
    if ctx.model.app_named(&adopted.declaration.spec).is_none_or(|app| app.id == adopted.app) {
        return;
    }
    let is_id_taken = ctx.model.apps.contains_key(&adopted.app);
    let is_adopted = |slot: &ReplicaSlot| {
        let replica = ctx.state.replicas.at(*slot);
        replica.ownership == OwnershipStatus::Orphan && (!is_id_taken || replica.revision == adopted.number)
    };
    let replicas = ctx.state.apps.get(&adopted.app).into_iter().flat_map(|status| status.replicas.values().copied());
    for slot in replicas.filter(is_adopted).collect::<Vec<_>>() {
        discard(ctx, slot);
    }
}

/// Returns the keys of the volumes that a command has changed or released.
fn volumes_of_change(ctx: &LeaderContext<'_>, change: &Change, outcome: &Outcome) -> Vec<String> {
    let id = match (change, outcome) {
        (Change::Adopt { volumes, .. }, _) => return volumes.keys().cloned().collect(),
        (Change::ApplyApps { new_volumes, .. }, _) => return new_volumes.keys().cloned().collect(),
        (Change::KeepFiles(kept), _) => return kept.volumes.keys().cloned().collect(),
        (Change::RecordVolume { key, .. } | Change::RemoveVolume { key }, _) => return vec![key.clone()],
        (Change::RemoveNode { node }, _) => return ctx.model.volumes_on(*node).cloned().collect(),
        (Change::AdvanceOperation(step), _) => step.id,
        (_, Outcome::Operation { id }) => *id,
        _ => return Vec::new(),
    };
    let all = ctx.model.operations.values().chain(ctx.model.ended_operations.iter().rev().take(2));
    let transfers = all.filter(|one| one.id == id || one.parent == Some(id)).filter_map(Operation::transfer);
    transfers.flat_map(|transfer| transfer.volumes.keys().cloned()).collect()
}

fn apps_and_nodes_changed(ctx: &mut LeaderContext<'_>, change: &Change, outcome: &Outcome) {
    match outcome {
        // A new count changes the plan, but no replica's status. It may have started a stopped app.
        Outcome::App { app, .. } if matches!(change, Change::ScaleApp { .. }) => {
            ctx.state.to_plan.insert(*app);
            ctx.state.route_changes.apps.insert(*app);
        }
        Outcome::App { app, changed, .. } if *changed => app_changed(ctx, *app),
        Outcome::Apps { changed } => changed.iter().for_each(|(app, _)| app_changed(ctx, *app)),
        Outcome::Node { node } => node_changed(ctx, *node),
        Outcome::Done if matches!(change, Change::FoundCluster { .. } | Change::Resume) => {
            ctx.state.fence.incarnation = ctx.model.incarnation;
            ctx.plan_all();
        }
        Outcome::App { .. } | Outcome::Operation { .. } | Outcome::Done | Outcome::Refused(_) => {}
    }
}

/// An app was declared, changed or removed.
fn app_changed(ctx: &mut LeaderContext<'_>, app: AppId) {
    ctx.state.classes.remove_app(app);
    volumes::app_changed(ctx, app, ctx.model.apps.get(&app));
    let declared = ctx.model.apps.get(&app).map(|declared| (declared, lead_time(ctx.state, declared)));
    let status = ctx.state.apps.entry(app).or_default();
    if let Some((declared, lead)) = declared {
        adopt_declaration(ctx.now, status, declared, lead);
    }
    let slots: Vec<ReplicaSlot> = status.replicas.values().copied().collect();
    slots.into_iter().for_each(|slot| re_evaluate_replica(ctx, slot));
    certificates::app_changed(ctx, app);
    disk_quota::app_changed(ctx, app);
    ctx.state.metric_readers.outdated.insert(app);
    crate::autoscale::callers::pass_on(ctx, app);
    crate::routing::app_changed(ctx, app);
    ctx.state.to_plan.insert(app);
    runs_changed(ctx, app);
}

/// Plans the app's runs, and takes in those that have ended.
fn runs_changed(ctx: &mut LeaderContext<'_>, app: AppId) {
    let active = ctx.model.apps.get(&app).map(|declared| declared.runs.active.clone()).unwrap_or_default();
    ctx.state.to_plan.extend(&active);
    let status = ctx.state.apps.entry(app).or_default();
    let ended = &status.runs - &active;
    status.runs = active;
    for run in ended {
        app_changed(ctx, run);
        ctx.state.ended_runs.push_back(run);
        if ctx.state.ended_runs.len() > MAX_REMEMBERED_RUNS
            && let Some(oldest) = ctx.state.ended_runs.pop_front()
            && ctx.state.apps.get(&oldest).is_some_and(|status| status.replicas.keys().next().is_none())
        {
            ctx.state.apps.remove(&oldest);
        }
    }
}

fn adopt_declaration(now: Timestamp, status: &mut AppStatus, declared: &App, lead: Millis) {
    let spec = &declared.current.spec;
    status.evicted_at = None;
    if declared.runs.stays_stopped() {
        status.opened = Default::default();
    }
    status.run_of = declared.run.as_ref().map(|run| run.app);
    status.name.clone_from(&spec.name);
    status.tenant.clone_from(&spec.tenant);
    if spec.drain_deadline < status.drain_deadline {
        status.stops_to_shorten = status.replicas.keys().copied().collect();
    }
    (status.stop_grace, status.drain_deadline) = (spec.stop_grace, spec.drain_deadline);
    status.longest_stop_grace = declared.history().iter().map(|kept| kept.spec.stop_grace).max().unwrap_or_default();
    status.is_worker = declared.serving().spec.takes_jobs();
    if declared.stops_first() && !status.is_worker {
        // New requests are held while the old replica drains. Most of their time is left for its stop and the next start.
        status.drain_deadline.0 = spec.drain_deadline.0.min(spec.traffic.hold.time.0 / 4);
    }
    match &spec.scale {
        Scale::Fixed { .. } => status.scaling = None,
        Scale::Auto(policy) => {
            let recorded = &declared.counted;
            if status.scaling.is_none() {
                status.requests.restart_history(now);
            }
            let scaling = status.scaling.get_or_insert_with(|| ScalingState::new(now, declared.wanted, recorded));
            scaling.set_metrics(now, &policy.metrics);
            (scaling.bounds.policy, scaling.bounds.source) = Default::default();
            scaling.bounds.update(now, declared, policy, lead);
            let bounds = scaling.bounds.policy.as_deref().unwrap_or(policy);
            let bounded = scaling.wanted.clamp(bounds.min, bounds.max);
            if bounded != scaling.wanted || recorded.at > scaling.decided_at {
                // The bounds changed after the last decision.
                (scaling.reason, scaling.decided_at) = (recorded.why.clone(), recorded.at);
            }
            if let BoundsSource::Override { until } = scaling.bounds.source
                && scaling.reason.code != "overridden"
            {
                scaling.reason =
                    Reason::new("overridden", format!("the policy is overridden with {bounded} until {}", until.utc()));
            }
            let has_expired =
                scaling.reason.code == "overridden" && declared.scale_override.is_some_and(|old| now >= old.until);
            let names_declared_bounds =
                scaling.reason == recorded.why && matches!(&*recorded.why.code, "lower_bound" | "bounds_changed");
            let is_outdated = names_declared_bounds || bounded != scaling.wanted;
            if has_expired || (scaling.bounds.source == BoundsSource::Schedule && is_outdated) {
                let cause = if has_expired { "the override has expired" } else { "a window of the schedule applies" };
                let text = format!("{cause}; between {} and {}", bounds.min, bounds.max);
                (scaling.reason, scaling.decided_at) = (Reason::new("bounds_changed", text), now);
            }
            scaling.wanted = bounded;
        }
    }
    let (serving, newest) = (declared.serving().runs_since, declared.current.runs_since);
    let before = std::mem::replace(&mut status.runs_since, (serving, newest));
    // Crashes of an earlier revision do not delay a new one.
    if before.0 != serving {
        status.backoff = Default::default();
        status.standby.crash_delay = Default::default();
    }
    if before.1 != newest || serving == newest {
        status.trial = Default::default();
    }
    update_release_check(status, declared, before);
}

/// `serving` and `newest` are the first revisions of the programs before the change. They are 0 for a new leader.
fn update_release_check(status: &mut AppStatus, declared: &App, (serving, newest): (RevisionNumber, RevisionNumber)) {
    let is_same_program = newest == declared.current.runs_since;
    let Some(good) = declared.fallback() else {
        match (is_same_program, declared.has_no_trial()) {
            (true, true) => {}
            (true, false) => status.accept_release(),
            (false, _) => status.release = ReleaseCheck::default(),
        }
        return;
    };
    if !is_same_program {
        let is_unopened = good.runs_like(serving) || status.release.has_never_run();
        if good.runs_like(newest) {
            status.accept_release();
        }
        let starts = is_unopened.then_some(0);
        status.release = ReleaseCheck { previous: Some(good.number), starts, ..ReleaseCheck::default() };
    } else if declared.rollout.keeps_previous()
        || (declared.current.spec.release.ignores_errors && declared.is_on_trial())
    {
        // The log has the stop by now, or an operator has resumed the rollout.
        status.release.stopped = None;
    }
}

pub(super) fn re_evaluate_replica(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let replica = ctx.state.replicas.at(slot);
    let was_reachable_orphan =
        replica.ownership == OwnershipStatus::Orphan && replica.reachability == Reachability::Reachable;
    let is_moving =
        ctx.state.apps.get(&replica.app).is_some_and(|status| status.moves.running.contains_key(&replica.id));
    match ctx.view().classify(&replica.origin()) {
        _ if replica.ownership == OwnershipStatus::Discarded => {}
        (OwnershipStatus::Discarded, _) => discard(ctx, slot),
        // Its stop was ordered while it belonged to an app.
        (OwnershipStatus::Orphan, _) if replica.retirement.is_some() => {}
        // It stays outdated until its move is complete or given up.
        (OwnershipStatus::Declared, ReplicaRole::Current) if is_moving => {}
        (ownership, role) => ctx.state.change(slot, |replica| (replica.ownership, replica.role) = (ownership, role)),
    }
    if was_reachable_orphan {
        // An adopted replica may have been parked by an earlier leader.
        super::replica_report::resume_retirement(ctx, slot);
    }
}

/// Takes a replica out of its app for good. The plan stops it.
pub fn discard(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let app = ctx.state.replicas.at(slot).app;
    ctx.state.change(slot, |replica| {
        (replica.ownership, replica.role) = (OwnershipStatus::Discarded, ReplicaRole::Outdated);
        replica.retirement.take_if(|retirement| retirement.stage != RetirementStage::Stopping);
    });
    ctx.state.apps.entry(app).or_default().has_discarded = true;
    ctx.state.to_plan.insert(app);
}

/// A node joined, changed or left.
pub fn node_changed(ctx: &mut LeaderContext<'_>, node: NodeId) {
    ctx.state.draining.remove(&node);
    let Some(state) = ctx.model.nodes.get(&node).map(|declared| declared.state) else {
        return node_removed(ctx, node);
    };
    ctx.state.draining.extend(matches!(state, NodeState::Draining { .. }).then_some(node));
    if ctx.state.node(node).is_none() {
        ctx.state.unknown_nodes.remove(&node);
        liveness::add_node(ctx, node);
    }
    for slot in ctx.state.replicas_on(node) {
        re_evaluate_replica(ctx, slot);
        if let NodeState::Draining { deadline } = state {
            let app = ctx.state.replicas.at(slot).app;
            ctx.plan_at(app, deadline);
            if ctx.view().has_files_to_save(app, node) {
                ctx.state.to_plan.insert(app);
            }
        }
    }
    ctx.state.to_plan.append(&mut ctx.state.volumes.apps_with_layers_on(node));
    ctx.state.node_changed(node);
    ctx.state.room_freed = true;
}

fn node_removed(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let name = ctx.view().node_name(node).into_owned();
    let reason = Reason::new("node_removed", format!("node {name} was removed from the cluster"));
    if ctx.state.has_quorum {
        stop_all_on(ctx, node, &reason);
    }
    let Some(status) = ctx.state.node_mut(node) else {
        return;
    };
    let rival = status.rival.take().and_then(|rival| rival.session);
    let open = status.session.take().map(|session| session.id);
    traffic::ingress_lost(ctx, node);
    allowances::release_all(ctx, node);
    for slot in ctx.state.replicas_on(node) {
        terminated::end_unreported(ctx, slot, ExitStatus::Unknown, reason.clone(), false);
    }
    ctx.state.cancel_bookings_on(node);
    ctx.state.remove_node(node);
    volumes::reported(ctx, node, None);
    let why = sessions::not_a_member(&ctx.view(), node);
    for session in open.into_iter().chain(rival) {
        ctx.effects.push(Effect::CloseSession { node, session, why: why.clone(), retry: false });
    }
}

/// Sends the last orders of a removed node before its session is closed. On an unreachable node the replicas keep running until its
/// agent joins again.
fn stop_all_on(ctx: &mut LeaderContext<'_>, node: NodeId, reason: &Reason) {
    for slot in ctx.state.replicas_on(node) {
        let replica = ctx.state.replicas.at(slot);
        if replica.ownership != OwnershipStatus::Orphan && replica.observed.lifecycle < Lifecycle::Stopping {
            let (id, grace) = (replica.id, crate::plan::workers::stop_grace(&ctx.view(), replica));
            ctx.order(node, id, OrderAction::Stop { only_if_idle: false, grace }, reason.clone());
        }
    }
    orders::send(ctx);
}
