//! Says what the `VOLUME`s of apps are that earlier releases have stored. Only a leader can read the images for that.
//!
//! An app whose file allows one replica gets volumes as soon as it has no more. They take over that replica's files when
//! it next stops. The folders of a larger app become disposable, as they have been. All kept revisions change, so that a
//! rollback keeps the volumes.

use std::collections::BTreeMap;

use bellows_types::app::Scale;
use bellows_types::app::mounts::{FileMount, SecretMount};
use bellows_types::image_name::BUILT_PREFIX;
use bellows_types::{AppId, AppSpec, Bytes, Generation, NodeId};

use super::image_volumes::{
    completed_revisions, names_of_stored, node_of_oldest_replica, process_to_spare, undeclared, volume_for,
};
use super::nodes_for_volumes::VolumePlanner;
use super::upgrade::require_latest;
use super::{AdmittedAction, AdmittedRequest};
use crate::context::ClusterView;
use crate::model::command::{Change, KeptFiles, NodeState, Outcome, OverrideRequest, Refusal};
use crate::model::volumes::{UnsavedFolder, volume_keys};
use crate::model::{App, split_key};
use crate::own_layer::awaited_node;
use crate::request::{AppRequest, ImageFacts, Request};

/// Enough to start an app whose volume cannot get its size yet.
const FIRST_SIZE: Bytes = Bytes(128 << 20);

pub(super) fn complete(
    view: &ClusterView<'_>,
    id: AppId,
    generation: Generation,
    folders: &[String],
) -> Result<AdmittedRequest, Refusal> {
    let is_incomplete = |app: &App| {
        app.run.is_none() && app.current.spec.job().is_none() && !undeclared(&app.current.spec, folders).is_empty()
    };
    let Some(app) = view.model.apps.get(&id) else { return Ok(AdmittedAction::Answer(Outcome::Done).into()) };
    if !is_incomplete(app) {
        return Ok(AdmittedAction::NoteFolders(id, Vec::new()).into());
    }
    let is_single = may_have_one(app);
    // The volume must go to the node of the replica that `bellows scale` leaves.
    let serving = view.replicas_of(id).filter(|(_, replica)| app.serving().runs_like(replica.revision));
    let is_scaled_up = is_single && (app.wanted > 1 || (app.scaled_count().is_some() && serving.count() > 1));
    // Only an app whose folders are noted waits for its node.
    let is_unnoted = view.state.apps.get(&id).is_none_or(|status| status.image_folders != folders)
        && view.model.nodes.keys().any(|node| !view.is_connected(*node));
    if !view.model.group.stores_new_data() || view.model.nodes.is_empty() || is_scaled_up || is_unnoted {
        return Ok(AdmittedAction::NoteFolders(id, folders.to_vec()).into());
    }

    let missing = undeclared(&app.current.spec, folders);
    let completed = |stored: &AppSpec| {
        // A restart has stored the number of `bellows scale`.
        let is_active = is_single && stored.most_replicas() > 1 && app.active_specs().any(|spec| spec == stored);
        completed(view, &if is_active { app.with_wanted(stored.clone()) } else { stored.clone() }, &missing, is_single)
    };
    let revisions = completed_revisions(view, app, |spec| *spec = completed(spec));
    let spec = completed(&app.current.spec);
    let nodes = place_volumes(view, app, &spec)?;
    let unsaved = |mount| UnsavedFolder::of(app, &spec, mount, process_to_spare(view, app));
    let placed = |(key, mount)| nodes.get(&key).map(|node| (key, (*node, unsaved(mount))));
    let volumes = volume_keys(&spec).zip(spec.volumes()).filter_map(placed).collect();
    Ok(Change::KeepFiles(KeptFiles { app: id, generation, revisions, volumes }).into())
}

