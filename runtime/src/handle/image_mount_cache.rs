//! What a slot keeps of its last container's image, because the next container usually has the same one: the image's file tree with
//! shifted owners, and a prepared or returned root file system.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use crate::kernel::mount;
use crate::launch::{Rootfs, RootfsFingerprint, RootfsOrigin};
use crate::spec::ContainerSpec;

/// What determines a container's root file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RootfsKey {
    image: DirectoryId,
    scratch_bytes: u64,
    /// A root file system with its writable layer on disk is neither prepared nor reused.
    on_disk: bool,
}

impl RootfsKey {
    /// Looks the image up each time, because another one may have taken the path of a deleted one.
    pub fn of(spec: &ContainerSpec) -> io::Result<Self> {
        let image = rustix::fs::stat(&spec.root)?.into();
        Ok(Self { image, scratch_bytes: spec.limits.scratch_bytes, on_disk: spec.scratch_on_disk })
    }
}

/// Device and inode number. Unlike a path, they stay unique as long as the directory is held open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DirectoryId {
    device: u64,
    inode: u64,
}

impl From<rustix::fs::Stat> for DirectoryId {
    fn from(found: rustix::fs::Stat) -> Self {
        Self { device: found.st_dev, inode: found.st_ino }
    }
}

/// A root file system made before the launch that uses it.
#[derive(Debug)]
pub struct PreparedRootfs {
    pub rootfs: Rootfs,
    /// Tells whether a container has changed it. `None`: it serves a single container.
    fingerprint: Option<RootfsFingerprint>,
    scratch_bytes: u64,
    /// Tenant of the containers that have had it.
    tenant: Option<String>,
}

impl PreparedRootfs {
    pub fn origin(&self) -> RootfsOrigin {
        match (&self.fingerprint, &self.tenant) {
            (None, _) => RootfsOrigin::SingleUse,
            (Some(_), None) => RootfsOrigin::Reusable,
            (Some(_), Some(_)) => RootfsOrigin::Reused,
        }
    }

    fn fits(&self, key: RootfsKey, tenant: &str) -> bool {
        !key.on_disk
            && self.scratch_bytes == key.scratch_bytes
            && self.tenant.as_deref().is_none_or(|owner| owner == tenant)
    }

    /// Excludes later reuse of a new root file system. A reused one stays as it is: its writable layer cannot be attached again.
    pub fn for_single_use(self) -> Self {
        if self.tenant.is_none() { Self { fingerprint: None, ..self } } else { self }
    }

    /// Returns what to remember while a container of `tenant` uses it, if it can be reused at all.
    pub fn used_by(self, tenant: &str) -> Option<Self> {
        self.fingerprint.is_some().then(|| Self { tenant: Some(tenant.to_owned()), ..self })
    }
}

/// The mounts of one image.
#[derive(Debug)]
pub struct ImageMountCache {
    /// Of the last container.
    key: RootfsKey,
    /// The image's tree: detached, read-only, with shifted owners.
    image: OwnedFd,
    rootfs: Option<PreparedRootfs>,
    /// How many more root file systems to make for single use.
    single_use_left: u32,
}

/// After a container has changed its root file system, those of this many following containers are not reusable: most likely every
/// container of the image changes its own.
const SINGLE_USE_AFTER_CHANGE: u32 = 100;

impl ImageMountCache {
    /// Mounts the image at `path` with the owners shifted by the user namespace `userns`.
    pub fn mount(path: &Path, userns: BorrowedFd<'_>, key: RootfsKey) -> io::Result<Self> {
        let text = std::ffi::CString::new(path.as_os_str().as_encoded_bytes()).map_err(io::Error::other)?;
        let image = mount::clone_mount(rustix::fs::CWD, &text)?;
        mount::set_idmap(image.as_fd(), userns).map_err(|error| explain_idmap_error(path, error))?;
        let key = RootfsKey { image: rustix::fs::fstat(&image)?.into(), ..key };
        Ok(Self { key, image, rootfs: None, single_use_left: 0 })
    }

    pub fn has_image_of(&self, key: RootfsKey) -> bool {
        self.key.image == key.image
    }

    /// For another container of the same image.
    pub fn with_key(self, key: RootfsKey) -> Self {
        Self { key, ..self }
    }

    pub fn has_rootfs_for(&self, key: RootfsKey, tenant: &str) -> bool {
        self.has_image_of(key) && self.rootfs.as_ref().is_some_and(|rootfs| rootfs.fits(key, tenant))
    }

    pub fn image(&self) -> BorrowedFd<'_> {
        self.image.as_fd()
    }

    /// Returns the root file system for a container of `tenant`, or else, as the second value, an unsuitable one to be dropped later.
    pub fn take_rootfs(&mut self, tenant: &str) -> (Option<PreparedRootfs>, Option<PreparedRootfs>) {
        match self.rootfs.take() {
            Some(rootfs) if rootfs.fits(self.key, tenant) => (Some(rootfs), None),
            other => (None, other),
        }
    }

    /// Makes a root file system like the last one, most likely for the same tenant's next container. Called while no launch waits.
    /// Errors are ignored: the next launch meets and reports them.
    pub fn prepare_rootfs(&mut self, first_id: u32, devices: BorrowedFd<'_>, tenant: &str, detects_changes: bool) {
        if self.key.on_disk || self.has_rootfs_for(self.key, tenant) {
            return;
        }
        let scratch_bytes = self.key.scratch_bytes;
        let made = Rootfs::prepare(scratch_bytes, first_id, self.image.as_fd(), devices).and_then(|rootfs| {
            let reusable = detects_changes && self.single_use_left == 0;
            let fingerprint = reusable.then(|| RootfsFingerprint::of(&rootfs)).transpose()?;
            Ok(PreparedRootfs { rootfs, fingerprint, scratch_bytes, tenant: None })
        });
        self.single_use_left = self.single_use_left.saturating_sub(1);
        match made {
            Ok(rootfs) => self.rootfs = Some(rootfs),
            Err(error) => tracing::debug!(%error, "cannot prepare a root file system"),
        }
    }

    /// Takes back the root file system of an ended container if it is unchanged.
    pub fn reclaim_rootfs(&mut self, used: PreparedRootfs, first_id: u32) {
        let Some(fingerprint) = used.fingerprint else { return };
        match fingerprint.reset_if_unchanged(&used.rootfs.scratch, first_id, self.image.as_fd()) {
            Ok(Some(fingerprint)) => self.rootfs = Some(PreparedRootfs { fingerprint: Some(fingerprint), ..used }),
            Ok(None) => self.single_use_left = SINGLE_USE_AFTER_CHANGE,
            Err(error) => tracing::debug!(%error, "cannot reuse a root file system"),
        }
    }
}

/// The kernel answers only "invalid argument" when a file system does not support id-mapped mounts.
fn explain_idmap_error(root: &Path, error: io::Error) -> io::Error {
    if error.raw_os_error() != Some(libc::EINVAL) {
        return error;
    }
    let kind = mount::file_system_type(root).unwrap_or_else(|| "unknown".to_owned());
    let text = format!(
        "this kernel does not support id-mapped mounts on its file system ({kind}): keep images on ext4, xfs or btrfs"
    );
    io::Error::new(error.kind(), text)
}
