//! Reads what a command line names: app files, Compose files and folders.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bellows_appfile::compose::{self, ComposeFile, ComposeOptions, ComposeProject, ProjectSecret};
use bellows_appfile::{DeclaredApp, parse_declared};
use clap::Args;

use super::{display_name, expand_folders, invalid_file, text};
use crate::failure::{Failure, Problem};
use crate::globals::Globals;
use crate::output;

#[derive(Args, Debug, Default, PartialEq)]
pub struct ComposeFlags {
    /// Name of the Compose project [default: COMPOSE_PROJECT_NAME, the file's `name`, or that of its folder]
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
    /// Also use the Compose services of this profile [default: COMPOSE_PROFILES]
    #[arg(long = "profile", value_name = "NAME")]
    profiles: Vec<String>,
    /// File with variables for the Compose files [default: .env beside the first]
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
}

impl ComposeFlags {
    fn options(&self, globals: &Globals) -> Result<ComposeOptions, Failure> {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.to_str()?.to_owned(), value.to_str()?.to_owned())));
        Ok(ComposeOptions {
            project_name: self.project_name.clone(),
            profiles: self.profiles.clone(),
            env_files: self.env_files.clone(),
            environment: variables.collect(),
            working_folder: std::env::current_dir()?,
            tenant: globals.tenant.clone(),
        })
    }
}

/// What Compose projects have besides their apps.
#[derive(Default)]
pub struct ProjectExtras {
    pub secrets: Vec<ProjectSecret>,
    /// Services of other profiles, which `--prune` keeps.
    pub inactive_apps: Vec<String>,
    /// They must exist already.
    pub external_volumes: Vec<String>,
    pub notes: Vec<Problem>,
}

#[derive(Default)]
struct InputFiles {
    /// Names and texts.
    app_files: Vec<(String, String)>,
    projects: Vec<Vec<ComposeFile>>,
}

impl InputFiles {
    /// Each folder with a Compose file begins a project. A single Compose file is merged into the project before it.
    fn read(paths: &[PathBuf], options: &ComposeOptions) -> Result<Self, Failure> {
        let mut inputs = Self::default();
        for path in paths {
            let of_project = if path.is_dir() { compose::files_in(path, options) } else { Vec::new() };
            if !of_project.is_empty() {
                inputs.projects.push(of_project.iter().map(|path| read_file(path)).collect::<Result<_, _>>()?);
                continue;
            }
            for file in expand_folders(std::slice::from_ref(path))? {
                let file = read_file(&file)?;
                // Files such as compose.dev.yaml and compose.prod.yaml are alternatives, so they merge only when they are named.
                if path.is_dir() || !compose::is_compose(&file) {
                    inputs.app_files.push((display_name(&file.path), file.text));
                } else if let Some(project) = inputs.projects.last_mut() {
                    project.push(file);
                } else {
                    inputs.projects.push(vec![file]);
                }
            }
        }
        Ok(inputs)
    }
}

fn read_file(path: &Path) -> Result<ComposeFile, Failure> {
    let name = display_name(path);
    Ok(ComposeFile { text: text::read(path, &name)?, path: name.into() })
}

pub fn load_all(
    paths: &[PathBuf],
    flags: &ComposeFlags,
    globals: &Globals,
) -> Result<(Vec<DeclaredApp>, ProjectExtras), Failure> {
    let options = flags.options(globals)?;
    let InputFiles { app_files, projects } = InputFiles::read(paths, &options)?;
    if projects.is_empty() && *flags != ComposeFlags::default() {
        return Err(Failure::usage(
            "--project-name, --profile and --env-file are only for Compose files; nothing was sent",
        )
        .hint("an app file names its project with `project`"));
    }
    let mut by_file = Vec::new();
    let mut extras = ProjectExtras::default();
    for (name, text) in app_files {
        let apps = parse_declared(&name, &text, &globals.tenant).map_err(|problems| invalid_file(&name, problems))?;
        by_file.push((name, apps));
    }
    for files in projects {
        let project = translate(&files, &options, globals)?;
        by_file.push((names(&files), project.apps));
        extras.secrets.extend(project.secrets);
        extras.inactive_apps.extend(project.inactive_apps);
        extras.external_volumes.extend(project.external_volumes);
        extras.notes.extend(project.notes);
    }
    check_duplicates(&by_file)?;
    Ok((by_file.into_iter().flat_map(|(_, apps)| apps).collect(), extras))
}

