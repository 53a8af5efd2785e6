//! Takes in what an agent reports about one replica.

use crate::autoscale::decide::UnorderedStart;
use crate::autoscale::evaluate::accept_running;
use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::events::{assignments, standby, terminated};
use crate::ids::{NodeId, OrderSequence};
use crate::input::{Activity, ExitStatus, Lifecycle, ReplicaReadings, ReplicaReport, Termination};
use crate::plan::standby::{REFILL_AFTER_WAKE, postpone_refill};
use crate::plan::{bookings, docker};
use crate::state::allowance::ALLOWANCE;
use crate::state::replica::{
    ObservedReplica, OwnershipStatus, PlacementRecord, Reachability, Replica, ReplicaOrigin, ReplicaSlot, Retirement,
    RetirementCause, RetirementStage,
};
use bellows_types::reason::{EXITED, ROOM, Reason, TRIAL};
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;

/// Takes the texts out of the report. It is borrowed, because moving it was a fifth of a heartbeat's work.
pub fn running(ctx: &mut LeaderContext<'_>, node: NodeId, report: &mut ReplicaReport) {
    // The node's own index is short and in the cache; the index of all replicas is neither.
    let here = ctx.state.node(node).and_then(|status| status.replicas.get(&report.id)).copied();
    match here.or_else(|| ctx.state.replicas.find(report.id)) {
        Some(slot) if ctx.state.replicas.at(slot).node == node => update(ctx, slot, report),
        Some(_) => {
            let subject = EventSubject::replica(report.app, report.id, node);
            let text = format!("two nodes report replica {}; only the first report counts", report.id);
            ctx.emit(EventKind::Orphan, subject, Reason::new("claimed_twice", text));
        }
        None if assignments::may_report(&ctx.view(), node, report.app, report.id) => adopt(ctx, node, report),
        None => assignments::reject(ctx, node, report),
    }
}

/// The replica's program has never run, so it has opened no data.
fn note_unused_start(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let Replica { app, revision, .. } = *ctx.state.replicas.at(slot);
    let is_newest = ctx.model.apps.get(&app).is_some_and(|declared| declared.current.runs_like(revision));
    let starts = ctx.state.apps.get_mut(&app).and_then(|status| status.release.starts.as_mut());
    if let Some(starts) = starts.filter(|_| is_newest) {
        *starts = starts.saturating_sub(1);
    }
}

pub fn ended(ctx: &mut LeaderContext<'_>, node: NodeId, report: ReplicaReport, end: Termination) {
    match ctx.state.replicas.find(report.id) {
        Some(slot) if ctx.state.replicas.at(slot).node == node => {
            // A retirement is forgotten with the connection, but the agent's journal knows that the end was ordered.
            let ordered = end.requested || ctx.state.replicas.at(slot).retirement.is_some();
            let is_replaced = || docker::is_replaced_after_exit(&ctx.view(), ctx.state.replicas.at(slot));
            let crashed = !ordered && end.exit != ExitStatus::Unknown && (end.reason.code != EXITED || is_replaced());
            if end.exit == ExitStatus::NotStarted && report.attempt <= 1 {
                note_unused_start(ctx, slot);
            }
            terminated::end_reported(ctx, slot, end, crashed);
        }
        Some(_) => {}
        None if !assignments::may_report(&ctx.view(), node, report.app, report.id) => {}
        None => {
            // It may have ended between two leaders.
            if end.reason.code != ROOM {
                bookings::keep_for_replacement(ctx, report.app, node, report.reserved);
            }
            let has_result = end.reason.code == EXITED || ctx.model.active_run(report.app).is_some();
            ctx.state.to_plan.extend(ctx.model.apps.get(&report.app).filter(|_| has_result).map(|app| app.id));
            terminated::remember_report(ctx, node, report, end);
        }
    }
}

/// What changed with a report, for events.
struct Transition {
    subject: EventSubject,
    restarted: Option<u32>,
    started: bool,
    /// The new readiness, if it changed.
    ready: Option<bool>,
    /// A health check that started to fail.
    unhealthy: Option<String>,
}

