//! Gives a run its replicas, one attempt at a time, and records what becomes of them.
//!
//! The next attempt starts only when the end of the last one is in the log. An agent keeps a result until then, so a change of leader
//! loses none.

use bellows_types::{AppId, AppSpec, ExitStatus, Millis, NodeId, Reason, RevisionNumber, Timestamp};

use super::conditions::check_again;
use super::retire::{self, is_retirable};
use super::{REPEAT_AFTER, deferral, drains, start};
use crate::autoscale::quota;
use crate::context::{ClusterView, LeaderContext};
use crate::limits::Limits;
use crate::model::command::{AppDeclaration, Change};
use crate::model::runs::{RunChange, RunOutcome, RunPlacement, RunRecord, RunResult, RunStart, RunStep, RunTrigger};
use crate::model::{App, TerminatedReplica};
use crate::state::placement::StartReason;
use crate::state::replica::{OwnershipStatus, Reachability, Replica, RetirementCause};

/// An attempt on a silent node counts as failed after this. The upgrade of an agent takes less, and the process outlives that.
const GIVE_UP_AFTER: Millis = Millis(120_000);
const FIRST_RETRY_AFTER: Millis = Millis(2_000);
const LONGEST_RETRY_DELAY: Millis = Millis(300_000);
/// Codes of replicas whose start order an agent has rejected or never got.
const NEVER_ACCEPTED: [&str; 3] = ["no_room", "not_in_inventory", "vanished"];

/// What a run needs next.
pub enum RunNeed {
    Record(RunStep),
    /// The end of its replica.
    End,
    /// Its node is silent. The attempt is given up at this time.
    Node(RunPlacement, Timestamp),
    Retry(Timestamp),
    /// The text completes the sentence "it waits for".
    Other(String),
    Replica,
}

pub fn plan(ctx: &mut LeaderContext<'_>, declared: &App, run: &RunRecord) {
    drains::enforce_deadlines(ctx, run.id);
    retire::advance_all(ctx, run.id);
    stop_unwanted(ctx, declared, run);
    if let Some(deadline) = deadline(declared, run).filter(|deadline| *deadline > ctx.now) {
        ctx.plan_at(run.id, deadline);
    }
    let mut unplaced = 0;
    let need = next_need(&ctx.view(), declared, run);
    let is_blocked = matches!(need, RunNeed::Other(_));
    match need {
        RunNeed::Record(step) => propose(ctx, run.id, step),
        RunNeed::End => {}
        RunNeed::Retry(at) => ctx.plan_at(run.id, at),
        RunNeed::Node(..) | RunNeed::Other(_) => check_again(ctx, declared),
        RunNeed::Replica => unplaced = 1 - start::start_replicas(ctx, run.id, 1, StartReason::Growth),
    }
    quota::record_run(ctx, declared, run, is_blocked);
    start::report_unplaced(ctx, run.id, unplaced, StartReason::Growth);
}

/// A result comes before the deadline, because the process may have ended in time while there was no leader.
pub fn next_need(view: &ClusterView<'_>, declared: &App, run: &RunRecord) -> RunNeed {
    let terminated = view.state.apps.get(&run.id).into_iter().flat_map(|status| &status.terminated);
    let was_tried = |one: &&TerminatedReplica| run.placed.is_some() || !NEVER_ACCEPTED.contains(&&*one.why.code);
    if let Some(ended) = terminated.filter(|one| run.awaits(one.id)).find(was_tried) {
        return record_end(view, run, ended.clone());
    }
    if run.result.is_none() && deadline(declared, run).is_some_and(|deadline| view.now >= deadline) {
        let length = declared.run_limits().deadline.unwrap_or_default();
        return fail(format!("it has not completed within its `deadline` of {length}"));
    }
    match (run.placed, attempt_of(view, run)) {
        (Some(placed), replica) => follow_attempt(view, run, placed, replica),
        // The agent can still reject the order.
        (None, Some(one)) if one.start_order.is_some() && one.reachability == Reachability::Reachable => {
            RunNeed::Other(format!("{} to start it", view.node_name(one.node)))
        }
        (None, Some(one)) => RunNeed::Record(RunStep::Placed(RunPlacement { replica: one.id, node: one.node })),
        (None, None) => before_attempt(view, declared, run),
    }
}

