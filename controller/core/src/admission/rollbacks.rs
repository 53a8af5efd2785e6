//! Decides what a rollback restores, by command or by `rollback_after`. It undoes a release, and nothing that has happened since.

use std::collections::BTreeMap;

use bellows_types::app::Scale;
use bellows_types::app::mounts::{FileMount, OnConflict, VolumeMount};
use bellows_types::{AppSpec, ImageManifests};

use super::ports::split_taken_routes;
use super::{AdmissionContext, permissions};
use crate::context::ClusterView;
use crate::model::apply::check_replicas;
use crate::model::command::Refusal;
use crate::model::{App, Revision, callers, with_tenant_flag};

/// Returns the revision with this number. 0 means the newest other one, and one that has worked if there is any.
pub(super) fn target(app: &App, number: u32) -> Result<&Revision, Refusal> {
    let mut history = app.history().into_iter();
    let current = release_of(app, &app.current.spec);
    let is_same = |old: &Revision| release_of(app, &old.as_applied()) == current;
    let found = match number {
        0 => history.filter(|old| old.spec != app.current.spec).min_by_key(|old| (is_same(old), !old.proven)),
        _ => history.find(|old| old.number.0 == number),
    };
    let name = &app.current.spec.name;
    found.ok_or_else(|| {
        Refusal::NotFound(format!(
            "app {name} has no such earlier revision; `bellows history {name}` lists the kept ones"
        ))
    })
}

/// Returns the spec without what a rollback does not undo: restarts, the number of replicas, and the order of volumes.
fn release_of(app: &App, spec: &AppSpec) -> AppSpec {
    app.with_wanted(spec.clone()).with_template(|template| {
        template.restarts = 0;
        template.main.mounts.volumes.sort_by(|one, other| one.name.cmp(&other.name));
    })
}

/// Returns the other apps that would keep the newer files of a folder whose earlier ones `target` brings back.
///
/// Each comes with its present spec and the files that it had while `target` was current, if it has kept that revision.
pub(super) fn with_same_folder<'a>(
    view: &ClusterView<'a>,
    app: &App,
    target: &Revision,
) -> Vec<(&'a App, Option<AppSpec>)> {
    let current = &app.current.spec;
    let successor = app.history().into_iter().rfind(|later| later.number > target.number).unwrap_or(&app.current);
    // A migration would run again, with its old code. That is needed only if it alone has written the newer files.
    let runs_once = |other: &App| other.current.spec.job().is_some_and(|job| job.schedule.is_none());
    let follows = |other: &&App| other.id != app.id && other.run.is_none() && (app.runs.waits || !runs_once(other));
    let mut found = BTreeMap::new();
    let differs = |mount: &&VolumeMount| {
        let earlier = source_of(&target.spec, &mount.name);
        earlier.is_some() && earlier != source_of(current, &mount.name)
    };
    for VolumeMount { name, .. } in target.spec.volumes().iter().filter(differs) {
        for other in view.model.apps_of(&current.tenant).filter(follows) {
            let present = &*other.current.spec;
            let earlier = other.history().into_iter().find(|old| old.at < successor.at).map(|old| &*old.spec);
            let is_behind = match source_of(present, name) {
                Some(source) => Some(source) != earlier.and_then(|earlier| source_of(earlier, name)),
                None => earlier.is_some_and(|earlier| volume_for_copy(present, earlier, name).is_some()),
            };
            if is_behind {
                let (_, restored) = found.entry(other.id).or_insert_with(|| (other, Some(present.clone())));
                *restored = restored.take().and_then(|spec| with_source(spec, earlier?, name));
            }
        }
    }
    found.into_values().collect()
}

/// Returns the earlier mount of a volume in whose place the app has a copy of the folder, as when its last writer got `:ro`.
fn volume_for_copy<'a>(present: &AppSpec, earlier: &'a AppSpec, volume: &str) -> Option<&'a VolumeMount> {
    let mount = earlier.volumes().iter().find(|mount| mount.name == volume)?;
    let has_copy = present.template.main.mounts.files.iter().any(|file| file.path == mount.path);
    (has_copy && present.volumes().iter().all(|other| other.path != mount.path && other.name != volume))
        .then_some(mount)
}

/// Changes nothing else, because the operator has rolled back another app.
fn with_source(mut spec: AppSpec, earlier: &AppSpec, volume: &str) -> Option<AppSpec> {
    if let Some(mount) = volume_for_copy(&spec, earlier, volume) {
        spec.add_volume(VolumeMount { on_conflict: OnConflict::Stop, ..mount.clone() }, earlier.volume_size(volume));
    }
    let path = match source_of(&spec, volume)? {
        VolumeSource::Folder(present) => Some(present.path.clone()),
        VolumeSource::Image(..) => None,
    };
    let main = &mut spec.template.main;
    match (path, source_of(earlier, volume)?) {
        (Some(path), VolumeSource::Folder(earlier)) => {
            let folder = main.mounts.files.iter_mut().find(|file| file.path == path)?;
            *folder = FileMount { path, ..earlier.clone() };
        }
        (None, VolumeSource::Image(digest, manifests)) => {
            main.image_digest = digest.to_owned();
            main.image_manifests = manifests.clone();
        }
        _ => return None,
    }
    Some(spec)
}

