//! The stored layers of services that follow Docker. The leader decides when they are deleted.
//!
//! A file in `layers` is called `APP.DIGEST.FIRST.LAST.RANK`, after the fields of [`HeldLayer`]. A replica takes over the
//! free file of its program that has the highest precedence, or else gets an empty one.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use bellows_agent_core::{AppId, Bytes, ReplicaId, SpecDigest};
use bellows_proto::types::AppSpec;
use bellows_runtime::volume::{self, OpenVolume, UnmountedVolume};
use bellows_types::volume::{HeldLayer, LayerContent, StoredLayer};
use tempfile::NamedTempFile;

use super::changes::FIRST_BLOCK;
use super::error::failed_to;
use super::layer_space::LayerCondition;
use super::transfer::{copy_pieces, send_used_blocks};
use super::{
    CallCancellation, StoreState, StreamFormat, UNFINISHED, VolumeError, VolumeStore, length, stream, sync_folder,
};
use crate::replicas::launch::container_limits;
use crate::wire::convert::own_manifest;

/// A layer that a live replica has.
#[derive(Clone, Debug)]
pub(crate) struct ClaimedLayer {
    pub(crate) app: AppId,
    pub(crate) file: PathBuf,
    /// The manifest digest of the replica's image.
    pub(crate) image: String,
    /// The replica that had it before, whose mounts may still exist.
    pub(crate) predecessor: Option<ReplicaId>,
    pub(super) condition: LayerCondition,
    pub(super) spec: Arc<bellows_types::AppSpec>,
    /// `None` until it has been searched.
    pub(super) content: Option<LayerContent>,
}

/// The layer of a replica that runs without it, because an earlier release has started its container.
#[derive(Debug)]
pub(super) struct UnusedLayer {
    layer: ClaimedLayer,
    /// It has got the files of the replica's last attempt.
    pub(super) is_current: bool,
}

impl VolumeStore {
    /// Gives a replica its layer. Returns `None` for an app without stored layers. [`Self::release_layer`] must follow.
    pub(crate) fn claim_layer(
        &self,
        replica: ReplicaId,
        app: AppId,
        spec: &AppSpec,
    ) -> Result<Option<ClaimedLayer>, VolumeError> {
        let Some((layer, converted)) = layer_of(app, spec)? else { return Ok(None) };
        let mut state = self.state();
        let is_free = |name: &HeldLayer| name.last == replica || !state.layer_users.contains_key(&name.last);
        let free = self.stored_layers()?.into_iter().filter(|name| name.layer == layer && is_free(name));
        let found = free.max_by_key(|name| (name.last == replica, name.precedence()));
        let file = self.layer_path(HeldLayer { last: replica, ..found.unwrap_or(HeldLayer::new(layer, replica)) });
        let taken = found.filter(|old| old.last != replica);
        if let Some(old) = taken.map(|old| self.layer_path(old)) {
            fs::rename(&old, &file).map_err(failed_to("rename", &old))?;
        }
        let predecessor = taken.map(|old| old.last);
        // A restart in place keeps the mount.
        let condition = state.layer_users.get(&replica).map(|layer| layer.condition).unwrap_or_default();
        let image = own_manifest(spec).to_owned();
        let claimed =
            ClaimedLayer { app, file, image, predecessor, condition, spec: Arc::new(converted), content: None };
        state.layer_users.insert(replica, claimed.clone());
        drop(state);

        if found.is_none() {
            self.create_layer(&claimed.file, container_limits(spec).scratch_bytes)?;
        }
        if found.is_none() || taken.is_some() {
            // After a power failure, the old name would rank this file like a stale copy on another node.
            sync_folder(&self.layer_folder())?;
            self.publish(&mut self.state());
        }
        Ok(Some(claimed))
    }

    /// Enlarges a claimed layer that no container has mounted, if its spec has a larger `scratch` by now.
    pub(crate) fn grow_layer(&self, layer: &ClaimedLayer, spec: &AppSpec) -> Result<(), VolumeError> {
        let size = Bytes(container_limits(spec).scratch_bytes);
        if length(&layer.file)? >= size.0 {
            return Ok(());
        }
        let copy = self.unfinished_layer()?;
        volume::allocate(copy.as_file(), FIRST_BLOCK.0).map_err(failed_to("write", copy.path()))?;
        self.replace_by_grown_copy(&layer.file, size, Bytes(0), copy)
    }

