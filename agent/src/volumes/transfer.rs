//! Sends and receives the data of volumes, for moves and backups.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bellows_agent_core::Bytes;
use bellows_runtime::volume::{self, FrozenVolume, OpenVolume, UnmountedVolume};
use bellows_types::error_chain;
use bellows_types::volume::{ArchiveHeader, VolumeFileState, VolumeLabel};
use tempfile::NamedTempFile;

use super::error::failed_to;
use super::file_lock::{FileLock, FileWork};
use super::repairs::has_errors;
use super::stream::{StreamReader, StreamWriter, UsedData};
use super::{CallCancellation, StreamFormat, VolumeError, VolumeStore, sync_folder};

/// Where a backup goes.
pub(crate) trait BackupOutput {
    /// Called before the volume is frozen, and after it is thawed. In between, a write must fail instead of waiting for long.
    fn set_frozen(&self, frozen: bool);
    fn writer(&self) -> impl Write;
}

/// Keeps a file unchanged for a backup. The fields are dropped in this order, so that a backup never thaws the next one.
struct BackupHold<'a, O: BackupOutput> {
    content: StillContent,
    _notice: FreezeNotice<'a, O>,
    _lock: FileLock<'a>,
}

enum StillContent {
    Frozen(FrozenVolume),
    /// For a node that cannot mount it, such as one without a free loop device.
    Unmounted(UnmountedVolume),
}

struct FreezeNotice<'a, O: BackupOutput>(&'a O);

impl<'a, O: BackupOutput> FreezeNotice<'a, O> {
    fn new(output: &'a O) -> Self {
        output.set_frozen(true);
        Self(output)
    }
}

impl<O: BackupOutput> Drop for FreezeNotice<'_, O> {
    fn drop(&mut self) {
        self.0.set_frozen(false);
    }
}

impl StillContent {
    /// Refuses a file system with errors: its backup could not be restored, and might replace a good one.
    fn of(store: &VolumeStore, path: &Path, is_used: bool) -> Result<Self, VolumeError> {
        if has_errors(path)? {
            if is_used {
                return Err(VolumeError::ErrorsWhileMounted);
            }
            store.checked(path, UnmountedVolume::repair)?;
        }
        match OpenVolume::open(path).and_then(OpenVolume::freeze) {
            Err(error) if !is_used => {
                tracing::warn!(path = %path.display(), %error, "cannot mount and freeze a volume; its file is checked and backed up");
                store.checked(path, UnmountedVolume::check).map(Self::Unmounted)
            }
            frozen => frozen.map(Self::Frozen).map_err(failed_to("freeze", path)),
        }
    }

    fn used(&self) -> io::Result<(&File, Vec<Range<u64>>)> {
        match self {
            Self::Frozen(volume) => Ok((volume.file(), volume.used_ranges()?)),
            Self::Unmounted(volume) => Ok((volume.file(), volume.used_ranges()?)),
        }
    }
}

impl VolumeStore {
    /// Writes the used blocks of a file that no replica uses. Replicas cannot claim it meanwhile.
    pub(crate) fn send(
        &self,
        label: &VolumeLabel,
        output: impl Write,
        cancellation: &CallCancellation,
    ) -> Result<(), VolumeError> {
        let _lock = self.lock_file(&label.key, label.generation, FileWork::Transfer, cancellation)?;
        let listing = self.listing(&self.state(), &label.key)?;
        let file = &listing.files[listing.rules().to_send(label.generation).map_err(VolumeError::Refused)?];
        let path = &self.path(&file.label, file.state);
        let volume = match has_errors(path)? {
            true => self.checked(path, UnmountedVolume::repair)?,
            false => UnmountedVolume::lock(path).map_err(failed_to("read", path))?,
        };
        let ranges = &volume.used_ranges().map_err(failed_to("read", path))?;
        let mut writer = StreamWriter::new(StreamFormat::Move, length(path)?, output, cancellation)?;
        UsedData { file: volume.file(), path, ranges, cancellation }
            .for_each(|offset, piece| writer.write(offset, piece))?;
        writer.finish()
    }

    /// Writes a backup of the active file. With room on the disk, the volume is frozen only for a local copy.
    pub(crate) fn export(
        &self,
        label: &VolumeLabel,
        output: &impl BackupOutput,
        cancellation: &CallCancellation,
    ) -> Result<(), VolumeError> {
        let (active, _) = self.to_export(label)?;
        let lock = self.lock_file(&active.key, active.generation, FileWork::Backup, cancellation)?;
        let (still_active, is_used) = self.to_export(label)?;
        if still_active != active {
            return Err(VolumeError::Refused("it was replaced meanwhile; retry".to_owned()));
        }
        let path = &self.path(&active, VolumeFileState::Active);
        let mut writer = StreamWriter::new(StreamFormat::Backup, length(path)?, output.writer(), cancellation)?;
        let notice = FreezeNotice::new(output);
        let content = StillContent::of(self, path, is_used)?;
        let hold = BackupHold { content, _notice: notice, _lock: lock };
        let (file, ranges) = hold.content.used().map_err(failed_to("read", path))?;
        let data = UsedData { file, path, ranges: &ranges, cancellation };
        match self.local_copy(&data) {
            Ok(copy) => {
                drop(hold);
                let copied = UsedData { file: &copy, path, ranges: &ranges, cancellation };
                copied.for_each(|offset, piece| writer.write(offset, piece))?;
            }
            Err(error) => {
                tracing::info!(
                    volume = label.key,
                    cause = error_chain(&error),
                    "no local copy; the volume stays frozen during its backup"
                );
                data.for_each(|offset, piece| writer.write(offset, piece))?;
                drop(hold);
            }
        }
        writer.finish()
    }

