//! Creates writable layers on disk, and measures those of both kinds.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use super::container::{ContainerHandle, record_error};
use super::record::ContainerRecord;
use super::{Error, Runtime, WritableLayerUsage};
use crate::kernel::process::{exits_within, is_process_gone};
use crate::spec::{ContainerId, ContainerSpec};
use crate::volume;

impl Runtime {
    /// Returns the usage of a running container's writable layer. Takes three system calls, no descriptor and no disk access.
    pub fn layer_usage(&self, id: &ContainerId) -> Result<WritableLayerUsage, Error> {
        let container = self.containers.get(id)?;
        let usage = measure(&container).map_err(|source| Error::Machine("the usage of a writable layer", source))?;
        usage.ok_or_else(|| Error::HasEnded(id.clone()))
    }

    /// Returns the usage of the writable layer when the program failed, until the container is forgotten. Returns `None` while it runs, after
    /// exit code 0, and if the init was killed or has not recorded it.
    pub fn layer_usage_at_exit(&self, id: &ContainerId) -> Result<Option<WritableLayerUsage>, Error> {
        let dir = self.containers.dir(id)?;
        let usage = File::open(dir.record_path()).and_then(|record| ContainerRecord::layer_usage(&record));
        usage.map_err(|source| record_error(&dir, source))
    }

    /// `first_id` is the host id of the container's root.
    pub(super) fn create_disk_layer(&self, spec: &ContainerSpec, first_id: u32) -> Result<OwnedFd, Error> {
        let folder = &self.config.state;
        let mounted = match &spec.stored_layer {
            None => volume::mount_temporary(folder, spec.limits.scratch_bytes),
            Some(file) => {
                // Two overlays must not share a writable layer.
                self.slots.flush();
                let targets = spec.mounts.iter().map(|mount| &*mount.target);
                volume::mount_layer(file, first_id)
                    .and_then(|layer| volume::renew_mount_points(&layer, targets).map(|()| layer))
            }
        };
        mounted.map_err(|source| Error::DiskLayer { id: spec.id.clone(), folder: folder.clone(), source })
    }
}

/// An overlay reports the numbers of its writable layer. Returns `None` if the container has ended.
fn measure(container: &ContainerHandle) -> io::Result<Option<WritableLayerUsage>> {
    let pid = ContainerRecord::read(container.record())?.ok_or(io::ErrorKind::InvalidData)?.process.pid;
    let found = rustix::fs::statvfs(format!("/proc/{pid}/root")).map_err(io::Error::from);
    // Checked afterwards, because another process may have the pid of an ended init.
    if found.as_ref().is_err_and(is_process_gone) || exits_within(container.pidfd(), Duration::ZERO)? {
        return Ok(None);
    }
    let found = found?;
    let words = [found.f_bsize, found.f_blocks, found.f_bfree, found.f_bavail, found.f_files, found.f_ffree];
    Ok(Some(WritableLayerUsage::from_statfs(words)))
}
