//! Creates, grows, renames and deletes files, as the core decides.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, MutexGuard};

use bellows_agent_core::Bytes;
use bellows_agent_core::volumes::FileChange;
use bellows_image::Image;
use bellows_runtime::volume::{self, FolderToSave, OpenVolume, UnmountedVolume};
use bellows_types::volume::{VolumeAction, VolumeFileState, VolumeLabel};
use tempfile::NamedTempFile;

use super::error::failed_to;
use super::file_lock::FileWork;
use super::repairs::has_errors;
use super::stream::UsedData;
use super::{CallCancellation, KeyListing, StoreState, VolumeError, VolumeStore, inode, length, report, sync_folder};

/// Allocating it prepares a new file for being a volume, as Btrfs needs.
pub(super) const FIRST_BLOCK: Bytes = Bytes(4 << 10);

/// The files with which a volume is created.
pub(crate) struct FirstFiles {
    pub(crate) folder: FolderToSave,
    /// In the replica.
    pub(crate) path: String,
    /// The replica's image.
    pub(crate) image: Arc<Image>,
}

impl FirstFiles {
    fn volume_size(&self, declared: Bytes, room: Bytes) -> Result<Bytes, VolumeError> {
        Ok(size_for_files(Bytes(self.folder.needed_bytes().map_err(VolumeError::NotSaved)?), declared, room))
    }

    /// Also records the image's files, with which those of later images are compared.
    fn copy_into(&self, file: &Path) -> io::Result<()> {
        let (root, id) = (&self.image.root, self.image.digest.to_string());
        OpenVolume::open(file)?.hides_files_of(root, &id, Path::new(&self.path))?;
        self.folder.copy_into(file)
    }
}

/// Returns `declared`, or more if the files would fill over half of it. The files exist nowhere else, so a disk without
/// that much room gets a smaller volume, which grows later.
fn size_for_files(files: Bytes, declared: Bytes, room: Bytes) -> Bytes {
    const FILE_SYSTEM_BYTES: u64 = 32 << 20;
    if 2 * files.0 <= declared.0 && declared <= room {
        return declared;
    }
    let least = 2 * files.0 + FILE_SYSTEM_BYTES;
    Bytes(least.max(declared.0.min(room.0 / 2)).next_multiple_of(1 << 20))
}

impl VolumeStore {
    /// Returns the first size of a volume for a stored app's folder that has no files.
    pub(crate) fn size_without_files(&self, declared: Bytes) -> Result<Bytes, VolumeError> {
        Ok(size_for_files(Bytes(0), declared, self.room()?))
    }

    /// Decides twice: at once, so that a call without effect never waits, and again when it has the file's lock.
    pub(crate) fn apply(
        &self,
        label: &VolumeLabel,
        action: VolumeAction,
        first_files: Option<&FirstFiles>,
        cancellation: &CallCancellation,
    ) -> Result<(), VolumeError> {
        let decide = |listing: &KeyListing| listing.rules().decide(label, action).map_err(VolumeError::Refused);
        if matches!(decide(&self.listing(&self.state(), &label.key)?)?, FileChange::Nothing) {
            // The thread of an earlier call may not have synced yet.
            return sync_folder(&self.folder);
        }
        let generation = if let VolumeAction::Activate { from } = action { from } else { label.generation };
        let _lock = self.lock_file(&label.key, generation, FileWork::Change, cancellation)?;
        let state = self.state();
        let listing = self.listing(&state, &label.key)?;
        let path_of = |file: usize| self.path(&listing.files[file].label, listing.files[file].state);
        match decide(&listing)? {
            FileChange::Nothing => self.commit(state),
            FileChange::Create { size } => {
                drop(state);
                self.create(label, size, first_files, cancellation)
            }
            FileChange::Grow { file, size } => {
                drop(state);
                let grown = self.grow(&path_of(file), size, listing.user.is_some());
                self.measure_locked(&path_of(file), VolumeFileState::Active)?;
                self.commit(self.state()).and(grown)
            }
            FileChange::Relabel { file, state: new_state } => {
                fs::rename(path_of(file), self.path(label, new_state)).map_err(failed_to("rename", &path_of(file)))?;
                self.commit(state)
            }
            FileChange::Delete { file } => {
                // The disk frees the blocks when the file is closed, which is slow and so happens after the mutex is released.
                let open = File::open(path_of(file)).map_err(failed_to("open", &path_of(file)))?;
                fs::remove_file(path_of(file)).map_err(failed_to("delete", &path_of(file)))?;
                drop(state);
                drop(open);
                self.commit(self.state())
            }
        }
    }

