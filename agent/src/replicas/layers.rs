//! Hands the stored layer of a service from one replica to the next. All methods block.
//!
//! A container that an earlier release has started runs without one. Its files are copied there when it ends, and are
//! kept until that has worked.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{MutexGuard, PoisonError};

use bellows_agent_core::input::LaunchFailure;
use bellows_agent_core::{AppId, ReplicaId};
use bellows_proto::types::AppSpec;
use bellows_runtime::volume::OpenVolume;
use bellows_types::error_chain;
use bellows_types::volume::HeldLayer;

use super::mounts::ReplicaMounts;
use crate::volumes::{ClaimedLayer, VolumeError};

impl ReplicaMounts {
    /// Returns the file of the replica's stored layer, if its app has one.
    pub(crate) fn claim_layer(
        &self,
        replica: ReplicaId,
        app: AppId,
        spec: &AppSpec,
    ) -> Result<Option<PathBuf>, LaunchFailure> {
        if spec.like_docker.is_none() {
            return Ok(None);
        }
        let claimed = self.store_again(app, Some(replica)).and_then(|()| self.volumes.claim_layer(replica, app, spec));
        let claimed =
            claimed.map_err(|error| LaunchFailure::Transient(format!("its files: {}", error_chain(&error))))?;
        if let Some(predecessor) = claimed.as_ref().and_then(|layer| layer.predecessor) {
            self.containers.delete_files(predecessor);
        }
        Ok(claimed.map(|layer| layer.file))
    }

    /// Makes a layer's file complete and unmounts it, so that it can be renamed or sent to another node.
    pub(crate) fn unmount_layer(&self, name: HeldLayer) -> Result<(), VolumeError> {
        self.store_again(name.layer.app, None)?;
        self.containers.delete_files(name.last);
        Ok(())
    }

    pub(crate) fn delete_layer(&self, name: HeldLayer) -> Result<(), VolumeError> {
        self.volumes.delete_layer(name)?;
        self.unstored().remove(&name.last);
        self.containers.delete_files(name.last);
        Ok(())
    }

    /// Deletes the files of a replica's last attempt, unless its stored layer has yet to get them.
    pub(crate) fn delete_files(&self, replica: ReplicaId) {
        if !self.unstored().contains_key(&replica) {
            self.containers.delete_files(replica);
        }
    }

    /// Copies the files of an ended attempt into its stored layer, if it has run without that.
    pub(crate) fn store_temporary_layer(&self, replica: ReplicaId) -> Result<(), VolumeError> {
        let Some(layer) = self.volumes.layer_of_replica(replica) else { return Ok(()) };
        let stored = self.store(replica, &layer);
        match stored {
            Ok(()) => self.unstored().remove(&replica),
            Err(_) => self.unstored().insert(replica, layer),
        };
        stored
    }

    /// Repeats the copies of an app that have failed, except that of a replica which restarts with its own files.
    fn store_again(&self, app: AppId, restarting: Option<ReplicaId>) -> Result<(), VolumeError> {
        // The lock is held throughout, so that two threads never fill one layer.
        let mut unstored = self.unstored();
        for (replica, layer) in unstored.clone() {
            if layer.app == app && Some(replica) != restarting {
                self.store(replica, &layer)?;
                unstored.remove(&replica);
            }
        }
        Ok(())
    }

    fn store(&self, replica: ReplicaId, layer: &ClaimedLayer) -> Result<(), VolumeError> {
        if OpenVolume::if_mounted(&layer.file).map_err(VolumeError::NotStored)?.is_some() {
            return Ok(());
        }
        let save = || {
            let Some(root) = self.containers.stopped_root(replica).map_err(io::Error::other)? else { return Ok(()) };
            root.save_as_layer(&self.images.ready(&layer.image).map_err(io::Error::other)?.root, &layer.file)
        };
        save().map_err(VolumeError::NotStored)
    }

    fn unstored(&self) -> MutexGuard<'_, BTreeMap<ReplicaId, ClaimedLayer>> {
        self.unstored.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