/// The end of a migration lets the app start again, so the log must first have that the migration has opened the data.
fn record_end(view: &ClusterView<'_>, run: &RunRecord, ended: TerminatedReplica) -> RunNeed {
    let migrated = view.model.app_waiting_for_run(run.id).filter(|_| ended.exit != ExitStatus::NotStarted);
    let opened = migrated.and_then(|owner| deferral::data_opened(owner, run.revision));
    RunNeed::Record(opened.unwrap_or(RunStep::AttemptEnded(ended)))
}

fn deadline(declared: &App, run: &RunRecord) -> Option<Timestamp> {
    Some(run.started_at? + declared.run_limits().deadline?)
}

fn fail(cause: String) -> RunNeed {
    RunNeed::Record(RunStep::Stop(RunResult::new(RunOutcome::Failed, cause)))
}

/// Returns the replica of the attempt that has not ended.
pub fn attempt_of<'a>(view: &ClusterView<'a>, run: &RunRecord) -> Option<&'a Replica> {
    view.replicas_of(run.id).map(|(_, replica)| replica).filter(|replica| run.awaits(replica.id)).last()
}

fn follow_attempt(view: &ClusterView<'_>, run: &RunRecord, placed: RunPlacement, replica: Option<&Replica>) -> RunNeed {
    let RunPlacement { replica: id, node } = placed;
    let problem = match view.state.node(node) {
        None => "was removed".to_owned(),
        Some(_) if view.is_connected(node) && replica.is_some() => return RunNeed::End,
        Some(_) if view.is_connected(node) => "does not know its replica any more".to_owned(),
        Some(status) => {
            let mut give_up_at = status.heard.max(view.state.since) + GIVE_UP_AFTER;
            if let Some(Reachability::PresumedRunning(until)) = replica.map(|replica| replica.reachability) {
                give_up_at = give_up_at.max(until);
            }
            if view.now < give_up_at {
                return RunNeed::Node(placed, give_up_at);
            }
            format!("has been silent for {GIVE_UP_AFTER}")
        }
    };
    let why = Reason::new("node_lost", format!("node {} {problem}, so the result is unknown", view.node_name(node)));
    let lost = TerminatedReplica {
        id,
        app: run.id,
        node,
        revision: run.revision,
        exit: ExitStatus::Unknown,
        why,
        placed: Reason::default(),
        at: view.now,
    };
    record_end(view, run, lost)
}

fn before_attempt(view: &ClusterView<'_>, declared: &App, run: &RunRecord) -> RunNeed {
    if run.fence != view.state.fence
        && let Some(node) = unreported_node(view)
    {
        return RunNeed::Other(format!("node {}, on which the last leader may have started it", view.node_name(node)));
    }
    if run.result.is_some() {
        return RunNeed::Record(RunStep::Stopped);
    }
    if run.fence.incarnation != view.model.incarnation {
        return fail("the cluster was restored from a backup, so the result is unknown".to_owned());
    }
    if let Some(revision) = replacing_revision(view, declared, run) {
        return RunNeed::Record(RunStep::Stop(RunResult::new(
            RunOutcome::Cancelled,
            format!("revision {revision} replaces it"),
        )));
    }
    if run.attempts > 0 {
        // The clock of an earlier leader may have been ahead.
        let failed_at = if run.changed_at > view.now { view.state.since } else { run.changed_at };
        let retry_at = failed_at + Limits::doubled(FIRST_RETRY_AFTER, LONGEST_RETRY_DELAY, run.attempts);
        if view.now < retry_at {
            return RunNeed::Retry(retry_at);
        }
    }
    obstacle(view, declared, run).map_or(RunNeed::Replica, RunNeed::Other)
}

fn unreported_node(view: &ClusterView<'_>) -> Option<NodeId> {
    let mut nodes = view.state.nodes().take_while(|_| view.now < view.state.since + GIVE_UP_AFTER);
    nodes.find(|(_, status)| !status.ever_heard).map(|(node, _)| node)
}

/// A run that waits must not hold up the revision that may be its correction.
fn replacing_revision(view: &ClusterView<'_>, declared: &App, run: &RunRecord) -> Option<RevisionNumber> {
    let owner = view.model.apps.get(&run.app)?;
    let is_outdated = run.revision < owner.runs.count_since;
    let has_no_node = view.state.apps.get(&run.id).is_some_and(|status| status.unplaced.is_some());
    let is_replaced = match run.trigger {
        RunTrigger::Command => false,
        _ if has_no_node && (is_outdated || owner.current.spec.constraints != declared.current.spec.constraints) => {
            true
        }
        RunTrigger::Applied => is_outdated,
        RunTrigger::BeforeRelease => is_outdated || !owner.runs.waits,
        RunTrigger::Schedule | RunTrigger::Manual => false,
    };
    is_replaced.then_some(owner.current.number)
}

