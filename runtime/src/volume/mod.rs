//! A volume is an ext4 file system in a file, so that it keeps to its size on any host file system. It is never mounted on the host.
//!
//! | module | purpose |
//! | --- | --- |
//! | `superblock`, `used_blocks` | read the file system's own records |
//! | `offline`, `programs` | format, check and resize a file that is not mounted |
//! | `space` | keeps the file's space allocated |
//! | `populate`, `tree_copy` | give an empty volume the image's files |
//! | `fill` | gives a new volume the files of an archive |
//! | `hidden_files` | finds out whether a volume would hide files of a new image |
//! | `source_folder`, `source_manifest`, `source_conflicts`, `source_files`, `deleted_files` | write the changes of a source folder into a volume |
//! | `temporary`, `stored_layer` | make the file system of a writable layer on disk |
//! | `layer_space` | keeps those within the free space of the disk |
//! | `layer_watch` | finds out whether a container has written into its stored layer |
//! | `stopped_root` | saves the files of a container that has ended |
//! | `health` | measures a volume |

mod deleted_files;
mod fill;
mod health;
mod hidden_files;
mod layer_space;
mod layer_watch;
mod mount_points;
mod offline;
mod populate;
mod programs;
mod source_conflicts;
mod source_files;
mod source_folder;
mod source_manifest;
mod space;
mod stopped_root;
mod stored_layer;
mod superblock;
mod temporary;
mod tree_copy;
mod used_blocks;

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::MountAttrFlags;

pub use self::health::{FileSystemUsage, VolumeHealth, inspect};
pub use self::layer_space::MountedLayer;
pub use self::layer_watch::{LayerSearch, LayerWatcher, WatchId};
pub(crate) use self::mount_points::renew_mount_points;
pub use self::offline::{UnmountedVolume, format};
pub use self::populate::writer_of;
pub use self::programs::missing_requirement;
pub use self::source_conflicts::ConflictRule;
pub use self::source_files::SourceUpdate;
pub use self::source_folder::SourceFolder;
pub use self::space::{allocate, reserve};
pub use self::stopped_root::{FolderToSave, StoppedRoot};
pub use self::stored_layer::format_layer;
pub(crate) use self::stored_layer::mount_layer;
use self::superblock::Superblock;
pub(crate) use self::temporary::mount_temporary;
use crate::kernel::loop_device::{self, LoopDevice};
use crate::kernel::mount::{FsOption, create_detached};

/// A mount of a volume. Others may exist at the same time.
pub struct OpenVolume {
    pub(crate) root: OwnedFd,
    pub(crate) mount: OwnedFd,
    device: LoopDevice,
    path: PathBuf,
}

/// Writes of containers wait until this is dropped.
pub struct FrozenVolume {
    volume: OpenVolume,
    file: File,
}

impl OpenVolume {
    pub fn open(path: &Path) -> io::Result<Self> {
        Self::on(LoopDevice::of(path)?, path)
    }

    /// Returns `None` for a volume that is not mounted anywhere.
    pub fn if_mounted(path: &Path) -> io::Result<Option<Self>> {
        LoopDevice::attached_to(path)?.map(|device| Self::on(device, path)).transpose()
    }

    /// A loop device zeroes blocks by giving them back to the disk, so ext4 is kept from zeroing and discarding.
    fn on(device: LoopDevice, path: &Path) -> io::Result<Self> {
        let options =
            [FsOption::Text("source", &device.path), FsOption::Flag("noinit_itable"), FsOption::Flag("nodiscard")];
        let mount = create_detached("ext4", &options, MountAttrFlags::empty())?;
        let root = rustix::fs::openat(&mount, ".", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let setting = device.ext4_settings().join("extent_max_zeroout_kb");
        if let Err(error) = fs::write(&setting, "0") {
            tracing::debug!(?setting, %error, "ext4 may zero small ranges of a volume; they are allocated again later");
        }
        Ok(Self { root, mount, device, path: path.to_owned() })
    }

    /// Works while containers use it. Fails with [`io::ErrorKind::PermissionDenied`] before any change if the process lacks
    /// `CAP_SYS_RESOURCE`.
    pub fn grow(&self, bytes: u64) -> io::Result<()> {
        self.device.grow(&self.root, Superblock::read(self.device.content())?.bytes())?;
        let file = File::options().write(true).open(&self.path)?;
        allocate(&file, bytes)?;
        let grown = self.device.grow(&self.root, file.metadata()?.len());
        // The kernel has zeroed the new inode tables.
        let reserved = reserve(&self.path);
        grown.and(reserved).and_then(|()| Ok(rustix::fs::syncfs(&self.root)?))
    }

    /// Writes everything into the file, and keeps it unchanged.
    pub fn freeze(self) -> io::Result<FrozenVolume> {
        let file = File::open(&self.path)?;
        loop_device::freeze(&self.root)?;
        Ok(FrozenVolume { volume: self, file })
    }

    /// Lets writes continue after a process has died with a [`FrozenVolume`].
    pub fn thaw(&self) -> io::Result<()> {
        loop_device::thaw(&self.root)
    }

    /// Removes an empty `lost+found`: databases refuse to create their files in a folder that is not empty.
    pub fn remove_lost_and_found(&self) -> io::Result<()> {
        match rustix::fs::unlinkat(&self.root, "lost+found", AtFlags::REMOVEDIR) {
            Ok(()) => Ok(rustix::fs::syncfs(&self.root)?),
            Err(Errno::NOENT | Errno::NOTEMPTY | Errno::NOTDIR) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}

impl FrozenVolume {
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Returns the byte ranges of the file that a copy needs, in ascending order.
    pub fn used_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        used_blocks::used_ranges(&self.file)
    }
}

impl Drop for FrozenVolume {
    fn drop(&mut self) {
        if let Err(error) = self.volume.thaw() {
            tracing::error!(path = %self.volume.path.display(), %error, "cannot thaw a volume; restart the agent");
        }
    }
}
