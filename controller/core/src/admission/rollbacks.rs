//! Decides what a rollback restores, by command or by `rollback_after`. It undoes a release, and nothing that has happened since.

use std::collections::BTreeMap;

use bellows_types::app::Scale;
use bellows_types::app::mounts::{FileMount, VolumeMount};
use bellows_types::{AppSpec, ImageManifests};

use super::ports::split_taken_routes;
use super::{AdmissionContext, permissions};
use crate::context::ClusterView;
use crate::model::apply::check_replicas;
use crate::model::command::Refusal;
use crate::model::volumes::volume_keys;
use crate::model::{App, Revision, callers, with_tenant_flag};

/// Returns the revision with this number. 0 means the newest other one, and one that has worked if there is any.
pub(super) fn target(app: &App, number: u32) -> Result<&Revision, Refusal> {
    let mut history = app.history().into_iter();
    // The revision before a restart or another number of replicas has the same release, because a rollback keeps that number.
    let restarts = app.current.spec.template.restarts;
    let as_restored = |spec: &AppSpec| app.with_wanted(spec.clone()).with_template(|one| one.restarts = restarts);
    let current = as_restored(&app.current.spec);
    let is_same = |old: &Revision| as_restored(&old.as_applied()) == current;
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
    for (key, VolumeMount { name, .. }) in volume_keys(current).zip(current.volumes()) {
        if source_of(&target.spec, name).is_none_or(|earlier| Some(earlier) == source_of(current, name)) {
            continue;
        }
        for other in view.model.volume_users(&key).filter(follows) {
            let earlier = other.history().into_iter().find(|old| old.at < successor.at);
            let earlier = earlier.and_then(|old| source_of(&old.spec, name));
            let Some(present) = source_of(&other.current.spec, name).filter(|one| Some(one) != earlier.as_ref()) else {
                continue;
            };
            let (_, restored) = found.entry(other.id).or_insert_with(|| (other, Some(*other.current.spec.clone())));
            *restored = restored.take().and_then(|spec| with_source(spec, &present, &earlier?));
        }
    }
    found.into_values().collect()
}

/// Changes nothing else, because the operator has rolled back another app.
fn with_source(mut spec: AppSpec, present: &VolumeSource<'_>, earlier: &VolumeSource<'_>) -> Option<AppSpec> {
    let main = &mut spec.template.main;
    match (present, earlier) {
        (VolumeSource::Folder(present), VolumeSource::Folder(earlier)) => {
            let folder = main.mounts.files.iter_mut().find(|file| file.path == present.path)?;
            *folder = FileMount { path: present.path.clone(), ..(*earlier).clone() };
        }
        (VolumeSource::Image(..), VolumeSource::Image(digest, manifests)) => {
            main.image_digest = (*digest).to_owned();
            main.image_manifests = (*manifests).clone();
        }
        _ => return None,
    }
    Some(spec)
}

/// Refuses a rollback that would change nothing, because `restored` keeps the volumes that were added after `target`.
pub(super) fn check_undoes_more_than_volumes(app: &App, target: &Revision, restored: &AppSpec) -> Result<(), Refusal> {
    let comparable = |spec: &AppSpec| {
        app.with_wanted(spec.clone()).with_template(|template| {
            template.restarts = 0;
            template.main.mounts.volumes.sort_by(|one, other| one.name.cmp(&other.name));
        })
    };
    let (current, earlier) = (&app.current.spec, target.as_applied());
    let added = current.volumes().iter().find(|new| earlier.volumes().iter().all(|old| old.name != new.name));
    let Some(added) = added.filter(|_| comparable(restored) == comparable(current)) else { return Ok(()) };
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
    let Some(restored) = app.history().into_iter().find(is_restored) else { return Ok(()) };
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
