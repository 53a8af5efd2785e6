//! Finds out by trying what this kernel supports. Versions are never compared, because distributions backport features.
//!
//! The table covers everything that the runtime uses and that is missing in some kernels since Linux 6.1 or in some environments.

mod files;
mod groups;
mod network;
mod processes;
mod security;

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

pub use self::security::with_selinux_named;

/// A kernel feature and the result of probing it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Feature {
    pub feature: String,
    /// `Ok` says in which form it exists, `Err` why it does not.
    pub found: Result<String, String>,
    /// What Bellows uses it for.
    pub needed_for: String,
    /// What does not work, or works differently, without it.
    pub without: String,
    /// How to get it. Empty for an optional feature that only a newer kernel has.
    pub mend: String,
    /// Whether the runtime cannot work without it.
    pub required: bool,
}

/// Describes one kernel feature.
struct Row {
    feature: &'static str,
    needed_for: &'static str,
    /// What happens without it.
    without: &'static str,
    /// How to get it. Empty if only a newer kernel has it.
    fix: &'static str,
    required: bool,
}

type Probed = (Row, io::Result<String>);

/// Probes all features. `images` is the folder for images, which need not exist yet.
pub fn features(images: &Path) -> Vec<Feature> {
    let probed = [processes::rows(), groups::rows(), files::rows(images), network::rows(), security::rows()];
    probed.into_iter().flatten().map(feature).map(with_selinux_named).collect()
}

fn feature((row, found): Probed) -> Feature {
    Feature {
        feature: row.feature.to_owned(),
        found: found.map_err(|error| error.to_string()),
        needed_for: row.needed_for.to_owned(),
        without: row.without.to_owned(),
        mend: row.fix.to_owned(),
        required: row.required,
    }
}

fn required(feature: &'static str, needed_for: &'static str, fix: &'static str) -> Row {
    Row { feature, needed_for, without: "no container starts", fix, required: true }
}

fn optional(feature: &'static str, needed_for: &'static str, without: &'static str) -> Row {
    Row { feature, needed_for, without, fix: "", required: false }
}

fn yes<T>(result: io::Result<T>) -> io::Result<String> {
    result.map(|_| "yes".to_owned())
}