fn obstacle(view: &ClusterView<'_>, declared: &App, run: &RunRecord) -> Option<String> {
    let has_replicas =
        |app| view.state.apps.get(&app).is_some_and(|status| status.counts.alive() + status.counts.held > 0);
    let owner = view.model.apps.get(&run.app)?;
    if view.is_paused(declared) {
        return Some("its volume, which is being moved or restored".to_owned());
    }
    if let Some(limit) = quota::limit_of_run(view, declared) {
        return Some(format!("quota (the run does not fit into {})", limit.describe()));
    }
    let must_be_alone = run.trigger == RunTrigger::BeforeRelease && owner.is_stopped_for_run();
    if has_replicas(run.id) || (must_be_alone && (has_replicas(run.app) || view.may_miss_replicas())) {
        return Some("earlier replicas to stop".to_owned());
    }
    if let Some(replica) = unrecorded_run(view, declared).filter(|_| run.is_declared() && !owner.allows_overlap()) {
        return Some(format!("replica {}, a run from before the restore; `bellows orphan ls` lists it", replica.id));
    }
    let first = view.model.active_runs(owner).find(|other| other.is_declared())?;
    (run.is_declared() && first.id < run.id && !owner.allows_overlap()).then(|| format!("run {} to finish", first.id.0))
}

/// Returns a run of the same app that began after the restored backup was made.
fn unrecorded_run<'a>(view: &ClusterView<'a>, declared: &App) -> Option<&'a Replica> {
    let own = &declared.current.spec;
    let is_same_app =
        |spec: &AppSpec| spec.run_options().is_some() && (&spec.tenant, &spec.name) == (&own.tenant, &own.name);
    if view.model.incarnation == 1 || !view.state.reported_specs.values().any(is_same_app) {
        return None;
    }
    let mut orphans = view
        .state
        .replicas
        .iter()
        .filter(|one| one.ownership == OwnershipStatus::Orphan && one.reachability != Reachability::Lost);
    orphans.find(|one| view.spec_of(&one.origin()).is_some_and(is_same_app))
}

fn stop_unwanted(ctx: &mut LeaderContext<'_>, declared: &App, run: &RunRecord) {
    let view = ctx.view();
    let attempt = attempt_of(&view, run).map(|replica| replica.id);
    let cause = |replica: &Replica| match &run.result {
        Some(result) => Some(result.cause.as_str()),
        None if attempt != Some(replica.id) => Some("its attempt was given up while its node was silent"),
        None => view.pause_cause(declared),
    };
    let running = view.replicas_of(run.id).filter(|(_, replica)| is_retirable(replica));
    let unwanted: Vec<_> = running.filter_map(|(slot, replica)| Some((slot, cause(replica)?))).collect();
    for (slot, cause) in unwanted {
        retire::retire(ctx, slot, RetirementCause::AppRemoved, Reason::new("run_stopped", cause), Some(ctx.now));
    }
}

/// After a restore, nodes may show that a release which the backup has as waiting was completed long ago.
pub fn may_start_runs(view: &ClusterView<'_>) -> bool {
    !view.waits_for_id_skip() && (view.model.incarnation == 1 || !view.may_miss_replicas())
}

pub fn new_run(view: &ClusterView<'_>, app: &App, spec: AppSpec, trigger: RunTrigger) -> RunStart {
    let declaration = AppDeclaration { digest: (view.rules.spec_digest)(&spec), spec: Box::new(spec), expected: None };
    RunStart { declaration, revision: app.current.number, trigger, fence: view.state.fence, scheduled: None }
}

/// Proposes one step at a time for each subject. Its commit allows the next one.
pub(super) fn propose(ctx: &mut LeaderContext<'_>, subject: AppId, step: RunStep) {
    let status = ctx.state.apps.entry(subject).or_default();
    if status.run_step_proposed_at.is_none_or(|at| ctx.now >= at + REPEAT_AFTER) {
        status.run_step_proposed_at = Some(ctx.now);
        ctx.propose(Change::Run(Box::new(RunChange { subject, step })));
        ctx.plan_at(subject, ctx.now + REPEAT_AFTER);
    }
}
