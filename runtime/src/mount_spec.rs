//! What is mounted into a container besides its image.

use std::fmt;
use std::path::PathBuf;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerMount {
    /// An absolute path in the container. It is created if it is missing.
    pub target: PathBuf,
    pub source: MountSource,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MountSource {
    /// Read-only.
    File(MountedFile),
    /// A folder in memory with these names and files, which [`crate::Runtime::replace_secret`] can change.
    Secrets(Vec<(String, MountedFile)>),
    /// The file of a [`crate::volume`]. An empty volume is given to the container's user.
    Volume(PathBuf),
    /// Owners have the same ids inside as on the host.
    HostFolder {
        path: PathBuf,
        writable: bool,
    },
    Tmpfs {
        size_bytes: u64,
    },
}

#[derive(Clone, PartialEq, Eq)]
pub struct MountedFile {
    pub content: Vec<u8>,
    pub mode: u32,
    /// User and group in the container.
    pub owner: (u16, u16),
}

/// Leaves out the content, which may be secret.
impl fmt::Debug for MountedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MountedFile").field("mode", &self.mode).field("owner", &self.owner).finish_non_exhaustive()
    }
}
