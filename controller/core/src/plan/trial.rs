//! Tries a new revision with one replica before it replaces the last one that worked.
//!
//! ```text
//! applied ──▶ on trial: one replica starts ──▶ ready for `min_ready` ──▶ recorded as good ──▶ the rollout starts
//!                ▲                     └──▶ it crashes ──▶ the next one starts after a back-off
//!                └── meanwhile the last good revision is replaced, drained and scaled as if nothing had been applied
//! ```
//! A trial replica gets requests only after `min_ready`, as `canary` decides. An app's first revision has no trial:
//! there is nothing to protect.

use super::eviction::evict_for_trial;
use super::layers::awaits_files;
use super::retire::{drain_deadline, retire};
use super::start::{report_unplaced, start_replicas};
use super::victims::victims;
use super::{canary, deferral};
use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::ids::{AppId, ReplicaId};
use crate::model::App;
use crate::model::command::Change;
use crate::state::placement::StartReason;
use crate::state::replica::{Reachability, Replica, ReplicaRole, ReplicaSlot, RetirementCause};
use bellows_types::AppSpec;
use bellows_types::app::Scale;
use bellows_types::reason::Reason;
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;

/// Added to the start time that a worker's checks declare. After that the good revision starts beside its trial.
const LONGEST_TRIAL_ALONE: Millis = Millis(30_000);
/// Long enough for missing good replicas to take room from idle ones of other apps.
const WAIT_FOR_MISSING: Millis = Millis(10_000);

/// Starts the trial replica, and ends it when it is not needed any more.
pub fn plan(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(declared) = ctx.model.apps.get(&app) else {
        return;
    };
    note_pause(ctx, declared);
    let wanted = ctx.view().wanted_trials(declared);
    let has_exited = super::docker::unrecorded_exit(&ctx.view(), declared).is_some();
    let awaits_files = wanted > 0 && awaits_files(&ctx.view(), declared, &declared.current);
    // A node that did not report to this leader yet may run the trial.
    let unknown_nodes = ctx.view().may_miss_replicas();
    let Some(status) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    let waiting = status.trial.backoff.delay.waiting(ctx.now);
    let running = status.counts.trial;
    let has_room = status.trial.replaces_one;
    // Missing good replicas come first, except in the room that was made for the trial.
    let good_missing = status.unplaced.as_ref().is_some_and(|unplaced| !unplaced.trial);
    if running + waiting < wanted && !good_missing && !unknown_nodes && !has_exited && !awaits_files {
        let missing = wanted - running - waiting;
        let placed = start_replicas(ctx, app, missing, StartReason::Trial);
        report_unplaced(ctx, app, missing - placed, StartReason::Trial);
        if running + placed == 0 {
            return_room(ctx, app);
        }
    }
    if running == 0 && good_missing && !awaits_files {
        let is_started = has_room && running + waiting < wanted && start_replicas(ctx, app, 1, StartReason::Trial) > 0;
        if !is_started {
            return_room(ctx, app);
        }
    }
    if running > wanted {
        end_trials(ctx, app, ReplicaRole::Trial, running - wanted);
    }
    if ctx.view().stop_reason(declared).is_some() {
        return_room(ctx, app);
    }
}

/// Tries the revision although good replicas are missing, once they have found no room for a while. An app with a backlog may want more
/// than fits for hours, and the release may be what corrects that.
pub fn plan_despite_missing(ctx: &mut LeaderContext<'_>, app: AppId) {
    let view = ctx.view();
    let (Some(declared), Some(status)) = (ctx.model.apps.get(&app), view.state.apps.get(&app)) else { return };
    let Some(missing) = status.unplaced.as_ref().filter(|unplaced| !unplaced.trial) else { return };
    let is_waiting = view.wanted_trials(declared) > 0
        && status.counts.trial == 0
        && !status.trial.backoff.delay.is_pending(view.now)
        && !awaits_files(&view, declared, &declared.current);
    let is_room_coming = view.state.bookings.replicas_of(app) > 0 || view.may_miss_replicas();
    let is_due = is_waiting && !is_room_coming && view.now >= missing.since + WAIT_FOR_MISSING;
    if is_due && start_replicas(ctx, app, 1, StartReason::Trial) == 0 {
        evict_for_trial(ctx, declared);
    }
}

fn note_pause(ctx: &mut LeaderContext<'_>, declared: &App) {
    let is_tried = declared.is_on_trial() && declared.current.spec.takes_jobs();
    let waits = is_tried && !ctx.view().needs_trial(declared);
    let start_time = declared.current.spec.template.main.health.declared_start_time();
    let until = ctx.now + LONGEST_TRIAL_ALONE + start_time + min_ready(&ctx.view(), declared);
    let Some(status) = ctx.state.apps.get_mut(&declared.id) else { return };
    if std::mem::replace(&mut status.trial.has_waited, waits) && is_tried && !waits {
        status.trial.runs_alone_until = until;
        ctx.plan_at(declared.id, until);
    }
}

