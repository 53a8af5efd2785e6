//! Compares the recorded volumes with the files that nodes report: who may use which file, and what is wrong with a volume.

use bellows_types::order::OrderAction;
use bellows_types::volume::{HeldVolume, PendingVolume, StoppedFolder, VolumeFileState, VolumeUsage};
use bellows_types::{AppId, AppSpec, Bytes, NodeId, ReplicaId, VolumeGeneration};

use crate::context::ClusterView;
use crate::model::command::Refusal;
use crate::model::volumes::{VolumeRecord, key_in_command, mounts_volume, restore_command, shares_volume, volume_keys};
use crate::model::{App, split_key, with_tenant_flag};
use crate::state::node::Liveness;
use crate::state::replica::{OwnershipStatus, Reachability, Replica, ReplicaRole};

/// A volume is nearly full from this share of its bytes or inodes on.
const NEARLY_FULL_PERCENT: u64 = 90;

impl<'a> ClusterView<'a> {
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.state.node(node).is_some_and(|status| status.live_session().is_some())
    }

    /// Returns whether a node is lost or removed. A node that is only silent may be back in a moment.
    pub fn is_gone(&self, node: NodeId) -> bool {
        self.state.node(node).is_none_or(|status| status.liveness == Liveness::Lost)
    }

    pub fn is_unheard(&self, node: NodeId) -> bool {
        self.state.node(node).is_some_and(|status| !status.ever_heard)
    }

    /// Returns the apps and runs that may mount a volume.
    pub fn volume_users(&self, key: &str) -> impl Iterator<Item = &'a App> + use<'a> {
        let model = self.model;
        self.state.volumes.users.get(key).into_iter().flatten().filter_map(|app| model.apps.get(app))
    }

    /// Returns the largest size that the volume's apps declare.
    pub fn wanted_size(&self, key: &str) -> Bytes {
        let name = split_key(key).1;
        let newest = |app: &App| app.active_specs().map(|spec| spec.volume_size(name)).find(|size| *size > Bytes(0));
        let of_removed = || self.model.unsaved_folders.get(key).map(|unsaved| unsaved.size);
        self.volume_users(key).filter_map(newest).max().or_else(of_removed).unwrap_or_default()
    }

    /// Returns the file that the record names, if it is active.
    pub fn recorded_file(&self, key: &str) -> Option<&'a HeldVolume> {
        let record = self.model.volumes.get(key)?;
        self.state
            .volumes
            .file(key, record.node, record.generation)
            .filter(|file| file.state == VolumeFileState::Active)
    }

    /// Returns the highest generation that was ever committed, and its node. After a restored backup only a node may know it.
    pub fn newest_generation(&self, key: &str) -> Option<(VolumeGeneration, NodeId)> {
        let reported = self.state.volumes.active_files(key).map(|(node, file)| (file.label.generation, node));
        let record = self.model.volumes.get(key).filter(|record| !self.was_moved_without_generation(key, record));
        let recorded = record.map(|record| (record.generation, record.node));
        // Of equal generations the last one wins, which is the record.
        reported.chain(recorded).max_by_key(|(generation, _)| *generation)
    }

    /// A volume of generation 0 may have been moved without a new generation, so a backup may name a node without the data.
    fn was_moved_without_generation(&self, key: &str, record: &VolumeRecord) -> bool {
        let files = &self.state.volumes;
        record.generation.0 == 0
            && files.disk(record.node).is_some()
            && files.file(key, record.node, record.generation).is_none()
            && files.active_files(key).count() == 1
    }

    /// Returns whether a replica on this node would use other data of the volume than the newest.
    pub fn is_outdated_on(&self, key: &str, node: NodeId) -> bool {
        let Some((newest, holder)) = self.newest_generation(key).filter(|_| self.rules.compare_generations) else {
            return false;
        };
        match self.state.volumes.active_on(key, node).map(|file| file.label.generation) {
            // Only the recorded node can tell whether the volume was moved after the backup without a new generation.
            Some(own) if own == newest && self.model.incarnation > 1 && self.is_unheard(holder) => false,
            // The server of a removed node brings its volumes back under a new id.
            Some(own) if own == newest => {
                holder != node && self.model.volumes.contains_key(key) && self.model.nodes.contains_key(&holder)
            }
            Some(_) => true,
            None => holder != node && self.model.volumes.contains_key(key),
        }
    }

    /// Returns a replica on the node that has mounted the volume or may do so.
    pub fn volume_user_on(&self, key: &str, node: NodeId) -> Option<&'a Replica> {
        self.volume_users_on(key, node).next()
    }

    pub fn volume_users_on(&self, key: &str, node: NodeId) -> impl Iterator<Item = &'a Replica> {
        self.replicas_of_node(node).filter(move |replica| self.may_mount(replica, key))
    }

    fn may_mount(&self, replica: &Replica, key: &str) -> bool {
        if let Some(spec) = self.spec_of(&replica.origin()) {
            return mounts_volume(spec, key);
        }
        match self.state.apps.get(&replica.app).filter(|status| !status.name.is_empty()) {
            Some(status) => status.volumes.contains(key),
            // Nothing is known of an app that was removed before this leader's time, but its replicas end soon.
            None => replica.ownership == OwnershipStatus::AppRemoved,
        }
    }

    /// Returns whether a volume on the node has yet to get the files of the app's replica.
    pub fn has_files_to_save(&self, app: AppId, node: NodeId) -> bool {
        let mut unsaved = self.model.unsaved_folders_of(app);
        unsaved.any(|(key, _)| self.model.volumes.get(key).is_some_and(|record| record.node == node))
    }

    /// Returns a shared volume that has yet to get the files of the app's replica. No revision of the app runs until then.
    pub fn unsaved_shared_volume(&self, app: AppId) -> Option<&str> {
        let mut unsaved = self.model.unsaved_folders_of(app);
        let is_shared = |key| self.model.apps.get(&app).is_some_and(|one| shares_volume(&one.current.spec, key));
        unsaved.find(|(key, _)| is_shared(key)).map(|(key, _)| key.as_str())
    }

    /// Returns whether the replica's files must outlast its agent once it is stopped.
    pub fn must_hold_files(&self, replica: ReplicaId, node: NodeId) -> bool {
        let is_awaited = self.state.replicas.get(replica).is_some_and(|one| self.has_files_to_save(one.app, node));
        (is_awaited || self.state.volumes.unstored(node).contains(&replica)) && !self.has_previous_agent(node)
    }

    pub fn order_to_hold_files(&self, replica: ReplicaId) -> OrderAction {
        let pending = self.state.replicas.get(replica).into_iter().flat_map(|one| {
            self.model.unsaved_folders_of(one.app).filter_map(|(key, unsaved)| {
                let label = self.model.volumes.get(key).filter(|record| record.node == one.node)?.label(key);
                Some(PendingVolume { label, size: self.wanted_size(key), folder: unsaved.folder.clone() })
            })
        });
        OrderAction::HoldFiles(pending.collect())
    }

    /// Returns whether a replica may still write the files that a volume is to get.
    pub fn may_write_files_of(&self, key: &str, record: &VolumeRecord) -> bool {
        self.model.unsaved_folders.get(key).is_some_and(|unsaved| {
            // A later revision that has given the volume up has other files.
            let app = unsaved.folder.app;
            let current = self.model.apps.get(&app).map(|app| &app.current).filter(|one| one.number > unsaved.revision);
            let without = current.filter(|current| !mounts_volume(&current.spec, key)).map(|current| current.number);
            let has_allowances = || self.state.apps.get(&app).is_some_and(|status| !status.allowances.is_empty());
            self.replicas_of(app).any(|(_, replica)| replica.node == record.node && Some(replica.revision) != without)
                || (without.is_none() && has_allowances())
        })
    }

    /// Returns the folder whose files a volume has yet to get.
    pub fn files_for(&self, key: &str) -> Option<StoppedFolder> {
        self.model.unsaved_folders.get(key).map(|unsaved| unsaved.folder.clone())
    }

    /// Refuses to save, move, replace or share a volume that has yet to get its files, unless those are lost.
    pub fn require_saved_files(&self, key: &str) -> Result<(), Refusal> {
        let Some(record) = self.files_for(key).and(self.model.volumes.get(key)) else { return Ok(()) };
        let in_progress = || format!("volume {key} is getting the files of a stopped replica; retry in a moment");
        match self.is_gone(record.node) {
            true => Ok(()),
            false => Err(Refusal::Conflict(self.volume_problem(key).unwrap_or_else(in_progress))),
        }
    }

    /// Returns why no replica of this spec may start now, whichever node has room.
    pub fn volume_obstacle(&self, app: AppId, spec: &AppSpec) -> Option<String> {
        let home = self.model.volume_node(spec);
        let obstacle = |key: String| {
            let Some(record) = self.model.volumes.get(&key) else {
                return Some(format!(
                    "volume {key} is not recorded; adopt its data if `bellows orphan ls` lists it, or apply the app's file again to get an empty volume"
                ));
            };
            let home = home.filter(|home| *home != record.node && self.model.nodes.contains_key(home));
            let split = home.map(|home| self.split_message(&key, record.node, home));
            self.data_obstacle(&key, record).or(split).or_else(|| self.writer_obstacle(app, spec, &key, record.node))
        };
        volume_keys(spec)
            .find_map(obstacle)
            .or_else(|| self.forgotten_volume(spec))
            .or_else(|| self.awaited_image_volume(app))
            .or_else(|| self.unsaved_shared_volume(app).map(|key| format!("volume {key} is getting its files")))
    }

    /// A restored spec may be older than the volume that has got the files of its image's `VOLUME`.
    fn forgotten_volume(&self, spec: &AppSpec) -> Option<String> {
        let prefix = (self.model.incarnation > 1).then(|| format!("{}/{}--", spec.tenant, spec.name))?;
        let is_forgotten = |key: &&String| {
            !self.model.volumes.contains_key(*key)
                && self.state.volumes.active_files(key).any(|(node, file)| self.orphaned_file(node, file).is_some())
        };
        let key = self.state.volumes.keys_from(&prefix).find(is_forgotten)?;
        Some(format!(
            "a node has its volume {key}, which the restored backup lacks; adopt or remove it (`bellows orphan ls`)"
        ))
    }

    fn split_message(&self, key: &str, node: NodeId, home: NodeId) -> String {
        let (there, home, volume) = (self.node_name(node), self.node_name(home), key_in_command(key));
        let remedy = match self.is_gone(node) {
            false => format!("run `bellows volume move {volume} {home}`"),
            true => format!(
                "run `bellows volume restore {volume} FILE --node {home}`. If it has had no data besides the files of its \
                 source, run `bellows volume fill {volume} FOLDER --replace --node {home}` with an empty folder"
            ),
        };
        format!("volume {key} is on {there}, the app's first volume is on {home}; {remedy}")
    }

    fn data_obstacle(&self, key: &str, record: &VolumeRecord) -> Option<String> {
        if let Some(problem) = self.lost_data(key, record) {
            return Some(problem);
        }
        if let Some(wait) = self.wait_for_newer_data(key, record) {
            return Some(wait);
        }
        let is_reported = self.state.volumes.disk(record.node).is_some();
        if record.is_created() && (!is_reported || self.recorded_file(key).is_some()) {
            return None;
        }
        let error = self.state.volumes.error(key).map(|error| format!(": {error}")).unwrap_or_default();
        let step = if record.is_created() { "activated" } else { "created" };
        Some(format!("volume {key} is not {step} on {} yet{error}", self.node_name(record.node)))
    }

    /// Returns why the recorded data may be outdated: the state is from a backup, and a node has not reported its volumes since.
    fn wait_for_newer_data(&self, key: &str, record: &VolumeRecord) -> Option<String> {
        // Servers that joined after the backup become known only when they connect.
        let first_seconds = self.model.restored_at..self.model.restored_at + self.limits.unknown_grace;
        let is_early = self.is_from_backup(record) && first_seconds.contains(&self.now);
        // Until the ids are skipped, the log does not say which nodes have yet to report.
        let is_unrecorded = self.model.has_ids_to_skip() && self.may_miss_replicas();
        self.awaited_holder(key, record).or_else(|| {
            (is_early || is_unrecorded)
                .then(|| format!("volume {key} waits until all nodes have reported, because one may have newer data"))
        })
    }

    /// Generations that were given out after a restore are above its time.
    fn is_from_backup(&self, record: &VolumeRecord) -> bool {
        self.model.ids_skipped_for > 0 && record.generation.0 <= self.model.restored_at.0
    }

    /// Names a node that may have newer data than the restored state records, and what to do about it.
    pub fn awaited_holder(&self, key: &str, record: &VolumeRecord) -> Option<String> {
        if !self.is_from_backup(record) {
            return None;
        }
        let mut others = self.model.awaited_nodes.iter().filter(|node| **node != record.node);
        let Some(name) = others.find(|node| self.is_unheard(**node)).map(|node| self.node_name(*node)) else {
            return self.unadopted_node(key);
        };
        Some(format!(
            "{name} is not connected, and may have newer data of volume {key} than the restored backup knows. No replica starts on that volume until {name} is back or you run `bellows node rm {name}`"
        ))
    }

    /// Returns whether no replica of an app may start, because one of its volumes may be outdated.
    pub fn waits_for_newer_data(&self, app: &App) -> bool {
        self.model.volumes_of(&app.serving().spec).any(|(key, record)| self.wait_for_newer_data(key, record).is_some())
    }

    /// Returns why the recorded data cannot be used without an operator.
    pub fn lost_data(&self, key: &str, record: &VolumeRecord) -> Option<String> {
        let (name, restore) = (self.node_name(record.node), || restore_command(key));
        let newer = self.newest_generation(key).filter(|(newest, _)| *newest > record.generation);
        if let Some((_, holder)) = newer.filter(|_| self.rules.compare_generations) {
            let holder = self.node_name(holder);
            return Some(format!(
                "{holder} has newer data of volume {key} than the cluster has recorded; `bellows orphan ls` lists it, and `bellows orphan adopt` takes it"
            ));
        }
        if !self.model.nodes.contains_key(&record.node) {
            return Some(format!(
                "volume {key} is on {name}, which was removed; let that server join again, or run {}",
                restore()
            ));
        }
        let is_missing = record.is_created()
            && self.state.volumes.disk(record.node).is_some()
            && self.recorded_file(key).is_none()
            && self.file_to_activate(key, record).is_none();
        is_missing.then(|| {
            self.awaited_holder(key, record).or_else(|| self.unadopted_holder(key)).unwrap_or_else(|| format!(
                "{name} does not have the data of volume {key}; adopt it if `bellows orphan ls` lists it, or run {}", restore()
            ))
        })
    }

    /// Like [`Self::unadopted_node`], but only for a volume whose recorded file is missing.
    pub fn unadopted_holder(&self, key: &str) -> Option<String> {
        self.unadopted_node(key).filter(|_| self.recorded_file(key).is_none())
    }

    /// A server that joined after a backup reports nothing until it is adopted, and the volume may have moved there.
    fn unadopted_node(&self, key: &str) -> Option<String> {
        let name = &self.state.unknown_nodes.values().next()?.name;
        Some(format!(
            "{name} joined after the backup and may have the newest data of volume {key}; run `bellows orphan adopt node/{name}` first"
        ))
    }

    /// Returns whether the recorded data was replaced by a generation that no node reports, which happens after a restored backup.
    pub fn has_unreported_successor(&self, key: &str) -> bool {
        self.model.volumes.get(key).is_some_and(|record| {
            let own = self.state.volumes.file(key, record.node, record.generation);
            own.is_some_and(|own| own.state == VolumeFileState::SetAside)
                && self.newest_generation(key).is_some_and(|(newest, _)| newest == record.generation)
        })
    }

    /// Returns the file that a commit has made the volume, while its node has not activated it.
    pub fn file_to_activate(&self, key: &str, record: &VolumeRecord) -> Option<&'a HeldVolume> {
        let files = &self.state.volumes;
        match files.file(key, record.node, record.generation) {
            Some(own) => Some(own).filter(|own| own.state == VolumeFileState::Staged),
            None => files.file(key, record.node, record.adopted_from?),
        }
    }

    /// Returns whether a file was staged by an operation that has ended without using it. The leader deletes such a file.
    pub fn is_abandoned(&self, file: &HeldVolume) -> bool {
        let (key, generation) = (&file.label.key, file.label.generation);
        let uncommitted = self.model.ended_operations.iter().filter(|ended| !ended.committed);
        let mut targets = uncommitted.filter_map(|ended| ended.transfer()?.volumes.get(key));
        let is_adopted = self.model.volumes.get(key).is_some_and(|record| record.adopted_from == Some(generation));
        file.state == VolumeFileState::Staged && !is_adopted && targets.any(|target| target.generation == generation)
    }

    fn writer_obstacle(&self, app: AppId, spec: &AppSpec, key: &str, home: NodeId) -> Option<String> {
        // The revisions of a removed app or an ended run are gone. If such a replica is the only writer, its agent rejects a second one.
        let shares = |replica: &Replica| {
            let known = self.spec_of(&replica.origin());
            // The removed app may be this one under its earlier name.
            let is_predecessor = spec.release.recreates && replica.ownership == OwnershipStatus::AppRemoved;
            let joins = |one: &AppSpec| one.joins_writer_of(split_key(key).1);
            let is_shared = shares_volume(spec, key) && known.is_none_or(|other| shares_volume(other, key));
            replica.ownership.counts() && !is_predecessor && (is_shared || joins(spec) || known.is_some_and(joins))
        };
        let is_other = |replica: &&Replica| {
            (replica.app != app || replica.ownership != OwnershipStatus::Declared) && !shares(replica)
        };
        let is_outdated = |replica: &&Replica| replica.ownership == OwnershipStatus::Discarded;
        let own = self.state.apps.get(&app).into_iter().flat_map(|status| status.replicas.values());
        let own = own.map(|slot| self.state.replicas.at(*slot)).filter(is_outdated);
        let elsewhere = self.state.volumes.active_files(key).filter(|(node, _)| *node != home);
        let elsewhere = elsewhere.flat_map(|(node, _)| self.volume_users_on(key, node));
        let mut others = self.volume_users_on(key, home).filter(is_other).chain(own).chain(elsewhere);
        let other = others.find(|replica| replica.reachability == Reachability::Reachable)?;
        let end = match other.ownership {
            OwnershipStatus::Orphan => "; adopt or remove it as `bellows orphan ls` lists it".to_owned(),
            OwnershipStatus::Declared if other.role == ReplicaRole::Current && other.retirement.is_none() => {
                format!(
                    " for app {}, and the volume is not `shared`",
                    self.spec_of(&other.origin()).map_or("", |other| &other.name)
                )
            }
            _ => format!(" and is stopping; if it hangs, run `bellows kill {}`", other.id),
        };
        Some(format!("replica {} on {} still uses volume {key}{end}", other.id, self.node_name(other.node)))
    }

    /// Returns what needs an operator's attention.
    pub fn volume_problem(&self, key: &str) -> Option<String> {
        let record = self.model.volumes.get(key)?;
        let file = self.recorded_file(key);
        let of_file = || file?.problem.as_ref().map(|problem| format!("volume {key}: {problem}"));
        let of_step = || self.state.volumes.error(key).map(|error| format!("volume {key}: {error}"));
        let of_node = || {
            let node = self.is_gone(record.node).then(|| self.node_name(record.node))?;
            // Once another volume of its app has been restored, this one has to follow.
            let mut others = self.volume_users(key).flat_map(|app| self.model.volumes_of(&app.serving().spec));
            Some(match others.find(|(_, other)| !self.is_gone(other.node)) {
                Some((_, other)) => self.split_message(key, record.node, other.node),
                None => {
                    format!("volume {key} is on {node}, which is lost; wait for it, or run {}", restore_command(key))
                }
            })
        };
        let unsaved = || {
            let app =
                self.model.apps.get(&self.files_for(key).filter(|_| self.may_write_files_of(key, record))?.app)?;
            let name = with_tenant_flag(&app.current.spec.tenant, &app.current.spec.name);
            if !self.replicas_of(app.id).any(|(_, replica)| replica.stays()) {
                return Some(format!("volume {key} gets the files of the replica when that has stopped"));
            }
            Some(format!(
                "volume {key} gets the files of the replica when that next stops. Until then they are in no backup, and \
                 a power failure deletes them; run `bellows restart {name}`"
            ))
        };
        self.lost_data(key, record)
            .or_else(of_node)
            .or_else(unsaved)
            .or_else(|| self.awaited_holder(key, record).filter(|_| !self.may_miss_replicas()))
            .or_else(of_file)
            .or_else(of_step)
            .or_else(|| nearly_full(key, file?.usage?))
    }
}

fn nearly_full(key: &str, usage: VolumeUsage) -> Option<String> {
    let percent = |used: u64, available: u64| {
        let all = u128::from(used) + u128::from(available);
        (u128::from(used) * 100).checked_div(all).map_or(0, |percent| percent as u64)
    };
    let (bytes, inodes) =
        (percent(usage.used.0, usage.available.0), percent(usage.used_inodes, usage.available_inodes));
    let state = match (bytes >= NEARLY_FULL_PERCENT, inodes >= NEARLY_FULL_PERCENT) {
        (true, _) => format!("is {bytes} % full, {} KiB are free", usage.available.0 >> 10),
        (false, true) => format!("is {inodes} % full of files, {} more fit", usage.available_inodes),
        (false, false) => return None,
    };
    Some(format!("volume {key} {state}; delete data, or raise its `size` in the app file"))
}
