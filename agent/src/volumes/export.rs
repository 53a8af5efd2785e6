//! Makes backups of volumes, several of them at one moment.

use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use bellows_agent_core::Bytes;
use bellows_runtime::volume::{FrozenVolume, OpenVolume, UnmountedVolume};
use bellows_types::error_chain;
use bellows_types::volume::{VolumeFileState, VolumeLabel};

use super::error::failed_to;
use super::file_lock::{FileLock, FileWork};
use super::repairs::has_errors;
use super::stream::{self, UsedData};
use super::{CallCancellation, StreamFormat, VolumeError, VolumeStore, length};

/// Where backups go.
pub(crate) trait BackupOutput {
    /// Called before a volume is frozen, and after it is thawed. In between, a write must fail instead of waiting for long.
    fn set_frozen(&self, key: &str, frozen: bool);
    fn writer(&self) -> impl Write;
    /// Called between the backups of two volumes.
    fn separate(&self) -> io::Result<()>;
}

/// An active file whose file system has no recorded errors.
struct LockedVolume<'a> {
    key: String,
    path: PathBuf,
    /// A replica has mounted it.
    is_used: bool,
    _lock: FileLock<'a>,
}

/// Keeps a file unchanged for a backup. The fields are dropped in this order, so that a backup never thaws the next one.
struct BackupHold<'a, O: BackupOutput> {
    content: StillContent,
    _notice: FreezeNotice<'a, O>,
    volume: LockedVolume<'a>,
}

enum StillContent {
    Frozen(FrozenVolume),
    /// For a node that cannot mount it, such as one without a free loop device.
    Unmounted(UnmountedVolume),
}

struct FreezeNotice<'a, O: BackupOutput> {
    output: &'a O,
    key: String,
}

/// A volume's data at the moment of the backup.
struct VolumeSnapshot<'a, O: BackupOutput> {
    source: SnapshotSource<'a, O>,
    path: PathBuf,
    size: u64,
    ranges: Vec<Range<u64>>,
}

enum SnapshotSource<'a, O: BackupOutput> {
    Copy(File),
    /// The disk has no space for a copy.
    Held(Box<BackupHold<'a, O>>),
}

impl<'a, O: BackupOutput> FreezeNotice<'a, O> {
    fn new(output: &'a O, key: &str) -> Self {
        output.set_frozen(key, true);
        Self { output, key: key.to_owned() }
    }
}

impl<O: BackupOutput> Drop for FreezeNotice<'_, O> {
    fn drop(&mut self) {
        self.output.set_frozen(&self.key, false);
    }
}

impl StillContent {
    fn file(&self) -> &File {
        match self {
            Self::Frozen(volume) => volume.file(),
            Self::Unmounted(volume) => volume.file(),
        }
    }

    fn used_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        match self {
            Self::Frozen(volume) => volume.used_ranges(),
            Self::Unmounted(volume) => volume.used_ranges(),
        }
    }
}

impl<O: BackupOutput> VolumeSnapshot<'_, O> {
    fn write(self, format: StreamFormat, output: &O, cancellation: &CallCancellation) -> Result<(), VolumeError> {
        let file = match &self.source {
            SnapshotSource::Copy(file) => file,
            SnapshotSource::Held(hold) => hold.content.file(),
        };
        let mut writer = stream::writer(format, self.size, output.writer(), cancellation)?;
        UsedData { file, path: &self.path, ranges: &self.ranges, cancellation }
            .for_each(|offset, piece| writer.write(offset, piece))?;
        drop(self.source);
        writer.finish()
    }
}

impl VolumeStore {
    /// Writes backups of the active files, all from one moment. With space on the disk, they are frozen only for a local copy.
    pub(crate) fn export(
        &self,
        labels: &[VolumeLabel],
        format: StreamFormat,
        output: &impl BackupOutput,
        cancellation: &CallCancellation,
    ) -> Result<(), VolumeError> {
        // Two backups that took their locks in different orders could wait for each other.
        if !labels.is_sorted_by(|one, next| one.key < next.key) {
            return Err(VolumeError::Refused("the volumes of a backup must be sorted by name".to_owned()));
        }
        let in_group = |label: &VolumeLabel, error| match labels {
            [_] => error,
            _ => VolumeError::InGroup { key: label.key.clone(), source: Box::new(error) },
        };

        // Locks and repairs can take long, so they come before any app has to wait.
        let lock = |label| self.lock_for_backup(label, cancellation).map_err(|error| in_group(label, error));
        let locked: Vec<_> = labels.iter().map(lock).collect::<Result<_, _>>()?;

        // The moment of the backup is when the last volume is frozen. None is thawed before that.
        let hold = |(label, volume)| self.hold(volume, output).map_err(|error| in_group(label, error));
        let holds: Vec<_> = labels.iter().zip(locked).map(hold).collect::<Result<_, _>>()?;

        // All are copied before the first is sent, so that no app waits for a slow reader.
        let snapshots = holds.into_iter().map(|hold| self.snapshot(hold, cancellation));
        for (index, snapshot) in snapshots.collect::<Result<Vec<_>, _>>()?.into_iter().enumerate() {
            if index > 0 {
                output.separate().map_err(VolumeError::Send)?;
            }
            snapshot.write(format, output, cancellation)?;
        }
        Ok(())
    }

