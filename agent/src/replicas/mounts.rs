//! Adds an app's files, secrets and volumes to its containers, and updates secrets while these run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bellows_agent_core::ReplicaId;
use bellows_agent_core::input::LaunchFailure;
use bellows_image::Image;
use bellows_proto::types::folder_entry::Content;
use bellows_proto::types::{AppSpec, FileMount, FolderEntry, SecretMount, VolumeMount};
use bellows_registry::blocking;
use bellows_runtime::mount_spec::{
    ContainerMount, MountSource, MountedEntry, MountedEntryKind, MountedFile, MountedFolder, PackedFiles,
    VolumeMountOptions,
};
use bellows_runtime::volume::{OpenVolume, SourceFolder, writer_of};
use bellows_runtime::{ContainerId, ContainerSpec};
use bellows_types::app::files::PACKED_PATH;
use bellows_types::app::mounts::{SECRETS_FOLDER, fill_template};
use bellows_types::error_chain;
use nix::sys::signal::Signal;

use super::containers::{ContainerRuntime, container_id};
use super::volume_sources::{PreparedVolume, failed};
use crate::images::Images;
use crate::leader::secrets::SecretCache;
use crate::volumes::VolumeStore;
use crate::wire::convert::own_manifest;

/// Updates that failed are repeated at this interval.
const UPDATE_INTERVAL: Duration = Duration::from_secs(30);
/// Lets a burst of starts cause one update.
const UPDATE_PAUSE: Duration = Duration::from_millis(200);

pub(crate) struct ReplicaMounts {
    pub(crate) secrets: Arc<SecretCache>,
    pub(crate) volumes: Arc<VolumeStore>,
    pub(crate) images: Arc<Images>,
    pub(crate) containers: Arc<dyn ContainerRuntime>,
    /// Running attempts with mounts.
    pub(crate) running: Mutex<BTreeMap<ReplicaId, (u32, Arc<AppSpec>)>>,
    /// Keeps two threads from filling one stored layer.
    pub(crate) layer_copy: Mutex<()>,
}

impl ReplicaMounts {
    /// Completes a spec for a launch. Blocks. [`Self::ended`] must follow, also after a failure.
    /// Returns mounts of the volumes, to be kept until the container has its own.
    pub(crate) fn add_all(
        &self,
        replica: ReplicaId,
        app: &AppSpec,
        image: &Image,
        is_untried: bool,
        spec: &mut ContainerSpec,
    ) -> Result<Vec<OpenVolume>, LaunchFailure> {
        let mut mounted = Vec::new();
        let Some(mounts) = &app.mounts else { return Ok(mounted) };
        self.add_variables(app, spec).map_err(LaunchFailure::Transient)?;
        let owner = |name: &str| owner(app, image, name).map_err(LaunchFailure::Transient);
        let is_source = |file: &FileMount, volume: &VolumeMount| file.folder.is_some() && file.path == volume.path;
        let user = (spec.user.uid, spec.user.gid);
        let mut add = |target: &str, source| spec.mounts.push(ContainerMount { target: target.into(), source });
        for volume in &mounts.volumes {
            let (file, mount) = self.volumes.claim(replica, app, volume).map_err(|error| failed(volume, &error))?;
            let chosen = Some(&*volume.owner).filter(|name| !name.is_empty()).map(owner).transpose()?;
            let writer = |user| match chosen {
                Some((uid, gid)) => Ok((uid.into(), gid.into())),
                // A writer that starts later takes the volume from root.
                None if volume.read_only => Ok((0, 0)),
                None => writer_of(&image.root, Path::new(&volume.path), user).map_err(|error| failed(volume, &error)),
            };
            let prepared = PreparedVolume { mount: &mount, volume, app, images: &self.images, is_untried };
            if let Some(source) = mounts.files.iter().find(|file| is_source(file, volume)) {
                let ((uid, gid), packed) = (owner(&source.owner)?, self.packed_root(source)?);
                let entries = folder_entries(source);
                let folder = match &packed {
                    Some(root) => SourceFolder::Image { root, id: &source.packed, path: Path::new(PACKED_PATH) },
                    None => SourceFolder::Entries(&entries),
                };
                prepared.follow(folder, writer((uid.into(), gid.into()))?)?;
            }
            prepared.take_image(image, || writer(user))?;
            let &VolumeMount { read_only, no_copy, shared, .. } = volume;
            let options = VolumeMountOptions { read_only, no_copy, shared, owner: chosen };
            add(&volume.path, MountSource::Volume(file, options));
            mounted.push(mount);
        }
        for file in mounts.files.iter().filter(|file| !mounts.volumes.iter().any(|volume| is_source(file, volume))) {
            add(&file.path, file_source(file, self.packed_root(file)?, owner(&file.owner)?));
        }
        mounts.host_folders.iter().for_each(|folder| {
            add(&folder.path, MountSource::HostFolder { path: (&folder.source).into(), writable: folder.writable })
        });
        mounts.tmpfs.iter().for_each(|tmpfs| add(&tmpfs.path, MountSource::Tmpfs { size_bytes: tmpfs.size_bytes }));
        let mut files = Vec::new();
        for secret in secrets(app).filter(|secret| secret.env.is_empty()) {
            let content = self.secrets.wait_for(app, secret).map_err(LaunchFailure::Transient)?;
            files.push((secret.file.clone(), MountedFile { content, mode: secret.mode, owner: owner(&secret.owner)? }));
        }
        if !files.is_empty() {
            add(SECRETS_FOLDER, MountSource::Secrets(files));
        }
        // Folders come before what is mounted in them.
        spec.mounts.sort_by(|a, b| a.target.cmp(&b.target));
        Ok(mounted)
    }

