//! Commands that change volumes outside of an operation.

use std::collections::BTreeSet;

use bellows_types::reason::count;
use bellows_types::{Bytes, NodeId, VolumeGeneration, VolumeId};

use super::Application;
use crate::effect::EventKind;
use crate::model::checks::check_generation;
use crate::model::command::{KeptFiles, Outcome, Refusal};
use crate::model::rollout::RolloutPhase;
use crate::model::volumes::{LastBackup, VolumeRecord};

impl Application<'_> {
    pub(super) fn audit_volume(&mut self, text: String) {
        self.audit(EventKind::ClusterChanged, None, None, "volume_changed", text);
    }

    pub(super) fn next_volume_generation(&mut self) -> VolumeGeneration {
        self.model.last_volume_generation.0 += 1;
        self.model.last_volume_generation
    }

    /// A volume that another command has added meanwhile stays where it is.
    pub(super) fn add_volume(&mut self, key: &str, node: NodeId) {
        if self.model.volumes.contains_key(key) {
            return;
        }
        let generation = self.next_volume_generation();
        let record = VolumeRecord { id: VolumeId(generation.0), generation, node, ..VolumeRecord::default() };
        self.model.volumes.insert(key.to_owned(), record);
    }

    /// The revisions keep their numbers, so the running replica stays current.
    pub(super) fn keep_files(&mut self, kept: &KeptFiles) -> Result<Outcome, Refusal> {
        let removed = || Refusal::NotFound(format!("app {} was removed meanwhile", kept.app));
        let app = self.model.apps.get_mut(&kept.app).ok_or_else(removed)?;
        check_generation(&app.current.spec.name, app.generation, Some(kept.generation))?;

        let was_on_trial = app.is_on_trial();
        let revisions = [&mut app.current].into_iter().chain(&mut app.previous).chain(&mut app.last_good);
        for revision in revisions.chain(&mut app.earlier) {
            if let Some(new) = kept.revisions.get(&revision.number) {
                let is_new = |name: &String| revision.spec.volumes().iter().all(|old| old.name != *name);
                revision.later_volumes.extend(new.spec.volumes().iter().map(|mount| mount.name.clone()).filter(is_new));
                (revision.spec, revision.digest) = (new.spec.clone(), new.digest);
            }
        }
        // With a volume, the untested revision would replace the one that works.
        if was_on_trial && !app.is_on_trial() {
            let why = "the app's data has one writer now, so its revisions cannot run together; `bellows restart` starts the new one";
            app.rollout = RolloutPhase::Stopped(why.to_owned());
        }
        let (name, generation) = (app.current.spec.name.clone(), app.generation);

        for (key, (node, unsaved)) in &kept.volumes {
            if !self.model.volumes.contains_key(key) {
                self.add_volume(key, *node);
                self.model.unsaved_folders.insert(key.clone(), unsaved.clone());
                self.audit_volume(format!("volume {key} added for the files of app {name}"));
            }
        }
        Ok(Outcome::App { app: kept.app, generation, changed: true })
    }

    /// Keeps `unsaved_folders` to the volumes that exist and are not created yet.
    pub(super) fn forget_saved_folders(&mut self) {
        let volumes = &self.model.volumes;
        self.model.unsaved_folders.retain(|key, _| volumes.get(key).is_some_and(|volume| !volume.is_created()));
    }

    /// Ignored if the volume has another generation by now, or is about to get one.
    pub(super) fn record_volume(&mut self, key: &str, generation: VolumeGeneration, node: NodeId, size: Bytes) {
        let is_possible = self.model.nodes.contains_key(&node) && self.model.operation_on(key).is_none();
        let Some(volume) = self.model.volumes.get_mut(key).filter(|one| is_possible && one.generation == generation)
        else {
            return;
        };
        let before = *volume;
        (volume.node, volume.size) = (node, size.max(before.size));
        if *volume != before {
            let what = if before.node == node { "provided" } else { "found again" };
            self.audit_volume(format!("volume {key} {what} on {} with {size}", self.model.node_name(node)));
        }
    }

    pub(super) fn remove_volume(&mut self, key: &str) -> Result<(), Refusal> {
        self.model.check_volume_removal(key)?;
        self.model.volumes.remove(key);
        self.model.forget_mounts_of_volume(key);
        if let Some(backup) = &mut self.model.last_backup {
            backup.volumes.remove(key);
        }
        self.audit_volume(format!("volume {key} removed"));
        Ok(())
    }

    pub(super) fn record_backup(&mut self, saved: &BTreeSet<String>) {
        let volumes: BTreeSet<_> = saved.iter().filter(|key| self.model.volumes.contains_key(*key)).cloned().collect();
        let text = format!("the cluster and {} backed up", count(volumes.len() as u64, "volume", "volumes"));
        self.model.last_backup = Some(LastBackup { at: self.command.at, volumes });
        self.audit(EventKind::ClusterChanged, None, None, "backed_up", text);
    }
}
