//! Turns a new server into a node: writes its start-up script, and serves the executable that the script downloads.
//!
//! A script names each executable by its SHA-256, so any controller that has the same file can serve it. Nothing of this is stored in the log.

mod download;
mod script;

pub(crate) use download::{DOWNLOAD_PATH, download};
pub(crate) use script::startup_script;
