//! Opens the files of an image's folder. A name that leads out of the folder fails with `EXDEV`.

use rustix::fs::OFlags;

#[cfg(target_os = "linux")]
pub(super) use linux::ImageFolder;
#[cfg(not(target_os = "linux"))]
pub(super) use portable::ImageFolder;

/// With `NONBLOCK`, opening a FIFO does not block.
const READ: OFlags = OFlags::RDONLY.union(OFlags::NONBLOCK).union(OFlags::NOCTTY).union(OFlags::CLOEXEC);

#[cfg(target_os = "linux")]
mod linux {
    use std::os::fd::OwnedFd;
    use std::path::Path;

    use rustix::fs::{Mode, OFlags, ResolveFlags, open, openat2};
    use rustix::io::Result;

    pub(crate) struct ImageFolder(OwnedFd);

    impl ImageFolder {
        pub(crate) fn open(path: &Path) -> Result<Self> {
            open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).map(Self)
        }

        pub(crate) fn open_member(&self, name: &str) -> Result<OwnedFd> {
            openat2(&self.0, name, super::READ, Mode::empty(), ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS)
        }
    }
}

/// Resolves links before it opens a file. Unlike `openat2`, it relies on the folder not changing in between.
#[cfg(any(test, not(target_os = "linux")))]
mod portable {
    use std::os::fd::OwnedFd;
    use std::path::{Path, PathBuf};

    use rustix::fs::{Mode, OFlags, open};
    use rustix::io::{Errno, Result};

    pub(crate) struct ImageFolder(PathBuf);

    impl ImageFolder {
        pub(crate) fn open(path: &Path) -> Result<Self> {
            resolve(path).map(Self)
        }

        pub(crate) fn open_member(&self, name: &str) -> Result<OwnedFd> {
            let path = resolve(&self.0.join(name))?;
            if !path.starts_with(&self.0) {
                return Err(Errno::XDEV);
            }
            open(path, super::READ | OFlags::NOFOLLOW, Mode::empty())
        }
    }

    /// The only error without a number is a NUL in the path.
    fn resolve(path: &Path) -> Result<PathBuf> {
        path.canonicalize().map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::INVAL))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use rustix::io::Errno;

    use super::*;

    #[test]
    fn both_implementations_open_only_what_is_inside() {
        let root = tempfile::tempdir().expect("a folder");
        let path = |name: &str| root.path().join(name);
        fs::create_dir_all(path("image/blobs")).expect("writable");
        fs::write(path("image/blobs/a"), "a").expect("writable");
        fs::write(path("image-other"), "b").expect("writable");
        // The temporary folder of macOS is behind a link too.
        for (link, target) in [("link", "image"), ("image/in", "blobs/a"), ("image/out", "../image-other")] {
            symlink(target, path(link)).expect("writable");
        }
        let native = ImageFolder::open(&path("link")).expect("it exists");
        let portable = portable::ImageFolder::open(&path("link")).expect("it exists");
        for (name, expected) in [
            ("blobs/a", None),
            ("in", None),
            ("none", Some(Errno::NOENT)),
            ("blobs/a/b", Some(Errno::NOTDIR)),
            ("out", Some(Errno::XDEV)),
            ("../image-other", Some(Errno::XDEV)),
        ] {
            assert_eq!([native.open_member(name).err(), portable.open_member(name).err()], [expected; 2], "{name}");
        }
    }
}
