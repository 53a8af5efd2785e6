//! What a new revision waits for: `depends_on`, then `before_release`, and with `strategy: recreate` the end of all earlier replicas.
//!
//! The first two are recorded in the log when they are met. Later starts of the revision do not wait, so an outage of a dependency
//! never keeps an app from replacing or adding replicas.

use bellows_types::app::mounts::VolumeMount;
use bellows_types::app::{DockerHealth, RunOptions};
use bellows_types::{ExitStatus, Timestamp};

use super::docker;
use super::runs::{may_start_runs, new_run, propose};
use crate::context::{ClusterView, LeaderContext};
use crate::model::App;
use crate::model::runs::{RunStep, RunTrigger};
use crate::placement::succession::fits_beside_volumes;
use crate::state::replica::{Reachability, ReplicaRole};

/// A waiting app is planned at each multiple of this, so that it has one timer however often it is planned.
const CHECK_EVERY_MS: u64 = 200;

pub fn advance(ctx: &mut LeaderContext<'_>, declared: &App) {
    let spec = &declared.current.spec;
    let is_left_to_run = declared.runs.before_release.is_some()
        || (spec.template.before_release.is_some() && declared.runs.has_started());
    if !declared.runs.waits || is_left_to_run || declared.runs.is_stopped {
        return;
    }
    if unmet(&ctx.view(), declared).is_some() {
        return check_again(ctx, declared);
    }
    let step = match &spec.template.before_release {
        None => RunStep::DependenciesMet(declared.current.number),
        Some(before) => {
            let run = spec.for_run(RunOptions { limits: before.limits, is_interactive: false });
            let run = run.with_program(&before.command, &before.args);
            RunStep::Start(new_run(&ctx.view(), declared, run, RunTrigger::BeforeRelease))
        }
    };
    propose(ctx, declared.id, step);
}

pub(super) fn check_again(ctx: &mut LeaderContext<'_>, declared: &App) {
    ctx.plan_at(declared.id, Timestamp((ctx.now.0 + 1).next_multiple_of(CHECK_EVERY_MS)));
}

/// Returns what the newest revision waits for before its `before_release`, to complete the sentence "it waits for".
pub fn unmet(view: &ClusterView<'_>, declared: &App) -> Option<String> {
    if !may_start_runs(view) {
        return Some("all nodes to report to the new leader".to_owned());
    }
    let spec = &declared.current.spec;
    let unmet = dependencies(view, declared).find_map(|(name, other)| {
        let problem = other.map_or(Some("was removed"), |other| dependency_problem(view, declared, other))?;
        Some(format!("{name}, which {problem}"))
    });
    // The app must not be stopped for a run that cannot start.
    let would_stop = spec.template.before_release.is_some() && declared.has_no_trial() && declared.is_on_trial();
    unmet.or_else(|| {
        (would_stop && !fits_beside_volumes(view, declared)).then(|| {
            "the node of its volumes, which cannot run it now; check `resources`, `constraints` and `bellows nodes`"
                .to_owned()
        })
    })
}

pub fn dependencies<'a>(
    view: &ClusterView<'a>,
    declared: &'a App,
) -> impl Iterator<Item = (&'a String, Option<&'a App>)> + use<'a> {
    let (model, spec) = (view.model, &declared.current.spec);
    spec.release.depends_on.iter().map(move |name| {
        (name, model.app_names.get(&(spec.tenant.clone(), name.clone())).and_then(|id| model.apps.get(id)))
    })
}

/// A service that its policy has scaled to zero counts as ready, because a call wakes it.
fn dependency_problem(view: &ClusterView<'_>, declared: &App, other: &App) -> Option<&'static str> {
    if other.current.spec.job().is_some() {
        return (!other.runs.has_succeeded()).then_some("has not completed");
    }
    let ready = view.state.apps.get(&other.id).map_or(0, |status| status.counts.current_ready);
    match view.wanted(other.id) {
        _ if other.runs.waits || view.needs_trial(other) || view.stop_reason(other).is_some() => {
            Some("does not run its newest revision yet")
        }
        _ if other.runs.is_stopped => Some("is stopped"),
        _ if other.runs.has_exited => has_exited_too_early(declared, other).then_some("has exited"),
        _ if view.is_paused(other) => Some("is stopped for a moment"),
        0 => view.bounds(other).is_none().then_some("is scaled to 0 replicas"),
        _ if is_start_enough(declared, other) && other.current.spec.template.like_docker.is_some() => {
            (!docker::has_started(view, other)).then_some("has not started")
        }
        _ if ready == 0 => Some("is not ready"),
        _ => docker::health(view, other).filter(|health| *health != DockerHealth::Healthy).map(|_| "is not healthy"),
    }
}

fn is_start_enough(declared: &App, other: &App) -> bool {
    declared.current.spec.release.only_started.contains(&other.current.spec.name)
}

/// Returns whether a dependency has exited without giving what the app waits for. Under Docker, that is its health.
pub fn has_exited_too_early(declared: &App, other: &App) -> bool {
    other.runs.exit().is_some_and(|ended| match declared.current.spec.template.like_docker {
        Some(_) => !is_start_enough(declared, other),
        None => ended.exit != ExitStatus::Code(0),
    })
}

/// Returns whether no replica of the serving revision may start now.
pub fn blocks_starts(view: &ClusterView<'_>, declared: &App) -> bool {
    let is_returning = view.state.apps.get(&declared.id).is_some_and(|status| status.release.is_returning());
    declared.is_serving_revision_waiting()
        || (is_returning && !declared.is_on_trial())
        || (declared.recreates() && may_run_other_revision(view, declared))
        || awaits_sole_writer(view, declared)
        || super::layers::awaits_files(view, declared, declared.serving())
}

/// Returns whether a replica of an earlier revision has a volume to itself that is shared now.
fn awaits_sole_writer(view: &ClusterView<'_>, declared: &App) -> bool {
    let serving = declared.serving();
    let is_needed = |own: &VolumeMount| !own.shared && serving.spec.volumes().iter().any(|new| new.name == own.name);
    let has_it = |revision| declared.revision(revision).is_some_and(|old| old.spec.volumes().iter().any(is_needed));
    declared.has_volumes()
        && !declared.stops_first()
        && view.replicas_of(declared.id).any(|(_, one)| one.ownership.counts() && has_it(one.revision))
}

fn may_run_other_revision(view: &ClusterView<'_>, declared: &App) -> bool {
    let Some(status) = view.state.apps.get(&declared.id) else { return false };
    let counts = status.counts;
    // A replica of the serving revision shows that an earlier leader has seen the end of all others.
    let may_be_unreported = view.may_miss_replicas() && counts.current == 0 && declared.serving().runs_since.0 > 1;
    let mut replicas = view.replicas_of(declared.id).map(|(_, replica)| replica);
    // A database must not start beside its predecessor, also after `scale` or `kill`.
    let awaits_writer = declared.has_volumes() && counts.current == 0 && counts.leaving() > 0;
    may_be_unreported
        || awaits_writer
        || !status.allowances.is_empty()
        || (counts.alive() + counts.held > counts.current
            && replicas.any(|one| {
                one.role != ReplicaRole::Current
                    && one.ownership.counts()
                    && one.reachability != Reachability::Lost
                    && !declared.serving().runs_like(one.revision)
            }))
}
