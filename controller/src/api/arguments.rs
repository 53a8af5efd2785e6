//! Checks the arguments that many calls have.

use bellows_core::model::object_key;
use bellows_types::app::bounds::is_name;
use bellows_types::wire::{InvalidField, check_text};
use tonic::Status;

/// Limit of the names of apps, nodes and images. The core validates their characters.
const MAX_NAME_BYTES: usize = 512;

pub(super) fn tenant_or_default(name: String) -> String {
    if name.is_empty() { "default".to_owned() } else { name }
}

pub(super) fn check_name(field: &str, text: String) -> Result<String, Status> {
    if text.is_empty() {
        return Err(InvalidField::new(field, "is empty").into());
    }
    check_text(field, &text, MAX_NAME_BYTES)?;
    Ok(text)
}

/// Returns the key of a secret or a volume.
pub(super) fn checked_key(tenant: String, name: &str) -> Result<String, Status> {
    let tenant = tenant_or_default(tenant);
    match [("tenant", &*tenant), ("name", name)].into_iter().find(|(_, text)| !is_name(text)) {
        Some((field, _)) => {
            Err(InvalidField::new(field, "is not a valid name; use 1 to 63 of a-z, 0-9 and \"-\"").into())
        }
        None => Ok(object_key(&tenant, name)),
    }
}
