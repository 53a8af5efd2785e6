//! Control files and directories, for both cgroup versions.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use super::CgroupError;

/// A control file that stays open. It can be closed to save descriptors, and reopens on demand.
#[derive(Debug)]
pub struct ControlFile {
    file: OnceLock<File>,
    how: OpenOptions,
    path: PathBuf,
}

impl ControlFile {
    pub fn writing(path: PathBuf) -> Result<Self, CgroupError> {
        Self::open(path, OpenOptions::new().write(true).clone())
    }

    pub fn reading(path: PathBuf) -> Result<Self, CgroupError> {
        Self::open(path, OpenOptions::new().read(true).clone())
    }

    /// Opens the file on first use, so that no launch waits for it.
    pub fn lazy(path: PathBuf, is_written: bool) -> Self {
        Self { file: OnceLock::new(), how: OpenOptions::new().read(true).write(is_written).clone(), path }
    }

    fn open(path: PathBuf, how: OpenOptions) -> Result<Self, CgroupError> {
        let control = Self { file: OnceLock::new(), how, path };
        control.file().map(drop)?;
        Ok(control)
    }

    pub fn file(&self) -> Result<&File, CgroupError> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let opened =
            self.how.open(&self.path).map_err(|source| CgroupError::Read { path: self.path.clone(), source })?;
        Ok(self.file.get_or_init(|| opened))
    }

    pub fn close(&mut self) {
        self.file.take();
    }

    pub fn set(&self, value: &str) -> Result<(), CgroupError> {
        self.file()?.write_all_at(value.as_bytes(), 0).map_err(|source| CgroupError::Write {
            path: self.path.clone(),
            value: value.to_owned(),
            source,
        })
    }

    pub fn text(&self) -> Result<String, CgroupError> {
        let mut buffer = [0_u8; 4096];
        match self.file()?.read_at(&mut buffer, 0) {
            Ok(n) => Ok(String::from_utf8_lossy(&buffer[..n]).into_owned()),
            Err(source) => Err(CgroupError::Read { path: self.path.clone(), source }),
        }
    }

    /// Reads a file that contains a single number.
    pub fn number(&self) -> Result<u64, CgroupError> {
        self.text()?.trim().parse().map_err(|_| self.not_a_number())
    }

    /// Reads the number after `key` from a file with one key on each line.
    pub fn keyed(&self, key: &str) -> Result<u64, CgroupError> {
        self.keyed_sum(&[key])
    }

    /// Adds the numbers after these keys, all from one read.
    pub fn keyed_sum(&self, keys: &[&str]) -> Result<u64, CgroupError> {
        let text = self.text()?;
        let number = |key: &&str| {
            let line = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '));
            line.and_then(|value| value.trim().parse::<u64>().ok()).ok_or_else(|| self.not_a_number())
        };
        keys.iter().map(number).sum()
    }

    fn not_a_number(&self) -> CgroupError {
        let source = io::Error::new(ErrorKind::InvalidData, "expected a number");
        CgroupError::Read { path: self.path.clone(), source }
    }
}

/// A control file opened on each use. Keeping all of them open for each container would use up the descriptors.
#[derive(Debug)]
pub struct ControlPath(PathBuf);

