//! Finds the small programs that the benchmarks run, so that all runtimes run the same one.

use std::path::{Path, PathBuf};

use bellows_image::build::{BuildConfig, executable_with_libraries};
use bellows_image::{Digest, Store};

/// Builds an image with one tool: busybox where it is installed, otherwise the machine's own tool with its libraries.
pub fn image(store: &Store, name: &str, tool: &Path) -> bellows_image::Result<Digest> {
    let mut files = executable_with_libraries(&program(tool))?;
    if let Some(own) = files.first_mut() {
        own.path = tool.to_owned();
    }
    store.build(name, &files, &BuildConfig::default())
}

/// Returns the program that provides this tool on this machine.
pub fn program(tool: &Path) -> PathBuf {
    let candidates = ["/bin/busybox", "/usr/bin/busybox"].map(PathBuf::from);
    candidates.into_iter().find(|path| path.is_file()).unwrap_or_else(|| tool.to_owned())
}
