//! Runs in the Raft log.

use std::str::FromStr;

use bellows_core::model::runs::{AppRuns, OwnLayer, RunChange, RunPlacement, RunRecord, RunResult, RunStart, RunStep};
use bellows_proto::log as wire;
use bellows_types::wire::{InvalidField, convert_each, convert_required, required};
use bellows_types::{AppId, NodeId, RevisionNumber, Timestamp};
use wire::run_change::Step;

use super::Result;
use super::declarations::{declaration_from_log, declaration_to_log};
use super::log::{terminated_from_log, terminated_to_log};

pub(super) fn run_change_to_log(RunChange { subject, step }: &RunChange) -> wire::RunChange {
    let step = match step {
        RunStep::Start(start) => Step::Start(wire::RunStart {
            declaration: Some(declaration_to_log(&start.declaration)),
            revision: start.revision.0,
            trigger: <&str>::from(start.trigger).to_owned(),
            fence: Some(start.fence.into()),
            scheduled_unix_ms: start.scheduled.map(|time| time.0),
        }),
        RunStep::Placed(placed) => Step::Placed(placement_to_log(*placed)),
        RunStep::AttemptEnded(ended) => Step::AttemptEnded(terminated_to_log(ended)),
        RunStep::Stop(result) => Step::Stop(result_to_log(result)),
        RunStep::Stopped => Step::Stopped(true),
        RunStep::Skip { scheduled, cause } => {
            Step::Skip(wire::SkippedRun { scheduled_unix_ms: scheduled.0, cause: cause.clone() })
        }
        RunStep::DependenciesMet(revision) => Step::DependenciesMet(revision.0),
        RunStep::DataOpened(revision) => Step::DataOpened(revision.0),
        RunStep::ServiceExited(ended) => Step::ServiceExited(terminated_to_log(ended)),
        RunStep::SetStopped(is_stopped) => Step::SetStopped(*is_stopped),
        RunStep::UsesLayer(own) => Step::UsesLayer(own_layer_to_log(own)),
    };
    wire::RunChange { subject: subject.0, step: Some(step) }
}

pub(super) fn run_change_from_log(change: wire::RunChange) -> Result<Box<RunChange>> {
    let step = match required("step", change.step)? {
        Step::Start(start) => RunStep::Start(RunStart {
            declaration: declaration_from_log(required("declaration", start.declaration)?)?,
            revision: RevisionNumber(start.revision),
            trigger: by_name("trigger", &start.trigger)?,
            fence: convert_required("fence", start.fence)?,
            scheduled: start.scheduled_unix_ms.map(Timestamp),
        }),
        Step::Placed(placed) => RunStep::Placed(placement_from_log(placed)?),
        Step::AttemptEnded(ended) => RunStep::AttemptEnded(terminated_from_log(ended)?),
        Step::Stop(result) => RunStep::Stop(result_from_log(result)?),
        Step::Stopped(_) => RunStep::Stopped,
        Step::Skip(skipped) => RunStep::Skip { scheduled: Timestamp(skipped.scheduled_unix_ms), cause: skipped.cause },
        Step::DependenciesMet(revision) => RunStep::DependenciesMet(RevisionNumber(revision)),
        Step::DataOpened(revision) => RunStep::DataOpened(RevisionNumber(revision)),
        Step::ServiceExited(ended) => RunStep::ServiceExited(terminated_from_log(ended)?),
        Step::SetStopped(is_stopped) => RunStep::SetStopped(is_stopped),
        Step::UsesLayer(own) => RunStep::UsesLayer(own_layer_from_log(own)?),
    };
    Ok(Box::new(RunChange { subject: AppId(change.subject), step }))
}

pub(super) fn runs_to_log(runs: &AppRuns) -> Option<wire::AppRuns> {
    (*runs != AppRuns::default()).then(|| wire::AppRuns {
        active: runs.active.iter().map(|id| id.0).collect(),
        ended: runs.ended.iter().map(run_to_log).collect(),
        before_release: runs.before_release.map(|id| id.0),
        count_since: runs.count_since.0,
        started_for: runs.started_for.0,
        succeeded_for: runs.succeeded_for.0,
        scheduled_until_unix_ms: runs.scheduled_until.0,
        waits: runs.waits,
        data_opened_by: runs.data_opened_by.map(|revision| revision.0),
        stopped: runs.is_stopped,
        last_exit: runs.last_exit.as_deref().map(terminated_to_log),
        exited: runs.has_exited,
        own_layer: runs.own_layer.as_deref().map(own_layer_to_log),
        skipped_since_unix_ms: runs.skipped.as_ref().map(|(since, _)| since.0),
        skip_cause: runs.skipped.as_ref().map(|(_, cause)| cause.clone()).unwrap_or_default(),
        succeeded_unix_ms: runs.succeeded_at.map(|at| at.0),
    })
}

