//! Admits the runs that operators start and stop.

use bellows_types::app::mounts::{FileMount, Mounts, VolumeMount};
use bellows_types::app::{RunOptions, Scale};
use bellows_types::{AppId, AppSpec, ExitStatus};

use super::apps::check_permitted;
use super::image_volumes::is_added;
use super::{AdmissionContext, AdmittedAction, AdmittedRequest};
use crate::model::checks::check_fields;
use crate::model::command::{Change, Outcome, Refusal};
use crate::model::runs::{RunChange, RunOutcome, RunResult, RunStep, RunTrigger};
use crate::model::{App, Model, Revision};
use crate::plan::runs::new_run;
use crate::request::RunRequest;

/// Uses the newest revision and waits for no dependency, so that an operator can repair what a release is waiting for.
pub(super) fn start(ctx: &AdmissionContext<'_>, request: &RunRequest) -> Result<AdmittedRequest, Refusal> {
    let view = &ctx.view;
    let app = view.model.find_app(&request.tenant, &request.name)?;
    if !has_program(request) && app.current.spec.job().is_none() {
        let name = &request.name;
        return Err(Refusal::BadSpec(format!(
            "app {name} is no job, so a run needs a command: `bellows run {name} -- COMMAND`"
        )));
    }
    let mut spec = spec_of_run(&app.current.spec, request);
    let notices = leave_out_used_volumes(app, &mut spec, has_program(request) && view.model.group.stores_new_data());
    check_permitted(ctx, &spec)?;
    check_fields(&spec)?;
    let start = new_run(view, app, spec, if has_program(request) { RunTrigger::Command } else { RunTrigger::Manual });
    view.model.check_run_start(app.id, &start)?;
    let change = Change::Run(Box::new(RunChange { subject: app.id, step: RunStep::Start(start) }));
    Ok(AdmittedRequest { notices, ..change.into() })
}

/// Returns whether this request has started that run. Of a run whose revision is no longer kept, only the app is compared.
pub(super) fn is_repeated(model: &Model, request: &RunRequest, first: &RunChange) -> bool {
    let (Ok(app), RunStep::Start(start)) = (model.find_app(&request.tenant, &request.name), &first.step) else {
        return false;
    };
    let is_same = |revision: &Revision| {
        let (again, first) = (spec_of_run(&revision.spec, request), &start.declaration.spec);
        // Which volumes are left out depends on the number of replicas at the time.
        again.with_mounts_of(first) == **first
    };
    app.id == first.subject && app.revision(start.revision).is_none_or(is_same)
}

fn has_program(request: &RunRequest) -> bool {
    request.is_interactive || !request.command.is_empty() || !request.args.is_empty()
}

fn spec_of_run(app: &AppSpec, request: &RunRequest) -> AppSpec {
    let mut limits = app.job().filter(|_| !has_program(request)).map(|job| job.limits).unwrap_or_default();
    limits.deadline = request.deadline.or(limits.deadline);
    let mut spec = app.for_run(RunOptions { limits, is_interactive: request.is_interactive });
    if has_program(request) {
        spec = spec.with_program(&request.command, &request.args);
    }
    apply_options(&mut spec, request);
    spec
}

fn apply_options(spec: &mut AppSpec, request: &RunRequest) {
    spec.template.main.mounts.secrets.retain(|secret| !request.env.contains_key(&secret.env));
    spec.template.main.env.extend(request.env.clone());
    if let Some(user) = &request.user {
        spec.template.main.options.user.clone_from(user);
    }
    if let Some(folder) = &request.working_dir {
        spec.template.main.options.working_dir.clone_from(folder);
    }
}

/// A volume for one writer belongs to the app's replica, unless the app is scaled to zero. Returns a notice for each one left out.
///
/// A run with a program of its own starts no second server. It shares the volumes that follow a folder, and those
/// that a project declares, as `docker compose run` does. Any other declared volume becomes an empty, read-only folder,
/// so that writes fail instead of vanishing.
fn leave_out_used_volumes(app: &App, spec: &mut AppSpec, may_share: bool) -> Vec<String> {
    let own = &app.current.spec;
    let is_wanted = app.wanted > 0 || matches!(own.scale, Scale::Auto(_));
    if !is_wanted || app.runs.stays_stopped() {
        return Vec::new();
    }
    let Mounts { volumes, files, .. } = &mut spec.template.main.mounts;
    for volume in volumes.iter_mut().filter(|volume| may_share && !is_added(own, volume)) {
        volume.shared |= own.template.project.is_some() || own.template.main.mounts.has_source(volume);
    }

    let mut notices = Vec::new();
    for volume in volumes.extract_if(.., |volume| !volume.shared) {
        let VolumeMount { name, path, .. } = &volume;
        spec.volume_sizes.remove(name);
        if !is_added(own, &volume) && files.iter().all(|file| file.path != *path) {
            files.push(FileMount {
                path: path.clone(),
                entries: Some(Vec::new()),
                mode: 0o555,
                ..FileMount::default()
            });
        }
        notices.push(format!(
            "volume {name} has one writer and is not mounted, so {path} does not have its data and keeps no writes; use `bellows exec` for that"
        ));
    }
    notices
}

/// Stopping a run that has ended changes nothing.
pub(super) fn stop(
    ctx: &AdmissionContext<'_>,
    tenant: &str,
    id: AppId,
    exit_code: Option<i32>,
) -> Result<AdmittedRequest, Refusal> {
    let model = ctx.view.model;
    let spec = model.apps.get(&id).map(|run| &run.current.spec).filter(|spec| spec.tenant == tenant);
    let Some(options) = spec.and_then(|spec| spec.run_options()) else {
        return match model.apps_of(tenant).flat_map(|app| &app.runs.ended).any(|run| run.id == id) {
            true => Ok(AdmittedAction::Answer(Outcome::Done).into()),
            false => Err(Refusal::unknown_run(id)),
        };
    };
    let result = match exit_code {
        None => RunResult::new(RunOutcome::Cancelled, format!("{} has stopped it", ctx.requester.name())),
        Some(_) if !options.is_interactive => {
            return Err(Refusal::BadSpec("exit_code: is only for interactive runs; leave it out".to_owned()));
        }
        Some(0) => RunResult::new(RunOutcome::Succeeded, ExitStatus::Code(0).to_string()),
        Some(code) => RunResult::new(RunOutcome::Failed, ExitStatus::Code(code).to_string()),
    };
    Ok(Change::Run(Box::new(RunChange { subject: id, step: RunStep::Stop(result) })).into())
}

/// Stops an app with its runs, or starts it again.
pub(super) fn set_stopped(
    ctx: &AdmissionContext<'_>,
    tenant: &str,
    name: &str,
    is_stopped: bool,
) -> Result<AdmittedRequest, Refusal> {
    let app = ctx.view.model.find_app(tenant, name)?;
    Ok(Change::Run(Box::new(RunChange { subject: app.id, step: RunStep::SetStopped(is_stopped) })).into())
}