fn check_duplicates(by_file: &[(String, Vec<DeclaredApp>)]) -> Result<(), Failure> {
    let mut files = BTreeMap::new();
    for (file, apps) in by_file {
        for DeclaredApp { spec, .. } in apps {
            if let Some(first) = files.insert((&spec.tenant, &spec.name), file) {
                let message =
                    format!("app \"{}\" is declared in {first} and again in {file}; nothing was sent", spec.name);
                return Err(Failure::usage(message).hint("remove one of the declarations"));
            }
        }
    }
    Ok(())
}

/// Reads exactly one Compose project.
pub fn load_project(paths: &[PathBuf], flags: &ComposeFlags, globals: &Globals) -> Result<ComposeProject, Failure> {
    let options = flags.options(globals)?;
    translate(&files_of_project(paths, &options)?, &options, globals)
}

/// Returns the name of the Compose project in the current folder.
pub fn current_project(globals: &Globals) -> Result<String, Failure> {
    let options = ComposeFlags::default().options(globals)?;
    if let Some(name) = options.environment.get("COMPOSE_PROJECT_NAME").filter(|name| !name.is_empty()) {
        return Ok(compose::stored_project_name(name));
    }
    if compose::files_in(Path::new("."), &options).is_empty() {
        return Err(Failure::usage("the current folder has no Compose file").hint("name the project"));
    }
    let files = files_of_project(&[".".into()], &options)?;
    compose::project_name(&files, &options).map_err(|problem| {
        Failure::usage("cannot read the project's name").problems(vec![problem]).hint("name the project")
    })
}

/// Translates the Compose file of the current folder, if there is one, under this name.
pub fn project_in_folder(project: &str, globals: &Globals) -> Result<Option<ComposeProject>, Failure> {
    let flags = ComposeFlags { project_name: Some(project.to_owned()), ..ComposeFlags::default() };
    let options = flags.options(globals)?;
    if compose::files_in(Path::new("."), &options).is_empty() {
        return Ok(None);
    }
    let translated = compose::translate(&files_of_project(&[".".into()], &options)?, &options).map_err(|problems| {
        Failure::usage("cannot tell from this folder's Compose file which volumes are external; nothing was changed")
            .problems(problems)
            .hint("leave out --volumes, and use `bellows volume rm`")
    })?;
    Ok(Some(translated))
}

fn files_of_project(paths: &[PathBuf], options: &ComposeOptions) -> Result<Vec<ComposeFile>, Failure> {
    if let Some(folder) = paths.iter().find(|path| path.is_dir() && compose::files_in(path, options).is_empty()) {
        return Err(Failure::not_found(format!(
            "the folder {} has no compose.yaml or docker-compose.yml",
            folder.display()
        ))
        .hint("name the file"));
    }
    let InputFiles { app_files, mut projects } = InputFiles::read(paths, options)?;
    match (app_files.first(), projects.len()) {
        (None, 1) => Ok(projects.remove(0)),
        (None, _) => Err(Failure::usage("the paths name several projects").hint("import one at a time")),
        (Some((name, _)), _) => Err(Failure::usage(format!("{name} is not a Compose file: it has no `services`"))
            .hint("`bellows apply` takes an app file as it is")),
    }
}

fn names(files: &[ComposeFile]) -> String {
    files.iter().map(|file| display_name(&file.path)).collect::<Vec<_>>().join(" with ")
}

/// Prints the notes, unless the output is JSON.
fn translate(files: &[ComposeFile], options: &ComposeOptions, globals: &Globals) -> Result<ComposeProject, Failure> {
    let project = compose::translate(files, options).map_err(|problems| {
        Failure::usage(format!("{} cannot run as it is; nothing was sent", names(files)))
            .problems(problems)
            .hint("to keep the file as it is, name a second one with the changes; `KEY: !reset null` there removes a key or a service")
    })?;
    for note in project.notes.iter().filter(|_| !globals.json()) {
        output::message!("note: {}", note_text(note));
    }
    Ok(project)
}

pub fn note_text(Problem { file, line, message, .. }: &Problem) -> String {
    format!("{file}:{line}: {message}")
}