/// Takes in the readings of a replica whose report is otherwise the last one. Runs for each replica in each heartbeat.
pub fn unchanged(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, readings: &ReplicaReadings) {
    let before = ctx.state.replicas.at(slot);
    let is_loading = is_loading(&ctx.view(), before, before.observed.attempt, readings);
    note_activity(ctx, slot, readings.activity);
    let now = ctx.now;
    ctx.state.change(slot, |replica| {
        replica.observed.is_loading = is_loading;
        write_readings(&mut replica.observed, readings, now);
    });
    standby::unchanged(ctx, slot);
}

/// Plans the app if the replica has become idle or busy. A large app has many of these in each tick, so that happens at
/// once only for a replica that waits for it.
fn note_activity(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, activity: Activity) {
    let is_idle = |activity| matches!(activity, Activity::Idle { .. });
    let before = ctx.state.replicas.at(slot);
    if is_idle(before.observed.activity) != is_idle(activity) {
        let is_waiting = before.retirement.is_some() || before.is_standby();
        if is_waiting { &mut ctx.state.to_plan } else { &mut ctx.state.to_plan_at_tick }.insert(before.app);
    }
}

fn update(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, report: &mut ReplicaReport) {
    note_warnings(ctx, slot, &report.warnings);
    note_opened_ports(ctx, report);
    note_activity(ctx, slot, report.activity);
    let before = ctx.state.replicas.at(slot);
    let (app, observed) = (before.app, &before.observed);
    let advanced = report.attempt > observed.attempt;
    let lifecycle = if advanced { report.lifecycle } else { report.lifecycle.max(observed.lifecycle) };
    let transition = Transition {
        subject: EventSubject::replica(app, before.id, before.node),
        restarted: (advanced && observed.attempt > 0).then_some(report.attempt),
        started: observed.lifecycle < Lifecycle::Running && lifecycle == Lifecycle::Running,
        ready: (observed.ready != report.ready && lifecycle < Lifecycle::Stopping).then_some(report.ready),
        unhealthy: Some(&report.failing_check)
            .filter(|why| !why.is_empty() && **why != observed.failures().unhealthy)
            .cloned(),
    };
    let lost_process = report.oom_kills > if advanced { 0 } else { observed.failures().oom_kills };
    let parking = before.retirement.as_ref().is_some_and(|one| one.stage == RetirementStage::Parking);
    // A parked worker that stays busy waits only for its requests.
    let has_lost_requests = report.parked
        && report.activity == Activity::Busy { requests: 0 }
        && before.retirement.is_some()
        && ctx.state.apps.get(&app).is_some_and(|status| status.is_worker);
    let obeyed = last_order(ctx, before, report);
    let (now, parked) = (ctx.now, report.parked);
    // A replica of an earlier leader may have been ready before.
    let saw_start = before.id.fence == ctx.state.fence;
    let has_become_ready = saw_start && report.ready && !observed.ever_ready;
    if has_become_ready && let Some(status) = ctx.state.apps.get_mut(&app) {
        status.note_start(report.uptime);
        let was_awaited = status.requests.held > 0;
        status.standby.awaited_starts += u32::from(was_awaited);
        ctx.state.route_changes.apps.insert(app);
        // An agent that still counts those requests as held would wake a new start in the background.
        if was_awaited && ctx.model.apps.get(&app).is_some_and(|declared| declared.current.spec.standby().is_some()) {
            postpone_refill(ctx, app, REFILL_AFTER_WAKE);
        }
    }
    let is_loading = is_loading(&ctx.view(), ctx.state.replicas.at(slot), report.attempt, &report.readings());
    ctx.state.change(slot, |replica| {
        replica.observed.is_loading = is_loading;
        write_observed(&mut replica.observed, report, lifecycle, now);
        replica.start_order = None;
        if let Some(retirement) = &mut replica.retirement
            && retirement.stage == RetirementStage::Parking
            && parked
            && obeyed >= retirement.order
        {
            retirement.stage = RetirementStage::Parked;
        }
    });
    standby::update(ctx, slot, report, obeyed);
    resume_stop_for_room(ctx, slot, report);
    // A trial replica changes no count when it becomes ready.
    if parking && parked || has_lost_requests || transition.ready.is_some() {
        ctx.state.to_plan.insert(app);
    }
    if lost_process {
        note_oom_kill(ctx, slot, transition.subject);
    }
    emit_transition(ctx, slot, transition);
}

