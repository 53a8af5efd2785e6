//! A disk that a test may fill.

use std::fs::{self, File};
use std::path::Path;

use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// Unmounted when dropped.
pub struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    pub fn mount(mib: u32) -> Self {
        let (folder, size) = (tempfile::tempdir().expect("a temporary folder"), format!("size={mib}m"));
        mount(Some("tmpfs"), folder.path(), Some("tmpfs"), MsFlags::empty(), Some(&*size)).expect("root may");
        Self(folder)
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    pub fn fill(&self) {
        let mut file = File::options().create(true).append(true).open(self.path().join("filler")).expect("writable");
        std::io::copy(&mut std::io::repeat(0), &mut file).expect_err("the disk is small");
    }

    pub fn free_mib(&self) -> u64 {
        let disk = nix::sys::statvfs::statvfs(self.path()).expect("it is mounted");
        (disk.blocks_available() * disk.fragment_size()) >> 20
    }

    pub fn free(&self) {
        fs::remove_file(self.path().join("filler")).expect("it was filled");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        umount2(self.0.path(), MntFlags::MNT_DETACH).expect("it is mounted");
    }
}