    /// As [`Self::claim_layer`], for a replica whose container has outlasted an earlier agent.
    pub(crate) fn adopt_layer(&self, replica: ReplicaId, app: AppId, spec: &AppSpec) -> Result<(), VolumeError> {
        let Some(layer) = self.claim_layer(replica, app, spec)? else { return Ok(()) };
        if OpenVolume::if_mounted(&layer.file).map_err(failed_to("open", &layer.file))?.is_none() {
            let mut state = self.state();
            state.unused_layers.insert(replica, UnusedLayer { layer, is_current: false });
            self.publish(&mut state);
        }
        Ok(())
    }

    /// As [`Self::adopt_layer`], for a replica that has ended and whose files are held.
    pub(crate) fn adopt_ended(&self, replica: ReplicaId, app: AppId, spec: &AppSpec) -> Result<(), VolumeError> {
        if self.stored_layers()?.iter().any(|name| name.last == replica) {
            self.adopt_layer(replica, app, spec)?;
            self.release_layer(replica);
        }
        Ok(())
    }

    /// Returns the layer that has yet to get the files of this replica.
    pub(crate) fn outdated_layer(&self, replica: ReplicaId) -> Option<ClaimedLayer> {
        self.state().unused_layers.get(&replica).filter(|unused| !unused.is_current).map(|unused| unused.layer.clone())
    }

    /// Returns the ended replicas of an app whose layers have yet to get their files.
    pub(crate) fn ended_unstored(&self, app: AppId) -> Vec<ReplicaId> {
        let state = self.state();
        let of_app = state.unused_layers.iter().filter(|(_, unused)| unused.layer.app == app && !unused.is_current);
        of_app.map(|(replica, _)| *replica).filter(|replica| !state.layer_users.contains_key(replica)).collect()
    }

    /// Does nothing for a replica that uses its layer.
    pub(crate) fn set_layer_current(&self, replica: ReplicaId, is_current: bool) {
        let mut state = self.state();
        let Some(unused) = state.unused_layers.get_mut(&replica) else { return };
        unused.is_current = is_current;
        self.publish(&mut state);
    }

    /// Lets another replica take the layer over. Does not wait for slow work.
    pub(crate) fn release_layer(&self, replica: ReplicaId) {
        self.state().layer_users.remove(&replica);
    }