/// Refuses a rollback that would change nothing, because `restored` keeps the volumes that were added after `target`.
pub(super) fn check_undoes_more_than_volumes(app: &App, target: &Revision, restored: &AppSpec) -> Result<(), Refusal> {
    let (current, earlier) = (&app.current.spec, target.as_applied());
    let added = current.volumes().iter().find(|new| earlier.volumes().iter().all(|old| old.name != new.name));
    let Some(added) = added.filter(|_| release_of(app, restored) == release_of(app, current)) else { return Ok(()) };
    Err(Refusal::Conflict(format!(
        "app {} has only got volume {} since revision {}, and a rollback keeps that data. To drop the volume, apply a \
         file without it; to return to an earlier release, add `--to` with a number from `bellows history {}`",
        current.name,
        added.name,
        target.number,
        with_tenant_flag(&current.tenant, &current.name),
    )))
}

/// Keeps an operator who rolls back each app of a folder in turn from undoing the first rollback with the second.
pub(super) fn check_not_undone(app: &App, target: &Revision) -> Result<(), Refusal> {
    let is_restored = |old: &&Revision| old.number < target.number && old.spec.runs_same(&app.current.spec);
    let Some(restored) = app.history().into_iter().find(is_restored).filter(|_| app.current.is_rollback) else {
        return Ok(());
    };
    Err(Refusal::Conflict(format!(
        "app {} is back at revision {} already, with the apps that mount the same folder. To bring revision {number} \
         back for all of them, add `--to {number}`",
        app.current.spec.name,
        restored.number,
        number = target.number,
    )))
}

/// What a volume follows.
#[derive(PartialEq)]
enum VolumeSource<'a> {
    Folder(&'a FileMount),
    /// By its digest.
    Image(&'a str, &'a ImageManifests),
}

fn source_of<'a>(spec: &'a AppSpec, volume: &str) -> Option<VolumeSource<'a>> {
    let main = &spec.template.main;
    let mount = spec.volumes().iter().find(|mount| mount.name == volume && main.mounts.has_source(mount))?;
    let folder = main.mounts.files.iter().find(|file| file.path == mount.path);
    Some(folder.map_or(VolumeSource::Image(&main.image_digest, &main.image_manifests), VolumeSource::Folder))
}

/// An earlier spec, as far as it is allowed now.
pub(crate) struct RestoredSpec {
    pub spec: AppSpec,
    /// Each part that it lacks, with the reason.
    pub left_out: Vec<String>,
}

impl RestoredSpec {
    /// Keeps the number of replicas, admits no caller again, and takes no route or name from another app.
    pub fn of(view: &ClusterView<'_>, app: &App, earlier: &AppSpec) -> Self {
        let mut spec = app.with_wanted(earlier.clone());
        let mut left_out = Vec::new();

        let (free, taken) = split_taken_routes(view, &spec);
        spec.traffic.routes = free;
        left_out.extend(taken.iter().map(|route| format!("{} (it is taken now)", route.describe())));

        let taken = spec.aliases.extract_if(.., |alias| is_name_taken(view, earlier, alias));
        left_out.extend(taken.map(|alias| format!("the alias {alias} (it is taken now)")));

        let revoked = callers::limit(&mut spec.allow, &app.current.spec.allow);
        left_out.extend(revoked.iter().map(|caller| format!("the revoked caller {caller}")));

        if let Scale::Fixed { replicas: replicas @ 2.. } = spec.scale
            && check_replicas(earlier, replicas).is_err()
        {
            spec.scale = Scale::Fixed { replicas: 1 };
            left_out.push(format!("{} of its {replicas} replicas (its data has one writer)", replicas - 1));
        }
        Self { spec, left_out }
    }

    /// Leaves out the routes that the requester could not apply.
    pub(super) fn limit_to_requester(&mut self, ctx: &AdmissionContext<'_>) {
        let mut with_one = self.spec.clone();
        let forbidden = self.spec.traffic.routes.extract_if(.., |route| {
            with_one.traffic.routes = vec![route.clone()];
            permissions::check_routes(ctx, &with_one).is_err()
        });
        self.left_out.extend(forbidden.map(|route| format!("{} (only an admin can add it)", route.describe())));
    }

    /// Returns `without …`, unless the spec is complete.
    pub fn omissions(&self) -> Option<String> {
        (!self.left_out.is_empty()).then(|| format!("without {}", self.left_out.join(" and ")))
    }
}

fn is_name_taken(view: &ClusterView<'_>, spec: &AppSpec, alias: &String) -> bool {
    let mut others =
        view.model.apps_of(&spec.tenant).map(|app| &app.current.spec).filter(|other| other.name != spec.name);
    others.any(|other| {
        other.template.project == spec.template.project && (other.name == *alias || other.aliases.contains(alias))
    })
}
