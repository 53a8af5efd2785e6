//! What is mounted into a container besides its image.

use std::ffi::CStr;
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
    /// Read-only, and kept in memory.
    File(MountedFile),
    /// Read-only, and kept in memory. Later mounts may lie below it.
    Folder(MountedFolder),
    /// Read-only, and kept on disk. A folder must have the mount points of later mounts.
    Packed(PackedFiles),
    /// A folder in memory with these names and files, which [`crate::Runtime::replace_secret`] can change.
    Secrets(Vec<(String, MountedFile)>),
    /// The file of a [`crate::volume`].
    Volume(PathBuf, VolumeMountOptions),
    /// Owners have the same ids inside as on the host.
    HostFolder {
        path: PathBuf,
        writable: bool,
    },
    Tmpfs {
        size_bytes: u64,
    },
}

/// By default an empty volume gets the content, owner and mode of the image's folder at its path. If the container's user could not write
/// to that folder, it is given to that user.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VolumeMountOptions {
    /// An empty volume still gets the image's files.
    pub read_only: bool,
    /// Takes nothing from the image.
    pub no_copy: bool,
    /// Other apps use the volume too. While it is empty, it keeps the owner and mode that an earlier container gave it.
    pub shared: bool,
    /// The user and group who get the empty volume in any case.
    pub owner: Option<(u16, u16)>,
}

/// The file or folder `/file` of an unpacked image, all of which belongs to root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackedFiles {
    pub root: PathBuf,
    pub is_folder: bool,
    /// User and group in the container, of all files.
    pub owner: (u16, u16),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountedFolder {
    /// In any order. Folders that are not listed have mode 755.
    pub entries: Vec<MountedEntry>,
    /// User and group in the container, of the folder and all entries.
    pub owner: (u16, u16),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountedEntry {
    /// Relative, without `..`, and not through a link. `.` is the mounted folder itself.
    pub path: PathBuf,
    pub kind: MountedEntryKind,
}

#[derive(Clone, PartialEq, Eq)]
pub enum MountedEntryKind {
    File {
        content: Vec<u8>,
        mode: u32,
    },
    Folder {
        mode: u32,
    },
    /// The target is resolved in the container.
    Link {
        target: PathBuf,
    },
}

/// Leaves out the content, which may be secret.
impl fmt::Debug for MountedEntryKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { mode, .. } => f.debug_struct("File").field("mode", mode).finish_non_exhaustive(),
            Self::Folder { mode } => f.debug_struct("Folder").field("mode", mode).finish(),
            Self::Link { target } => f.debug_struct("Link").field("target", target).finish(),
        }
    }
}

/// How the container's first process attaches the tree of a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum AttachMode {
    Whole,
    /// The tree becomes read-only when the mount points of later mounts exist in it.
    ThenReadOnly,
    /// Only the tree's one file is attached.
    SingleFile,
}

/// The name of the file in a tree for [`AttachMode::SingleFile`].
pub(crate) const SINGLE_FILE: &CStr = c"file";

impl MountSource {
    pub(crate) fn attach_mode(&self) -> AttachMode {
        match self {
            Self::File(_) | Self::Packed(PackedFiles { is_folder: false, .. }) => AttachMode::SingleFile,
            Self::Folder(_) | Self::Volume(_, VolumeMountOptions { read_only: true, .. }) => AttachMode::ThenReadOnly,
            Self::Packed(_) | Self::Volume(..) | Self::Secrets(_) | Self::HostFolder { .. } | Self::Tmpfs { .. } => {
                AttachMode::Whole
            }
        }
    }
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
