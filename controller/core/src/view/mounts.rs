//! The state of volumes, and which secrets a node may read.

use bellows_types::app::mounts::{DEFAULT_VOLUME_BYTES, VolumeMount};
use bellows_types::volume::{LayerContent, VolumeUsage};
use bellows_types::{AppId, Bytes, NodeId, Reason, VolumeGeneration, VolumeId};

use super::View;
use super::explain::Answer;
use crate::admission::image_volumes::is_added;
use crate::model::volumes::{VolumeRecord, volume_keys};
use crate::model::{App, Revision, split_key};
use crate::own_layer::{current_record, describe_files};
use crate::plan::layer_moves;
use crate::state::replica::OwnershipStatus;

#[derive(Clone, Debug)]
pub struct VolumeRow {
    pub key: String,
    pub id: VolumeId,
    pub generation: VolumeGeneration,
    pub node: NodeId,
    /// The declared size until the file is created.
    pub size: Bytes,
    /// Its file is created, or a replica has files for it.
    pub has_data: bool,
    /// Its node was removed.
    pub is_stranded: bool,
    /// `None` while the node is not connected, and for agents without generations.
    pub usage: Option<VolumeUsage>,
    /// Names of the apps that use it.
    pub apps: Vec<String>,
    /// The same for all volumes that a backup takes at one moment.
    pub backup_group: Option<String>,
    pub problem: Option<String>,
}

