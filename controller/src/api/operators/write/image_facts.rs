//! Gives admission what it needs to complete an app from its image.

use bellows_core::input::{AppRequest, ImageFacts, ImageVolumeNames};
use bellows_proto::operator::ImageToBuild;
use bellows_proto::types::ImageVolumes;
use bellows_types::Bytes;
use bellows_types::app::mounts::is_mount_path;
use bellows_types::image_name::short_name;
use tonic::Status;

pub(super) fn add_image_facts(
    app: &mut AppRequest,
    facts: Option<ImageFacts>,
    volumes: Option<ImageVolumes>,
) -> Result<(), Status> {
    // Without the config, a service would lose its health check and its volumes.
    if facts.is_none() && app.spec.job().is_none() {
        let image = &app.spec.template.main.image;
        return Err(Status::failed_precondition(format!(
            "cannot read the config of image {image}; load it again, or run `bellows apply --pull`. Nothing was changed"
        )));
    }
    app.image = facts.unwrap_or_default();
    app.image_volumes = volumes.map(|ImageVolumes { prefix, sizes }| ImageVolumeNames {
        prefix,
        sizes: sizes.into_iter().map(|(name, size)| (name, Bytes(size))).collect(),
    });
    Ok(())
}

/// Lets a dry run check the `VOLUME`s of an image that is not built yet.
pub(super) fn add_folders_of_build(app: &mut AppRequest, builds: &[ImageToBuild]) {
    let own = build_of(&app.spec, builds);
    let declared = own.into_iter().flat_map(|build| &build.folders).filter(|path| is_mount_path(path));
    app.image.folders.extend(declared.take(crate::images::MAX_FOLDERS).cloned());
    app.image.folders.sort();
    app.image.folders.dedup();
}

/// Returns the build that the real request would make for the app's image.
pub(super) fn build_of<'b>(spec: &bellows_types::AppSpec, builds: &'b [ImageToBuild]) -> Option<&'b ImageToBuild> {
    let name = short_name(&spec.template.main.image);
    builds.iter().find(|build| build.image.as_ref().is_some_and(|image| short_name(&image.name) == name))
}
