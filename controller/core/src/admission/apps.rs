//! Admits new revisions of apps: from files, by a restart, or by a rollback. All apps of a request are accepted, or none.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::StandbyMode;
use bellows_types::{AppId, AppSpec, Generation, NodeId};

use super::defaults::{choose_protocols, with_defaults};
use super::nodes_for_volumes::VolumePlanner;
use super::ports::PortCheck;
use super::project_secrets::RequestedSecrets;
use super::rollbacks::{self, RestoredSpec};
use super::{
    AdmissionContext, AdmittedAction, AdmittedApp, AdmittedRequest, architectures, certificates, image_defaults,
    nested_volumes, new_volumes, projects, relations, replica_counts, rollback_volumes, signals, volume_groups,
};
use crate::context::ClusterView;
use crate::model::checks::check_fields;
use crate::model::command::{AppDeclaration, Change, KeptFiles, Outcome, Refusal};
use crate::model::disk_quota::PlannedImage;
use crate::model::permitted::ForbiddenOption;
use crate::model::secrets::{CertificateReading, NewSecret};
use crate::model::volumes::{restore_command, volume_keys};
use crate::model::{App, migrate, with_tenant_flag};
use crate::request::{AppRequest, ApplyExtras};
use crate::rules::fingerprint;

/// What a request changes besides the specs of its apps.
#[derive(Default)]
struct ReleaseTerms {
    removed: BTreeSet<AppId>,
    secrets: Vec<NewSecret>,
    kept_files: Vec<KeptFiles>,
    is_rollback: bool,
}

pub(super) fn apply(
    ctx: &AdmissionContext<'_>,
    apps: Vec<AppRequest>,
    unfit_secrets: BTreeSet<u32>,
    readings: BTreeMap<u32, CertificateReading>,
    prune_except: Option<BTreeSet<String>>,
    extras: ApplyExtras,
) -> Result<AdmittedRequest, Refusal> {
    let count = apps.len();
    let mut names = BTreeSet::new();
    if let Some(twice) = apps.iter().map(|app| &app.spec).find(|spec| !names.insert((&spec.tenant, &spec.name))) {
        let name = with_tenant_flag(&twice.tenant, &twice.name);
        return Err(Refusal::BadSpec(format!("app {name} is declared twice; remove one of the declarations")));
    }
    let requested: Vec<_> = apps.iter().map(|app| ((ctx.view.rules.spec_digest)(&app.spec), app.expected)).collect();
    let (removed, fingerprint) = match &prune_except {
        Some(kept) => (relations::pruned(ctx.view.model, &apps, kept)?, fingerprint(&(&requested, kept))),
        None => (BTreeSet::new(), fingerprint(&requested)),
    };
    new_volumes::check_external(ctx.view.model, &apps, &extras.external_volumes)?;
    let mut secrets = RequestedSecrets { new: Vec::new(), unfit: unfit_secrets, readings };
    secrets.add(&ctx.view, extras.secrets, &apps, &removed)?;
    let mut notices = Vec::new();
    let mut kept_files = Vec::new();
    let mut declarations = Vec::new();
    for app in apps {
        let replaces_nothing = |plain: &AppRequest| {
            let (mut plain, current) = (plain.clone(), ctx.view.model.app_named(&app.spec));
            complete(ctx, &mut plain, &secrets).is_ok()
                && current.is_some_and(|one| one.current.spec.runs_same(&plain.spec))
        };
        let plain = super::migrate::as_before_the_upgrade(&ctx.view, &app).filter(replaces_nothing);
        let mut app = plain.unwrap_or(app);
        check_packed_files(ctx, &app.spec, &extras.builds).map_err(|refusal| refusal.of_app(&app.spec, count))?;
        let (kept, first) = complete(ctx, &mut app, &secrets).map_err(|refusal| refusal.of_app(&app.spec, count))?;
        kept_files.extend(kept);
        notices.push(first);
        declarations.push(declaration(&ctx.view, app.spec, app.expected));
    }
    let terms = ReleaseTerms { removed, secrets: secrets.new, kept_files, is_rollback: false };
    let mut admitted = release(ctx, declarations, terms, fingerprint)?;
    admitted.planned_images = [extras.builds, extras.pulls].concat();
    for (app, mut first) in admitted.apps.iter_mut().zip(notices) {
        let unchanged = ctx.view.model.app_named(&app.spec).filter(|_| !app.changed);
        first.extend(unchanged.and_then(App::stop_cause).map(|cause| cause.text));
        app.notices.splice(..0, first);
    }
    Ok(admitted)
}