/// Returns whether the good revision of a worker waits for the result of the trial.
///
/// An operator who stops the workers, applies a release and starts them again expects that the earlier program takes no more jobs. The
/// trial replica takes them meanwhile.
pub fn runs_alone(view: &ClusterView<'_>, app: AppId) -> bool {
    view.state.apps.get(&app).is_some_and(|status| {
        view.now < status.trial.runs_alone_until && status.counts.trial > 0 && status.requests.held == 0
    }) && view.model.apps.get(&app).is_some_and(App::is_on_trial)
}

pub fn end_abandoned(ctx: &mut LeaderContext<'_>, app: AppId) {
    let abandoned = ctx.state.apps.get(&app).map_or(0, |status| status.counts.abandoned);
    if abandoned > 0 {
        end_trials(ctx, app, ReplicaRole::AbandonedTrial, abandoned);
    }
}

/// Lets the good revision have its replica back when the room that it left was taken by another app.
fn return_room(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(status) = ctx.state.apps.get_mut(&app) else { return };
    if status.counts.retiring + status.counts.stopping == 0 {
        status.trial.replaces_one = false;
    }
}

fn end_trials(ctx: &mut LeaderContext<'_>, app: AppId, role: ReplicaRole, count: u32) {
    let is_tested = ctx.model.apps.get(&app).is_some_and(|declared| ctx.view().needs_trial(declared));
    for slot in victims(&ctx.view(), app, role, count as usize) {
        let replica = ctx.state.replicas.at(slot);
        let text = match drain_deadline(&ctx.view(), replica.node) {
            Some(_) => {
                format!(
                    "node {} is being drained; this test replica has not passed its test",
                    ctx.view().node_name(replica.node)
                )
            }
            None if replica.is_canary() && is_tested => "its revision needs fewer replicas now".to_owned(),
            None => "the test of its revision is over".to_owned(),
        };
        retire(ctx, slot, RetirementCause::Outdated, Reason::new("trial_over", text), None);
    }
}

/// Records the current revision as good when one of its replicas has been ready for `min_ready`, and its requests have
/// gone well.
pub fn record_good(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(declared) = ctx.model.apps.get(&app) else {
        return;
    };
    let number = declared.current.number;
    let Some(status) = ctx.state.apps.get(&app) else {
        return;
    };
    let recorded = declared.last_good.as_ref().is_some_and(|good| good.number == number);
    if recorded || status.recorded_good >= number.0 {
        return;
    }
    let is_working = has_working_replicas(ctx, declared);
    ctx.state.apps.entry(app).or_default().release.is_working = is_working;
    if is_working && canary::advance(ctx, declared) {
        ctx.state.apps.entry(app).or_default().recorded_good = number.0;
        ctx.propose(Change::RecordGood { app, revision: number });
        if declared.is_on_trial() {
            super::standby::resume_refill(ctx, app);
        }
    }
}

/// Returns whether a replica of the newest revision has been ready for `min_ready`, or has been before its canary went
/// to zero.
fn has_working_replicas(ctx: &mut LeaderContext<'_>, declared: &App) -> bool {
    let (view, app) = (ctx.view(), declared.id);
    if declared.rollout.keeps_previous() || view.stop_reason(declared).is_some() {
        return false;
    }
    let witness = find_witness(&view, declared);
    let min_ready = min_ready(&view, declared);
    let is_canary = declared.canary_step().is_some();
    let is_at_zero = view.wanted(app) == 0 && !view.may_miss_replicas();
    let status = ctx.state.apps.entry(app).or_default();
    status.trial.witness = witness.map(|witness| witness.id);
    let Some(witness) = witness else {
        return is_canary && is_at_zero && !status.trial.backoff.delay.is_pending(ctx.now);
    };

    let due = witness.ready_since + min_ready;
    // Without a report from that time, the replica may have crashed since.
    let has_passed = witness.heard >= due;
    if !has_passed {
        ctx.plan_at(app, due.max(ctx.now + REPORT_POLL));
    }
    // Without a test replica, the revision has requests from its start.
    if declared.fallback().is_some() && (has_passed || !declared.is_on_trial()) {
        canary::begin_comparison(ctx, declared, witness.ready_since);
    }
    has_passed
}

/// Records the revision on trial as good if it passed after the backup from which the state was restored. Returns whether it did.
pub fn record_passed_before_restore(ctx: &mut LeaderContext<'_>, app: AppId) -> bool {
    let Some(declared) =
        ctx.model.apps.get(&app).filter(|declared| ctx.model.incarnation > 1 && declared.is_on_trial())
    else {
        return false;
    };
    let (view, number) = (ctx.view(), declared.current.number);
    let is_evidence = |replica: &Replica| {
        // Only a revision that has passed gets other replicas than those for its trial.
        replica.role == ReplicaRole::Trial
            && replica.id.fence.incarnation != view.model.incarnation
            && (!replica.placement.is_for_trial() || has_replaced_all(&view, declared, replica))
    };
    let has_passed = view.replicas_of(app).any(|(_, replica)| is_evidence(replica));
    if has_passed {
        ctx.propose(Change::RecordGood { app, revision: number });
        // A proposal can be dropped.
        ctx.plan_at(app, ctx.now + REPORT_POLL);
    }
    has_passed
}

