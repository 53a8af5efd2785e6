//! Creates, opens, cleans and deletes the files of a container directory.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::{ContainerDir, DirHandle, Error};

pub const RECORD: &str = "record";
/// Only a container that was in standby has it.
pub const LEARNED_PAGES: &str = "pages";
pub const FILES: [&str; 3] = ["out.0", "out.1", RECORD];

/// Asks ext4 to put each directory into an inode group of its own (flag TOPDIR) if the file system has no journal.
///
/// Without a journal, ext4 checks every inode of a group that was freed in the last minutes before it allocates one. After hundreds of
/// containers that took a third of the time of starting hundreds more.
pub fn spread_inodes(root: &Path) -> io::Result<()> {
    let dir = File::open(root)?;
    let device = dir.metadata()?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let journal_task = fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).and_then(|device| {
        let name = device.file_name().unwrap_or_default();
        fs::read_to_string(Path::new("/sys/fs/ext4").join(name).join("journal_task"))
    });
    match journal_task {
        Ok(task) if task.trim() == "<none>" => {
            let result = rustix::fs::ioctl_getflags(&dir)
                .and_then(|flags| rustix::fs::ioctl_setflags(&dir, flags | rustix::fs::IFlags::TOPDIR));
            tracing::debug!(?result, root = %root.display(), "spread inodes on a file system without a journal");
            Ok(())
        }
        // NotFound: another file system, or one without a device. PermissionDenied: the journal's state is not readable here.
        Err(error) if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => Err(error),
        _ => Ok(()),
    }
}

/// Returns the numbers that are the names of the directories in `root`, ascending.
pub fn dir_numbers(root: &Path) -> Result<Vec<u64>, Error> {
    let failed = |source| Error::State { what: "read", path: root.to_owned(), source };
    let mut numbers = Vec::new();
    for entry in fs::read_dir(root).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        match name.to_str().and_then(|name| name.parse().ok()) {
            Some(number) => numbers.push(number),
            None => {
                tracing::warn!(?name, root = %root.display(), "ignoring an entry that is not a container directory")
            }
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Opens `closed`, or creates `new_path`. A closed directory that cannot be opened is left for the next start to remove.
pub fn open_or_create(closed: Option<DirHandle>, new_path: PathBuf) -> Result<ContainerDir, Error> {
    match closed.map(|dir| open(dir, false)) {
        Some(Ok(dir)) => Ok(dir),
        _ => create(new_path),
    }
}

pub fn create(path: PathBuf) -> Result<ContainerDir, Error> {
    if let Err(source) = fs::create_dir(&path) {
        return Err(Error::State { what: "create", path, source });
    }
    open(DirHandle::new(path), true).map_err(|(dir, source)| {
        let removed = remove(&dir.path);
        tracing::debug!(?removed, "removed an incomplete container directory");
        Error::State { what: "create a container's files in", path: dir.path, source }
    })
}

fn open(dir: DirHandle, create: bool) -> Result<ContainerDir, (DirHandle, io::Error)> {
    let options = || {
        let mut options = OpenOptions::new();
        options.create_new(create).mode(0o600);
        options
    };
    let log = |name: &str| options().append(true).open(dir.path.join(name));
    // Without O_NOATIME every read of the record would write its access time, which is never used.
    let record = || options().read(true).write(true).custom_flags(libc::O_NOATIME).open(dir.record_path());
    let files = || Ok(([log(FILES[0])?, log(FILES[1])?], record()?));
    match files() {
        Ok((logs, record)) => Ok(ContainerDir { path: dir, logs, record }),
        Err(error) => Err((dir, error)),
    }
}

/// Cleans a released directory for the next container, or deletes it when it may not or need not be kept.
pub fn clean(dir: DirHandle, keep: bool) -> Result<Option<ContainerDir>, (PathBuf, io::Error)> {
    let path = dir.path.clone();
    let cleaned = if keep && dir.is_reusable() { truncate_logs(dir).map(Some) } else { remove(&path).map(|()| None) };
    cleaned.map_err(|error| (path, error))
}

fn truncate_logs(dir: DirHandle) -> io::Result<ContainerDir> {
    let dir = open(dir, false).map_err(|(_, error)| error)?;
    for log in &dir.logs {
        if log.metadata()?.len() > 0 {
            log.set_len(0)?;
        }
    }
    Ok(dir)
}

/// Deletes a directory and its files. Missing ones are no error.
fn remove(path: &Path) -> io::Result<()> {
    let ignore_missing = |result: io::Result<()>| match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    };
    for name in FILES.into_iter().chain([LEARNED_PAGES]) {
        ignore_missing(fs::remove_file(path.join(name)))?;
    }
    ignore_missing(fs::remove_dir(path))
}
