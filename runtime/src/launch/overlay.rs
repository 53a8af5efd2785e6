//! How the layers of a container's root file system get into its overlay. The runtime chooses the way once, at its start.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{MountAttrFlags, MoveMountFlags, UnmountFlags, move_mount, unmount};

use super::{devices, writable_layer};
use crate::kernel::mount::{self, FsOption};
use crate::kernel::namespace::{self, PROBE_FIRST_ID};

/// Where the launcher attaches the image while it mounts the overlay.
const IMAGE: &str = "/image";
/// Where the launcher attaches the writable layer meanwhile.
const WRITABLE: &str = "/writable";
/// Directories that this needs in the launcher's root.
pub const LAYER_DIRS: [&str; 2] = ["image", "writable"];

/// The size of a writable layer that only a probe uses.
const PROBE_BYTES: u64 = 64 << 10;

/// How the overlay receives its layers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum LayerMode {
    /// By descriptors of detached mounts (Linux 6.15). The mounts are kept and reused, and all containers share one device layer.
    Detached,
    /// By paths in the launcher's mount namespace, to which the layers are attached while the overlay is mounted. A mount can be attached only
    /// once, so each launch clones the image's mount. A tmpfs does not support shifted owners on every kernel (Linux 6.3), so the content of
    /// the device layer is written into the writable layer instead.
    Attached,
}

impl LayerMode {
    /// Mounts the overlay of device layer (if there is one), image and writable layer, detached.
    pub fn mount_overlay(
        self,
        devices: Option<BorrowedFd<'_>>,
        image: BorrowedFd<'_>,
        writable: &OwnedFd,
    ) -> io::Result<OwnedFd> {
        if self == Self::Attached {
            return mount_attached(image, writable);
        }
        let open = |path: &str| rustix::fs::openat(writable, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        let (upper, work) = (open("upper")?, open("work")?);
        let lower = devices.into_iter().chain([image]).map(|tree| ("lowerdir+", tree));
        let layers = lower.chain([("upperdir", upper.as_fd()), ("workdir", work.as_fd())]);
        mount_layers(layers.map(|(key, fd)| FsOption::Fd(key, fd)).collect())
    }
}

/// Tries everything that [`LayerMode::Detached`] needs: cloning detached mounts, shifting the owners of a tmpfs, and an overlay over them.
pub fn try_detached() -> io::Result<()> {
    let userns = namespace::user_namespace(PROBE_FIRST_ID)?;
    // Two trees, because an overlay rejects the same layer twice.
    let shifted = || devices::shifted(devices::layer()?.as_fd(), userns.as_fd());
    let writable = writable_layer::create(PROBE_BYTES)?;
    let overlay = LayerMode::Detached.mount_overlay(Some(shifted()?.as_fd()), shifted()?.as_fd(), &writable)?;
    mount::clone_mount(overlay.as_fd(), c"").map(drop)
}

/// Tries [`LayerMode::Attached`] with a detached mount whose owners are shifted. The caller's root must have [`LAYER_DIRS`].
pub fn try_attached(image: BorrowedFd<'_>) -> io::Result<()> {
    mount_attached(image, &writable_layer::create(PROBE_BYTES)?).map(drop)
}

/// The overlay keeps its own clones of the layers, so these are detached afterwards.
fn mount_attached(image: BorrowedFd<'_>, writable: &OwnedFd) -> io::Result<OwnedFd> {
    let _image = AttachedLayer::attach(image, IMAGE)?;
    let _writable = AttachedLayer::attach(writable.as_fd(), WRITABLE)?;
    let (upper, work) = (format!("{WRITABLE}/upper"), format!("{WRITABLE}/work"));
    let layers = [("lowerdir", IMAGE), ("upperdir", &upper), ("workdir", &work)];
    mount_layers(layers.map(|(key, path)| FsOption::Text(key, path)).into())
}

fn mount_layers(mut settings: Vec<FsOption<'_>>) -> io::Result<OwnedFd> {
    settings.push(FsOption::Text("redirect_dir", "on"));
    // Independent of the kernel's build options: all changes of a container must be below `upper`.
    settings.extend(["index", "metacopy", "nfs_export"].map(|key| FsOption::Text(key, "off")));
    mount::create_detached("overlay", &settings, MountAttrFlags::empty())
}

/// A mount attached at a path until dropped.
struct AttachedLayer(&'static str);

impl AttachedLayer {
    fn attach(tree: BorrowedFd<'_>, path: &'static str) -> io::Result<Self> {
        move_mount(tree, "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
        Ok(Self(path))
    }
}

impl Drop for AttachedLayer {
    /// A mount that cannot be detached is covered by the next one. Each container's mount namespace has a copy of it until the host's tree is
    /// unmounted there.
    fn drop(&mut self) {
        if let Err(error) = unmount(self.0, UnmountFlags::DETACH) {
            tracing::warn!(%error, path = self.0, "cannot detach an overlay layer");
        }
    }
}