/// Returns whether a trial replica works, and no node runs a replica of the good revision although some are declared.
fn has_replaced_all(view: &ClusterView<'_>, declared: &App, trial: &Replica) -> bool {
    let observed = &trial.observed;
    let works = observed.ready && observed.attempt == 1 && observed.running_for >= min_ready(view, declared);
    works
        && matches!(declared.current.spec.scale, Scale::Fixed { .. })
        && declared.wanted > 0
        && view.replicas_of(declared.id).all(|(_, replica)| replica.id == trial.id)
        && view.state.nodes().all(|(_, node)| node.ever_heard)
}

fn min_ready(view: &ClusterView<'_>, declared: &App) -> Millis {
    declared.current.spec.min_ready.unwrap_or(view.limits.min_ready)
}

const REPORT_POLL: Millis = Millis(200);

/// A ready replica of the current revision.
#[derive(Clone, Copy)]
struct Witness {
    id: ReplicaId,
    ready_since: Timestamp,
    /// When its node was last heard.
    heard: Timestamp,
}

/// Returns a ready replica of the current revision. The last answer is tried first, so that this is cheap for large apps.
fn find_witness(view: &ClusterView<'_>, declared: &App) -> Option<Witness> {
    let status = view.state.apps.get(&declared.id)?;
    let role = if declared.is_on_trial() { ReplicaRole::Trial } else { ReplicaRole::Current };
    let candidates =
        if declared.is_on_trial() { status.counts.trial } else { status.counts.current_ready + status.counts.standby };
    if candidates == 0 {
        return None;
    }
    let ready = |replica: &Replica| {
        let ready_since = replica.observed.ready_since;
        let is_ready = replica.role == role
            && replica.retirement.is_none()
            && replica.reachability == Reachability::Reachable
            && ready_since > Timestamp(0);
        let heard = view.state.node(replica.node).filter(|_| is_ready)?.heard;
        Some(Witness { id: replica.id, ready_since, heard })
    };
    let last = status.trial.witness.and_then(|id| view.state.replicas.get(id)).and_then(ready);
    last.or_else(|| view.replicas_of(declared.id).find_map(|(_, replica)| ready(replica)))
}

/// Keeps a revision that serves without a test when another one is applied before `min_ready` has passed. Must be
/// proposed before that change.
pub fn before_change(ctx: &mut LeaderContext<'_>, change: &Change) {
    change.specs().into_iter().for_each(|spec| before_apply(ctx, spec));
}

fn before_apply(ctx: &mut LeaderContext<'_>, spec: &AppSpec) {
    let id = ctx.model.app_names.get(&(spec.tenant.clone(), spec.name.clone()));
    let Some(declared) = id.and_then(|id| ctx.model.apps.get(id)) else { return };
    deferral::before_apply(ctx, declared, spec);

    // The revision before this one must not start on data that this one has opened.
    let is_unrecorded = declared.last_good.is_none() || (declared.fallback().is_some() && !declared.is_on_trial());
    if !is_unrecorded || declared.current.spec.runs_same(spec) {
        return;
    }
    let working = ctx.view().replicas_of(declared.id).find(|(_, replica)| has_worked(replica)).map(|(slot, _)| slot);
    if let Some(slot) = working {
        accept_revision(ctx, declared, slot);
    }
}

fn has_worked(replica: &Replica) -> bool {
    replica.observed.ready && replica.observed.attempt == 1 && replica.role == ReplicaRole::Current
}

/// Records the first revision as good before `min_ready` has passed, if this replica has worked until its retirement or the next release.
pub fn accept_first_revision(ctx: &mut LeaderContext<'_>, app: AppId, slot: ReplicaSlot) {
    if let Some(declared) = ctx.model.apps.get(&app).filter(|declared| declared.last_good.is_none()) {
        accept_revision(ctx, declared, slot);
    }
}

fn accept_revision(ctx: &mut LeaderContext<'_>, declared: &App, slot: ReplicaSlot) {
    let app = declared.id;
    let worked = has_worked(ctx.state.replicas.at(slot));
    let number = declared.current.number;
    let Some(status) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    if worked && !status.has_crashed() && status.recorded_good < number.0 {
        status.recorded_good = number.0;
        ctx.propose(Change::RecordGood { app, revision: number });
    }
}

/// Notes that a trial replica crashed or could not be started. The last good revision gets the room back that was freed for it.
pub fn failed(ctx: &mut LeaderContext<'_>, app: AppId, why: Reason) {
    let Some(declared) = ctx.model.apps.get(&app) else {
        return;
    };
    let (number, good) = (declared.current.number, declared.serving().number);
    let Some(status) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    status.trial.replaces_one = false;
    status.trial.runs_alone_until = Timestamp(0);
    let is_news = status.trial.failure.as_ref() != Some(&why);
    let text = format!("the test of revision {number} failed: {why}; revision {good} keeps running");
    status.trial.failure = Some(why);
    if is_news {
        ctx.emit(EventKind::Rollout, EventSubject::app(app), Reason::new("trial_failed", text));
    }
}
