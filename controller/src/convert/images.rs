//! Images and registries, for the log and for operators.

use bellows_core::model::{ImageRecord, Model, RegistrySettings, SealedSecret};
use bellows_proto::types::RegistryOptions;
use bellows_proto::{log, operator};

/// A tenant sees its own images without the prefix of their keys.
pub(crate) fn image_to_wire(
    model: &Model,
    tenant: Option<&str>,
    (key, image): (&String, &ImageRecord),
) -> operator::Image {
    let ImageRecord { digest, size, source, at } = image.clone();
    let (owner, own_name) = model.split_owner(key);
    let name = if tenant.is_some() { own_name } else { key }.to_owned();
    operator::Image {
        name,
        digest,
        size_bytes: size.0,
        at_unix_ms: at.0,
        source,
        tenant: owner.unwrap_or_default().to_owned(),
    }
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