    /// Returns the unpacked image that has the content of a large mount.
    fn packed_root(&self, file: &FileMount) -> Result<Option<PathBuf>, LaunchFailure> {
        let image = Some(&file.packed).filter(|digest| !digest.is_empty()).map(|digest| self.images.ready(digest));
        let image = image.transpose().map_err(|error| format!("the files for {}: {}", file.path, error_chain(&error)));
        Ok(image.map_err(LaunchFailure::Transient)?.map(|image| image.root.clone()))
    }

    /// Adds the secrets that are variables. Blocks.
    pub(crate) fn add_variables(&self, app: &AppSpec, spec: &mut ContainerSpec) -> Result<(), String> {
        for secret in secrets(app).filter(|secret| !secret.env.is_empty()) {
            let (prefix, value) = (format!("{}=", secret.env), self.secrets.wait_for(app, secret)?);
            spec.env.retain(|entry| !entry.starts_with(&prefix));
            spec.env.push(prefix + &fill_template(&secret.template, &String::from_utf8_lossy(&value)));
        }
        Ok(())
    }

    /// A container was launched or adopted.
    pub(crate) fn started(&self, replica: ReplicaId, attempt: u32, app: Arc<AppSpec>) {
        if app.mounts.is_none() {
            return;
        }
        self.running().insert(replica, (attempt, app));
        self.secrets.changed.notify_one();
    }

    pub(crate) fn ended(&self, replica: ReplicaId) {
        self.running().remove(&replica);
        self.volumes.release(replica);
    }

    /// Replaces changed secrets in running replicas, and sends their signals.
    pub(crate) async fn update_secrets(self: Arc<Self>) {
        loop {
            drop(tokio::time::timeout(UPDATE_INTERVAL, self.secrets.changed.notified()).await);
            let (mounts, running) = (self.clone(), self.running().clone());
            blocking(move || {
                for (replica, (attempt, app)) in running {
                    mounts.secrets.watch(&app);
                    if let Err(error) = mounts.update(&container_id(replica, attempt), &app) {
                        tracing::warn!(%replica, error = error_chain(&*error), "cannot update a secret; retrying");
                    }
                }
            })
            .await;
            tokio::time::sleep(UPDATE_PAUSE).await;
        }
    }

    fn update(&self, id: &ContainerId, app: &AppSpec) -> Result<(), Box<dyn std::error::Error>> {
        for secret in secrets(app).filter(|secret| !secret.signal.is_empty()) {
            let Some(content) = self.secrets.find(app, secret) else { continue };
            let file = MountedFile {
                content,
                mode: secret.mode,
                owner: owner(app, &*self.images.ready(own_manifest(app))?, &secret.owner)?,
            };
            if self.containers.replace_secret(id, (Path::new(SECRETS_FOLDER), &secret.file), &file)?
                && secret.signal != "none"
            {
                self.containers.signal(id, format!("SIG{}", secret.signal).parse::<Signal>()? as i32)?;
            }
        }
        Ok(())
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<ReplicaId, (u32, Arc<AppSpec>)>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn file_source(file: &FileMount, packed: Option<PathBuf>, owner: (u16, u16)) -> MountSource {
    if let Some(root) = packed {
        return MountSource::Packed(PackedFiles { root, is_folder: file.folder.is_some(), owner });
    }
    if file.folder.is_some() {
        return MountSource::Folder(MountedFolder { entries: folder_entries(file), owner });
    }
    let content = if file.data.is_empty() { file.content.as_bytes() } else { &file.data };
    MountSource::File(MountedFile { content: content.to_vec(), mode: file.mode, owner })
}

fn folder_entries(file: &FileMount) -> Vec<MountedEntry> {
    let entry = |FolderEntry { path, mode, content }| {
        let kind = match content {
            None => MountedEntryKind::Folder { mode },
            Some(Content::Data(content)) => MountedEntryKind::File { content, mode },
            Some(Content::Link(target)) => MountedEntryKind::Link { target: target.into() },
        };
        MountedEntry { path: path.into(), kind }
    };
    let top = FolderEntry { path: ".".to_owned(), mode: file.mode, content: None };
    file.folder.iter().flat_map(|folder| &folder.entries).cloned().chain([top]).map(entry).collect()
}

fn secrets(app: &AppSpec) -> impl Iterator<Item = &SecretMount> {
    app.mounts.iter().flat_map(|mounts| &mounts.secrets)
}

/// An empty name means the app's user.
fn owner(app: &AppSpec, image: &Image, name: &str) -> Result<(u16, u16), String> {
    let user = match [name, app.container.as_ref().map_or("", |options| &options.user)]
        .into_iter()
        .find(|name| !name.is_empty())
    {
        Some(name) => image.user(name).map_err(|error| format!("owner {name:?}: {}", error_chain(&error)))?,
        None => image.config.user.clone(),
    };
    user.uid
        .try_into()
        .ok()
        .zip(user.gid.try_into().ok())
        .ok_or_else(|| format!("owner {name:?} has an id above 65535"))
}
