//! The state of a service while it is translated.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::findings::ComposeFindings;
use super::project::ProjectModel;
use super::tree::{ComposeResult, Tree};

/// It has no `Debug`, so that the value cannot be printed by mistake.
pub struct ProjectSecret {
    pub name: String,
    pub value: Vec<u8>,
    /// The shell command that stores the same value.
    pub(super) command: String,
}

/// What the services of a project have in common.
#[derive(Default)]
pub struct ProjectObjects {
    pub secrets: Vec<ProjectSecret>,
    pub external_volumes: Vec<String>,
    pub secret_names: BTreeSet<String>,
    /// For example `volume shop-data`, and what has that name in the Compose file.
    owners: BTreeMap<String, String>,
}

impl ProjectObjects {
    /// Refuses a second owner. Names such as `db_data` and `db-data` differ only for Compose.
    pub fn claim(&mut self, object: &str, owner: &str, place: &Tree) -> ComposeResult {
        match self.owners.entry(object.to_owned()).or_insert_with(|| owner.to_owned()) {
            first if first == owner => Ok(()),
            first => place.refuse(format!("{first} and {owner} would both have the {object}; change one of them")),
        }
    }
}

pub struct AppDraft<'a> {
    pub project: &'a ProjectModel<'a>,
    pub name: &'a str,
    pub service: &'a Tree,
    /// The document of the app file.
    pub app: Tree,
    pub objects: &'a mut ProjectObjects,
    pub findings: &'a mut ComposeFindings,
}

impl<'a> AppDraft<'a> {
    pub fn new(
        project: &'a ProjectModel<'a>,
        (name, service): &'a (String, Tree),
        objects: &'a mut ProjectObjects,
        findings: &'a mut ComposeFindings,
    ) -> Self {
        Self { project, name, service, app: service.empty_map(), objects, findings }
    }

    /// Sets a field of the app from a key of the service, if it has that key. An empty text or `None` sets nothing.
    pub fn convert<V: Into<Value>>(&mut self, key: &str, field: &str, read: impl FnOnce(&'a Tree) -> ComposeResult<V>) {
        let Some(value) = self.service.get(key).filter(|value| value.scalar() != Some("")) else { return };
        let converted = self.findings.record(read(value)).map(|converted| value.holding(converted));
        if let Some(converted) = converted.filter(|converted| !converted.is_null()) {
            self.app.set(field, converted);
        }
    }

    /// Translates all items of a list, also after one was refused.
    pub fn each(&mut self, key: &str, mut translate: impl FnMut(&mut Self, &'a Tree) -> ComposeResult) {
        for item in self.findings.record(self.service.read(key, Tree::list)).flatten().unwrap_or_default() {
            let result = translate(self, item);
            self.findings.record(result);
        }
    }
}

pub fn has_one_replica(app: &Tree) -> bool {
    matches!(app.scalar_at("policy.max").or(app.scalar_at("replicas")), None | Some("0" | "1"))
}

pub fn is_job(app: &Tree) -> bool {
    app.scalar_at("kind") == Some("job")
}

/// Returns those of the paths that are `folder` or lie within it.
pub fn paths_within<'p>(paths: &'p BTreeSet<PathBuf>, folder: &Path) -> impl Iterator<Item = &'p PathBuf> {
    paths.range(folder.to_owned()..).take_while(move |path| path.starts_with(folder))
}

/// Returns those of the paths that are `folder`, lie within it, or contain it.
pub fn overlapping<'p>(paths: &'p BTreeSet<PathBuf>, folder: &Path) -> impl Iterator<Item = &'p PathBuf> {
    folder.ancestors().skip(1).filter_map(|outer| paths.get(outer)).chain(paths_within(paths, folder))
}
