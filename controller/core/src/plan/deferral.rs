//! Returns to the previous revision of an app without a test replica, if the newest one has never run and cannot start.
//!
//! Old code must not start on data that new code has opened. The log therefore has the return before the previous
//! revision starts, and the newest revision does not start from the proposal on. A leader that does not know every
//! start of the newest revision never returns.

use bellows_types::capacity::LATE_AFTER;
use bellows_types::{AppSpec, ExitStatus, RevisionNumber};

use super::canary::{propose, stop};
use super::conditions::check_again;
use crate::context::{ClusterView, LeaderContext};
use crate::model::command::Change;
use crate::model::rollout::RolloutPhase;
use crate::model::runs::{RunChange, RunStep};
use crate::model::{App, Revision};
use crate::placement::succession::fits_beside_volumes;
use crate::state::app::AppStatus;

pub fn plan(ctx: &mut LeaderContext<'_>, declared: &App) {
    let Some(good) = declared.fallback().filter(|_| may_return(&ctx.view(), declared)) else { return };
    note_proof(ctx, declared, good);
    let view = ctx.view();
    let Some(status) = view.state.apps.get(&declared.id).filter(|status| status.release.has_never_run()) else {
        return;
    };
    let counts = status.counts;

    if declared.rollout == RolloutPhase::Deferred {
        // Beside a serving replica, the newest revision claims its capacity without stopping that replica.
        if counts.current_ready > 0 || !declared.stops_first() || fits_beside_volumes(&view, declared) {
            return propose(ctx, declared, RolloutPhase::Testing);
        }
        return check_again(ctx, declared);
    }
    if counts.staying() + counts.held + counts.lost > 0 {
        return;
    }
    if let Some(why) = failed_start(&view, declared, good, status) {
        stop(ctx, declared, format!("revision {} cannot start: {why}", declared.current.number));
    } else if declared.stops_first() && !fits_beside_volumes(&view, declared) {
        propose(ctx, declared, RolloutPhase::Deferred);
    }
}

/// Returns the record that code of `revision` has opened the data, if the last good revision could start without it.
pub(super) fn data_opened(declared: &App, revision: RevisionNumber) -> Option<RunStep> {
    let is_needed = declared.has_no_trial()
        && declared.fallback().is_some_and(|good| good.number < revision)
        && !declared.is_fallback_outdated();
    is_needed.then_some(RunStep::DataOpened(revision))
}

/// Keeps the last good revision from serving during the test of `next`, if the newest one has replaced it already.
pub(super) fn before_apply(ctx: &mut LeaderContext<'_>, declared: &App, next: &AppSpec) {
    let has_never_run = ctx.state.apps.get(&declared.id).is_some_and(|status| status.release.has_never_run());
    if declared.is_on_trial() || has_never_run || next.release.recreates || next.template.main.mounts.has_one_writer() {
        return;
    }
    if let Some(step) = data_opened(declared, declared.current.number) {
        ctx.propose(Change::Run(Box::new(RunChange { subject: declared.id, step })));
    }
}

fn may_return(view: &ClusterView<'_>, declared: &App) -> bool {
    declared.has_no_trial()
        && !declared.runs.waits
        && !declared.is_fallback_outdated()
        && view.stop_reason(declared).is_none()
        && !view.may_miss_replicas()
        && !view.is_paused(declared)
}

/// Tells a new leader that the newest revision has not run: the log says so, or the only writer still runs the previous
/// revision.
fn note_proof(ctx: &mut LeaderContext<'_>, declared: &App, good: &Revision) {
    let Some(status) = ctx.state.apps.get(&declared.id).filter(|status| status.release.starts.is_none()) else {
        return;
    };
    let is_old_writer_alive = good.spec.template.main.mounts.has_one_writer()
        && status.counts.current == 0
        && ctx
            .view()
            .replicas_of(declared.id)
            .any(|(_, one)| one.counts().outdated > 0 && good.runs_like(one.revision));
    if is_old_writer_alive || declared.rollout == RolloutPhase::Deferred {
        ctx.state.apps.entry(declared.id).or_default().release.starts = Some(0);
    }
}

/// Returns why the newest revision has no replica, if waiting does not help.
fn failed_start(view: &ClusterView<'_>, declared: &App, good: &Revision, status: &AppStatus) -> Option<String> {
    let last = status.terminated.back().filter(|last| declared.current.runs_like(last.revision));
    if let Some(last) = last.filter(|last| last.exit == ExitStatus::NotStarted && status.has_crashed()) {
        return Some(last.why.text.clone());
    }
    // Without a volume, no node can be asked in advance whether the revision fits.
    let (old, new) = (&good.spec, &declared.current.spec);
    let loses_architecture =
        old.template.main.image_manifests.architectures().any(|architecture| !new.runs_on(architecture));
    let asks_more = !new.resources().fits(&old.resources()) || new.constraints != old.constraints || loses_architecture;
    let is_capacity_coming =
        status.counts.alive() > 0 || view.state.bookings.has_app(declared.id) || !view.state.pools.pools.is_empty();
    let unplaced = status.unplaced.as_ref().filter(|unplaced| view.now >= unplaced.since + LATE_AFTER)?;
    (!declared.stops_first() && asks_more && !is_capacity_coming).then(|| unplaced.text.clone())
}
