//! Says what the `VOLUME`s of apps are that earlier releases have stored. Only a leader can read the images for that.
//!
//! An app with one replica gets volumes, which take over that replica's files when it next stops. The folders of a
//! larger app become disposable, as they have been. All kept revisions change, so that a rollback keeps the volumes.

use std::collections::BTreeMap;

use bellows_types::{AppId, AppSpec, Generation, NodeId};

use super::apps::declaration;
use super::image_volumes::{node_with_files, undeclared, volume_for};
use super::nodes_for_volumes::VolumePlanner;
use super::upgrade::require_latest;
use super::{AdmittedAction, AdmittedRequest};
use crate::context::ClusterView;
use crate::model::App;
use crate::model::command::{Change, KeptFiles, Outcome, Refusal};
use crate::model::volumes::volume_keys;
use crate::request::ImageVolumeNames;

pub(super) fn complete(
    view: &ClusterView<'_>,
    id: AppId,
    generation: Generation,
    folders: &[String],
) -> Result<AdmittedRequest, Refusal> {
    require_latest(view.model, "a volume for a running app")?;
    let is_incomplete = |app: &&App| {
        app.run.is_none() && app.current.spec.job().is_none() && !undeclared(&app.current.spec, folders).is_empty()
    };
    let Some(app) = view.model.apps.get(&id).filter(is_incomplete) else {
        return Ok(AdmittedAction::Answer(Outcome::Done).into());
    };
    let is_single = app.wanted <= 1 && app.active_specs().all(|spec| spec.most_replicas() <= 1);

    let missing = undeclared(&app.current.spec, folders);
    let mut revisions = BTreeMap::new();
    for revision in app.history().into_iter().filter(|revision| revision.spec.job().is_none()) {
        let spec = completed(view, &revision.spec, &missing, is_single);
        if spec != *revision.spec {
            revisions.insert(revision.number, declaration(view, spec, None));
        }
    }
    let volumes = place_volumes(view, app, &completed(view, &app.current.spec, &missing, is_single))?;
    Ok(Change::KeepFiles(KeptFiles { app: id, generation, revisions, volumes }).into())
}

fn completed(view: &ClusterView<'_>, stored: &AppSpec, folders: &[String], is_single: bool) -> AppSpec {
    let mut spec = stored.clone();
    // A service of a project may be from a Compose file, whose volumes never stop a rollout.
    let names =
        spec.template.project.as_ref().map(|_| ImageVolumeNames { prefix: spec.name.clone(), ..Default::default() });
    for path in undeclared(stored, folders) {
        if is_single && spec.most_replicas() <= 1 {
            let (mount, size) = volume_for(view.model, &spec, &path, names.as_ref());
            spec.add_volume(mount, size);
        } else {
            spec.disposable.push(path);
        }
    }
    spec
}

/// On the node of a running replica, disk space is not checked: its files are there, and the space is needed only later.
fn place_volumes(view: &ClusterView<'_>, app: &App, spec: &AppSpec) -> Result<BTreeMap<String, NodeId>, Refusal> {
    let new: Vec<String> = volume_keys(spec).skip(app.current.spec.volumes().len()).collect();
    if new.is_empty() {
        return Ok(BTreeMap::new());
    }
    for key in &new {
        if view.model.volumes.contains_key(key) || view.state.volumes.active_files(key).next().is_some() {
            return Err(Refusal::Conflict(format!("volume {key} exists, so it cannot get the files of the replica")));
        }
    }
    if let Some(node) = node_with_files(view, app)? {
        return Ok(new.into_iter().map(|key| (key, node)).collect());
    }
    let mut planner = VolumePlanner::new(*view, BTreeMap::new());
    planner.provide(spec)?;
    Ok(planner.into_new_volumes())
}
