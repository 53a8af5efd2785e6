//! The selected services of a project, and the names of its objects in the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bellows_types::app::names::{dashed, is_project_name, shortened};

use super::bind_mounts::{bind_sources, written_sources};
use super::build::image_name;
use super::findings::{ComposeFindings, Consequence};
use super::lifecycle::COMPLETED;
use super::load::{ComposeOptions, SECTIONS};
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
    /// Those of them to which a service that follows Docker can write.
    pub written_sources: BTreeSet<PathBuf>,
    pub secret_files: BTreeSet<PathBuf>,
    pub uses: ServiceUses<'a>,
    /// The sizes in the top-level `volumes`, by the words of their keys.
    pub volume_sizes: BTreeMap<String, &'a Tree>,
    active_names: BTreeSet<&'a str>,
    /// By section and name.
    declarations: BTreeMap<(&'static str, &'a str), &'a Tree>,
}

/// What the services say about each other. Each would otherwise have to read all the others.
#[derive(Default)]
pub struct ServiceUses<'a> {
    /// The services for whose success another one waits.
    pub awaited: BTreeSet<&'a str>,
    /// The names that `links` give to each service.
    pub aliases: BTreeMap<&'a str, Vec<Tree>>,
    /// The first service that builds each image.
    pub builders: BTreeMap<&'a str, &'a Tree>,
}

impl<'a> ServiceUses<'a> {
    fn of(services: &'a [(String, Tree)]) -> Self {
        let mut uses = Self::default();
        for (_, service) in services {
            let awaited =
                service.fields_at("depends_on").iter().filter(|(_, one)| one.scalar_at("condition") == Some(COMPLETED));
            uses.awaited.extend(awaited.map(|(name, _)| name.as_str()));
            for link in service.items_at("links") {
                if let Some((name, alias)) = link.scalar().and_then(|link| link.split_once(':')) {
                    uses.aliases.entry(name).or_default().push(link.holding(alias));
                }
            }
            if let Some(image) = image_name(service).filter(|_| service.has("build")) {
                uses.builders.entry(image).or_insert(service);
            }
        }
        uses
    }
}

/// Keeps underscores, so that the controller does not let `my_app` take over the apps of `my-app`.
pub fn stored_project_name(written: &str) -> String {
    if is_project_name(written) { written.to_owned() } else { shortened(dashed(written)) }
}

impl<'a> ProjectModel<'a> {
    pub fn new(model: &'a Tree, options: &'a ComposeOptions, findings: &mut ComposeFindings) -> ComposeResult<Self> {
        let written = model.scalar_at("name").unwrap_or_default();
        let name = shortened(dashed(written));
        if name.is_empty() {
            return model.refuse("the project's name has no letter or digit; set `name`, or pass --project-name");
        } else if !is_project_name(written) {
            findings.note_with(
                Consequence::Information,
                model,
                "",
                &format!("the project {written} is called {name} in the cluster"),
            );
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
            let detail = format!("profile {}", profiles(service).join(" or "));
            findings.note_with(Consequence::Information, service, &detail, "is left out; select it with --profile");
        }
        if active.is_empty() {
            return model
                .refuse("the project has no service to run; add one to `services`, or select one with --profile");
        }
        let secret_files = model.fields_at("secrets").iter().filter_map(|(_, secret)| secret.get("file"));
        let size = |(key, volume): &'a (String, Tree)| Some((dashed(key), volume.get("x-bellows.size")?));
        let of_section =
            |section| model.fields_at(section).iter().map(move |(name, one)| ((section, name.as_str()), one));
        Ok(Self {
            bind_sources: services.iter().flat_map(|(_, service)| bind_sources(service)).collect(),
            written_sources: services.iter().flat_map(|(_, service)| written_sources(service)).collect(),
            secret_files: secret_files.flat_map(Tree::path).collect(),
            uses: ServiceUses::of(services),
            volume_sizes: model.fields_at("volumes").iter().filter_map(size).collect(),
            active_names: active.iter().map(|(name, _)| name.as_str()).collect(),
            declarations: SECTIONS.into_iter().flat_map(of_section).collect(),
            name,
            model,
            options,
            active,
            inactive,
        })
    }

    pub fn stored_name(&self) -> String {
        stored_project_name(self.model.scalar_at("name").unwrap_or_default())
    }

    pub fn is_active(&self, service: &str) -> bool {
        self.active_names.contains(service)
    }

    pub fn find(&self, section: &'static str, name: &str) -> Option<&'a Tree> {
        self.declarations.get(&(section, name)).copied()
    }

    /// Returns the top-level declaration to which `reference` refers.
    pub fn declared(&self, section: &'static str, name: &str, reference: &Tree) -> ComposeResult<&'a Tree> {
        self.find(section, name).ok_or_else(|| match self.model.get(section) {
            Some(all) => reference.unknown(section.trim_end_matches('s'), name, &all.names()),
            None => reference.problem(format!("\"{name}\" is not declared; add it to `{section}` at the top level")),
        })
    }

    /// Two projects can arrive at the same name. The controller refuses the second, because an app stores its project.
    pub fn app_name(&self, service: &str) -> String {
        shortened(format!("{}-{}", self.name, dashed(service)))
    }

    /// Volumes and secrets store no project, so their names must show where it ends: `a-b-c` belongs to `a-b`, `a--b-c` to `a`.
    pub fn scoped_name(&self, name: &str) -> String {
        let name = dashed(name);
        shortened(format!("{}{}{name}", self.name, if name.contains('-') { "--" } else { "-" }))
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

    /// Returns the start of the names of a service's volumes for the `VOLUME`s of its image.
    pub fn image_volume_prefix(&self, service: &str) -> String {
        format!("{}--{}", self.name, dashed(service))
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