/// Many servers listen before they load the app. That lasts until they answer, or have nothing to do. An app that gets no requests
/// may be a worker with a port for metrics, which never does either.
fn is_loading(view: &ClusterView<'_>, replica: &Replica, attempt: u32, readings: &ReplicaReadings) -> bool {
    let observed = &replica.observed;
    let was_loading = observed.is_loading || observed.ready_after.is_none() || attempt > observed.attempt;
    if !was_loading || !readings.unanswered || readings.busy_mark || readings.uptime >= view.limits.max_start_time {
        return false;
    }
    // CPU use is known after the first measurements.
    let is_idle = matches!(readings.activity, Activity::Idle { duration } if duration >= view.limits.min_observation);
    let has_routes = view.model.apps.get(&replica.app).is_some_and(|app| !app.current.spec.traffic.routes.is_empty());
    let is_called = view.state.apps.get(&replica.app).is_some_and(|status| !status.requests.ingresses.is_empty());
    !is_idle && (has_routes || is_called)
}

fn note_opened_ports(ctx: &mut LeaderContext<'_>, report: &ReplicaReport) {
    let Some(state) = &report.docker else { return };
    let is_wanted = ctx.model.apps.get(&report.app).is_some_and(|declared| !declared.runs.is_stopped);
    if is_wanted && ctx.state.apps.entry(report.app).or_default().opened.add(state) {
        ctx.state.route_changes.apps.insert(report.app);
    }
}

fn note_warnings(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, warnings: &[Reason]) {
    for warning in warnings {
        let replica = ctx.state.replicas.at(slot);
        ctx.state.apps.entry(replica.app).or_default().warned = Some(replica.id);
        if warning.code != bellows_types::reason::CHECK_PENDING
            && replica.observed.failures().warnings.iter().all(|known| known.code != warning.code)
        {
            ctx.emit(
                EventKind::Unhealthy,
                EventSubject::replica(replica.app, replica.id, replica.node),
                warning.clone(),
            );
        }
    }
}

/// The replica runs on, so nothing else would show that it has lost a process.
fn note_oom_kill(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, subject: EventSubject) {
    let Replica { app, id, ref observed, .. } = *ctx.state.replicas.at(slot);
    let advice = observed.failures().memory_advice();
    let text = format!("replica {id} ran out of memory, and the kernel killed one of its processes{advice}");
    let reason = Reason::new("out_of_memory", text);
    if let Some(status) = ctx.state.apps.get_mut(&app) {
        status.last_oom_kill = Some((id, ctx.now, reason.clone()));
    }
    ctx.emit(EventKind::Unhealthy, subject, reason);
}

/// Returns the last order that the agent obeyed for a replica, if this session sent it: each session counts its orders from 1.
fn last_order(ctx: &LeaderContext<'_>, replica: &Replica, report: &ReplicaReport) -> OrderSequence {
    let session = ctx.state.node(replica.node).and_then(|status| status.session.as_ref());
    let same_session = session.is_some_and(|open| open.id == report.last_order.session);
    let ours = same_session && report.last_order.fence == ctx.state.fence;
    if ours { report.last_order.sequence } else { OrderSequence(0) }
}

fn emit_transition(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, transition: Transition) {
    let Transition { subject, restarted, started, ready, unhealthy } = transition;
    if let Some(attempt) = restarted {
        let failures = ctx.state.replicas.at(slot).observed.failures();
        let text = match failures.describe_last_exit() {
            Some(exit) if !failures.unhealthy.is_empty() => {
                format!("attempt {attempt}: {}; {exit}", failures.unhealthy)
            }
            Some(exit) => format!("attempt {attempt}; result of the previous attempt: {exit}"),
            None => format!("attempt {attempt} after a crash"),
        };
        let finished = failures.last_exit == Some(bellows_types::ExitStatus::Code(0)) && failures.unhealthy.is_empty();
        ctx.emit(EventKind::Restarted, subject, Reason::new(if finished { "finished" } else { "crashed" }, text));
    }
    if started {
        ctx.emit(EventKind::Started, subject, Reason::new("started", "its process runs"));
    }
    if let Some(why) = unhealthy {
        ctx.emit(EventKind::Unhealthy, subject, Reason::new("unhealthy", why));
    }
    match ready {
        Some(true) => ctx.emit(EventKind::Ready, subject, Reason::new("ready", "it is ready")),
        Some(false) => ctx.emit(EventKind::Unready, subject, Reason::new("unready", "it is not ready any more")),
        None => {}
    }
}

