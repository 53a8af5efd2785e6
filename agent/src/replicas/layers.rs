//! Hands the stored layer of a service from one replica to the next, and its files to a new volume. All methods block.
//!
//! A container that an earlier release has started runs without one. Its files are copied there when it ends, and are
//! kept until that has worked.

use std::io;
use std::path::PathBuf;
use std::sync::PoisonError;

use bellows_agent_core::input::LaunchFailure;
use bellows_agent_core::{AppId, ReplicaId};
use bellows_proto::types::AppSpec;
use bellows_runtime::volume::OpenVolume;
use bellows_types::error_chain;
use bellows_types::volume::{HeldLayer, PendingVolume, StoppedFolder, VolumeAction};

use super::mounts::ReplicaMounts;
use crate::volumes::{CallCancellation, ClaimedLayer, FirstFiles, VolumeError};
use crate::wire::convert::own_manifest;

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
        let claimed = self.store_again(app).and_then(|()| self.volumes.claim_layer(replica, app, spec));
        let claimed =
            claimed.map_err(|error| LaunchFailure::Transient(format!("its files: {}", error_chain(&error))))?;
        // A restart goes on with the files of the last attempt.
        self.volumes.set_layer_current(replica, false);
        if let Some(layer @ &ClaimedLayer { predecessor: Some(predecessor), .. }) = claimed.as_ref() {
            self.containers.delete_files(predecessor);
            // The service can run in its earlier size, and the next replica tries again.
            if let Err(error) = self.volumes.grow_layer(layer, spec) {
                tracing::warn!(%replica, error = error_chain(&error), "the writable layer keeps its earlier size");
            }
        }
        Ok(claimed.map(|layer| layer.file))
    }

    /// Makes a layer's file complete and unmounts it, so that it can be renamed or sent to another node.
    pub(crate) fn unmount_layer(&self, name: HeldLayer) -> Result<(), VolumeError> {
        self.store_again(name.layer.app)?;
        self.containers.delete_files(name.last);
        Ok(())
    }

    pub(crate) fn delete_layer(&self, name: HeldLayer) -> Result<(), VolumeError> {
        self.volumes.delete_layer(name)?;
        self.containers.delete_files(name.last);
        Ok(())
    }

    /// Deletes the files of a replica's last attempt, unless its stored layer has yet to get them.
    pub(crate) fn delete_files(&self, replica: ReplicaId) {
        if self.volumes.outdated_layer(replica).is_none() {
            self.containers.delete_files(replica);
        }
    }

    /// Copies the files of an ended attempt into its stored layer, if it has run without that.
    pub(crate) fn store_temporary_layer(&self, replica: ReplicaId) -> Result<(), VolumeError> {
        // Other replicas do not wait for the lock.
        if self.volumes.outdated_layer(replica).is_none() {
            return Ok(());
        }
        let _only_copy = self.layer_copy.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(layer) = self.volumes.outdated_layer(replica) else { return Ok(()) };
        let save = || {
            if OpenVolume::if_mounted(&layer.file)?.is_some() {
                return Ok(());
            }
            let Some(root) = self.containers.stopped_root(replica).map_err(io::Error::other)? else { return Ok(()) };
            root.save_as_layer(&self.images.ready(&layer.image).map_err(io::Error::other)?.root, &layer.file)
        };
        save().map_err(VolumeError::NotStored)?;
        self.volumes.set_layer_current(replica, true);
        Ok(())
    }

    /// Lets the files of a replica that has ended outlast this agent, if they cannot be copied.
    pub(crate) fn store_or_hold(&self, replica: ReplicaId) {
        let Err(cause) = self.store_temporary_layer(replica) else { return };
        tracing::warn!(%replica, error = error_chain(&cause), "the replica's files are held until they can be copied");
        if let Err(error) = self.containers.hold_files(replica) {
            tracing::error!(%replica, error = error_chain(&error), "the replica's files will end with this agent");
        }
    }

    /// Returns a folder of a replica that has ended, unless it has no files to save there.
    pub(crate) fn first_files(
        &self,
        replica: ReplicaId,
        spec: &AppSpec,
        StoppedFolder { path, only_if_changed, .. }: StoppedFolder,
    ) -> Result<Option<FirstFiles>, VolumeError> {
        // The copy can work without this.
        if let Err(error) = self.containers.hold_files(replica) {
            tracing::warn!(%replica, error = error_chain(&error), "the replica's files will end with this agent");
        }
        let root = self.containers.stopped_root(replica).map_err(io::Error::other);
        let folder = root.and_then(|root| root.map_or(Ok(None), |root| root.folder(path.as_ref())));
        let Some(folder) = folder.map_err(VolumeError::NotSaved)? else { return Ok(None) };
        let image = self.images.ready(own_manifest(spec)).map_err(io::Error::other).map_err(VolumeError::NotSaved)?;
        if only_if_changed && folder.is_as_in(&image.root, path.as_ref()).map_err(VolumeError::NotSaved)? {
            return Ok(None);
        }
        Ok(Some(FirstFiles { folder, path, image }))
    }

    /// Leaves a volume without files to the leader.
    pub(crate) fn create_volume(
        &self,
        replica: ReplicaId,
        spec: &AppSpec,
        volume: PendingVolume,
    ) -> Result<(), VolumeError> {
        let PendingVolume { label, size, folder } = volume;
        let Some(files) = self.first_files(replica, spec, folder)? else { return Ok(()) };
        self.volumes.apply(&label, VolumeAction::Create { size }, Some(&files), &CallCancellation::default())
    }

    /// Repeats the copies of an app that have failed.
    fn store_again(&self, app: AppId) -> Result<(), VolumeError> {
        self.volumes.ended_unstored(app).into_iter().try_for_each(|replica| self.store_temporary_layer(replica))
    }
}
