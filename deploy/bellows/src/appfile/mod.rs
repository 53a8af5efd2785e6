//! Loads app files for commands. `bellows_appfile` parses them.

mod inputs;
mod text;

use std::path::{Path, PathBuf};

use bellows_appfile::{DeclaredApp, parse_declared};

pub use self::inputs::{
    ComposeFlags, ProjectExtras, current_project, load_all, load_project, note_text, project_in_folder,
};
use crate::failure::{Failure, Problem};

/// Reads all apps of a file; `-` is standard input. Apps without a tenant get `tenant`.
pub fn load(path: &Path, tenant: &str) -> Result<Vec<DeclaredApp>, Failure> {
    let name = display_name(path);
    let text = text::read(path, &name)?;
    parse_declared(&name, &text, tenant).map_err(|problems| invalid_file(&name, problems))
}

fn display_name(path: &Path) -> String {
    if path == Path::new("-") { "stdin".to_owned() } else { path.display().to_string() }
}

/// Replaces each folder by its YAML files, in the order of their names. Subfolders are left out, so that they can hold what `files` names.
fn expand_folders(paths: &[PathBuf]) -> Result<Vec<PathBuf>, Failure> {
    let mut files = Vec::new();
    for path in paths {
        match path.is_dir() {
            true => files.extend(yaml_files(path)?),
            false => files.push(path.clone()),
        }
    }
    Ok(files)
}

fn yaml_files(folder: &Path) -> Result<Vec<PathBuf>, Failure> {
    let listed = folder.read_dir().and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut files: Vec<PathBuf> =
        listed.map_err(|error| Failure::usage(format!("cannot read the folder {}: {error}", folder.display())))?;
    files.retain(|file| {
        let name = file.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        !name.starts_with('.') && (name.ends_with(".yaml") || name.ends_with(".yml")) && !file.is_dir()
    });
    if files.is_empty() {
        return Err(Failure::usage(format!(
            "the folder {} has no .yaml or .yml file; nothing was sent",
            folder.display()
        ))
        .hint("subfolders are not searched; name each with -f"));
    }
    files.sort();
    Ok(files)
}

/// Reads the node pools of a controller.
pub fn load_pools(path: &Path) -> Result<Vec<bellows_types::pool::PoolSpec>, Failure> {
    let name = path.display().to_string();
    bellows_appfile::parse_pools(&name, &text::read(path, &name)?).map_err(|problems| {
        Failure::usage(format!("{name} does not describe node pools correctly"))
            .problems(problems)
            .hint("`bellows pool --help` shows a complete pool")
    })
}

fn invalid_file(name: &str, problems: Vec<Problem>) -> Failure {
    let message = match problems.len() {
        1 => format!("{name} has a mistake; nothing was sent"),
        count => format!("{name} has {count} mistakes; nothing was sent"),
    };
    Failure::usage(message)
        .problems(problems)
        .hint("`bellows apply --help` shows a complete app file, `bellows schema` describes all fields")
}