    /// Stores the input as a staged file, unless the generation exists.
    pub(crate) fn stage(
        &self,
        label: &VolumeLabel,
        least: Bytes,
        (format, input): (StreamFormat, impl Read),
        cancellation: &CallCancellation,
    ) -> Result<(), VolumeError> {
        let is_lacking =
            || self.listing(&self.state(), &label.key).map(|listing| listing.rules().lacks(label.generation));
        if !is_lacking()? {
            return sync_folder(&self.folder);
        }
        let _lock = self.lock_file(&label.key, label.generation, FileWork::Transfer, cancellation)?;
        if !is_lacking()? {
            return sync_folder(&self.folder);
        }
        let file = self.receive(format, input, least, cancellation)?;
        self.install(file, label, VolumeFileState::Staged, |listing| match listing.rules().lacks(label.generation) {
            true => cancellation.check(),
            false => Err(VolumeError::Refused(format!("another file has become generation {}", label.generation))),
        })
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

    /// Returns a sparse file without a name.
    fn local_copy(&self, data: &UsedData<'_>) -> Result<File, VolumeError> {
        self.require_room(Bytes(data.ranges.iter().map(|range| range.end - range.start).sum()))?;
        let failed = |error| failed_to("write a copy in", &self.folder)(error);
        let copy = tempfile::tempfile_in(&self.folder).map_err(failed)?;
        copy.set_len(length(data.path)?).map_err(failed)?;
        data.for_each(|offset, piece| copy.write_all_at(piece, offset).map_err(failed))?;
        Ok(copy)
    }

    /// Returns a file with a sound file system of at least this size. It is checked before the kernel mounts it.
    fn receive(
        &self,
        format: StreamFormat,
        mut input: impl Read,
        least: Bytes,
        cancellation: &CallCancellation,
    ) -> Result<NamedTempFile, VolumeError> {
        let damaged = match format {
            StreamFormat::Backup => VolumeError::DamagedBackup,
            StreamFormat::Move => VolumeError::DamagedTransfer,
        };
        let failed = |error| failed_to("write a file in", &self.folder)(error);
        if let Some(problem) = volume::missing_requirement() {
            return Err(VolumeError::Refused(problem));
        }
        let mut beginning = [0; ArchiveHeader::BYTES];
        input.read_exact(&mut beginning).map_err(damaged)?;
        if let Some(header) = ArchiveHeader::parse(&beginning) {
            return self.filled(least.max(header.size), input);
        }
        let mut reader = StreamReader::new(format, beginning.chain(input)).map_err(damaged)?;
        let file = self.unfinished(least.max(Bytes(reader.size)))?;
        while let Some((offset, piece)) = reader.next_piece().map_err(damaged)? {
            cancellation.check()?;
            file.as_file().write_all_at(piece, offset).map_err(failed)?;
        }
        let volume = UnmountedVolume::lock(file.path()).map_err(failed)?;
        volume.check().map_err(|error| match error.kind() {
            io::ErrorKind::Unsupported => VolumeError::Refused(error.to_string()),
            _ => damaged(error),
        })?;
        cancellation.check()?;
        volume.grow(least.0).map_err(failed_to("grow a file in", &self.folder))?;
        volume.mount().and_then(|mounted| mounted.remove_lost_and_found()).map_err(damaged)?;
        Ok(file)
    }

    /// Returns a new file system with the files of a compressed archive. A cancelled call ends the input.
    fn filled(&self, size: Bytes, archive: impl Read) -> Result<NamedTempFile, VolumeError> {
        let file = self.unfinished(size)?;
        let volume = volume::format(file.path()).and_then(|()| OpenVolume::open(file.path()));
        let volume = volume.map_err(failed_to("format a file in", &self.folder))?;
        match zstd::Decoder::new(archive).and_then(|archive| volume.fill(archive.single_frame())) {
            Ok(()) => Ok(file),
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Err(VolumeError::TooSmall(size)),
            Err(error) => Err(VolumeError::NotFilled(error)),
        }
    }
}

fn length(path: &Path) -> Result<u64, VolumeError> {
    path.metadata().map(|file| file.len()).map_err(failed_to("read", path))
}