    /// Gives a complete file its name, if `permit` agrees while the mutex is held.
    pub(super) fn install(
        &self,
        file: NamedTempFile,
        label: &VolumeLabel,
        file_state: VolumeFileState,
        permit: impl FnOnce(&KeyListing) -> Result<(), VolumeError>,
    ) -> Result<(), VolumeError> {
        file.as_file().sync_all().map_err(failed_to("sync", file.path()))?;
        let (inode, measurement) = (inode(file.path())?, report::measure(file.path(), file_state)?);
        let path = self.path(label, file_state);
        let mut state = self.state();
        permit(&self.listing(&state, &label.key)?)?;
        file.persist(&path).map_err(|failure| failed_to("create", &path)(failure.error))?;
        state.mount_failures.remove(&inode);
        state.measurements.insert(inode, measurement);
        self.commit(state)
    }

    /// Prefers the kernel's growth, which its journal protects against a crash. The caller holds the file's lock.
    pub(super) fn grow(&self, path: &Path, size: Bytes, is_used: bool) -> Result<(), VolumeError> {
        self.require_room(Bytes(size.0.saturating_sub(length(path)?)))?;
        if has_errors(path)? {
            return if is_used { Err(VolumeError::ErrorsWhileMounted) } else { self.grow_offline(path, size) };
        }
        match OpenVolume::open(path).and_then(|volume| volume.grow(size.0)) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                if is_used {
                    Err(VolumeError::OnlineGrowthDenied)
                } else {
                    self.grow_offline(path, size)
                }
            }
            grown => grown.map_err(failed_to("grow", path)),
        }
    }

    fn grow_offline(&self, path: &Path, size: Bytes) -> Result<(), VolumeError> {
        let growth = Bytes(size.0.saturating_sub(length(path)?));
        self.replace_by_grown_copy(path, size, growth, self.unfinished(FIRST_BLOCK)?)?;
        volume::reserve(path).map_err(failed_to("reserve the space of", path))
    }

    /// Grows a copy and renames it, because resize2fs has no journal. The copy takes only the space of the data, and the
    /// disk must have `further` space besides.
    pub(super) fn replace_by_grown_copy(
        &self,
        path: &Path,
        size: Bytes,
        further: Bytes,
        copy: NamedTempFile,
    ) -> Result<(), VolumeError> {
        let original = self.checked(path, UnmountedVolume::check)?;
        let ranges = &original.used_ranges().map_err(failed_to("read", path))?;
        let data = UsedData { file: original.file(), path, ranges, cancellation: &CallCancellation::default() };
        self.require_room(Bytes(data.bytes()) + further)?;

        let failed = |error| failed_to("grow", path)(error);
        copy.as_file().set_len(length(path)?.max(size.0)).map_err(failed)?;
        data.for_each(|offset, piece| copy.as_file().write_all_at(piece, offset).map_err(failed))?;
        let grown = UnmountedVolume::lock(copy.path()).map_err(failed)?;
        grown.fill_file().and_then(|()| grown.mount()?.remove_lost_and_found()).map_err(failed)?;
        copy.as_file().sync_all().map_err(failed)?;

        // The rename is on disk before an app writes to the copy. Closing the original frees its space.
        copy.persist(path).map_err(|failure| failed(failure.error))?;
        path.parent().map_or(Ok(()), sync_folder)
    }

    fn create(
        &self,
        label: &VolumeLabel,
        size: Bytes,
        first_files: Option<&FirstFiles>,
        cancellation: &CallCancellation,
    ) -> Result<(), VolumeError> {
        let size = first_files.map_or(Ok(size), |files| files.volume_size(size, self.room()?))?;
        let file = self.unfinished(size)?;
        volume::format(file.path()).map_err(failed_to("format a file in", &self.folder))?;
        first_files.map_or(Ok(()), |files| files.copy_into(file.path())).map_err(VolumeError::NotSaved)?;
        self.install(file, label, VolumeFileState::Active, |listing| {
            match listing.rules().decide(label, VolumeAction::Create { size }).map_err(VolumeError::Refused)? {
                FileChange::Create { .. } => cancellation.check(),
                _ => Err(VolumeError::Refused("another request has put a file in its place; retry".to_owned())),
            }
        })
    }

    /// Reports a change, and makes it durable after releasing the mutex.
    fn commit(&self, mut state: MutexGuard<'_, StoreState>) -> Result<(), VolumeError> {
        self.publish(&mut state);
        drop(state);
        sync_folder(&self.folder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_for_saved_files_fits_them_and_the_disk() {
        let size =
            |files: u64, room: u64| size_for_files(Bytes(files << 20), Bytes(4 << 30), Bytes(room << 20)).0 >> 20;
        assert_eq!([size(38, 10_000), size(3_000, 10_000), size(38, 800), size(38, 150)], [4_096, 6_032, 400, 108]);
    }
}
