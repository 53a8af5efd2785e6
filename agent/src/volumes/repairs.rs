//! Runs e2fsck on a volume that replicas or the leader need, unless an operator has to do that.

use std::io;
use std::path::Path;

use bellows_runtime::volume::{self, UnmountedVolume};

use super::error::failed_to;
use super::{VolumeError, VolumeStore, inode};

impl VolumeStore {
    /// Locks a file and runs a check that may write to it.
    ///
    /// A check that has left errors is not repeated while they are recorded. An operator may be running e2fsck by then, which takes no lock,
    /// and two at once destroy the file system.
    pub(super) fn checked(
        &self,
        path: &Path,
        check: fn(&UnmountedVolume) -> io::Result<()>,
    ) -> Result<UnmountedVolume, VolumeError> {
        let unrepairable = |cause| VolumeError::Unrepairable { path: path.to_owned(), cause };
        let (inode, has_errors) = (inode(path)?, has_errors(path)?);
        if let Some(cause) = self.state().failed_repairs.get(&inode).filter(|_| has_errors) {
            return Err(unrepairable(io::Error::other(cause.clone())));
        }
        let volume = UnmountedVolume::lock(path).map_err(failed_to("check", path))?;
        let checked = check(&volume);
        if let Some(error) = checked.as_ref().err().filter(|error| error.kind() == io::ErrorKind::InvalidData) {
            self.state().failed_repairs.insert(inode, error.to_string());
        }
        checked.map(|()| volume).map_err(unrepairable)
    }
}

pub(super) fn has_errors(path: &Path) -> Result<bool, VolumeError> {
    volume::inspect(path).map(|health| health.has_errors).map_err(failed_to("read", path))
}
