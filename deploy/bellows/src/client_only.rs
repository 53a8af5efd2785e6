//! Messages of the build without the feature `server`, which is the client for Linux and macOS.

use crate::failure::Failure;

/// Returns the error for a command that only the full executable has.
pub fn lacks(command: &str) -> Failure {
    Failure::usage(format!("this is the client-only build of Bellows, which cannot run \"{command}\""))
        .hint("run it on a Linux server with the full executable: from the Debian package, or from an archive without \"client\" in its name")
}
