//! Keeps the file systems of a container beyond its last process.
//!
//! They are mounted only in the container's mount namespace, so the kernel would free them when that process exits.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use crate::kernel::namespace;

/// Dropping it unmounts them.
#[derive(Debug)]
pub enum RetainedMounts {
    /// The container's mount namespace, with all its mounts.
    Namespace(OwnedFd),
    /// A detached mount of its root file system alone. It can be attached once.
    Root(OwnedFd),
}

impl RetainedMounts {
    /// Unmounts everything but the root file system. An error changes nothing.
    pub fn keep_only_root(&mut self) -> io::Result<()> {
        if let Self::Namespace(mounts) = self {
            *self = Self::Root(namespace::clone_root_of(mounts.as_fd())?);
        }
        Ok(())
    }

    /// Returns a detached mount of the root file system alone.
    pub fn open_root(&self) -> io::Result<OwnedFd> {
        match self {
            Self::Namespace(mounts) => namespace::clone_root_of(mounts.as_fd()),
            Self::Root(root) => root.try_clone(),
        }
    }
}