/// Gives `strategy: recreate` to the stored apps whose rollouts would run two servers on one folder, as their files do today.
pub(super) fn stop_single_writers_first(view: &ClusterView<'_>) -> Vec<Change> {
    let change = |app: &App| {
        let revisions = completed_revisions(view, app, |spec| {
            let may_stop = spec.most_replicas() <= 1 && spec.release.canary.is_empty();
            spec.release.recreates |= may_stop && spec.template.main.mounts.writes_to_shared_storage();
        });
        let kept = KeptFiles { app: app.id, generation: app.generation, revisions, volumes: BTreeMap::new() };
        (!kept.revisions.is_empty()).then_some(Change::KeepFiles(kept))
    };
    view.model.declared_apps().filter(|app| is_single(app)).filter_map(change).collect()
}

fn is_single(app: &App) -> bool {
    app.wanted <= 1 && may_have_one(app)
}

/// Returns whether the app's file allows at most one replica. A restart stores the number of `bellows scale` in its place.
pub(super) fn may_have_one(app: &App) -> bool {
    let has_one = |spec: &AppSpec| spec.most_replicas() <= 1;
    let was_scaled_up = app.scaled_count().is_some()
        && app.active_specs().all(|spec| matches!(spec.scale, Scale::Fixed { .. }))
        && app.history().iter().any(|revision| has_one(&revision.spec));
    was_scaled_up || app.active_specs().all(has_one)
}

impl ClusterView<'_> {
    /// Returns a `VOLUME` of a stored app that gets a volume, now or when it is back at one replica.
    pub fn folder_awaiting_volume(&self, app: AppId) -> Option<String> {
        let folders = &self.state.apps.get(&app).filter(|status| !status.image_folders.is_empty())?.image_folders;
        let declared = self.model.apps.get(&app).filter(|declared| may_have_one(declared))?;
        undeclared(&declared.current.spec, folders).into_iter().next()
    }

    /// As [`Self::folder_awaiting_volume`], if that volume is due now.
    pub fn folder_without_volume(&self, app: AppId) -> Option<String> {
        self.folder_awaiting_volume(app).filter(|_| self.model.apps.get(&app).is_some_and(is_single))
    }

    /// Keeps an app on new servers from starting without its volume. Only a stop could save its files afterwards.
    pub fn awaited_image_volume(&self, app: AppId) -> Option<String> {
        self.state.apps.get(&app).filter(|status| status.is_on_new_servers)?;
        let path = self.folder_without_volume(app)?;
        Some(match require_latest(self.model, &format!("its volume for {path}")) {
            Ok(()) if bytes_to_restore(self) > Bytes(0) => format!(
                "it waits for a volume for {path}, and those of the backup come first; run `bellows restore --volumes FOLDER`"
            ),
            Ok(()) => format!("it waits for a volume for {path}; if that lasts, the leader's log says why"),
            Err(refusal) => refusal.to_string(),
        })
    }
}

/// Refuses a request that stops a replica whose files cannot be saved yet.
pub(super) fn check_stop(view: &ClusterView<'_>, request: &Request) -> Result<(), Refusal> {
    for app in apps_stopped_by(view, request) {
        // With a second replica, the first one keeps its layer.
        require_saving_agent(view, app, !matches!(request, Request::Scale { replicas: 2.., .. }))?;
        let Some(path) = view.folder_without_volume(app.id).filter(|_| may_run(view, app)) else { continue };
        let what =
            format!("this can stop the replica of app {}, and keeping its files in {path}", app.current.spec.name);
        require_latest(view.model, &what)?;
        return Err(Refusal::Conflict(format!(
            "{what} needs a volume that it has yet to get. Retry in a moment; if that fails, the leader's log says why"
        )));
    }
    Ok(())
}

/// As [`check_stop`], for a new spec. One with another program gives the files outside volumes up.
pub(super) fn check_replacement(view: &ClusterView<'_>, spec: &AppSpec) -> Result<(), Refusal> {
    let stops = |app: &&App| !app.current.spec.runs_same(spec) || spec.most_replicas() == 0;
    let Some(app) = view.model.app_named(spec).filter(stops) else { return Ok(()) };
    require_saving_agent(view, app, app.serving().spec.program() == spec.program())
}

/// A replica on a silent node is stopped when that is back.
fn may_run(view: &ClusterView<'_>, app: &App) -> bool {
    view.replicas_of(app.id).next().is_some()
        || (view.may_miss_replicas() && view.wanted(app.id) > 0)
        || awaited_node(view, app.id, &app.serving().spec).is_some()
}

