//! Brings a volume up to date with the folder or the image that it follows, before a replica mounts it.

use std::io::ErrorKind;
use std::path::Path;

use bellows_agent_core::input::LaunchFailure;
use bellows_image::Image;
use bellows_proto::types::{AppSpec, OnConflict, OnNewImage, VolumeMount};
use bellows_runtime::volume::{ConflictRule, OpenVolume, SourceFolder, SourceUpdate};
use bellows_types::error_chain;
use bellows_types::reason::count;

use crate::images::Images;

const LISTED_CONFLICTS: usize = 5;

/// A volume of a replica that is about to start. All methods block.
pub(super) struct PreparedVolume<'a> {
    pub mount: &'a OpenVolume,
    pub volume: &'a VolumeMount,
    pub app: &'a AppSpec,
    pub images: &'a Images,
    /// The revision is not known to work, so its launch may fail without stopping the app.
    pub is_untried: bool,
}

impl PreparedVolume<'_> {
    /// Writes the changes of a source. `owner` gets a volume that is filled now.
    pub fn follow(&self, source: SourceFolder<'_>, owner: (u32, u32)) -> Result<(), LaunchFailure> {
        let Self { mount, volume, app, .. } = *self;
        self.record_first_files().map_err(|error| failed(volume, &error))?;
        // A choice is for the rollout that it came with, and not for a rollback to it or a restored volume. The leader
        // calls no revision untried whose replicas overlap on a shared volume and keep their layer.
        let is_chosen = self.is_untried || (volume.shared && !volume.read_only && !app.recreate);
        let rule = match volume.on_conflict() {
            OnConflict::Keep if is_chosen => ConflictRule::Keep,
            OnConflict::Replace if is_chosen => ConflictRule::Replace,
            _ if self.is_untried || volume.read_only => ConflictRule::Stop,
            _ => ConflictRule::Restore,
        };
        let (gitignore, is_tracked, checkout) = (&volume.gitignore, volume.tracked, &volume.checkout);
        let update = SourceUpdate { source, app: &app.name, gitignore, is_tracked, checkout, rule, owner };
        let conflicts = mount.update_from(&update).map_err(|error| match failed(volume, &error) {
            // Only a running replica can make room, so the previous revision must return.
            LaunchFailure::Transient(text) if self.is_untried && error.kind() == ErrorKind::StorageFull => {
                LaunchFailure::Permanent(text)
            }
            failure => failure,
        })?;
        // A reader leaves the conflicts to the app that has written these files, and starts with the volume as it is.
        if conflicts.is_empty() || volume.read_only {
            return Ok(());
        }
        Err(LaunchFailure::Permanent(describe_conflicts(volume, &conflicts)))
    }

    /// Lets a volume that has taken over a replica's files tell those of that replica's image from its own.
    fn record_first_files(&self) -> std::io::Result<()> {
        let Some(id) = &self.mount.image_before_first_source()? else { return Ok(()) };
        match self.images.ready(id) {
            Ok(image) => {
                let first = SourceFolder::Image { root: &image.root, id, path: Path::new(&self.volume.path) };
                self.mount.record_as_written(first, &self.app.name)
            }
            Err(error) => {
                tracing::warn!(
                    volume = self.volume.name,
                    error = error_chain(&error),
                    "all its files count as the app's"
                );
                Ok(())
            }
        }
    }

    /// Carries out `on_new_image`. `owner` returns who gets a volume that is filled now.
    pub fn take_image(
        &self,
        image: &Image,
        owner: impl FnOnce() -> Result<(u32, u32), LaunchFailure>,
    ) -> Result<(), LaunchFailure> {
        let VolumeMount { name, path, .. } = self.volume;
        let (root, id) = (&*image.root, &*image.digest.to_string());
        let would_hide = || self.mount.hides_files_of(root, id, Path::new(path));
        match self.volume.on_new_image() {
            OnNewImage::Update => self.follow(SourceFolder::Image { root, id, path: Path::new(path) }, owner()?),
            OnNewImage::Stop if would_hide().map_err(|error| failed(self.volume, &error))? => {
                Err(LaunchFailure::Permanent(format!(
                    "volume {name} would hide the image's new files. To keep the data, add \
                     `volumes: [{{name: {name}, path: {path}}}]`; to use the image's files instead, add `disposable: [{path}]`"
                )))
            }
            OnNewImage::Stop | OnNewImage::Unspecified => Ok(()),
        }
    }
}

/// The files come last, because a report cuts a long text.
fn describe_conflicts(VolumeMount { name, path, .. }: &VolumeMount, conflicts: &[String]) -> String {
    let mut listed: Vec<_> = conflicts.iter().take(LISTED_CONFLICTS).map(|file| format!("{file:?}")).collect();
    listed.extend((conflicts.len() > listed.len()).then(|| "and more".to_owned()));
    format!(
        "the source of {path} would overwrite or delete {} that may exist only in volume {name}, so nothing was written. \
         Apply again with `--on-conflict keep` to keep the volume's version, or with `--on-conflict replace` to take the \
         source's. If the service only reads the folder, mount it with `:ro`. The files: {}",
        count(conflicts.len() as u64, "file", "files"),
        listed.join(", "),
    )
}

pub(super) fn failed(volume: &VolumeMount, error: &(dyn std::error::Error + 'static)) -> LaunchFailure {
    LaunchFailure::Transient(format!("volume {}: {}", volume.name, error_chain(error)))
}
