//! The volume files of a server. The agent's own rules decide what a call changes.

use std::collections::BTreeSet;

use bellows_agent_core::volumes::{FileChange, FilesOfVolume};
use bellows_agent_core::{ReplicaId, SpecDigest};
use bellows_core::model::volumes::{mounts_volume, volume_keys};
use bellows_core::task::TaskResult;
use bellows_types::volume::{HeldVolume, StoppedFolder, VolumeAction, VolumeFileState, VolumeLabel, VolumeReport};
use bellows_types::{Bytes, VolumeGeneration};

use super::Writes;
use crate::chaos::event::ServerIndex;
use crate::chaos::network::ToController;
use crate::chaos::simulation::Simulation;

/// Small enough that some requests find no room.
const DISK: Bytes = Bytes(600 << 20);

#[derive(Clone, Debug, Default)]
pub(crate) struct SimulatedDisk {
    pub(super) files: Vec<SimulatedFile>,
    pub(super) layers: Vec<super::layers::LayerFile>,
    /// Beyond [`DISK`].
    pub(crate) extra_room: Bytes,
}

#[derive(Clone, Debug)]
pub(super) struct SimulatedFile {
    pub(super) held: HeldVolume,
    pub(super) content: FileContent,
}

#[derive(Clone, Debug, Default)]
pub(super) struct FileContent {
    pub(super) writes: Writes,
    /// The generation with which an operator last chose this content over the volume's.
    pub(super) chosen_as: VolumeGeneration,
}

impl SimulatedDisk {
    pub(crate) fn report(&self) -> VolumeReport {
        VolumeReport {
            files: self.files.iter().map(|file| file.held.clone()).collect(),
            room: self.room(),
            problem: None,
            layers: BTreeSet::from_iter(self.layers.iter().map(|file| file.name)).into_iter().collect(),
            layer_contents: self.layers.iter().map(|file| (file.name.last, file.content())).collect(),
            ..VolumeReport::default()
        }
    }

    fn room(&self) -> Bytes {
        self.files.iter().fold(DISK + self.extra_room, |room, file| room - file.held.size)
    }

    pub(super) fn active(&mut self, key: &str) -> Option<&mut SimulatedFile> {
        self.files.iter_mut().find(|file| file.held.label.key == key && file.held.state == VolumeFileState::Active)
    }

    /// Returns the files of a key, and their positions.
    fn of_key(&self, key: &str) -> (Vec<HeldVolume>, Vec<usize>) {
        let files = self.files.iter().enumerate().filter(|(_, file)| file.held.label.key == key);
        files.map(|(position, file)| (file.held.clone(), position)).unzip()
    }

    fn add(
        &mut self,
        label: &VolumeLabel,
        state: VolumeFileState,
        size: Bytes,
        content: FileContent,
    ) -> Result<(), String> {
        self.require_room(size)?;
        let held = HeldVolume { label: label.clone(), state, size, usage: None, problem: None };
        self.files.push(SimulatedFile { held, content });
        Ok(())
    }

    fn require_room(&self, size: Bytes) -> Result<(), String> {
        if size <= self.room() { Ok(()) } else { Err("the disk is full".to_owned()) }
    }
}

impl Simulation {
    /// Returns the replicas on a server that have mounted a volume, or are about to.
    pub(super) fn mounting(&self, server: ServerIndex, key: &str) -> impl Iterator<Item = ReplicaId> {
        let processes = self.servers[server].runtime.processes.iter();
        let mounts = move |digest: &SpecDigest| self.specs.get(digest).is_some_and(|spec| mounts_volume(spec, key));
        processes.filter(move |(_, process)| mounts(&process.spec)).map(|(attempt, _)| attempt.0)
    }

    /// As the live agent: a launch needs the active files, and must not become a second writer.
    pub(crate) fn can_mount(&mut self, server: ServerIndex, digest: SpecDigest) -> bool {
        let Some(spec) = self.specs.get(&digest).filter(|spec| !spec.volumes().is_empty()).cloned() else {
            return true;
        };
        volume_keys(&spec).all(|key| {
            let is_free = !spec.template.main.mounts.has_one_writer() || self.mounting(server, &key).next().is_none();
            is_free && self.servers[server].disk.active(&key).is_some()
        })
    }

    pub(super) fn change_file(
        &mut self,
        server: ServerIndex,
        label: &VolumeLabel,
        action: VolumeAction,
        files_of: Option<&StoppedFolder>,
    ) -> Result<TaskResult, String> {
        let (files, positions) = self.servers[server].disk.of_key(&label.key);
        let change =
            FilesOfVolume { files: &files, user: self.mounting(server, &label.key).next() }.decide(label, action)?;
        let writes = self.writes_of(server, files_of);
        let disk = &mut self.servers[server].disk;
        match change {
            FileChange::Nothing => return Ok(TaskResult::Done),
            FileChange::Create { size } => {
                disk.add(label, VolumeFileState::Active, size, FileContent { writes, ..FileContent::default() })?;
                self.counts.count("volumes created");
            }
            FileChange::Grow { file, size } => {
                disk.require_room(size - files[file].size)?;
                disk.files[positions[file]].held.size = size;
                self.counts.count("volumes enlarged");
            }
            FileChange::Relabel { file, state } => {
                let SimulatedFile { held, content } = &mut disk.files[positions[file]];
                if held.label.generation != label.generation {
                    content.chosen_as = label.generation;
                }
                (held.label, held.state) = (label.clone(), state);
            }
            FileChange::Delete { file } => {
                let deleted = disk.files.remove(positions[file]);
                self.check_deletion(server, &deleted);
            }
        }
        self.report_files(server);
        Ok(TaskResult::Done)
    }

    pub(super) fn read_file(&self, server: ServerIndex, label: &VolumeLabel) -> Result<FileContent, String> {
        let disk = &self.servers[server].disk;
        let (files, positions) = disk.of_key(&label.key);
        let file = FilesOfVolume { files: &files, user: self.mounting(server, &label.key).next() }
            .to_send(label.generation)?;
        Ok(disk.files[positions[file]].content.clone())
    }

    pub(super) fn stage_file(
        &mut self,
        server: ServerIndex,
        label: &VolumeLabel,
        size: Bytes,
        content: FileContent,
    ) -> Result<TaskResult, String> {
        let disk = &mut self.servers[server].disk;
        if (FilesOfVolume { files: &disk.of_key(&label.key).0, user: None }).lacks(label.generation) {
            disk.add(label, VolumeFileState::Staged, size, content)?;
            self.report_files(server);
        }
        Ok(TaskResult::Done)
    }

    pub(super) fn report_files(&mut self, server: ServerIndex) {
        let known = &self.servers[server];
        let session = known.agent.as_ref().and_then(|agent| agent.session());
        if let Some(stream) =
            known.stream.filter(|stream| session.is_some_and(|session| session.0 == self.streams[*stream].session))
        {
            let report = known.disk.report();
            self.send_up(stream, ToController::Volumes(report));
        }
    }
}