/// Restarts an app, or returns to a revision. Both keep a number of replicas that `bellows scale` has set.
///
/// A volume has one version of the folder that it follows, so the apps that share that folder return to it together.
pub(super) fn revise(
    ctx: &AdmissionContext<'_>,
    app: &App,
    roll_back_to: Option<u32>,
    folders: &BTreeMap<String, Vec<String>>,
) -> Result<AdmittedRequest, Refusal> {
    let current = &*app.current.spec;
    let target = roll_back_to.map(|number| rollbacks::target(app, number)).transpose()?;
    let restarted = || current.clone().with_template(|template| template.restarts = current.template.restarts + 1);
    let spec = target.map_or_else(restarted, |target| rollback_volumes::with_empty_sources(app, target));
    let mut own = revised(ctx, app, spec, target.is_some(), folders)?;
    own.notices.extend(
        target.into_iter().flat_map(|target| rollback_volumes::describe_kept(app, target, &own.declaration.spec)),
    );

    let others = target.map(|target| rollbacks::with_same_folder(&ctx.view, app, target)).unwrap_or_default();
    match target.filter(|_| roll_back_to == Some(0)) {
        Some(target) if others.is_empty() => {
            rollbacks::check_undoes_more_than_volumes(app, target, &own.declaration.spec)?
        }
        Some(target) => rollbacks::check_not_undone(app, target)?,
        None => {}
    }
    let mut all = Vec::new();
    for (other, earlier) in others {
        let name = &other.current.spec.name;
        let restored = earlier.ok_or_else(|| Refusal::NotFound("it has no revision from that time".to_owned()));
        let restored = restored.and_then(|earlier| {
            super::permissions::check_apply(ctx, &earlier)?;
            revised(ctx, other, earlier, true, folders)
        });
        own.notices.push(match restored.map(|restored| all.push(restored)) {
            Ok(()) => format!("app {name} mounts the same folder, and restarts with that folder's earlier source. If that is its image, it starts without its files outside volumes"),
            Err(refusal) => {
                format!("app {name} mounts the same folder, and may write its newer files again: {refusal}")
            }
        });
    }
    // The answer is about the last app.
    let notices = std::mem::take(&mut own.notices);
    all.push(own);

    let is_rollback = roll_back_to.is_some() && ctx.view.model.group.stores_new_data();
    let kept_files = all.iter_mut().filter_map(|one| one.kept.take()).collect();
    let terms = ReleaseTerms { is_rollback, kept_files, ..ReleaseTerms::default() };
    let declared = all.into_iter().map(|one| one.declaration).collect();
    let mut admitted = release(ctx, declared, terms, revise_fingerprint(&current.tenant, &current.name, roll_back_to))?;
    admitted.apps.last_mut().into_iter().for_each(|app| app.notices.extend(notices.iter().cloned()));
    Ok(admitted)
}

/// The part of a restart or a rollback for one app.
struct RevisedApp {
    declaration: AppDeclaration,
    kept: Option<KeptFiles>,
    notices: Vec<String>,
}

fn revised(
    ctx: &AdmissionContext<'_>,
    app: &App,
    mut spec: AppSpec,
    is_rollback: bool,
    folders: &BTreeMap<String, Vec<String>>,
) -> Result<RevisedApp, Refusal> {
    let view = &ctx.view;
    if let Some(key) = volume_keys(&spec).find(|key| !view.model.volumes.contains_key(key)) {
        let is_adoptable = view.state.volumes.active_files(&key).any(|(node, _)| view.is_connected(node));
        return Err(Refusal::Conflict(match is_adoptable {
            true => format!("volume {key} is not recorded, but a node has it; adopt it first (`bellows orphan ls`)"),
            false => format!(
                "that revision uses volume {key}, which no longer exists; run {} first, or apply a file to get an empty one",
                restore_command(&key)
            ),
        }));
    }
    let folders = folders.get(&spec.template.main.image_digest).filter(|_| view.model.group.stores_new_data());
    let kept = rollback_volumes::keep_present(view, app, &mut spec, folders.map_or(&[], Vec::as_slice))?;
    replace_despite_kept_files(&mut spec, kept.as_ref());
    super::migrate::keep_layer(&mut spec, Some(app));
    let mut notices = Vec::from_iter(projects::keep_layer_size(view.model, &mut spec));
    check_permitted(ctx, &spec)?;
    if is_rollback {
        check_packed_files(ctx, &spec, &[])?;
    }
    if let Some(problem) = view.model.lost_secrets(&spec).next() {
        let then = if is_rollback { ", and apply that revision's file, because its value is gone" } else { "" };
        return Err(Refusal::Conflict(problem + then));
    }

    let spec = if is_rollback {
        let mut restored = RestoredSpec::of(view, app, &spec);
        restored.limit_to_requester(ctx);
        notices.extend(restored.omissions().map(|text| format!("it rolls back {text}")));
        restored.spec
    } else {
        app.with_wanted(spec)
    };
    Ok(RevisedApp { declaration: declaration(view, spec, Some(app.generation)), kept, notices })
}