    /// Refuses a file system with errors: its backup could not be restored, and might replace a good one.
    fn lock_for_backup(
        &self,
        label: &VolumeLabel,
        cancellation: &CallCancellation,
    ) -> Result<LockedVolume<'_>, VolumeError> {
        let (active, _) = self.to_export(label)?;
        let lock = self.lock_file(&active.key, active.generation, FileWork::Backup, cancellation)?;
        let (still_active, is_used) = self.to_export(label)?;
        if still_active != active {
            return Err(VolumeError::Refused("it was replaced meanwhile; retry".to_owned()));
        }
        let path = self.path(&active, VolumeFileState::Active);
        if has_errors(&path)? {
            if is_used {
                return Err(VolumeError::ErrorsWhileMounted);
            }
            self.checked(&path, UnmountedVolume::repair)?;
        }
        Ok(LockedVolume { key: active.key, path, is_used, _lock: lock })
    }

    /// Returns the label of the active file, and whether a replica uses it.
    fn to_export(&self, wanted: &VolumeLabel) -> Result<(VolumeLabel, bool), VolumeError> {
        let listing = self.listing(&self.state(), &wanted.key)?;
        let active = listing.rules().active().map(|file| file.label.clone());
        let active = active.ok_or_else(|| VolumeError::Missing(self.folder.clone()))?;
        if wanted.generation.0 != 0 && wanted.generation != active.generation {
            let (has, lacks) = (active.generation, wanted.generation);
            return Err(VolumeError::Refused(format!(
                "the node uses generation {has}, not {lacks}; retry when the move or restore has finished"
            )));
        }
        Ok((active, listing.user.is_some()))
    }

    fn hold<'a, O: BackupOutput>(
        &self,
        volume: LockedVolume<'a>,
        output: &'a O,
    ) -> Result<BackupHold<'a, O>, VolumeError> {
        let notice = FreezeNotice::new(output, &volume.key);
        let path = &volume.path;
        let content = match OpenVolume::open(path).and_then(OpenVolume::freeze) {
            Err(error) if !volume.is_used => {
                tracing::warn!(path = %path.display(), %error, "cannot mount and freeze a volume; its file is checked and backed up");
                StillContent::Unmounted(self.checked(path, UnmountedVolume::check)?)
            }
            frozen => StillContent::Frozen(frozen.map_err(failed_to("freeze", path))?),
        };
        Ok(BackupHold { content, _notice: notice, volume })
    }

    /// Thaws the volume if it can be copied.
    fn snapshot<'a, O: BackupOutput>(
        &self,
        hold: BackupHold<'a, O>,
        cancellation: &CallCancellation,
    ) -> Result<VolumeSnapshot<'a, O>, VolumeError> {
        let path = hold.volume.path.clone();
        let size = length(&path)?;
        let ranges = hold.content.used_ranges().map_err(failed_to("read", &path))?;
        let source = match self.local_copy(&UsedData {
            file: hold.content.file(),
            path: &path,
            ranges: &ranges,
            cancellation,
        }) {
            Ok(copy) => SnapshotSource::Copy(copy),
            Err(error) => {
                let (volume, cause) = (&hold.volume.key, error_chain(&error));
                tracing::info!(volume, cause, "no local copy; the volume stays frozen during its backup");
                SnapshotSource::Held(Box::new(hold))
            }
        };
        Ok(VolumeSnapshot { source, path, size, ranges })
    }

    /// Returns a sparse file without a name.
    fn local_copy(&self, data: &UsedData<'_>) -> Result<File, VolumeError> {
        self.require_room(Bytes(data.bytes()))?;
        let failed = |error| failed_to("write a copy in", &self.folder)(error);
        let copy = tempfile::tempfile_in(&self.folder).map_err(failed)?;
        copy.set_len(length(data.path)?).map_err(failed)?;
        data.for_each(|offset, piece| copy.write_all_at(piece, offset).map_err(failed))?;
        Ok(copy)
    }
}
