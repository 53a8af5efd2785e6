//! Restarts in place: a new container gets the root file system of one that has ended.
//!
//! It also gets that container's slot, because the files belong to the slot's user ids and are charged to its cgroup.
//! The caller names such a series of containers by a key. Only stored layers and held files outlast the runtime.

use super::retained_mounts::RetainedMounts;
use super::slots::Slot;
use super::start_container::FailedLaunch;
use super::{EndedContainer, Error, RunningContainer, Runtime};
use crate::launch::now_ns;
use crate::spec::{ContainerId, ContainerSpec};
use crate::volume::StoppedRoot;

impl Runtime {
    /// As [`Self::reap`], but keeps the container's files until [`Self::launch_or_restart`] or [`Self::delete_files`].
    pub fn reap_and_keep_files(&self, id: &ContainerId, key: &str) -> Result<EndedContainer, Error> {
        let (termination, freed) = self.containers.reap(id)?;
        if let Some((mut slot, tenant)) = freed {
            // A volume can be repaired or moved only when it is unmounted. Other mounts can wait, which makes a stop
            // faster.
            if slot.may_have_volumes
                && let Err(error) = self.keep_only_root(&mut slot)
            {
                tracing::warn!(%id, error = &error as &dyn std::error::Error, "volumes stay mounted until the restart");
            }
            self.slots.keep(key, slot, tenant);
        }
        Ok(termination)
    }

    /// As [`Self::launch`], but with the files that are kept under `key`, if any. `spec` must name the same image and
    /// tenant.
    ///
    /// The files stay kept after every error but [`Error::Restart`].
    pub fn launch_or_restart(&self, spec: &ContainerSpec, key: &str) -> Result<RunningContainer, Error> {
        let Some((slot, tenant)) = self.slots.take_kept(key) else {
            // Two overlays cannot share a layer.
            if spec.stored_layer.is_some() {
                self.held.release(key).map_err(files_error)?;
            }
            return self.launch(spec);
        };
        self.restart_in(slot, spec).map_err(|failed| {
            let FailedLaunch { error, slot } = *failed;
            match slot {
                Some(slot) if slot.mounts.is_some() => {
                    self.slots.keep(key, slot, tenant);
                    error
                }
                without_files => {
                    without_files.into_iter().for_each(|slot| self.slots.release(slot, &tenant));
                    Error::Restart(Box::new(error))
                }
            }
        })
    }

    /// Deletes the files that are kept under `key`, if any, and frees their slot.
    pub fn delete_files(&self, key: &str) {
        if let Some((slot, tenant)) = self.slots.take_kept(key) {
            self.slots.release(slot, &tenant);
        }
        if let Err(error) = self.held.release(key) {
            tracing::error!(key, %error, "cannot end the process that holds the files of an ended container");
        }
    }

    /// Lets the files under `key` outlast this process, for [`Self::stopped_root`] and until [`Self::delete_files`].
    pub fn hold_files(&self, key: &str) -> Result<(), Error> {
        let Some(root) = self.stopped_root(key)? else { return Ok(()) };
        self.held.hold(key, &root, &self.config.launcher).map_err(files_error)
    }

    /// As [`Self::hold_files`], for a container that is about to stop. Its files then also outlast an end that no runtime sees.
    pub fn hold_files_of(&self, id: &ContainerId, key: &str) -> Result<(), Error> {
        match self.containers.get(id).and_then(|container| container.with_slot(id, root_of)) {
            Ok(Some(root)) => self.held.hold(key, &root, &self.config.launcher).map_err(files_error),
            Ok(None) | Err(Error::HasEnded(_) | Error::NoSuchContainer(_)) => self.hold_files(key),
            Err(error) => Err(error),
        }
    }

    /// Returns the keys of [`Self::hold_files`], also those of an earlier runtime.
    pub fn held_keys(&self) -> Result<Vec<String>, Error> {
        self.held.keys().map_err(files_error)
    }

    /// Returns the files that are kept under `key`, if any. No container may start with them while the caller reads.
    pub fn stopped_root(&self, key: &str) -> Result<Option<StoppedRoot>, Error> {
        let open = |slot: &mut Slot| {
            self.keep_only_root(slot)?;
            root_of(slot)
        };
        self.slots.with_kept(key, open).unwrap_or_else(|| self.held.root(key).map_err(files_error))
    }

    fn restart_in(&self, mut slot: Slot, spec: &ContainerSpec) -> Result<RunningContainer, Box<FailedLaunch>> {
        let called_ns = now_ns();
        let prepared = self.admit(spec).and_then(|admitted| {
            self.keep_only_root(&mut slot)?;
            self.slots.factory().renew_for_restart(&mut slot, &spec.tenant)?;
            Ok(admitted)
        });
        match prepared {
            Ok((_reserved, key)) => self.launch_in(slot, key, spec, called_ns),
            Err(error) => Err(Box::new(FailedLaunch { error, slot: Some(slot) })),
        }
    }

    fn keep_only_root(&self, slot: &mut Slot) -> Result<(), Error> {
        let kept =
            self.fd_reserve.with_free_fds(|| slot.mounts.iter_mut().try_for_each(RetainedMounts::keep_only_root));
        kept.map_err(|source| Error::Machine("the root file system of an ended container", source))
    }
}

fn root_of(slot: &Slot) -> Result<Option<StoppedRoot>, Error> {
    let root = slot.mounts.as_ref().map(RetainedMounts::open_root).transpose().map_err(files_error)?;
    Ok(root.map(|root| StoppedRoot::new(root, slot.first_id)))
}

fn files_error(source: std::io::Error) -> Error {
    Error::Machine("the files of an ended container", source)
}
