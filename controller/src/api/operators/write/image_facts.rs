//! Gives admission what it needs to complete an app from its image.

use bellows_core::input::{AppRequest, ImageFacts, ImageVolumeNames};
use bellows_proto::types::ImageVolumes;
use bellows_types::Bytes;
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
