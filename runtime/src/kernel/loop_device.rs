//! Loop devices, and requests to the ext4 file systems on them.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const LOOP_GET_STATUS64: u32 = 0x4c05;
const LOOP_SET_CAPACITY: u32 = 0x4c07;
const LOOP_CONFIGURE: u32 = 0x4c0a;
const LOOP_CTL_GET_FREE: u32 = 0x4c82;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
/// Avoids a second copy in the page cache. The kernel ignores it where the file system cannot do it.
const LO_FLAGS_DIRECT_IO: u32 = 16;
const FIFREEZE: u32 = 0xc004_5877;
const FITHAW: u32 = 0xc004_5878;
const EXT4_IOC_RESIZE_FS: u32 = 0x4008_6610;
pub const BLOCK_BYTES: u32 = 4096;
const ATTACH_TIMEOUT: Duration = Duration::from_secs(5);

/// Device and inode.
type FileId = [u64; 2];

/// The kernel detaches it when it is neither open nor mounted.
pub struct LoopDevice {
    device: File,
    pub path: String,
}

impl LoopDevice {
    /// Returns the device of a file. Two devices for one file would destroy its content, so each device keeps a lock on its file.
    pub fn of(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).write(true).open(path)?;
        let device = retry_for(ATTACH_TIMEOUT, || match file.try_lock() {
            Ok(()) => Self::attach(&file),
            Err(TryLockError::WouldBlock) => Self::find(&file),
            Err(TryLockError::Error(error)) => Err(error),
        });
        device?.ok_or_else(|| io::Error::other("another process has locked the file"))
    }

    /// Returns the device of a file if it has one.
    pub fn attached_to(path: &Path) -> io::Result<Option<Self>> {
        let file = File::open(path)?;
        match file.try_lock_shared() {
            Ok(()) => file.unlock().map(|()| None),
            Err(TryLockError::WouldBlock) => Self::find(&file),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Returns the devices with a mounted ext4 whose files are in this folder and have no name.
    pub fn of_unnamed_files(folder: &Path) -> io::Result<Vec<Self>> {
        let prefix = [folder.canonicalize()?.as_os_str().as_bytes(), b"/#"].concat();
        let has_one = |name: &String| {
            fs::read(format!("/sys/block/{name}/loop/backing_file")).is_ok_and(|path| path.starts_with(&prefix))
        };
        // Unlike /sys/block, this lists no idle devices.
        let names = fs::read_dir("/sys/fs/ext4")?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let names = names.filter(|name| name.starts_with("loop"));
        // A device can get another file until it is open.
        let open = |name: String| Self::open(&name, false).ok().filter(|_| has_one(&name));
        Ok(names.filter(has_one).filter_map(open).collect())
    }

    /// Reads through the cache of the mounted file system, which is newer than the file.
    pub fn content(&self) -> &File {
        &self.device
    }

    /// Returns the folder in which ext4 has its settings and counters for this device, while it is mounted.
    pub fn ext4_settings(&self) -> PathBuf {
        Path::new("/sys/fs/ext4").join(self.path.trim_start_matches("/dev/"))
    }

    /// udev probes a device each time that it is closed after being open for writing.
    fn open(name: &str, writable: bool) -> io::Result<Self> {
        let path = format!("/dev/{name}");
        let device = File::options().read(true).write(writable).open(&path);
        Ok(Self {
            device: device
                .map_err(|error| io::Error::other(format!("cannot open {path}: {error}; run `modprobe loop`")))?,
            path,
        })
    }

    fn attach(file: &File) -> io::Result<Option<Self>> {
        let number = ioctl(&Self::open("loop-control", true)?.device, LOOP_CTL_GET_FREE, &mut 0_u64)?;
        let free = Self::open(&format!("loop{number}"), true)?;
        // `struct loop_config`: fd, block_size and info.lo_flags.
        let mut config = [0_u32; 76];
        (config[0], config[1], config[15]) =
            (file.as_raw_fd().cast_unsigned(), BLOCK_BYTES, LO_FLAGS_AUTOCLEAR | LO_FLAGS_DIRECT_IO);
        match ioctl(&free.device, LOOP_CONFIGURE, &mut config) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Ok(None),
            result => result.map(|_| Some(free)),
        }
    }

    /// Scans all devices only if the last scan does not have the answer. Each volume is looked up at every measurement.
    fn find(file: &File) -> io::Result<Option<Self>> {
        static LAST_SCAN: Mutex<BTreeMap<FileId, String>> = Mutex::new(BTreeMap::new());
        let wanted = file.metadata().map(|file| [file.dev(), file.ino()])?;
        let mut names = LAST_SCAN.lock().unwrap_or_else(PoisonError::into_inner);
        let look_up = |names: &BTreeMap<FileId, String>| {
            Self::open(names.get(&wanted)?, false).ok().filter(|device| device.backing_file() == Some(wanted))
        };
        if let Some(device) = look_up(&names) {
            return Ok(Some(device));
        }
        let attached = fs::read_dir("/sys/block")?.flatten().filter(|entry| entry.path().join("loop").exists());
        let attached = attached.filter_map(|entry| entry.file_name().into_string().ok());
        *names = attached.filter_map(|name| Some((Self::open(&name, false).ok()?.backing_file()?, name))).collect();
        Ok(look_up(&names))
    }

    fn backing_file(&self) -> Option<FileId> {
        // `struct loop_info64` begins with the device and the inode of the file.
        let mut info = [0_u64; 29];
        ioctl(&self.device, LOOP_GET_STATUS64, &mut info).ok().map(|_| [info[0], info[1]])
    }

    /// Enlarges the device and its mounted file system after the file has grown.
    pub fn grow(&self, root: &OwnedFd, bytes: u64) -> io::Result<()> {
        ioctl(&self.device, LOOP_SET_CAPACITY, &mut 0_u64)?;
        ioctl(root, EXT4_IOC_RESIZE_FS, &mut (bytes / u64::from(BLOCK_BYTES))).map(drop)
    }
}

