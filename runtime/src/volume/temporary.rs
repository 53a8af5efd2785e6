//! A temporary ext4 file system in a sparse file without a name.
//!
//! Its mounts keep the loop device, and that keeps the file. So the kernel frees everything with the last mount, and no crash leaves anything behind.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::{MemfdFlags, Mode, OFlags, SeekFrom, memfd_create, seek};
use rustix::io::Errno;
use rustix::mount::MountAttrFlags;

use super::programs;
use crate::kernel::loop_device::{BLOCK_BYTES, LoopDevice};
use crate::kernel::mount::{FsOption, create_detached};

/// It is never mounted a second time, so it needs no journal and no spare superblocks. Checksums let the inode tables stay unwritten.
const FEATURES: &str = "none,ext_attr,dir_index,filetype,extent,64bit,flex_bg,sparse_super,sparse_super2,large_file,huge_file,dir_nlink,\
    extra_isize,metadata_csum";
/// `discard` returns the space of deleted files to the disk. `nobarrier` keeps an app's fsync from flushing the disk. The others prevent
/// background work on unused parts.
const MOUNT_FLAGS: [&str; 4] = ["discard", "nobarrier", "noinit_itable", "no_prefetch_block_bitmaps"];
/// One for 10 GiB takes about 130 KiB.
const MAX_TEMPLATES: usize = 16;

/// The content of an empty file system. Writing it is much faster than running mkfs.ext4.
struct FileSystemTemplate {
    size_bytes: u64,
    has_journal: bool,
    /// Offsets and data. The rest is zero.
    parts: Vec<(u64, Vec<u8>)>,
}

/// Returns the detached mount of an empty file system on the disk of `folder`.
pub(crate) fn mount_temporary(folder: &Path, size_bytes: u64) -> io::Result<OwnedFd> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(folder, flags, Mode::RUSR | Mode::WUSR)?);
    write_empty(&file, size_bytes, false)?;
    let device = LoopDevice::of(&path_of(&file)?)?;
    let mut options = vec![FsOption::Text("source", &device.path)];
    options.extend(MOUNT_FLAGS.map(FsOption::Flag));
    create_detached("ext4", &options, MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOSUID)
}

/// Makes an empty file a sparse one with an empty file system.
pub(super) fn write_empty(file: &File, size_bytes: u64, has_journal: bool) -> io::Result<()> {
    file.set_len(size_bytes)?;
    let template = FileSystemTemplate::cached(size_bytes, has_journal)?;
    template.parts.iter().try_for_each(|(offset, data)| file.write_all_at(data, *offset))
}

impl FileSystemTemplate {
    fn cached(size_bytes: u64, has_journal: bool) -> io::Result<Arc<Self>> {
        static TEMPLATES: Mutex<VecDeque<Arc<FileSystemTemplate>>> = Mutex::new(VecDeque::new());
        let mut templates = TEMPLATES.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(found) = templates.iter().find(|one| one.size_bytes == size_bytes && one.has_journal == has_journal)
        {
            return Ok(Arc::clone(found));
        }
        let template = Arc::new(Self::format(size_bytes, has_journal)?);
        templates.push_front(Arc::clone(&template));
        templates.truncate(MAX_TEMPLATES);
        Ok(template)
    }

    fn format(size_bytes: u64, has_journal: bool) -> io::Result<Self> {
        let file = File::from(memfd_create("ext4", MemfdFlags::CLOEXEC)?);
        file.set_len(size_bytes)?;
        let block = BLOCK_BYTES.to_string();
        let sparse = "nodiscard,lazy_itable_init=1,lazy_journal_init=1,num_backup_sb=0";
        let features = if has_journal { format!("{FEATURES},has_journal") } else { FEATURES.to_owned() };
        let mut arguments = vec!["-qF", "-m0", "-b", &block, "-I256", "-i8192", "-O", &features, "-E", sparse];
        // The journal's space is reserved. From this size on, the default is larger.
        if has_journal && size_bytes >= 1 << 30 {
            arguments.extend(["-J", "size=16"]);
        }
        programs::run("mkfs.ext4", &arguments, &path_of(&file)?, &file)?.require_success("mkfs.ext4")?;
        let mut parts = Vec::new();
        let mut end = 0;
        loop {
            let start = match seek(&file, SeekFrom::Data(end)) {
                Err(Errno::NXIO) => return Ok(Self { size_bytes, has_journal, parts }),
                found => found?,
            };
            end = seek(&file, SeekFrom::Hole(start))?;
            let mut data = vec![0; (end - start) as usize];
            file.read_exact_at(&mut data, start)?;
            if data.iter().any(|byte| *byte != 0) {
                parts.push((start, data));
            }
        }
    }
}

/// Returns a path that is valid in child processes too.
fn path_of(file: &File) -> io::Result<PathBuf> {
    Ok(format!("/proc/{}/fd/{}", fs::read_link("/proc/self")?.display(), file.as_raw_fd()).into())
}
