//! Images and registries, for the log and for operators.

use bellows_core::model::command::Change;
use bellows_core::model::{ImageRecord, Model, RegistrySettings, SealedSecret};
use bellows_proto::types::RegistryOptions;
use bellows_proto::{log, operator};
use bellows_types::wire::InvalidField;
use bellows_types::{Bytes, ImageManifests};

/// A tenant sees its own images without the prefix of their keys.
pub(crate) fn image_to_wire(
    model: &Model,
    tenant: Option<&str>,
    (key, image): (&String, &ImageRecord),
) -> operator::Image {
    let ImageRecord { digest, manifests, size, source, at } = image.clone();
    let (owner, own_name) = model.split_owner(key);
    let name = if tenant.is_some() { own_name } else { key }.to_owned();
    operator::Image {
        name,
        digest,
        manifests: manifests.to_wire(),
        size_bytes: size.0,
        at_unix_ms: at.0,
        source,
        tenant: owner.unwrap_or_default().to_owned(),
    }
}

pub(super) fn register_image_to_log(
    name: &str,
    (digest, manifests): (&str, &ImageManifests),
    size: Bytes,
    source: &str,
) -> log::command::Change {
    log::command::Change::RegisterImage(log::RegisterImage {
        name: name.to_owned(),
        digest: digest.to_owned(),
        manifests: manifests.to_wire(),
        size_bytes: size.0,
        source: source.to_owned(),
    })
}

pub(super) fn register_image_from_log(image: log::RegisterImage) -> Result<Change, InvalidField> {
    let log::RegisterImage { name, digest, manifests, size_bytes, source } = image;
    let manifests = ImageManifests::from_wire("manifests", manifests)?;
    Ok(Change::RegisterImage { name, digest, manifests, size: Bytes(size_bytes), source })
}

/// `owner` is the tenant whose password the settings have.
pub(crate) fn registry_to_wire(owner: Option<&str>, host: &str, settings: &RegistrySettings) -> operator::Registry {
    let log::Registry { host, options, username, sealed_password: _ } = registry_to_log(host, settings);
    operator::Registry { host, options, username, tenant: owner.unwrap_or_default().to_owned() }
}

pub(super) fn registry_to_log(host: &str, settings: &RegistrySettings) -> log::Registry {
    let RegistrySettings { plain_http, ca_pem, mirrors, blocked, username, password } = settings.clone();
    let options = Some(RegistryOptions { plain_http, ca_pem, mirrors, blocked });
    log::Registry { host: host.to_owned(), options, username, sealed_password: password.0 }
}

pub(super) fn registry_from_log(registry: log::Registry) -> (String, RegistrySettings) {
    let RegistryOptions { plain_http, ca_pem, mirrors, blocked } = registry.options.unwrap_or_default();
    let (username, password) = (registry.username, SealedSecret(registry.sealed_password));
    (registry.host, RegistrySettings { plain_http, ca_pem, mirrors, blocked, username, password })
}
