//! The selected services of a project, and the names of its objects in the cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bellows_types::app::bounds::MAX_NAME_BYTES;
use bellows_types::app::names::is_project_name;
use sha2::{Digest, Sha256};

use super::bind_mounts::bind_sources;
use super::findings::ComposeFindings;
use super::load::ComposeOptions;
use super::tree::{ComposeResult, Tree, shown_path};
use super::values::is_set;

pub struct ProjectModel<'a> {
    pub name: String,
    pub model: &'a Tree,
    pub options: &'a ComposeOptions,
    pub active: Vec<&'a (String, Tree)>,
    pub inactive: Vec<&'a (String, Tree)>,
    /// Of all services.
    pub bind_sources: BTreeSet<PathBuf>,
}

impl<'a> ProjectModel<'a> {
    pub fn new(model: &'a Tree, options: &'a ComposeOptions, findings: &mut ComposeFindings) -> ComposeResult<Self> {
        let written = model.scalar_at("name").unwrap_or_default();
        let name = fit(dashed(written));
        if name.is_empty() {
            return model.refuse("the project's name has no letter or digit; set `name`, or pass --project-name");
        } else if !is_project_name(written) {
            findings.note(model, format!("the project {written} is called {name} in the cluster"));
        }
        findings.without_effect(model, "version", "it is obsolete");
        let services = model.fields_at("services");
        let mut selected: Vec<&str> = options.profiles.iter().map(String::as_str).collect();
        if let Some(list) = model.file.variables.get("COMPOSE_PROFILES").filter(|_| selected.is_empty()) {
            selected.extend(list.split_terminator(',').map(str::trim));
        }
        let known: BTreeSet<&str> = services.iter().flat_map(|(_, service)| profiles(service)).chain(["*"]).collect();
        for profile in selected.iter().filter(|profile| !known.contains(*profile)) {
            findings.note(model, format!("no service has the profile {profile}"));
        }
        let (active, inactive): (Vec<_>, Vec<_>) = services.iter().partition(|(_, service)| {
            let own = profiles(service);
            own.is_empty() || selected.iter().any(|profile| *profile == "*" || own.contains(profile))
        });
        for (_, service) in &inactive {
            findings.note(service, format!("is left out; select it with --profile {}", profiles(service).join(" or ")));
        }
        if active.is_empty() {
            return model
                .refuse("the project has no service to run; add one to `services`, or select one with --profile");
        }
        let bind_sources = services.iter().flat_map(|(_, service)| bind_sources(service)).collect();
        Ok(Self { name, model, options, active, inactive, bind_sources })
    }

    /// Keeps underscores, so that the controller does not let `my_app` take over the apps of `my-app`.
    pub fn stored_name(&self) -> &str {
        self.model.scalar_at("name").filter(|written| is_project_name(written)).unwrap_or(&self.name)
    }

    pub fn services(&self) -> impl Iterator<Item = &'a Tree> + use<'a> {
        self.model.fields_at("services").iter().map(|(_, service)| service)
    }

    pub fn is_active(&self, service: &str) -> bool {
        self.active.iter().any(|(name, _)| name == service)
    }

    pub fn find(&self, section: &str, name: &str) -> Option<&'a Tree> {
        self.model.get(section)?.field(name)
    }

    /// Returns the top-level declaration to which `reference` refers.
    pub fn declared(&self, section: &str, name: &str, reference: &Tree) -> ComposeResult<&'a Tree> {
        self.find(section, name).ok_or_else(|| match self.model.get(section) {
            Some(all) => reference.unknown(section.trim_end_matches('s'), name, &all.names()),
            None => reference.problem(format!("\"{name}\" is not declared; add it to `{section}` at the top level")),
        })
    }

    /// Two projects can arrive at the same name. The controller refuses the second, because an app stores its project.
    pub fn app_name(&self, service: &str) -> String {
        fit(format!("{}-{}", self.name, dashed(service)))
    }

    /// Volumes and secrets store no project, so their names must show where it ends: `a-b-c` belongs to `a-b`, `a--b-c` to `a`.
    pub fn scoped_name(&self, name: &str) -> String {
        let name = dashed(name);
        fit(format!("{}{}{name}", self.name, if name.contains('-') { "--" } else { "-" }))
    }

    /// Returns the name of a declared volume or secret in the cluster.
    pub fn object_name(&self, key: &str, declaration: &Tree) -> ComposeResult<String> {
        let own = declaration.get("name").or(declaration.get("external.name")).map(Tree::text).transpose()?;
        // `docker compose config` writes the default name out. Its output must lead to the same data.
        let default = format!("{}_{key}", self.model.scalar_at("name").unwrap_or_default());
        Ok(match own.or(is_external(declaration)?.then_some(key)).filter(|name| *name != default) {
            Some(name) => name.to_lowercase().replace(['_', '.'], "-"),
            None => self.scoped_name(key),
        })
    }

    pub fn shown(&self, path: &Path) -> String {
        shown_path(path, &self.options.working_folder)
    }
}

pub fn is_external(declaration: &Tree) -> ComposeResult<bool> {
    Ok(declaration.has("external.name") || is_set(declaration, "external")?)
}

fn profiles(service: &Tree) -> Vec<&str> {
    service.items_at("profiles").iter().filter_map(Tree::scalar).collect()
}

/// Keeps letters and digits, with one dash for anything between them.
fn dashed(name: &str) -> String {
    let words: Vec<&str> = name.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    words.join("-").to_lowercase()
}

/// Replaces the end of a long ASCII name by a hash.
fn fit(name: String) -> String {
    const DIGITS: usize = 10;
    if name.len() <= MAX_NAME_BYTES {
        return name;
    }
    let hash = format!("{:x}", Sha256::digest(&name));
    format!("{}{}", &name[..MAX_NAME_BYTES - DIGITS], &hash[..DIGITS])
}
