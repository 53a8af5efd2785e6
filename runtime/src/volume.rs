//! A volume is an ext4 file system in a file, so that it keeps to its size on any host file system. It is never mounted on the host.

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Command;

use rustix::fs::{AtFlags, FallocateFlags, Mode, OFlags, SeekFrom, seek};
use rustix::io::Errno;
use rustix::mount::MountAttrFlags;

use crate::kernel::loop_device::{self, BLOCK_BYTES, LoopDevice};
use crate::kernel::mount::{FsOption, create_detached};

/// A mount of a volume. Others may exist at the same time.
pub struct OpenVolume {
    pub(crate) root: OwnedFd,
    pub(crate) mount: OwnedFd,
    device: LoopDevice,
    file: File,
}

/// Allocates a file's space on the disk, so that writes into the volume cannot fail before it is full.
pub fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes) {
        Err(Errno::OPNOTSUPP) => file.set_len(bytes),
        result => Ok(result?),
    }
}

/// Creates an empty file system in an allocated file.
pub fn format(path: &Path) -> io::Result<()> {
    let mut mkfs = Command::new("mkfs.ext4");
    mkfs.env("PATH", std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin");
    let output = mkfs.args(["-qF", "-m0", "-b", &BLOCK_BYTES.to_string(), "-E", "nodiscard"]).arg(path).output();
    let output =
        output.map_err(|error| io::Error::other(format!("cannot run mkfs.ext4: {error}; install e2fsprogs")))?;
    if !output.status.success() {
        return Err(io::Error::other(format!("mkfs.ext4 failed: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    // Databases refuse to create their files in a folder that is not empty.
    let volume = OpenVolume::open(path)?;
    rustix::fs::unlinkat(&volume.root, "lost+found", AtFlags::REMOVEDIR)?;
    Ok(rustix::fs::syncfs(&volume.root)?)
}

impl OpenVolume {
    pub fn open(path: &Path) -> io::Result<Self> {
        let device = LoopDevice::of(path)?;
        let mount = create_detached("ext4", &[FsOption::Text("source", &device.path)], MountAttrFlags::empty())?;
        let root = rustix::fs::openat(&mount, ".", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { root, mount, device, file: fs::OpenOptions::new().read(true).write(true).open(path)? })
    }

    pub fn used_bytes(&self) -> io::Result<u64> {
        let usage = rustix::fs::fstatvfs(&self.root)?;
        Ok((usage.f_blocks - usage.f_bfree) * usage.f_frsize)
    }

    /// Works while containers use it. `bytes` is at least its size.
    pub fn grow(&self, bytes: u64) -> io::Result<()> {
        allocate(&self.file, bytes)?;
        self.device.grow(&self.root, bytes)
    }

    /// Copies the volume as it is at one moment. Writes of containers wait meanwhile.
    pub fn snapshot(&self, to: &File) -> io::Result<()> {
        loop_device::freeze(&self.root)?;
        copy_sparse(&self.file, to).and(self.thaw())
    }

    /// Lets writes continue after a process died during [`Self::snapshot`].
    pub fn thaw(&self) -> io::Result<()> {
        loop_device::thaw(&self.root)
    }
}

fn copy_sparse(from: &File, mut to: &File) -> io::Result<()> {
    to.set_len(from.metadata()?.len())?;
    let mut end = 0;
    loop {
        let start = match seek(from, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => return to.rewind(),
            start => start?,
        };
        end = seek(from, SeekFrom::Hole(start))?;
        seek(from, SeekFrom::Start(start)).and(seek(to, SeekFrom::Start(start)))?;
        io::copy(&mut from.take(end - start), &mut to)?;
    }
}
