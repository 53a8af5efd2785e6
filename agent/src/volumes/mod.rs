//! The volume files of this node. Methods block unless they say otherwise.
//!
//! | module | purpose |
//! | --- | --- |
//! | `file_name` | the label and the state in a file's name |
//! | `claims` | which replica uses which file, and what is done before a mount |
//! | `changes` | creates, grows, renames and deletes files |
//! | `layers` | the writable layers that outlast their replicas |
//! | `layer_space` | keeps writable layers within the free space of the disk |
//! | `repairs` | checks of file systems |
//! | `export`, `transfer` | backups; moves and restores |
//! | `stream`, `sparse_backup` | their formats |
//! | `report` | measurements for the leader |
//!
//! There are two kinds of locks. One mutex covers the claims, and each decision together with its rename. It is held briefly. Slow work
//! holds a [`file_lock::FileLock`], which concerns one file only.

mod changes;
mod claims;
mod error;
mod export;
mod file_lock;
mod file_name;
mod layer_contents;
mod layer_space;
mod layers;
mod repairs;
mod report;
mod sparse_backup;
mod stream;
mod transfer;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use bellows_agent_core::volumes::FilesOfVolume;
use bellows_agent_core::{Bytes, ReplicaId};
use bellows_runtime::volume::{self, OpenVolume};
use bellows_types::VolumeGeneration;
use bellows_types::volume::{HeldVolume, VolumeFileState, VolumeLabel, VolumeReport};
use tempfile::NamedTempFile;
use tokio::sync::watch;

pub(crate) use self::changes::FirstFiles;
pub(crate) use self::claims::UNMANAGED;
use self::claims::VolumeClaim;
pub(crate) use self::error::VolumeError;
use self::error::failed_to;
pub(crate) use self::export::BackupOutput;
pub(crate) use self::file_lock::CallCancellation;
use self::file_lock::FileWork;
pub(crate) use self::layers::ClaimedLayer;
use self::report::FileMeasurement;
pub(crate) use self::stream::StreamFormat;

/// Left on the disk for the journal, logs and images.
const RESERVE_BYTES: u64 = 256 << 20;
const UNFINISHED: &str = ".unfinished";

pub(crate) struct VolumeStore {
    folder: PathBuf,
    state: Mutex<StoreState>,
    /// Notified when a file's lock is released.
    unlocked: Condvar,
    report: watch::Sender<VolumeReport>,
}

#[derive(Default)]
struct StoreState {
    /// By replica and key.
    claims: BTreeMap<ReplicaId, BTreeMap<String, VolumeClaim>>,
    layer_users: BTreeMap<ReplicaId, ClaimedLayer>,
    unused_layers: BTreeMap<ReplicaId, layers::UnusedLayer>,
    /// The holders of file locks, by key and generation.
    work: BTreeMap<(String, VolumeGeneration), FileWork>,
    /// By inode, which a rename keeps.
    measurements: BTreeMap<u64, FileMeasurement>,
    /// Why the last attempt to mount a file failed, by inode.
    mount_failures: BTreeMap<u64, String>,
    /// What e2fsck has left to an operator, by inode.
    failed_repairs: BTreeMap<u64, String>,
}

/// The files of one key, as the core's decisions need them.
struct KeyListing {
    files: Vec<HeldVolume>,
    user: Option<ReplicaId>,
}

impl KeyListing {
    fn rules(&self) -> FilesOfVolume<'_> {
        FilesOfVolume { files: &self.files, user: self.user }
    }
}

impl VolumeStore {
    /// Cleans up after an agent that was killed during a call, and measures all files.
    pub(crate) fn open(folder: PathBuf) -> Self {
        let report = watch::Sender::default();
        let store = Self { folder, state: Mutex::default(), unlocked: Condvar::new(), report };
        // The report names a folder that cannot be read.
        for entry in [&store.folder, &store.layer_folder()].into_iter().flat_map(fs::read_dir).flatten().flatten() {
            if let Err(error) = recover(&entry.path(), &entry.file_name().to_string_lossy()) {
                tracing::error!(path = %entry.path().display(), %error, "cannot prepare a volume's file");
            }
        }
        store.measure_all();
        store
    }

