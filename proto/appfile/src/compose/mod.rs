//! Translates Compose files to app files. Each key is translated, noted as without effect, or refused with the nearest thing that works.
//!
//! | step | modules |
//! | --- | --- |
//! | the files become one model | `load`, `variables`, `merge` |
//! | profiles select services, and objects get their names | `project` |
//! | each service becomes an app document | `service`, and one module for each part, such as `mounts` |
//! | the parser of app files checks the documents | `documents` |
//!
//! # Why no crate reads the format
//!
//! `compose_spec` and `docker-compose-types` describe one finished file. Most of the work comes before that: variables, merging,
//! `extends` and `include`. Their types keep no line numbers, and by default both use `serde_yaml`, which is no longer maintained.
//! `dotenvy` has no `${NAME:-default}` and reads the process's own environment. `shlex` and `shell-words` follow the shell,
//! from which Compose differs at `#`, `;` and backslashes. A test compares the result with that of `docker compose config`.

mod bind_mounts;
mod build;
mod differences;
mod dockerfile;
mod documents;
mod draft;
mod elastic;
mod extension;
mod findings;
mod ignore_files;
mod keys;
mod lifecycle;
mod like_docker;
mod load;
mod merge;
mod mounts;
mod nested_folders;
mod network;
mod process;
mod project;
mod resources;
mod secrets;
mod service;
#[cfg(test)]
mod tests;
mod tree;
mod values;
mod variables;

use std::path::{Path, PathBuf};

use self::draft::ProjectObjects;
pub use self::draft::ProjectSecret;
use self::findings::ComposeFindings;
pub use self::keys::translated_keys;
pub use self::load::{ComposeFile, ComposeOptions};
pub use self::mounts::EXTERNAL_VOLUMES_LABEL;
use self::project::ProjectModel;
pub use self::project::stored_project_name;
use crate::{DeclaredApp, Problem, foreign, yaml};

pub struct ComposeProject {
    pub apps: Vec<DeclaredApp>,
    /// The same apps as an app file for the working folder.
    pub app_file: String,
    /// They must be stored before the apps are applied.
    pub secrets: Vec<ProjectSecret>,
    /// The names in the cluster of the volumes that the project only uses.
    pub external_volumes: Vec<String>,
    /// The app names of the services whose profiles are not selected.
    pub inactive_apps: Vec<String>,
    /// What has no effect, or another one than under Docker. The most important comes first.
    pub notes: Vec<Problem>,
}

/// Merges the files in their order and translates the result. Also reads the files that they name.
pub fn translate(files: &[ComposeFile], options: &ComposeOptions) -> Result<ComposeProject, Vec<Problem>> {
    let mut findings = ComposeFindings::default();
    let project = translate_in_steps(files, options, &mut findings);
    let notes = findings.finish()?;
    project.map(|project| ComposeProject { notes, ..project }).ok_or_else(Vec::new)
}

/// Ends after a step with problems, because the next one would report their consequences.
fn translate_in_steps(
    files: &[ComposeFile],
    options: &ComposeOptions,
    findings: &mut ComposeFindings,
) -> Option<ComposeProject> {
    let loaded = load::load(files, options, findings);
    let mut model = findings.record(loaded).filter(|_| findings.problems.is_empty())?;
    nested_folders::add_implied_mounts(&mut model);
    let project = ProjectModel::new(&model, options, findings);
    let project = findings.record(project)?;
    let mut objects = ProjectObjects::default();
    let documents = service::translate_all(&project, &mut objects, findings);
    findings.problems.is_empty().then(|| ComposeProject {
        apps: documents.iter().filter_map(|document| documents::parse(document, options, findings)).collect(),
        app_file: documents::print(&documents, &objects.secrets),
        secrets: objects.secrets,
        external_volumes: objects.external_volumes,
        inactive_apps: project.inactive.iter().map(|(name, _)| project.app_name(name)).collect(),
        notes: Vec::new(),
    })
}

/// Returns whether a file is a Compose file rather than an app file.
pub fn is_compose(ComposeFile { path, text }: &ComposeFile) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if name.starts_with("compose.") || name.starts_with("docker-compose.") {
        return true;
    }
    // This saves most app files from being parsed twice.
    if !load::SECTIONS.iter().chain(&["include"]).any(|key| text.contains(key)) {
        return false;
    }
    match yaml::documents(text) {
        Ok(documents) => documents.iter().any(foreign::is_compose),
        Err(_) => text.lines().any(|line| line.starts_with("services:")),
    }
}

/// Returns the name that the project of these files has in the cluster. It works also if they cannot be translated.
pub fn project_name(files: &[ComposeFile], options: &ComposeOptions) -> Result<String, Problem> {
    load::project_name(files, options).map(|written| stored_project_name(&written))
}

/// Returns the files that `docker compose` would use in a folder. The list is empty if the folder is no project.
pub fn files_in(folder: &Path, options: &ComposeOptions) -> Vec<PathBuf> {
    let usual = usual_files_in(folder);
    // The variable may be meant for another folder than this one, which has app files.
    let is_meant = |named: &Vec<PathBuf>| {
        !usual.is_empty() || named.first().is_some_and(|first| first.is_relative() && folder.join(first).is_file())
    };
    match load::files_of_variable(folder, options).filter(is_meant) {
        Some(named) => named.iter().map(|path| folder.join(path)).collect(),
        None => usual,
    }
}

/// Returns the Compose file of a folder and its override file.
fn usual_files_in(folder: &Path) -> Vec<PathBuf> {
    let find = |kind: &str| {
        let names = [("compose", "yaml"), ("compose", "yml"), ("docker-compose", "yml"), ("docker-compose", "yaml")];
        names.iter().map(|(stem, end)| folder.join(format!("{stem}{kind}.{end}"))).find(|path| path.is_file())
    };
    [find(""), find(".override")].into_iter().map_while(|path| path).collect()
}
