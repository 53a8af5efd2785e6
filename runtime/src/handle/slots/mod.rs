//! Slots: the host resources of a container that can be prepared in advance (cgroups, an address with its network namespace, a range of ids).
//!
//! ```text
//!   made ──> ready ──acquire──> in use ──release──> ready      network unused and without sockets, little memory left in the cgroup
//!             ^  ^                            └──> resting ──> ready   used: the address rests, then serves the same tenant only
//!             └──┴── refilled while nothing launches   │   └> removed  too many, or another tenant needs the address
//!                                                      └──> made anew  where a socket is left
//! ```
//!
//! The background thread makes slots only while no launches happen, because these need the CPUs. A launch that finds no ready slot makes
//! its own.

mod factory;
mod pool;
mod refill;

pub use self::factory::{SlotFactory, group_name, group_number};
pub use self::pool::SlotPool;

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use super::config::Ipv4Subnet;
use super::image_mount_cache::{ImageMountCache, RootfsKey};
use super::retained_mounts::RetainedMounts;
use crate::kernel::cgroup::{CgroupError, ContainerCgroup};
use crate::net::{ContainerNetwork, NetError};

#[derive(Debug, thiserror::Error)]
pub enum SlotError {
    #[error("all {room} addresses of {subnet} are in use: give the node a larger subnet")]
    NoAddress { subnet: Ipv4Subnet, room: u32 },
    #[error("no host user ids are left for slot {0}: lower the first one (`uid_base`)")]
    NoIds(u32),
    #[error("cannot {what} for slot {slot}")]
    Mapping {
        slot: u32,
        what: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("cannot start the thread that prepares slots")]
    Thread(#[source] io::Error),
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    #[error(transparent)]
    Net(#[from] NetError),
}

#[derive(Debug)]
pub struct Slot {
    pub number: u32,
    /// First host id of the slot's range.
    pub first_id: u32,
    pub group: ContainerCgroup,
    pub network: ContainerNetwork,
    /// The device layer with shifted owners. `None` with [`crate::launch::LayerMode::Attached`].
    pub devices: Option<OwnedFd>,
    pub userns: OwnedFd,
    /// Mounts of the last container's image.
    image: Option<ImageMountCache>,
    /// Mounts of the image before. Unmounting takes a while, so they stay until the slot is released.
    previous_image: Option<ImageMountCache>,
    /// Tenant of the containers that have used the slot's network.
    tenant: Option<String>,
    /// A container has or may have changed settings of the network namespace, so that no other container may use it.
    pub has_changed_settings: bool,
    /// Mounts of the container that has the slot, kept beyond its end.
    pub mounts: Option<RetainedMounts>,
    /// Whether `mounts` may include a volume.
    pub may_have_volumes: bool,
    /// CPU time that earlier containers of the slot had used.
    pub cpu_baseline_us: u64,
}

impl Slot {
    /// Mounts the image at `path` unless it is mounted already. With [`crate::launch::LayerMode::Attached`] each container needs a new mount.
    pub fn mount_image(&mut self, path: &Path, key: RootfsKey) -> io::Result<&mut ImageMountCache> {
        let usable = |image: &ImageMountCache| self.devices.is_some() && image.has_image_of(key);
        let image = match self.image.take() {
            Some(image) if usable(&image) => image.with_key(key),
            other => {
                self.previous_image = other;
                ImageMountCache::mount(path, self.userns.as_fd(), key)?
            }
        };
        Ok(self.image.insert(image))
    }

    /// Returns the file tree of the mounted image.
    pub fn image(&self) -> Option<BorrowedFd<'_>> {
        self.image.as_ref().map(ImageMountCache::image)
    }

    /// Makes the next container's CPU time and peak memory count from now on.
    fn reset_usage(&mut self) {
        self.group.reset_memory_peak();
        self.cpu_baseline_us = self.group.cpu_us().unwrap_or(self.cpu_baseline_us);
    }

    /// Prepares the slot for the next container, which is most likely like the last one; with a root file system if `with_rootfs`.
    fn prepare(&mut self, with_rootfs: bool, tenant: &str, detects_changes: bool) {
        self.previous_image = None;
        if let (true, Some(devices), Some(image)) = (with_rootfs, &self.devices, &mut self.image) {
            image.prepare_rootfs(self.first_id, devices.as_fd(), tenant, detects_changes);
        }
    }
}
