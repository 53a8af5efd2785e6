//! Translates what earlier releases have stored in a controller's state folder. Raft entries are never rewritten.
//!
//! What needs the state to be translated is in `bellows_core::model::migrate`.

mod image_volumes;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;

use bellows_core::model::MAX_ADDRESS;
use bellows_core::model::command::Change;
use bellows_core::model::migrate::RetiredChange;
use bellows_image::files::remove_if_exists;
use bellows_proto::log as wire;
use bellows_types::{AppId, RevisionNumber};

pub(crate) use self::image_volumes::{complete_stored_apps, note_folders};
use crate::auth::Authority;
use crate::convert::{volume_from_log, volume_to_log};
use crate::error::{StartError, not_writable};

/// The cluster's key and certificate in layout 1 of the folder, which has no `member.json`.
const PLAIN_AUTHORITY: &str = "authority.pem";

pub(crate) fn has_plain_authority(dir: &Path) -> bool {
    dir.join(PLAIN_AUTHORITY).exists()
}

pub(crate) fn plain_authority(dir: &Path) -> Result<Option<Authority>, StartError> {
    let path = dir.join(PLAIN_AUTHORITY);
    match std::fs::read_to_string(&path) {
        Ok(text) => Ok(Some(Authority::load(&path, &text)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(StartError::Unreadable { path, source }),
    }
}

/// Must follow the write of `member.json`.
pub(crate) fn remove_plain_authority(dir: &Path) -> Result<(), StartError> {
    remove_if_exists(&dir.join(PLAIN_AUTHORITY)).map_err(not_writable(dir))
}

/// Returns the app's virtual address. Version 0.1 stored none.
pub(crate) fn address_of(app: &wire::App) -> u32 {
    app.address.unwrap_or(if app.id <= MAX_ADDRESS { app.id } else { 0 })
}

pub(crate) fn roll_back(entry: wire::RollBack) -> Change {
    Change::Retired(RetiredChange::RollBack { app: AppId(entry.app), revision: RevisionNumber(entry.revision) })
}

pub(crate) fn set_volumes(wire::SetVolumes { volumes, description }: wire::SetVolumes) -> Change {
    let volumes = volumes.into_iter().map(volume_from_log).collect();
    Change::Retired(RetiredChange::SetVolumes { volumes, description })
}

/// A snapshot keeps the changes of the last requests, which may be retired ones.
pub(crate) fn retired_to_log(change: &RetiredChange) -> wire::command::Change {
    use wire::command::Change as Wire;
    match change {
        RetiredChange::RollBack { app, revision } => {
            Wire::RollBack(wire::RollBack { app: app.0, revision: revision.0 })
        }
        RetiredChange::SetVolumes { volumes, description } => Wire::SetVolumes(wire::SetVolumes {
            volumes: volumes.iter().map(volume_to_log).collect(),
            description: description.clone(),
        }),
    }
}