    /// Does nothing if a later replica has taken the file over.
    pub(crate) fn delete_layer(&self, name: HeldLayer) -> Result<(), VolumeError> {
        let mut state = self.state();
        let path = self.unused_layer(&state, name)?;
        // The disk frees the blocks when a file is closed, which is slow and so happens after the mutex is released.
        let _open = match fs::File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            opened => opened.map_err(failed_to("open", &path))?,
        };
        fs::remove_file(&path).map_err(failed_to("delete", &path))?;
        state.unused_layers.remove(&name.last);
        self.publish(&mut state);
        drop(state);
        Ok(())
    }

    /// Gives the unused file of replica `name.last` the rank and the app in `name`.
    pub(crate) fn rank_layer(&self, name: HeldLayer) -> Result<(), VolumeError> {
        let mut state = self.state();
        let new = self.unused_layer(&state, name)?;
        let found = self.stored_layers()?.into_iter().find(|old| old.last == name.last);
        let old = self.layer_path(found.unwrap_or(name));
        fs::rename(&old, new).map_err(failed_to("rename", &old))?;
        self.publish(&mut state);
        drop(state);
        sync_folder(&self.layer_folder())
    }

    /// Writes the used blocks of a file, after its last mount has gone.
    pub(crate) fn send_layer(
        &self,
        name: HeldLayer,
        output: impl Write,
        cancellation: &CallCancellation,
    ) -> Result<(), VolumeError> {
        let path = &self.unused_layer(&self.state(), name)?;
        send_used_blocks(&UnmountedVolume::lock(path).map_err(failed_to("read", path))?, path, output, cancellation)
    }

    /// Stores what another node sends, in place of earlier states of that file.
    pub(crate) fn receive_layer(
        &self,
        name: HeldLayer,
        input: impl Read,
        cancellation: &CallCancellation,
    ) -> Result<(), VolumeError> {
        let mut reader = stream::reader(StreamFormat::Move, input).map_err(VolumeError::DamagedTransfer)?;
        let file = self.unfinished_layer()?;
        file.as_file().set_len(reader.size()).map_err(failed_to("write", file.path()))?;
        // The file is sparse, so its space is not reserved.
        let permit = |piece: &[u8]| match self.room()? >= Bytes(piece.len() as u64) {
            true => cancellation.check(),
            false => Err(VolumeError::Refused("its disk has no room for the rest of the files".to_owned())),
        };
        copy_pieces(&mut *reader, &file, VolumeError::DamagedTransfer, permit)?;
        UnmountedVolume::lock(file.path()).and_then(|layer| layer.check()).map_err(VolumeError::DamagedTransfer)?;
        file.as_file().sync_all().map_err(failed_to("sync", file.path()))?;

        cancellation.check()?;
        let path = self.unused_layer(&self.state(), name)?;
        file.persist(&path).map_err(|failure| failed_to("create", &path)(failure.error))?;
        sync_folder(&self.layer_folder())?;
        self.publish(&mut self.state());
        let is_earlier = |other: &HeldLayer| other.is_same_file(&name) && other.last < name.last;
        self.stored_layers()?.into_iter().filter(is_earlier).try_for_each(|other| self.delete_layer(other))
    }

    fn unused_layer(&self, state: &StoreState, name: HeldLayer) -> Result<PathBuf, VolumeError> {
        if state.layer_users.contains_key(&name.last) {
            return Err(VolumeError::InUse(name.last));
        }
        Ok(self.layer_path(name))
    }

    pub(super) fn layer_folder(&self) -> PathBuf {
        self.folder.with_file_name("layers")
    }

    fn layer_path(&self, HeldLayer { layer, first, last, rank }: HeldLayer) -> PathBuf {
        self.layer_folder().join(format!("{}.{}.{first}.{last}.{rank}", layer.app.0, hex::encode(layer.digest.0)))
    }

    pub(super) fn stored_layers(&self) -> Result<Vec<HeldLayer>, VolumeError> {
        let folder = self.layer_folder();
        let entries = match fs::read_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(failed_to("list", &folder))?,
        };
        let mut names: Vec<_> = entries.iter().filter_map(|entry| parse_name(entry.file_name().to_str()?)).collect();
        names.sort();
        Ok(names)
    }

    /// See [`bellows_types::volume::VolumeReport::layer_bytes`].
    pub(super) fn layer_bytes(&self, names: &[HeldLayer]) -> Result<BTreeMap<AppId, Bytes>, VolumeError> {
        let mut largest = BTreeMap::<AppId, Bytes>::new();
        for name in names {
            let path = self.layer_path(*name);
            let bytes = Bytes(path.metadata().map_err(failed_to("read", &path))?.blocks() * 512);
            largest.entry(name.layer.app).and_modify(|known| *known = bytes.max(*known)).or_insert(bytes);
        }
        Ok(largest)
    }

    fn create_layer(&self, path: &std::path::Path, size_bytes: u64) -> Result<(), VolumeError> {
        let file = self.unfinished_layer()?;
        volume::format_layer(file.as_file(), size_bytes).map_err(failed_to("format", file.path()))?;
        file.persist(path).map(drop).map_err(|failure| failed_to("create", path)(failure.error))
    }

    fn unfinished_layer(&self) -> Result<NamedTempFile, VolumeError> {
        let folder = self.layer_folder();
        fs::create_dir_all(&folder).map_err(failed_to("create", &folder))?;
        NamedTempFile::with_prefix_in(UNFINISHED, &folder).map_err(failed_to("create a file in", &folder))
    }
}

fn layer_of(app: AppId, spec: &AppSpec) -> Result<Option<(StoredLayer, bellows_types::AppSpec)>, VolumeError> {
    // Other launches do not pay for the conversion.
    if spec.like_docker.is_none() {
        return Ok(None);
    }
    let spec = bellows_types::AppSpec::try_from(spec.clone())?;
    Ok(spec.layer_spec().map(|part| (StoredLayer { app, digest: part.digest() }, spec)))
}

fn parse_name(name: &str) -> Option<HeldLayer> {
    let [app, digest, first, last, rank] = name.split('.').collect::<Vec<_>>()[..] else { return None };
    let digest = SpecDigest(hex::decode(digest).ok()?.try_into().ok()?);
    let layer = StoredLayer { app: AppId(app.parse().ok()?), digest };
    Some(HeldLayer { layer, first: first.parse().ok()?, last: last.parse().ok()?, rank: rank.parse().ok()? })
}