pub(super) fn revise_fingerprint(tenant: &str, name: &str, roll_back_to: Option<u32>) -> u64 {
    fingerprint(&(tenant, name, roll_back_to))
}

pub(super) fn declaration(view: &ClusterView<'_>, spec: AppSpec, expected: Option<Generation>) -> AppDeclaration {
    AppDeclaration { digest: (view.rules.spec_digest)(&spec), spec: Box::new(spec), expected }
}

/// Sets the fields that a file does not have. Returns the volumes that get a replica's files, and notices for the operator.
fn complete(
    ctx: &AdmissionContext<'_>,
    app: &mut AppRequest,
    secrets: &RequestedSecrets,
) -> Result<(Option<KeptFiles>, Vec<String>), Refusal> {
    let spec = &mut app.spec;
    if app.default_replicas {
        replica_counts::keep_scaled(&ctx.view, spec)?;
    }
    super::folder_volumes::drop_unneeded_sources(ctx.view.model, spec);
    if app.image_volumes.is_some() {
        projects::keep_shared(ctx.view.model, spec);
        super::image_volumes::mark_declared(spec);
    }
    choose_protocols(&ctx.view, spec, &app.ports_without_protocol);
    super::image_volumes::check_assumed_sharing(ctx.view.model, spec, &app.image.folders, &app.assumed_shared)?;
    let kept = super::image_volumes::complete(&ctx.view, spec, &app.image.folders, app.image_volumes.as_ref())?;
    super::image_volumes::check_not_dropped(ctx.view.model, spec)?;
    check_permitted(ctx, spec)?;
    let current = ctx.view.model.app_named(spec).map(|app| &app.current.spec);
    if current.is_none() && spec.name == "localhost" {
        let problem = "localhost means the caller itself, so no app could reach this one; choose another name";
        return Err(Refusal::BadSpec(format!("spec.name: {problem}")));
    }
    relations::check_identity(spec, current.map(Box::as_ref))?;
    spec.template.restarts = current.map_or(0, |current| current.template.restarts);
    secrets.set_versions(&ctx.view, spec)?;
    image_defaults::follow_docker(spec, &app.image);
    super::migrate::keep_layer(spec, ctx.view.model.app_named(spec));
    super::covered_files::check_moved(&ctx.view, spec)?;
    super::upgrade::check_fields(ctx.view.model, spec)?;
    let mut notices = Vec::from_iter(architectures::check(&ctx.view, spec)?);
    notices.extend(RequestedSecrets::kept_versions(&ctx.view, spec));
    notices.extend(projects::check_layer(ctx.view.model, spec)?);
    notices.extend(projects::keep_layer_size(ctx.view.model, spec));
    *spec = with_defaults(&ctx.view, std::mem::take(spec), app.default_memory);
    super::folder_volumes::keep_conflict_choices(&ctx.view, spec);
    replace_despite_kept_files(spec, kept.as_ref());
    check_fields(spec)?;
    replica_counts::check_shared_volume(spec)?;
    signals::check(&ctx.view, spec)?;
    certificates::check_routes(&ctx.view, spec, &secrets.readings)?;
    Ok((kept, notices))
}

/// The running revision gets the new volumes too. If they are the only change, its replica must still be replaced.
fn replace_despite_kept_files(spec: &mut AppSpec, kept: Option<&KeptFiles>) {
    let mut completed = kept.into_iter().flat_map(|kept| kept.revisions.values());
    spec.template.restarts += u32::from(completed.any(|earlier| earlier.spec.runs_same(spec)));
}