/// Adds a replica that this leader did not order, or had given up.
fn adopt(ctx: &mut LeaderContext<'_>, node: NodeId, report: &mut ReplicaReport) {
    let (id, app, lifecycle) = (report.id, report.app, report.lifecycle);
    let for_trial = report.reason.code == TRIAL;
    let origin = ReplicaOrigin { id, app, revision: report.revision, digest: report.digest, node, for_trial };
    let (ownership, role) = match ctx.view().classify(&origin) {
        // Nothing is left to decide about it.
        (OwnershipStatus::Orphan, role) if lifecycle >= Lifecycle::Stopping => (OwnershipStatus::Discarded, role),
        other => other,
    };
    let reason = std::mem::take(&mut report.reason);
    let is_inherited = id.fence != ctx.state.fence && ctx.now < ctx.state.reports_due;
    let unordered = match reason.code == ALLOWANCE {
        _ if report.parked || lifecycle >= Lifecycle::Stopping => None,
        _ if is_inherited => Some(UnorderedStart::EarlierLeader),
        is_allowed => is_allowed.then_some(UnorderedStart::Allowance),
    };
    let mut replica = Replica {
        id,
        app,
        revision: report.revision,
        digest: report.digest,
        node,
        resources: report.reserved,
        placement: PlacementRecord::Reported(Box::new(reason)),
        since: ctx.now,
        start_order: None,
        ownership,
        role,
        surplus: false,
        reachability: Reachability::Reachable,
        is_released: false,
        is_last_resort: false,
        observed: ObservedReplica::default(),
        retirement: None,
        standby: None,
    };
    replica.set_standby(standby::take_from(report));
    note_opened_ports(ctx, report);
    write_observed(&mut replica.observed, report, lifecycle, ctx.now);
    replica.observed.ready_after = replica.observed.ever_ready.then_some(Millis(0));
    let slot = ctx.state.insert(replica);
    standby::note_replacement_memory(ctx, slot);
    resume_stop_for_room(ctx, slot, report);
    ctx.state.to_plan.insert(app);
    if ownership == OwnershipStatus::Discarded {
        ctx.state.apps.entry(app).or_default().has_discarded = true;
    }
    if let Some(origin) = unordered.filter(|_| ownership == OwnershipStatus::Declared && role.gets_requests()) {
        accept_running(ctx, app, origin);
    }
    if ownership == OwnershipStatus::Orphan {
        let text = format!(
            "{id} belongs to no app or revision of this cluster; it keeps running, and `bellows orphan ls` lists it"
        );
        ctx.emit(EventKind::Orphan, EventSubject::replica(app, id, node), Reason::new("orphan", text));
    }
}

/// Continues the retirement of replicas that were parked under an earlier session. The plan decides whether they are still surplus.
pub fn resume_retirements(ctx: &mut LeaderContext<'_>, node: NodeId) {
    ctx.state.replicas_on(node).into_iter().for_each(|slot| resume_retirement(ctx, slot));
}

pub fn resume_retirement(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let replica = ctx.state.replicas.at(slot);
    let stopping = replica.observed.lifecycle >= Lifecycle::Stopping;
    let orphan = !replica.ownership.counts();
    if !replica.observed.parked || replica.retirement.is_some() || stopping || orphan {
        return;
    }
    let app = replica.app;
    let deadline = ctx.now + ctx.view().stop_times(app).1;
    let retirement = Retirement {
        cause: RetirementCause::Surplus,
        reason: Reason::new("parked_before", "it was parked before its agent connected"),
        since: ctx.now,
        deadline,
        stage: RetirementStage::Parked,
        never_ready: false,
        after_job: false,
        order: OrderSequence(0),
    };
    ctx.state.change(slot, |replica| replica.retirement = Some(Box::new(retirement)));
    ctx.plan_at(app, deadline);
}