/// Refuses to stop a replica whose agent may be of version 0.4. That deletes the files which a volume or a stored layer is to get.
fn require_saving_agent(view: &ClusterView<'_>, app: &App, keeps_layer: bool) -> Result<(), Refusal> {
    let spec = &app.serving().spec;
    let has_layer = keeps_layer && app.wanted <= 1 && spec.layer_spec().is_some();
    let has_files = |node: &NodeId| has_layer || view.has_files_to_save(app.id, *node);
    let served = view.replicas_of(app.id).filter(|(_, one)| one.observed.ever_ready).map(|(_, one)| one.node);
    let is_unlocated = app.runs.own_layer.is_none() && view.replicas_of(app.id).next().is_none() && may_run(view, app);
    let unheard = view.model.nodes.keys().copied().filter(|node| is_unlocated && view.is_unheard(*node));
    let Some(node) = served.filter(|node| view.has_previous_agent(*node)).chain(unheard).find(has_files) else {
        return Ok(());
    };
    let (node_name, name) = (view.node_name(node), &spec.name);
    let problem = match view.is_connected(node) {
        false => format!(
            "{node_name} may run it with an agent of version 0.4, and is not connected. Retry when it is, or remove it with `bellows node rm`"
        ),
        true => format!("the agent of version 0.4 on {node_name} would delete its files. Upgrade that agent first"),
    };
    Err(Refusal::Conflict(format!("this can stop the replica of app {name}, and {problem}")))
}

/// Refuses to replace a volume whose files are still in a replica on a lost node. They could not become an orphan.
pub(super) fn check_restore(view: &ClusterView<'_>, key: &str) -> Result<(), Refusal> {
    let record = view.files_for(key).and(view.model.volumes.get(key));
    let Some(node) = record.and_then(|record| view.model.nodes.get(&record.node)) else { return Ok(()) };
    Err(Refusal::Conflict(format!(
        "the data of volume {key} is still in a replica on {0}, which is lost, and a restore would delete it for good. \
         Wait for that node, or give the data up: run `bellows node rm {0}`, and then this command",
        node.name
    )))
}

/// Refuses to remove a node that still runs while one of its volumes has yet to get its files. No copy would follow.
pub(super) fn remove_node(view: &ClusterView<'_>, node: NodeId) -> Result<Change, Refusal> {
    view.model.unsaved_volumes_on(node).try_for_each(|key| view.require_saved_files(key))?;
    Ok(Change::RemoveNode { node })
}