fn check_packed_files(ctx: &AdmissionContext<'_>, spec: &AppSpec, planned: &[PlannedImage]) -> Result<(), Refusal> {
    let Some(path) = ctx.view.model.lacks_packed_files(spec, planned) else { return Ok(()) };
    Err(Refusal::Conflict(format!(
        "the cluster no longer has the large files for {path}; run `bellows apply` with a file that has their source"
    )))
}

pub(super) fn check_permitted(ctx: &AdmissionContext<'_>, spec: &AppSpec) -> Result<(), Refusal> {
    let Some(ForbiddenOption { field, flag, name }) = ctx.permitted.find_forbidden(spec) else { return Ok(()) };
    let tenant = &spec.tenant;
    Err(Refusal::BadSpec(format!(
        "spec.{field}: tenant {tenant} may not add \"{name}\"; remove it, or run `bellows settings add {flag} {tenant}:{name}`"
    )))
}

fn release(
    ctx: &AdmissionContext<'_>,
    mut apps: Vec<AppDeclaration>,
    ReleaseTerms { removed, secrets, kept_files, is_rollback }: ReleaseTerms,
    fingerprint: u64,
) -> Result<AdmittedRequest, Refusal> {
    let (view, model) = (&ctx.view, ctx.view.model);
    let is_changed = |app: &AppDeclaration| {
        let has_volumes = volume_keys(&app.spec).all(|key| model.volumes.contains_key(&key));
        !has_volumes
            || model.app_named(&app.spec).is_none_or(|known| known.runs.is_stopped || !known.is_as_scaled(&app.spec))
    };
    let admit =
        |app: &AppDeclaration| AdmittedApp { spec: *app.spec.clone(), changed: is_changed(app), notices: Vec::new() };
    let mut admitted: Vec<AdmittedApp> = apps.iter().map(admit).collect();
    if let Some(outcome) = earlier_outcome(ctx, &apps, fingerprint) {
        return Ok(AdmittedRequest { apps: admitted, ..AdmittedAction::Answer(outcome).into() });
    }
    let specs: Vec<&AppSpec> = apps.iter().map(|app| &*app.spec).collect();
    specs.iter().try_for_each(|spec| super::permissions::check_routes(ctx, spec))?;
    relations::check(model, &specs, &removed)?;
    projects::check(view, &specs, &removed)?;
    super::covered_files::check(view, &specs)?;
    let check_files = |spec| {
        super::migrate::check_replacement(view, spec)?;
        nested_volumes::check(model, spec).and_then(|()| projects::check_room_at_files(view, spec))
    };
    specs.iter().try_for_each(|spec| check_files(spec).map_err(|why| why.of_app(spec, apps.len())))?;
    let ports = PortCheck::new(*view, &specs, &removed);
    if let Some((spec, problem)) = specs.iter().find_map(|spec| Some((spec, ports.problem(spec)?))) {
        return Err(Refusal::Conflict(problem).of_app(spec, apps.len()));
    }
    for app in admitted.iter_mut().filter(|app| app.changed) {
        app.notices.extend(lowered_priority(view, &app.spec));
        app.notices.extend(stop_grace_needs_restart(view, &app.spec));
        app.notices.extend(super::ports::blocking_notice(view, &app.spec));
        app.notices.extend(super::rollouts::skipped_canary(view, &app.spec));
        app.notices.extend(frozen_with_volume(&app.spec));
        app.notices.extend(projects::dropped_volumes(view, &app.spec));
        app.notices.extend(projects::covered_volumes(view, &app.spec));
        app.notices.extend(projects::unchanged_sizes(view, &app.spec));
        app.notices.extend(signals::missing_reader(view, &app.spec));
    }
    admitted.iter_mut().take(1).for_each(|app| app.notices.extend(projects::left_volumes(view, &specs, &removed)));
    let new_volumes = provide_volumes(view, &mut admitted, &kept_files)?;
    model.check_apps(&apps, &new_volumes, &removed, &secrets)?;
    let unchanged = match &apps[..] {
        [only] => model.app_named(&only.spec).map(|app| Outcome::App {
            app: app.id,
            generation: app.generation,
            changed: false,
        }),
        _ => None,
    };
    apps.retain(is_changed);
    // If another change comes first, `KeepFiles` is refused. The apps must be too, or their new volumes would start empty.
    for app in apps.iter_mut().filter(|app| app.expected.is_none()) {
        let id = model.app_named(&app.spec).map(|known| known.id);
        app.expected = kept_files.iter().find(|kept| Some(kept.app) == id).map(|kept| kept.generation);
    }
    let pruned = removed.iter().filter_map(|id| model.apps.get(id)).cloned().collect();
    let action = match apps.is_empty() && removed.is_empty() && secrets.is_empty() {
        true => AdmittedAction::Answer(unchanged.unwrap_or(Outcome::Apps { changed: Vec::new() })),
        false => {
            let change = Change::ApplyApps { apps, new_volumes, removed, fingerprint, secrets, is_rollback };
            AdmittedAction::Propose(kept_files.into_iter().map(Change::KeepFiles).chain([change]).collect())
        }
    };
    Ok(AdmittedRequest { apps: admitted, pruned, ..action.into() })
}