/// Records a stop that an earlier leader or session has ordered for another replica, so that its room counts as coming.
fn resume_stop_for_room(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, report: &ReplicaReport) {
    if !report.stops_for_room {
        return;
    }
    let replica = ctx.state.replicas.at(slot);
    if replica.retirement.is_some() || !replica.is_stopping() || !replica.ownership.counts() {
        return;
    }
    let retirement = Retirement {
        cause: RetirementCause::Preempted,
        reason: Reason::new(ROOM, "another replica needs its capacity"),
        since: ctx.now,
        deadline: ctx.now + ctx.view().stop_times(replica.app).1,
        stage: RetirementStage::Stopping,
        never_ready: false,
        after_job: true,
        order: OrderSequence(0),
    };
    ctx.state.change(slot, |replica| replica.retirement = Some(Box::new(retirement)));
}

fn write_observed(observed: &mut ObservedReplica, report: &mut ReplicaReport, lifecycle: Lifecycle, now: Timestamp) {
    let same_run = observed.ready && report.attempt == observed.attempt;
    write_failures(observed, report);
    let was_ready = report.ready || report.lost_readiness;
    let ready_after = observed.ready_after.filter(|_| report.attempt == observed.attempt);
    observed.ready_after = ready_after.filter(|_| !observed.is_loading).or(was_ready.then_some(report.uptime));
    observed.version = report.version;
    observed.attempt = report.attempt;
    observed.lifecycle = lifecycle;
    observed.ready = report.ready && lifecycle < Lifecycle::Stopping;
    observed.ever_ready |= was_ready;
    observed.ready_since = match observed.ready {
        true if same_run => observed.ready_since,
        true => now,
        false => Timestamp(0),
    };
    observed.parked = report.parked;
    observed.docker = report.docker.take();
    observed.address = std::mem::take(&mut report.address);
    write_readings(observed, &report.readings(), now);
}

fn write_readings(observed: &mut ObservedReplica, readings: &ReplicaReadings, now: Timestamp) {
    if observed.is_loading && observed.ready_after.is_some() {
        observed.ready_after = Some(readings.uptime);
    }
    if observed.busy_mark || readings.busy_mark {
        observed.marked_at = now;
    }
    observed.busy_mark = readings.busy_mark;
    observed.cpu_throttled = readings.cpu_throttled;
    observed.activity = readings.activity;
    observed.requests = if let Activity::Busy { requests } = readings.activity { requests } else { 0 };
    observed.running_for = if observed.lifecycle < Lifecycle::Running { Millis(0) } else { readings.uptime };
    observed.used = readings.used;
    observed.needed_memory = readings.used.memory - readings.cache;
}

fn write_failures(observed: &mut ObservedReplica, report: &mut ReplicaReport) {
    let has_restarted = report.attempt > observed.attempt.max(1);
    let has_failed = has_restarted
        || report.last_exit.is_some()
        || !report.failing_check.is_empty()
        || report.oom_kills > 0
        || !report.warnings.is_empty();
    if !has_failed && observed.failed.is_none() {
        return;
    }
    let failures = observed.failed.get_or_insert_default();
    // An unknown exit is a process that was lost with its agent.
    if has_restarted && report.last_exit != Some(ExitStatus::Unknown) {
        // Of a replica that is new to this leader, only the latest crash is known to be recent.
        let attempts = if observed.attempt == 0 { 1 } else { report.attempt - observed.attempt };
        failures.crashes.add(attempts, observed.running_for);
    }
    failures.last_exit = report.last_exit;
    failures.unhealthy = std::mem::take(&mut report.failing_check);
    failures.oom_kills = report.oom_kills;
    failures.quota_kill = std::mem::take(&mut report.quota_kill);
    failures.warnings = std::mem::take(&mut report.warnings);
}
