//! Images and registries, for the log and for operators.

use bellows_core::model::{ImageRecord, RegistrySettings, SealedSecret};
use bellows_proto::types::RegistryOptions;
use bellows_proto::{log, operator};

pub(crate) fn image_to_wire((name, image): (&String, &ImageRecord)) -> operator::Image {
    let ImageRecord { digest, size, source, at } = image.clone();
    operator::Image { name: name.clone(), digest, size_bytes: size.0, at_unix_ms: at.0, source }
}

pub(crate) fn registry_to_wire((host, settings): (&String, &RegistrySettings)) -> operator::Registry {
    let log::Registry { host, options, username, sealed_password: _ } = registry_to_log(host, settings);
    operator::Registry { host, options, username }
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