    fn state(&self) -> MutexGuard<'_, StoreState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn path(&self, label: &VolumeLabel, state: VolumeFileState) -> PathBuf {
        self.folder.join(file_name::format(label, state))
    }

    fn listing(&self, state: &StoreState, key: &str) -> Result<KeyListing, VolumeError> {
        let files = self.list(state, Some(key))?.into_iter().map(|(_, file)| file).collect();
        Ok(KeyListing { files, user: state.users(key).next().map(|(replica, _)| replica) })
    }

    /// Returns the files of one key or of all, each with its inode and its last measurement.
    fn list(&self, state: &StoreState, key: Option<&str>) -> Result<Vec<(u64, HeldVolume)>, VolumeError> {
        let entries = match fs::read_dir(&self.folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(failed_to("list", &self.folder))?,
        };
        let mut files = Vec::new();
        for entry in entries {
            let entry = entry.map_err(failed_to("list", &self.folder))?;
            let parsed = entry.file_name().to_str().and_then(file_name::parse);
            let Some((label, file_state)) = parsed.filter(|(label, _)| key.is_none_or(|key| key == label.key)) else {
                continue;
            };
            let metadata = entry.path().metadata().map_err(failed_to("read", &entry.path()))?;
            let unmeasured = FileMeasurement { size: Bytes(metadata.len()), usage: None, problem: None };
            let FileMeasurement { size, usage, problem } =
                state.measurements.get(&metadata.ino()).cloned().unwrap_or(unmeasured);
            let problem = state.mount_failures.get(&metadata.ino()).cloned().or(problem);
            files.push((metadata.ino(), HeldVolume { label, state: file_state, size, usage, problem }));
        }
        files.sort_by(|(_, one), (_, other)| one.label.cmp(&other.label));
        Ok(files)
    }

    /// Returns an allocated file that is deleted when it is dropped, or at the next start.
    fn unfinished(&self, size: Bytes) -> Result<NamedTempFile, VolumeError> {
        self.require_room(size)?;
        if !self.folder.exists() {
            fs::create_dir_all(&self.folder).map_err(failed_to("create", &self.folder))?;
            self.folder.parent().map_or(Ok(()), sync_folder)?;
        }
        let file = NamedTempFile::with_prefix_in(UNFINISHED, &self.folder);
        let file = file.map_err(failed_to("create a file in", &self.folder))?;
        volume::allocate(file.as_file(), size.0).map_err(failed_to("allocate space in", &self.folder))?;
        Ok(file)
    }

    fn room(&self) -> Result<Bytes, VolumeError> {
        Ok(self.free_space()? - Bytes(RESERVE_BYTES))
    }

    fn free_space(&self) -> Result<Bytes, VolumeError> {
        let existing = self.folder.ancestors().find(|folder| folder.exists()).unwrap_or(&self.folder);
        let disk = rustix::fs::statvfs(existing).map_err(|errno| failed_to("measure", existing)(errno.into()))?;
        Ok(Bytes(disk.f_bavail * disk.f_frsize))
    }

    fn require_room(&self, needed: Bytes) -> Result<(), VolumeError> {
        match self.room()? {
            room if room < needed => Err(VolumeError::NoRoom { needed, room_mib: room.0 >> 20 }),
            _ => Ok(()),
        }
    }
}

fn recover(path: &Path, name: &str) -> io::Result<()> {
    if name.starts_with(UNFINISHED) {
        return fs::remove_file(path);
    }
    let Some((_, VolumeFileState::Active)) = file_name::parse(name) else { return Ok(()) };
    OpenVolume::if_mounted(path)?.map_or(Ok(()), |volume| volume.thaw())?;
    volume::reserve(path)
}

fn sync_folder(folder: &Path) -> Result<(), VolumeError> {
    match File::open(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        opened => opened.and_then(|opened| opened.sync_all()).map_err(failed_to("sync", folder)),
    }
}

fn inode(path: &Path) -> Result<u64, VolumeError> {
    path.metadata().map(|file| file.ino()).map_err(failed_to("read", path))
}

fn length(path: &Path) -> Result<u64, VolumeError> {
    path.metadata().map(|file| file.len()).map_err(failed_to("read", path))
}