/// Returns the node of each new volume. Apps that share volumes get one node that suits them all.
fn provide_volumes(
    view: &ClusterView<'_>,
    apps: &mut [AdmittedApp],
    kept_files: &[KeptFiles],
) -> Result<BTreeMap<String, NodeId>, Refusal> {
    let kept = kept_files.iter().flat_map(|kept| &kept.volumes).map(|(key, (node, _))| (key.clone(), *node));
    let mut planner = VolumePlanner::new(*view, kept.collect());
    for group in volume_groups::of_changed(apps) {
        let specs: Vec<&AppSpec> = group.iter().map(|index| &apps[*index].spec).collect();
        let provided = planner.provide(&volume_groups::as_one_app(view, &specs));
        let notices = provided.map_err(|refusal| refusal.of_app(specs[0], apps.len()))?;
        apps[group[0]].notices.splice(..0, notices);
    }
    let new_volumes = planner.into_new_volumes();
    new_volumes::describe(view, apps, &new_volumes, kept_files);
    Ok(new_volumes)
}

/// An agent knows only the spec with which a replica was started.
fn stop_grace_needs_restart(view: &ClusterView<'_>, spec: &AppSpec) -> Option<String> {
    let before = &view.model.app_named(spec)?.current.spec;
    let stops_by_agent = spec.template.on_disconnect != bellows_types::app::DisconnectPolicy::KeepRunning
        || spec.template.main.health.liveness.is_some()
        || spec.standby().is_some();
    (stops_by_agent && spec.stop_grace > before.stop_grace && before.runs_same(spec)).then(|| {
        format!(
            "running replicas keep their shorter `stop_grace` when `when_cut_off`, a liveness check or the wake of another replica stops them; run `bellows restart {}` to change that",
            with_tenant_flag(&spec.tenant, &spec.name)
        )
    })
}

fn earlier_outcome(ctx: &AdmissionContext<'_>, apps: &[AppDeclaration], fingerprint: u64) -> Option<Outcome> {
    let reply = ctx.view.model.reply_to(ctx.key)?;
    let is_same = match &reply.change {
        Change::ApplyApps { fingerprint: first, .. } => *first == fingerprint,
        other => apps.iter().any(|app| migrate::has_declared(other, &app.spec.name)),
    };
    Some(if is_same { reply.outcome.clone() } else { Outcome::Refused(Refusal::KeyReused { key: ctx.key.to_owned() }) })
}

fn lowered_priority(view: &ClusterView<'_>, spec: &AppSpec) -> Option<String> {
    let AppSpec { priority, tenant, .. } = spec;
    let counted = view.model.priority_of(spec);
    (counted != *priority).then(|| {
        format!(
            "its `priority` {priority} counts as {counted}, the highest that the quota of tenant {tenant} grants; an admin can run `bellows quota set {tenant} --priority {priority}`"
        )
    })
}

fn frozen_with_volume(spec: &AppSpec) -> Option<String> {
    let text = "a frozen replica writes nothing to its volume, so backups and crashes miss what it has not saved yet; \
        use `standby_mode: running` for a program that saves on a timer, such as Redis";
    let is_frozen = spec.standby().is_some_and(|policy| policy.mode == StandbyMode::Frozen);
    (is_frozen && !spec.volumes().is_empty()).then(|| text.to_owned())
}