impl ControlPath {
    pub fn new(path: PathBuf) -> Self {
        Self(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn set(&self, value: &str) -> Result<(), CgroupError> {
        write(&self.0, value)
    }

    /// Opens the file to be used several times in a row.
    pub fn read_write(&self) -> Result<ControlFile, CgroupError> {
        ControlFile::open(self.0.clone(), OpenOptions::new().read(true).write(true).clone())
    }

    pub fn reading(&self) -> Result<ControlFile, CgroupError> {
        ControlFile::reading(self.0.clone())
    }
}

pub fn write(path: &Path, value: &str) -> Result<(), CgroupError> {
    ControlFile::writing(path.to_owned())?.set(value)
}

/// For files that not every kernel has.
pub fn write_if_exists(path: &Path, value: &str) -> Result<(), CgroupError> {
    if exists(path)? { write(path, value) } else { Ok(()) }
}

/// Unlike `Path::exists`, reports errors such as missing permissions.
pub fn exists(path: &Path) -> Result<bool, CgroupError> {
    path.try_exists().map_err(|source| CgroupError::Read { path: path.to_owned(), source })
}

/// Writes the current value again, because some files act on every write.
pub fn rewrite(path: &Path) -> Result<(), CgroupError> {
    let text = fs::read_to_string(path).map_err(|source| CgroupError::Read { path: path.to_owned(), source })?;
    write(path, text.trim())
}

/// Creates a directory. Returns false if it existed. Makes it readable for all users, whatever the umask is or was: containers mount their own
/// cgroups, and their root is an ordinary user of the host.
pub fn create(path: &Path) -> Result<bool, CgroupError> {
    const READABLE: u32 = 0o555;
    let failed = |source| CgroupError::Create { path: path.to_owned(), source };
    let is_new = match fs::create_dir(path) {
        Ok(()) => true,
        Err(source) if source.kind() == ErrorKind::AlreadyExists => false,
        Err(source) => return Err(failed(source)),
    };
    let mode = fs::metadata(path).map_err(failed)?.permissions().mode();
    if mode & READABLE != READABLE {
        fs::set_permissions(path, Permissions::from_mode(mode | READABLE)).map_err(failed)?;
    }
    Ok(is_new)
}

/// Removes a directory. Retries, because the kernel reports a cgroup as busy for some microseconds after its last process has exited.
pub fn remove(path: &Path) -> Result<(), CgroupError> {
    const TRIES: u32 = 1000;
    for _ in 0..TRIES {
        match fs::remove_dir(path) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) if error.kind() == ErrorKind::ResourceBusy => std::thread::yield_now(),
            Err(source) => return Err(CgroupError::Remove { path: path.to_owned(), source }),
        }
    }
    Err(CgroupError::Remove { path: path.to_owned(), source: ErrorKind::ResourceBusy.into() })
}

pub fn children(path: &Path) -> Result<Vec<String>, CgroupError> {
    let read = |source| CgroupError::Read { path: path.to_owned(), source };
    let mut names = Vec::new();
    for entry in fs::read_dir(path).map_err(read)? {
        let entry = entry.map_err(read)?;
        if entry.file_type().map_err(read)?.is_dir() {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    names.sort();
    Ok(names)
}

/// Creates all directories from `root` down to `root/below`.
pub fn create_all(root: &Path, below: &str) -> Result<PathBuf, CgroupError> {
    let mut path = root.to_owned();
    for part in below.split('/').filter(|part| !part.is_empty()) {
        path.push(part);
        create(&path)?;
    }
    Ok(path)
}

/// Removes `root/below` and its parents up to `root`, as far as they are empty.
pub fn remove_all(root: &Path, below: &str) -> Result<(), CgroupError> {
    let mut path = root.join(below);
    remove(&path)?;
    while path.pop() && path != root {
        if children(&path).is_ok_and(|left| !left.is_empty()) || fs::remove_dir(&path).is_err() {
            break;
        }
    }
    Ok(())
}

/// Cleans up after a failed creation of `root/below`, unless it contains a cgroup.
pub fn undo(root: &Path, below: &str) {
    let used = children(&root.join(below)).is_ok_and(|groups| !groups.is_empty());
    if !used && let Err(error) = remove_all(root, below) {
        tracing::warn!(error = &error as &dyn std::error::Error, "cannot remove an unused cgroup");
    }
}

/// Ids of processes that can be signalled. Drops 0, which v2 reports for a process that is exiting, and which `kill` would take for its caller's process group.
pub fn pids(path: &Path) -> Result<Vec<u32>, CgroupError> {
    Ok(raw_pids(path)?.into_iter().filter(|pid| *pid != 0).collect())
}

/// Returns the ids as reported. 0 also means a process outside this PID namespace.
pub fn raw_pids(path: &Path) -> Result<Vec<u32>, CgroupError> {
    let file = path.join("cgroup.procs");
    match fs::read_to_string(&file) {
        Ok(text) => Ok(text.lines().filter_map(|line| line.parse().ok()).collect()),
        Err(source) => Err(CgroupError::Read { path: file, source }),
    }
}
