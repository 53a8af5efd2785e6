//! The temporary folders of a check. They are on the file systems that the agent would use.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use super::{CheckConfig, CheckResult};

/// A process id and a number follow it.
const PREFIX: &str = "bellows-check-";

#[derive(Debug)]
pub(super) struct CheckFolders {
    /// The name of both folders, and of the check's cgroup.
    pub name: String,
    pub state: PathBuf,
    /// It may be the same folder as `state`.
    pub images: PathBuf,
}

impl CheckFolders {
    pub fn create(config: &CheckConfig) -> CheckResult<Self> {
        // Processes in two PID namespaces can have the same id.
        let number = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().subsec_nanos();
        let folders = Self::named(config, format!("{PREFIX}{}-{number}", std::process::id()))?;
        for folder in folders.distinct() {
            if let Err(error) = DirBuilder::new().mode(0o700).create(folder) {
                let removed = folders.remove().err().map(|error| format!("; {error}")).unwrap_or_default();
                return Err(format!("cannot create {}: {error}{removed}", folder.display()).into());
            }
        }
        Ok(folders)
    }

    /// Returns the folders of checks that were killed.
    pub fn abandoned(config: &CheckConfig) -> CheckResult<Vec<Self>> {
        let parent = existing_ancestor(&config.state)?;
        let entries = fs::read_dir(&parent).map_err(|error| format!("cannot list {}: {error}", parent.display()))?;
        // Any user can create such a name in `/tmp`.
        let is_own = |entry: &fs::DirEntry| entry.metadata().is_ok_and(|found| found.is_dir() && found.uid() == 0);
        let names = entries.flatten().filter(is_own).filter_map(|entry| entry.file_name().into_string().ok());
        let has_ended =
            |name: &String| process_of(name).is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists());
        names.filter(has_ended).map(|name| Self::named(config, name)).collect()
    }

    fn named(config: &CheckConfig, name: String) -> CheckResult<Self> {
        let state = existing_ancestor(&config.state)?.join(&name);
        let images = existing_ancestor(&config.images)?.join(&name);
        Ok(Self { name, state, images })
    }

    /// `state` comes first: it is created first and removed last, because [`Self::abandoned`] looks for it.
    fn distinct(&self) -> Vec<&Path> {
        let mut both = vec![self.state.as_path(), self.images.as_path()];
        both.dedup();
        both
    }

    pub fn remove(&self) -> CheckResult {
        for folder in self.distinct().into_iter().rev().filter(|folder| folder.exists()) {
            match fs::remove_dir_all(folder) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(format!("cannot remove {}: {error}", folder.display()).into());
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn process_of(name: &str) -> Option<u32> {
    let (pid, number) = name.strip_prefix(PREFIX)?.split_once('-')?;
    number.parse::<u32>().and(pid.parse()).ok()
}

/// Returns the folder, or the one in which the agent would create it.
fn existing_ancestor(folder: &Path) -> CheckResult<PathBuf> {
    let absolute = std::path::absolute(folder)?;
    let found = absolute.ancestors().find_map(|ancestor| ancestor.canonicalize().ok());
    Ok(found.ok_or_else(|| format!("no part of {} exists", folder.display()))?)
}
