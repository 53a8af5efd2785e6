//! Builds the images of the measured programs from Debian's packages, and caches them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use bellows_cli::failure::Failure;
use bellows_image::Digest;

use crate::environment;

const SCRIPT: &str = include_str!("images.sh");

/// Returns the archive of an image in the folder `cache`. Builds it if it is not there.
pub fn archive(cache: &Path, name: &str) -> Result<PathBuf, Failure> {
    // The file name includes a hash of the script, so that an image of another version is never measured.
    let digest = Digest::of(SCRIPT.as_bytes()).to_string();
    let archive = cache.join(format!("{name}-{}.tar", &digest[digest.len() - 8..]));
    if !archive.exists() {
        build(cache, name, &archive).map_err(|failure| failure.context(&format!("cannot build the image {name}")))?;
    }
    Ok(archive)
}

fn build(cache: &Path, name: &str, archive: &Path) -> Result<(), Failure> {
    if let Some(missing) = ["apt-get", "dpkg-deb"].into_iter().find(|tool| environment::program(tool).is_none()) {
        return Err(Failure::failed(format!("it is made of Debian's packages, and {missing} is not installed"))
            .hint("run the benchmark on Debian with --image-cache FOLDER, and copy that folder to this machine"));
    }
    eprintln!("building the image {name} from Debian's packages");
    let unusable = |error| Failure::failed(format!("cannot write to {}: {error}", cache.display()));
    fs::create_dir_all(cache).map_err(unusable)?;
    let work = tempfile::tempdir_in(std::path::absolute(cache)?).map_err(unusable)?;
    let script = work.path().join("images.sh");
    fs::write(&script, SCRIPT).map_err(unusable)?;
    environment::run(Command::new("bash").arg(script).arg(name).arg(work.path()))
        .map_err(|failure| failure.hint("if packages were not found, run `apt-get update`"))?;
    fs::rename(work.path().join("image.tar"), archive).map_err(unusable)
}
