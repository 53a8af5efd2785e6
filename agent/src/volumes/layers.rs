//! The stored layers of services that follow Docker. The leader decides when they are deleted.
//!
//! A file in `layers` is called `APP.DIGEST.FIRST.LAST`, after the replicas that have used it. A replica takes over the
//! oldest file of its template that no live replica has, or else gets an empty one.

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

#[derive(Clone, Copy)]
struct LayerName {
    layer: StoredLayer,
    /// The replica for which the file was created.
    first: ReplicaId,
    holder: ReplicaId,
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
        let mut state = self.state();
        let names = self.layer_files()?.into_iter().filter(|name| name.layer == layer);
        let free = names.filter(|name| name.holder == replica || !state.layer_users.contains_key(&name.holder));
        let found = free.min_by_key(|name| (name.holder != replica, name.first));
        let file = self.layer_path(LayerName { layer, first: found.map_or(replica, |old| old.first), holder: replica });
        let taken = found.filter(|old| old.holder != replica);
        if let Some(old) = taken.map(|old| self.layer_path(old)) {
            fs::rename(&old, &file).map_err(failed_to("rename", &old))?;
        }
        let predecessor = taken.map(|old| old.holder);
        let claimed = ClaimedLayer { file, image: own_manifest(spec).to_owned(), predecessor };
        state.layer_users.insert(replica, claimed.clone());
        drop(state);

        if found.is_none() {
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
        let names: Vec<_> = self.layer_files()?.into_iter().filter(|name| name.layer == layer).collect();
        if let Some(used) = names.iter().find(|name| state.layer_users.contains_key(&name.holder)) {
            return Err(VolumeError::InUse(used.holder));
        }
        // The disk frees the blocks when a file is closed, which is slow and so happens after the mutex is released.
        let mut open = Vec::new();
        for path in names.into_iter().map(|name| self.layer_path(name)) {
            open.push(fs::File::open(&path).map_err(failed_to("open", &path))?);
            fs::remove_file(&path).map_err(failed_to("delete", &path))?;
        }
        self.publish(&mut state);
        drop(state);
        Ok(())
    }

    pub(super) fn stored_layers(&self) -> Result<Vec<StoredLayer>, VolumeError> {
        Ok(BTreeSet::from_iter(self.layer_files()?.into_iter().map(|name| name.layer)).into_iter().collect())
    }

    pub(super) fn layer_folder(&self) -> PathBuf {
        self.folder.with_file_name("layers")
    }

    fn layer_path(&self, LayerName { layer, first, holder }: LayerName) -> PathBuf {
        self.layer_folder().join(format!("{}.{}.{first}.{holder}", layer.app.0, hex::encode(layer.digest.0)))
    }

    fn layer_files(&self) -> Result<Vec<LayerName>, VolumeError> {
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

fn parse_name(name: &str) -> Option<LayerName> {
    let [app, digest, first, holder] = name.split('.').collect::<Vec<_>>()[..] else { return None };
    let digest = SpecDigest(hex::decode(digest).ok()?.try_into().ok()?);
    let layer = StoredLayer { app: AppId(app.parse().ok()?), digest };
    Some(LayerName { layer, first: first.parse().ok()?, holder: holder.parse().ok()? })
}
