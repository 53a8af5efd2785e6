//! What a service's Dockerfile shows without a build.

use std::path::{Path, PathBuf};

use super::tree::{Tree, resolve};
use crate::ImageBuild;
use crate::dockerfile::{self, DockerfileInstruction};

/// Returns the absolute build context of an app document.
pub fn context_folder(app: &Tree, working_folder: &Path) -> Option<PathBuf> {
    let context = app.scalar_at("build.context").filter(|context| !ImageBuild::is_remote(context))?;
    Some(resolve(working_folder, Path::new(context)))
}

/// Returns the name and the arguments, without flags, of these instructions in the built stage and the stages that it is based on.
///
/// The result only guides defaults. A Dockerfile that cannot be read has none; the builder reports that.
pub fn instructions(app: &Tree, working_folder: &Path, names: &[&str]) -> Vec<(String, Vec<String>)> {
    let from_file = || dockerfile::read(&context_folder(app, working_folder)?, app.scalar_at("build.dockerfile"));
    let text = app.scalar_at("build.dockerfile_inline").map(str::to_owned).or_else(from_file).unwrap_or_default();
    let mut wanted = app.scalar_at("build.target").map(str::to_lowercase);
    let mut found = Vec::new();
    let mut of_stage = Vec::new();
    // A stage is based on an earlier one, so one pass from the end finds all.
    let own = dockerfile::parse(&text).into_iter().filter(|instruction| instruction.flag("--from").is_none());
    for DockerfileInstruction { name, arguments, .. } in own.rev() {
        if names.contains(&&*name) {
            of_stage.push((name, arguments));
        } else if name == "FROM" {
            if wanted.is_none() || wanted == arguments.get(2).map(|name| name.to_lowercase()) {
                found.append(&mut of_stage);
                wanted = arguments.first().map(|base| base.to_lowercase());
            }
            of_stage.clear();
        }
    }
    found.reverse();
    found
}

/// Returns whether the image has `source` at `target`, as far as the Dockerfile shows without its base image.
pub fn is_copied_to(app: &Tree, working_folder: &Path, source: &Path, target: &str) -> bool {
    let Some(context) = context_folder(app, working_folder) else { return false };
    // A path that stays relative shows only how the real one ends. A variable can stand for any path.
    let joined = |folder: &Path, path: &str| {
        if path.contains('$') {
            PathBuf::new()
        } else {
            resolve(folder, Path::new(path.trim_start_matches("./").trim_end_matches('.')))
        }
    };
    let mut workdir = PathBuf::new();
    for (name, arguments) in instructions(app, working_folder, &["WORKDIR", "COPY", "ADD"]) {
        let Some((destination, paths)) = arguments.split_last() else { continue };
        let mut rests = paths.iter().filter_map(|path| source.strip_prefix(resolve(&context, Path::new(path))).ok());
        if name == "WORKDIR" {
            workdir = joined(&workdir, destination);
        } else if rests.any(|rest| Path::new(target).ends_with(joined(&workdir, destination).join(rest))) {
            return true;
        }
    }
    false
}