pub(super) fn runs_from_log(runs: wire::AppRuns) -> Result<AppRuns> {
    Ok(AppRuns {
        active: runs.active.into_iter().map(AppId).collect(),
        ended: convert_each("ended", runs.ended, run_from_log)?,
        before_release: runs.before_release.map(AppId),
        count_since: RevisionNumber(runs.count_since),
        started_for: RevisionNumber(runs.started_for),
        succeeded_for: RevisionNumber(runs.succeeded_for),
        skipped: runs.skipped_since_unix_ms.map(|since| (Timestamp(since), runs.skip_cause)),
        succeeded_at: runs.succeeded_unix_ms.map(Timestamp),
        scheduled_until: Timestamp(runs.scheduled_until_unix_ms),
        waits: runs.waits,
        data_opened_by: runs.data_opened_by.map(RevisionNumber),
        is_stopped: runs.stopped,
        last_exit: runs.last_exit.map(terminated_from_log).transpose()?.map(Box::new),
        has_exited: runs.exited,
        own_layer: runs.own_layer.map(own_layer_from_log).transpose()?.map(Box::new),
    })
}

fn own_layer_to_log(own: &OwnLayer) -> wire::OwnLayer {
    wire::OwnLayer { file: Some(own.file.into()), node: own.node.0, written: (&own.content).into() }
}

fn own_layer_from_log(own: wire::OwnLayer) -> Result<OwnLayer> {
    Ok(OwnLayer { file: convert_required("file", own.file)?, node: NodeId(own.node), content: own.written.into() })
}

pub(super) fn run_to_log(run: &RunRecord) -> wire::Run {
    wire::Run {
        id: run.id.0,
        app: run.app.0,
        revision: run.revision.0,
        trigger: <&str>::from(run.trigger).to_owned(),
        fence: Some(run.fence.into()),
        by: run.by.clone(),
        created_unix_ms: run.created_at.0,
        started_unix_ms: run.started_at.map(|time| time.0),
        changed_unix_ms: run.changed_at.0,
        placed: run.placed.map(placement_to_log),
        attempts: run.attempts,
        last_attempt: run.last_attempt.as_ref().map(terminated_to_log),
        result: run.result.as_ref().map(result_to_log),
    }
}

pub(super) fn run_from_log(run: wire::Run) -> Result<RunRecord> {
    Ok(RunRecord {
        id: AppId(run.id),
        app: AppId(run.app),
        revision: RevisionNumber(run.revision),
        trigger: by_name("trigger", &run.trigger)?,
        fence: convert_required("fence", run.fence)?,
        by: run.by,
        created_at: Timestamp(run.created_unix_ms),
        started_at: run.started_unix_ms.map(Timestamp),
        changed_at: Timestamp(run.changed_unix_ms),
        placed: run.placed.map(placement_from_log).transpose()?,
        attempts: run.attempts,
        last_attempt: run.last_attempt.map(terminated_from_log).transpose()?,
        result: run.result.map(result_from_log).transpose()?,
    })
}

fn placement_to_log(placed: RunPlacement) -> wire::RunPlacement {
    wire::RunPlacement { replica: Some(placed.replica.into()), node: placed.node.0 }
}

fn placement_from_log(placed: wire::RunPlacement) -> Result<RunPlacement> {
    Ok(RunPlacement { replica: convert_required("replica", placed.replica)?, node: NodeId(placed.node) })
}

fn result_to_log(result: &RunResult) -> wire::RunResult {
    wire::RunResult { outcome: <&str>::from(result.outcome).to_owned(), cause: result.cause.clone() }
}

fn result_from_log(result: wire::RunResult) -> Result<RunResult> {
    Ok(RunResult { outcome: by_name("outcome", &result.outcome)?, cause: result.cause })
}

fn by_name<T: FromStr>(field: &str, name: &str) -> Result<T> {
    name.parse()
        .map_err(|_| InvalidField::new(field, format!("{name:?} is not known to this version; start a newer one")))
}