impl View<'_> {
    /// Returns nothing on a follower.
    pub fn volumes(&self) -> Vec<VolumeRow> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let row = |(key, record): (&String, &VolumeRecord)| VolumeRow {
            key: key.clone(),
            id: record.id,
            generation: record.generation,
            node: record.node,
            size: if record.is_created() { record.size } else { cluster.wanted_size(key) },
            has_data: record.is_created() || cluster.files_for(key).is_some(),
            is_stranded: self.model().is_stranded(record),
            usage: cluster.recorded_file(key).filter(|_| cluster.is_connected(record.node)).and_then(|file| file.usage),
            apps: cluster
                .volume_users(key)
                .filter(|app| app.run.is_none())
                .map(|app| app.current.spec.name.clone())
                .collect(),
            backup_group: cluster.backup_group(key),
            problem: cluster.volume_problem(key),
        };
        self.model().volumes.iter().map(row).collect()
    }

    /// Returns why an app is stopped for a transfer, or the first problem of its volumes.
    pub(super) fn volume_reason(&self, app: &App) -> Option<Reason> {
        let cluster = self.cluster()?;
        let running = app
            .volume_keys()
            .filter(|key| self.model().is_volume_paused(key))
            .find_map(|key| self.model().operation_on(&key));
        let paused =
            running.map(|running| Reason::new("paused", format!("stopped for {}", running.describe(self.model()))));
        paused.or_else(|| layer_moves::reason(&cluster, app.id)).or_else(|| {
            app.volume_keys().find_map(|key| cluster.volume_problem(&key)).map(|text| Reason::new("volume", text))
        })
    }

    pub(super) fn lost_secret(&self, app: AppId) -> Option<Reason> {
        let spec = &self.model().apps.get(&app)?.current.spec;
        self.model().lost_secrets(spec).next().map(|text| Reason::new("secret_lost", text))
    }

    /// Returns why an app's volumes are not as it declares them.
    pub(super) fn unsettled_volume(&self, app: &App) -> Option<String> {
        let cluster = self.cluster()?;
        if cluster.is_paused(app) {
            return self.volume_reason(app).map(|reason| reason.text);
        }
        if let Some(path) = cluster.folder_without_volume(app.id).filter(|_| self.model().group.stores_new_data()) {
            return Some(format!("it has yet to get a volume for {path}; if that lasts, the leader's log says why"));
        }
        let is_small = |key: &String| {
            let record = self.model().volumes.get(key).filter(|record| !cluster.may_write_files_of(key, record));
            record.is_some_and(|record| record.size < cluster.wanted_size(key))
        };
        // A volume that the upgrade has added starts smaller on a small disk. No file asks for its default size.
        let spec = &app.current.spec;
        let is_declared = |mount: &VolumeMount| {
            !is_added(spec, mount) || spec.volume_size(&mount.name) != Bytes(DEFAULT_VOLUME_BYTES)
        };
        let is_missing = |key: &String| self.model().volumes.get(key).is_some_and(|record| !record.is_created());
        let mut mounts = volume_keys(spec).zip(spec.volumes());
        let (key, _) = mounts.find(|(key, mount)| is_small(key) && (is_declared(mount) || is_missing(key)))?;
        Some(cluster.volume_problem(&key).unwrap_or_else(|| format!("volume {key} does not have its size yet")))
    }

    pub fn replicas_with_volumes(&self, node: NodeId) -> u32 {
        let Some(state) = self.state() else { return 0 };
        let apps =
            state.replicas_on(node).into_iter().filter_map(|slot| self.model().apps.get(&state.replicas.at(slot).app));
        apps.map(|app| u32::from(app.has_volumes())).sum()
    }

    /// Returns the revisions whose secrets a node needs, newest first: none if it neither runs the app nor may start it.
    pub fn revisions_on<'m>(&self, node: NodeId, app: &'m App) -> Vec<&'m Revision> {
        let Some((state, status)) = self.state().zip(self.node_status(node)) else { return Vec::new() };
        let replicas = status.replicas.values().map(|slot| state.replicas.at(*slot));
        let replicas = replicas
            .filter(|replica| replica.ownership == OwnershipStatus::Declared)
            .map(|replica| (replica.app, replica.revision));
        let allowed = status.allowances.values().map(|reserved| (reserved.allowance.app, reserved.allowance.revision));
        let here: Vec<_> = replicas
            .chain(allowed)
            .filter(|(id, _)| *id == app.id || app.runs.active.contains(id))
            .map(|(_, number)| number)
            .collect();
        let may_start = |revision: &Revision| [app.current.number, app.serving().number].contains(&revision.number);
        app.history()
            .into_iter()
            .filter(|revision| here.iter().any(|number| may_start(revision) || *number == revision.number))
            .collect()
    }

    pub(super) fn explain_volumes(&self, app: &App) -> Option<Answer> {
        let (spec, cluster) = (&app.serving().spec, self.cluster()?);
        let Some(node) = self.model().volume_node(spec) else { return self.explain_layer(app) };
        let name = self.node_name(node);
        let answer = match self.volume_reason(app) {
            Some(reason) => reason.text,
            None if !cluster.is_connected(node) => {
                format!("the app waits for {name}, which has its volumes and is not connected")
            }
            None => format!("on {name}, so the app runs only there, also while that node drains"),
        };
        let fact = |(key, volume): (&String, &VolumeRecord)| {
            let used = cluster.recorded_file(key).and_then(|file| file.usage);
            let used = used.map(|usage| format!(", {} MiB available", usage.available.0 >> 20)).unwrap_or_default();
            format!("volume {}: {}, generation {}{used}", split_key(key).1, volume.size, volume.generation)
        };
        Some(Answer::new("Where is the data?", answer, self.model().volumes_of(spec).map(fact).collect()))
    }

    fn explain_layer(&self, app: &App) -> Option<Answer> {
        let own = current_record(&self.cluster()?, app.id).filter(|_| app.wanted <= 1)?;
        let name = self.node_name(own.node);
        let answer = match own.content {
            LayerContent::Blank => format!("it has no files outside volumes, so it is replaced if {name} is lost"),
            _ => format!("{name} {}. The service waits for that node if it is lost", describe_files(Some(own))),
        };
        Some(Answer::new("Where is the data?", answer, Vec::new()))
    }
}
