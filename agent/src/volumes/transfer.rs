//! Sends the data of volumes for moves, and receives it for moves and restores.

use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bellows_agent_core::Bytes;
use bellows_runtime::volume::{self, OpenVolume, UnmountedVolume};
use bellows_types::volume::{ArchiveHeader, VolumeFileState, VolumeLabel};
use tempfile::NamedTempFile;

use super::error::failed_to;
use super::file_lock::FileWork;
use super::repairs::has_errors;
use super::stream::{self, PieceReader, UsedData};
use super::{CallCancellation, StreamFormat, VolumeError, VolumeStore, length, sync_folder};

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
        send_used_blocks(&volume, path, output, cancellation)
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

    /// Returns a file with a sound file system of at least this size. It is checked before the kernel mounts it.
    fn receive(
        &self,
        format: StreamFormat,
        mut input: impl Read,
        least: Bytes,
        cancellation: &CallCancellation,
    ) -> Result<NamedTempFile, VolumeError> {
        let damaged = match format {
            StreamFormat::Backup | StreamFormat::SparseBackup => VolumeError::DamagedBackup,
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
        let mut reader = stream::reader(format, beginning.chain(input)).map_err(damaged)?;
        let file = self.unfinished(least.max(Bytes(reader.size())))?;
        copy_pieces(&mut *reader, &file, damaged, |_| cancellation.check())?;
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

pub(super) fn send_used_blocks(
    volume: &UnmountedVolume,
    path: &Path,
    output: impl Write,
    cancellation: &CallCancellation,
) -> Result<(), VolumeError> {
    let ranges = &volume.used_ranges().map_err(failed_to("read", path))?;
    let mut writer = stream::writer(StreamFormat::Move, length(path)?, output, cancellation)?;
    UsedData { file: volume.file(), path, ranges, cancellation }
        .for_each(|offset, piece| writer.write(offset, piece))?;
    writer.finish()
}

/// Writes each piece that `permit` accepts. `damaged` describes an error of the reader.
pub(super) fn copy_pieces(
    reader: &mut dyn PieceReader,
    file: &NamedTempFile,
    damaged: fn(io::Error) -> VolumeError,
    permit: impl Fn(&[u8]) -> Result<(), VolumeError>,
) -> Result<(), VolumeError> {
    while let Some((offset, piece)) = reader.next_piece().map_err(damaged)? {
        permit(piece)?;
        file.as_file().write_all_at(piece, offset).map_err(|error| failed_to("write", file.path())(error))?;
    }
    Ok(())
}
