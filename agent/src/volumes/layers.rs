//! The stored layers of services that follow Docker. The leader decides when they are deleted.
//!
//! A file in `layers` is called `APP.DIGEST.REPLICA`, after the last replica that has used it. A replica takes over the
//! latest file of its template that no live replica has, or else gets an empty one.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::{fs, io};

use bellows_agent_core::{AppId, ReplicaId, SpecDigest};
use bellows_proto::types::AppSpec;
use bellows_runtime::volume;
use bellows_types::volume::StoredLayer;
use tempfile::NamedTempFile;

use super::error::failed_to;
use super::{UNFINISHED, VolumeError, VolumeStore, sync_folder};
use crate::replicas::launch::container_limits;
use crate::wire::convert::own_manifest;

/// A layer that a live replica has.
#[derive(Clone, Debug)]
pub(crate) struct ClaimedLayer {
    pub(crate) file: PathBuf,
    /// The manifest digest of the replica's image.
    pub(crate) image: String,
    /// The replica that had it before, whose mounts may still exist.
    pub(crate) predecessor: Option<ReplicaId>,
}

impl VolumeStore {
    /// Gives a replica its layer. Returns `None` for an app without stored layers. [`Self::release_layer`] must follow.
    pub(crate) fn claim_layer(
        &self,
        replica: ReplicaId,
        app: AppId,
        spec: &AppSpec,
    ) -> Result<Option<ClaimedLayer>, VolumeError> {
        let Some(layer) = layer_of(app, spec)? else { return Ok(None) };
        let file = self.layer_path(layer, replica);
        let mut state = self.state();
        let holders = self.layer_files()?.into_iter().filter(|(one, _)| *one == layer).map(|(_, holder)| holder);
        let free = holders.filter(|holder| *holder == replica || !state.layer_users.contains_key(holder));
        let holder = free.max_by_key(|holder| (*holder == replica, *holder));
        let predecessor = holder.filter(|holder| *holder != replica);
        if let Some(old) = predecessor.map(|holder| self.layer_path(layer, holder)) {
            fs::rename(&old, &file).map_err(failed_to("rename", &old))?;
        }
        let claimed = ClaimedLayer { file, image: own_manifest(spec).to_owned(), predecessor };
        state.layer_users.insert(replica, claimed.clone());
        drop(state);

        if holder.is_none() {
            self.create_layer(&claimed.file, container_limits(spec).scratch_bytes)?;
            self.publish(&mut self.state());
        }
        Ok(Some(claimed))
    }

    pub(crate) fn layer_of_replica(&self, replica: ReplicaId) -> Option<ClaimedLayer> {
        self.state().layer_users.get(&replica).cloned()
    }

    /// Lets another replica take the layer over. Does not wait for slow work.
    pub(crate) fn release_layer(&self, replica: ReplicaId) {
        self.state().layer_users.remove(&replica);
    }

    /// Fails if a replica still uses one of the files.
    pub(crate) fn delete_layer(&self, layer: StoredLayer) -> Result<(), VolumeError> {
        let mut state = self.state();
        let holders: Vec<_> = self.layer_files()?.into_iter().filter(|(one, _)| *one == layer).collect();
        if let Some((_, user)) = holders.iter().find(|(_, holder)| state.layer_users.contains_key(holder)) {
            return Err(VolumeError::InUse(*user));
        }
        // The disk frees the blocks when a file is closed, which is slow and so happens after the mutex is released.
        let mut open = Vec::new();
        for path in holders.into_iter().map(|(_, holder)| self.layer_path(layer, holder)) {
            open.push(fs::File::open(&path).map_err(failed_to("open", &path))?);
            fs::remove_file(&path).map_err(failed_to("delete", &path))?;
        }
        self.publish(&mut state);
        drop(state);
        Ok(())
    }

    pub(super) fn stored_layers(&self) -> Result<Vec<StoredLayer>, VolumeError> {
        Ok(BTreeSet::from_iter(self.layer_files()?.into_iter().map(|(layer, _)| layer)).into_iter().collect())
    }

    pub(super) fn layer_folder(&self) -> PathBuf {
        self.folder.with_file_name("layers")
    }

    fn layer_path(&self, StoredLayer { app, digest }: StoredLayer, holder: ReplicaId) -> PathBuf {
        self.layer_folder().join(format!("{}.{}.{holder}", app.0, hex::encode(digest.0)))
    }

    fn layer_files(&self) -> Result<Vec<(StoredLayer, ReplicaId)>, VolumeError> {
        let folder = self.layer_folder();
        let entries = match fs::read_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(failed_to("list", &folder))?,
        };
        Ok(entries.iter().filter_map(|entry| parse_name(entry.file_name().to_str()?)).collect())
    }

    fn create_layer(&self, path: &std::path::Path, size_bytes: u64) -> Result<(), VolumeError> {
        let folder = self.layer_folder();
        fs::create_dir_all(&folder).map_err(failed_to("create", &folder))?;
        let file =
            NamedTempFile::with_prefix_in(UNFINISHED, &folder).map_err(failed_to("create a file in", &folder))?;
        volume::format_layer(file.as_file(), size_bytes).map_err(failed_to("format a file in", &folder))?;
        file.persist(path).map_err(|failure| failed_to("create", path)(failure.error))?;
        sync_folder(&folder)
    }
}

fn layer_of(app: AppId, spec: &AppSpec) -> Result<Option<StoredLayer>, VolumeError> {
    // Other launches do not pay for the conversion.
    if spec.like_docker.is_none() {
        return Ok(None);
    }
    let part = bellows_types::AppSpec::try_from(spec.clone())?.layer_spec();
    Ok(part.map(|part| StoredLayer { app, digest: part.digest() }))
}

fn parse_name(name: &str) -> Option<(StoredLayer, ReplicaId)> {
    let [app, digest, holder] = name.split('.').collect::<Vec<_>>()[..] else { return None };
    let digest = SpecDigest(hex::decode(digest).ok()?.try_into().ok()?);
    Some((StoredLayer { app: AppId(app.parse().ok()?), digest }, holder.parse().ok()?))
}