/// Opens a file once it has no loop device, and keeps it from getting one. Returns `None` after the timeout.
pub fn lock_detached(path: &Path, timeout: Duration) -> io::Result<Option<File>> {
    let file = File::options().read(true).write(true).open(path)?;
    let locked = retry_for(timeout, || match file.try_lock() {
        Ok(()) => Ok(Some(())),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    });
    Ok(locked?.map(|()| file))
}

/// Polls, because the kernel has no event for the end of another attach or detach.
fn retry_for<T>(timeout: Duration, attempt: impl Fn() -> io::Result<Option<T>>) -> io::Result<Option<T>> {
    let deadline = Instant::now() + timeout;
    loop {
        match attempt()? {
            None if Instant::now() < deadline => std::thread::park_timeout(Duration::from_millis(2)),
            result => return Ok(result),
        }
    }
}

/// Writes everything to the disk, and makes further writes wait.
pub fn freeze(root: &OwnedFd) -> io::Result<()> {
    ioctl(root, FIFREEZE, &mut 0_u64).map(drop)
}

pub fn thaw(root: &OwnedFd) -> io::Result<()> {
    match ioctl(root, FITHAW, &mut 0_u64) {
        Err(error) if error.raw_os_error() != Some(libc::EINVAL) => Err(error),
        _ => Ok(()),
    }
}

fn ioctl<T>(fd: &impl AsRawFd, request: u32, argument: &mut T) -> io::Result<i32> {
    // SAFETY: each caller passes plain numbers of the size that its request reads or writes.
    match unsafe { libc::ioctl(fd.as_raw_fd(), request as libc::Ioctl, std::ptr::from_mut(argument)) } {
        -1 => Err(io::Error::last_os_error()),
        result => Ok(result),
    }
}
