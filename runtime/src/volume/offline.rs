//! Formats, checks, resizes and reads a volume that is not mounted.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::programs::{self, ProgramResult};
use super::superblock::Superblock;
use super::{OpenVolume, allocate, reserve, used_blocks};
use crate::kernel::loop_device::{self, BLOCK_BYTES};

/// The kernel unmounts a volume some time after its last container has ended, and writes its cache first.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// Volumes move between nodes, so they must not get the newer features that a node's `mke2fs.conf` may name. e2fsprogs 1.43 knows these.
const FEATURES: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,sparse_super,large_file,huge_file,dir_nlink,\
    extra_isize,metadata_csum";

/// A volume that cannot be mounted until this is dropped.
pub struct UnmountedVolume {
    file: File,
    path: PathBuf,
}

/// Creates an empty file system in an allocated file.
pub fn format(path: &Path) -> io::Result<()> {
    let volume = UnmountedVolume::lock(path)?;
    let (block, initialised) = (BLOCK_BYTES.to_string(), "nodiscard,lazy_itable_init=0,lazy_journal_init=0");
    volume
        .run("mkfs.ext4", &["-qF", "-m0", "-b", &block, "-I256", "-O", FEATURES, "-E", initialised])?
        .require_success("mkfs.ext4")?;
    // mkfs.ext4 may zero blocks by giving them back to the disk.
    reserve(path)?;
    volume.mount()?.remove_lost_and_found()
}

impl UnmountedVolume {
    /// Waits until the volume is unmounted everywhere.
    pub fn lock(path: &Path) -> io::Result<Self> {
        let in_use = || io::Error::other(format!("a process still has {} mounted or locked", path.display()));
        let file = loop_device::lock_detached(path, UNMOUNT_TIMEOUT)?.ok_or_else(in_use)?;
        Ok(Self { file, path: path.to_owned() })
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Returns the byte ranges of the file that a copy needs, in ascending order.
    pub fn used_ranges(&self) -> io::Result<Vec<Range<u64>>> {
        used_blocks::used_ranges(&self.file)
    }

    /// Replays the journal. If errors are recorded, repairs what needs no decision of a person, and fails for the rest.
    /// The error's kind is `InvalidData` if errors are left, and `Unsupported` if e2fsck does not know a feature.
    pub fn repair(&self) -> io::Result<()> {
        self.preen("-p")
    }

    /// Like [`Self::repair`], but also looks for errors that are not recorded.
    pub fn check(&self) -> io::Result<()> {
        Superblock::read(&self.file)?;
        self.preen("-fp")
    }

    /// Enlarges the file to at least `bytes`, and the file system to the file. [`Self::check`] must have passed.
    pub fn grow(&self, bytes: u64) -> io::Result<()> {
        allocate(&self.file, bytes)?;
        // resize2fs may zero blocks by giving them back to the disk.
        self.fill_file().and(reserve(&self.path))
    }

    /// Enlarges the file system to its file, without allocating the file's holes. [`Self::check`] must have passed.
    ///
    /// Like [`Self::grow`], it has no journal. A power failure can damage the file system, so this must not be the only copy.
    pub fn fill_file(&self) -> io::Result<()> {
        let length = self.file.metadata()?.len();
        if Superblock::read(&self.file)?.fills(length) {
            return Ok(());
        }
        // Without -f it wants a check that has written to the file system.
        let resized = self.run("resize2fs", &["-f"]).and_then(|result| result.require_success("resize2fs"));
        // resize2fs cuts the file to whole blocks.
        resized.and(allocate(&self.file, length)).and(self.file.sync_all())
    }

    pub fn mount(self) -> io::Result<OpenVolume> {
        self.file.unlock()?;
        OpenVolume::open(&self.path)
    }

    fn preen(&self, options: &str) -> io::Result<()> {
        let result = self.run("e2fsck", &[options])?;
        if result.message.contains("Get a newer version of e2fsck") {
            let problem = "this node's e2fsprogs are too old for the file system; upgrade them, or choose another node";
            return Err(io::Error::new(io::ErrorKind::Unsupported, problem));
        }
        // The exit code is a sum: 1 and 2 mean that it has corrected errors, 4 that it has left some.
        match result.code {
            Some(1 | 2) => Ok(()),
            Some(4..8) => Err(io::Error::new(io::ErrorKind::InvalidData, format!("e2fsck failed: {}", result.message))),
            _ => result.require_success("e2fsck"),
        }
    }

    fn run(&self, name: &str, arguments: &[&str]) -> io::Result<ProgramResult> {
        programs::run(name, arguments, &self.path, &self.file)
    }
}