fn apps_stopped_by<'a>(view: &ClusterView<'a>, request: &Request) -> Vec<&'a App> {
    let model = view.model;
    match request {
        Request::Revise { tenant, name, .. }
        | Request::Scale { tenant, name, replicas: 0 | 2.., .. }
        | Request::OverrideScale(OverrideRequest { tenant, name, replicas_for: Some((0, _)), .. })
        | Request::SetStopped { tenant, name, is_stopped: true } => model.find_app(tenant, name).into_iter().collect(),
        Request::RestartReplica { id } => {
            view.state.replicas.get(*id).and_then(|replica| model.apps.get(&replica.app)).into_iter().collect()
        }
        Request::SetSecret { key, value: Some(_), .. } => {
            let restarts = |mount: &SecretMount| mount.name == split_key(key).1 && mount.signal.is_empty();
            model.secret_users(key).filter(|app| app.current.spec.secrets().any(|(mount, _)| restarts(mount))).collect()
        }
        Request::SetNodeState { node, state: NodeState::Draining { .. } } | Request::DrainWithVolumes { node, .. } => {
            let replicas = model.node_names.get(node).into_iter().flat_map(|node| view.replicas_of_node(*node));
            replicas.filter_map(|replica| model.apps.get(&replica.app)).collect()
        }
        // A restore also brings an app back whose node is lost.
        Request::MoveVolume { key, .. } | Request::RestoreVolume { key, .. }
            if model.volumes.get(key).is_some_and(|record| record.is_created() && view.is_connected(record.node)) =>
        {
            view.volume_users(key).filter(|app| app.run.is_none()).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the request without the `VOLUME`s of its image, while a stored app cannot get volumes for them.
pub(super) fn as_before_the_upgrade(view: &ClusterView<'_>, app: &AppRequest) -> Option<AppRequest> {
    let is_stored = !view.model.group.stores_new_data() && view.model.app_named(&app.spec).is_some();
    is_stored.then(|| AppRequest { image: ImageFacts { folders: Vec::new(), ..app.image.clone() }, ..app.clone() })
}

/// Keeps the files outside volumes of a service whose large bind mounts version 0.4 has built onto its image.
///
/// The same Compose file now gives the plain image and further `files`. Later revisions with that image keep the layer too.
pub(super) fn keep_layer(spec: &mut AppSpec, app: Option<&App>) {
    let new = &spec.template.main;
    let has_same_image = |earlier: &&AppSpec| {
        let old = &earlier.template.main;
        (&old.image, &old.image_digest) == (&new.image, &new.image_digest)
            || new.mounts.files.iter().any(|file| was_built_in(earlier, spec, &file.path))
    };
    let running = app.filter(|_| spec.layer_spec().is_some()).into_iter().flat_map(App::active_specs);
    let earlier = running.filter(|earlier| earlier.layer_spec().is_some()).find(has_same_image);
    spec.take_layer_image_of(earlier);
}

/// Returns whether version 0.4 has built the files that `spec` mounts at `path` onto the image of `earlier`.
pub(super) fn was_built_in(earlier: &AppSpec, spec: &AppSpec, path: &str) -> bool {
    let (old, new) = (&earlier.template.main, &spec.template.main);
    let is_at_path = |file: &FileMount| file.path == path;
    old.image.starts_with(BUILT_PREFIX)
        && !new.image.starts_with(BUILT_PREFIX)
        && new.mounts.files.iter().any(is_at_path)
        && !old.mounts.files.iter().any(is_at_path)
}

fn completed(view: &ClusterView<'_>, stored: &AppSpec, folders: &[String], is_single: bool) -> AppSpec {
    let mut spec = stored.clone();
    let names = names_of_stored(stored);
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
    if let Some(key) = new.iter().find(|key| view.model.volumes.contains_key(*key)) {
        return Err(Refusal::Conflict(format!("volume {key} exists, so it cannot get the files of the replica")));
    }
    // After the restore of an older backup, a node has the volume already. No replica starts until it is adopted.
    if new.is_empty() || new.iter().any(|key| view.state.volumes.active_files(key).next().is_some()) {
        return Ok(BTreeMap::new());
    }
    if let Some(node) = awaited_node(view, app.id, &app.current.spec) {
        return Err(Refusal::Conflict(format!("{} is lost, and may have its files", view.node_name(node))));
    }
    if let Some(node) = node_of_oldest_replica(view, app)? {
        return Ok(new.into_iter().map(|key| (key, node)).collect());
    }
    let place = |spec: &AppSpec| {
        let mut planner = VolumePlanner::new(*view, BTreeMap::new());
        planner.provide(spec).map(|_| planner.into_new_volumes())
    };
    // The app has had no need of that space so far. Its volumes start smaller then, and grow later.
    let nodes = place(spec).or_else(|_| {
        let mut small = *app.current.spec.clone();
        spec.volumes()[small.volumes().len()..].iter().for_each(|mount| small.add_volume(mount.clone(), FIRST_SIZE));
        place(&small)
    })?;
    let awaited = bytes_to_restore(view);
    let needed = nodes.keys().fold(awaited, |sum, key| sum + spec.volume_size(split_key(key).1));
    let is_short = |node: &NodeId| view.state.volumes.disk(*node).is_some_and(|disk| disk.room < needed);
    if awaited > Bytes(0) && nodes.values().any(is_short) {
        return Err(Refusal::Conflict("the volumes of removed nodes may need that disk space first".to_owned()));
    }
    Ok(nodes)
}

fn bytes_to_restore(view: &ClusterView<'_>) -> Bytes {
    let lost = view.model.volumes.values().filter(|volume| !view.model.nodes.contains_key(&volume.node));
    lost.fold(Bytes(0), |sum, volume| sum + volume.size)
}
