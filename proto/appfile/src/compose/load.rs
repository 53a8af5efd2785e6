//! Makes one model from a project's files, as `docker compose config` does.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::findings::ComposeFindings;
use super::merge::{expand_short_forms, merge, merge_file, remove_resets, wrap};
use super::tree::{ComposeResult, FileScope, Tree, Variables, resolve, shown_path};
use super::variables::Interpolation;
use crate::{ImageBuild, saved_text, syntax_hints, yaml};

pub const SECTIONS: [&str; 5] = ["services", "volumes", "secrets", "configs", "networks"];
const PROJECT_VARIABLE: &str = "COMPOSE_PROJECT_NAME";
const MAX_FILE_BYTES: usize = 4 << 20;
/// These limits end cycles of `include` and `extends`, and files that multiply each other.
const MAX_DEPTH: usize = 16;
const MAX_INCLUDES: usize = 2_048;
const MAX_EXPANDED_BYTES: usize = 64 << 20;
/// Merging compares each item of a list or mapping with each other.
const MAX_ITEMS: usize = 4_096;

pub struct ComposeFile {
    pub path: PathBuf,
    pub text: String,
}

/// What `docker compose` takes from its flags and its process.
#[derive(Default)]
pub struct ComposeOptions {
    pub project_name: Option<String>,
    pub profiles: Vec<String>,
    /// They replace the project's `.env`.
    pub env_files: Vec<PathBuf>,
    pub environment: Variables,
    /// Absolute. The paths of the options and of the printed app file are relative to it.
    pub working_folder: PathBuf,
    pub tenant: String,
}

struct ModelLoader<'a> {
    working_folder: &'a Path,
    findings: &'a mut ComposeFindings,
    expanded_bytes: usize,
    includes: usize,
    /// The files that `extends` has named, each with the variables that it was read with.
    extended_files: BTreeMap<(PathBuf, *const Variables), Rc<Tree>>,
}

/// Returns the merged files. `name` is always set.
pub fn load(files: &[ComposeFile], options: &ComposeOptions, findings: &mut ComposeFindings) -> ComposeResult<Tree> {
    let mut loader = ModelLoader::new(options, findings);
    let start = loader.start(files, options)?;
    let name = start.holding(&*start.file.variables[PROJECT_VARIABLE]);
    let mut model = loader.merged(files, start, 0)?;
    model.insert("name", name);
    Ok(model)
}

pub fn project_name(files: &[ComposeFile], options: &ComposeOptions) -> ComposeResult<String> {
    let start = ModelLoader::new(options, &mut ComposeFindings::default()).start(files, options)?;
    Ok(start.file.variables[PROJECT_VARIABLE].clone())
}

/// Returns the paths in `COMPOSE_FILE`. A `.env` that cannot be read is reported when the project is loaded.
pub fn files_of_variable(folder: &Path, options: &ComposeOptions) -> Option<Vec<PathBuf>> {
    let first = resolve(&options.working_folder, folder).join("compose.yaml");
    let variables =
        ModelLoader::new(options, &mut ComposeFindings::default()).project_variables(&first, options).ok()?;
    let value = |name| variables.get(name).map(String::as_str).filter(|value| !value.is_empty());
    Some(value("COMPOSE_FILE")?.split(value("COMPOSE_PATH_SEPARATOR").unwrap_or(":")).map(PathBuf::from).collect())
}

impl<'a> ModelLoader<'a> {
    fn new(options: &'a ComposeOptions, findings: &'a mut ComposeFindings) -> Self {
        let working_folder = &options.working_folder;
        Self { working_folder, findings, expanded_bytes: 0, includes: 0, extended_files: BTreeMap::new() }
    }

    /// Returns an empty model with the project's variables. The name is one of them, because the files can use it.
    fn start(&mut self, files: &[ComposeFile], options: &ComposeOptions) -> ComposeResult<Tree> {
        let first = resolve(self.working_folder, files.first().map_or(Path::new("compose.yaml"), |file| &file.path));
        let mut variables = self.project_variables(&first, options)?;
        let given = options.project_name.as_ref().or(variables.get(PROJECT_VARIABLE)).filter(|name| !name.is_empty());
        let name = match given {
            Some(name) => name.clone(),
            None => self.default_name(files, parent(&first), &variables)?,
        };
        variables.insert(PROJECT_VARIABLE.to_owned(), name);
        Ok(self.root(&first, parent(&first), Rc::new(variables)))
    }

    fn project_variables(&mut self, first: &Path, options: &ComposeOptions) -> ComposeResult<Variables> {
        let value = |name| options.environment.get(name).map_or("", String::as_str);
        let mut named: Vec<&Path> = options.env_files.iter().map(PathBuf::as_path).collect();
        if named.is_empty() {
            named.extend(value("COMPOSE_ENV_FILES").split_terminator(',').map(Path::new));
        }
        if named.is_empty() && matches!(&*value("COMPOSE_DISABLE_ENV_FILE").to_lowercase(), "1" | "t" | "true") {
            return Ok(options.environment.clone());
        }
        let place = self.root(first, parent(first), Rc::new(options.environment.clone()));
        self.variables(&place, parent(first), named.iter().map(|path| resolve(self.working_folder, path)).collect())
    }

    fn root(&self, path: &Path, folder: &Path, variables: Rc<Variables>) -> Tree {
        Tree::root(FileScope { name: shown_path(path, self.working_folder), folder: folder.to_owned(), variables })
    }

    /// Returns the variables of `place`, and those that only the files have.
    fn variables(&mut self, place: &Tree, folder: &Path, mut files: Vec<PathBuf>) -> ComposeResult<Variables> {
        if files.is_empty() {
            files.extend(Some(folder.join(".env")).filter(|path| path.is_file()));
        }
        let mut reader = Interpolation::new(&place.file.variables, self.findings);
        for path in files {
            let text = read_text(&path, place)?;
            self.expanded_bytes += text.len();
            reader.read_env_file(&text, start_of(&path, self.working_folder), false)?;
        }
        Ok(reader.into_defined().into_iter().chain(Variables::clone(&place.file.variables)).collect())
    }

    fn default_name(&mut self, files: &[ComposeFile], folder: &Path, variables: &Variables) -> ComposeResult<String> {
        let mut name = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
        for file in files {
            let documents = parse(&file.text, &start_of(&file.path, self.working_folder))?;
            for mut declared in documents.into_iter().filter_map(|document| document.get("name").cloned()) {
                Interpolation::new(variables, self.findings).apply(&mut declared);
                if !declared.text()?.is_empty() {
                    declared.text()?.clone_into(&mut name);
                }
            }
        }
        let name = name.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c), "");
        Ok(name.trim_start_matches(['-', '_']).to_owned())
    }

    /// Paths in all `files` are relative to the folder of `model`.
    fn merged(&mut self, files: &[ComposeFile], mut model: Tree, depth: usize) -> ComposeResult<Tree> {
        for file in files {
            let root = self.root(&file.path, &model.file.folder, model.file.variables.clone());
            for mut document in self.documents(&file.text, &root)? {
                self.findings.record(document.check_keys(&format!("name version include {}", SECTIONS.join(" "))));
                let mut included = document.empty_map();
                for item in document.remove("include").iter().flat_map(Tree::items) {
                    add_included(&mut included, &self.include(item.clone(), depth + 1)?)?;
                }
                let written = document.clone();
                for service in document.children_at("services") {
                    *service = self.extended(service, &written, 0)?;
                }
                merge_file(&mut model, &included);
                merge_file(&mut model, &document);
            }
        }
        remove_resets(&mut model);
        Ok(model)
    }

    fn documents(&mut self, text: &str, root: &Tree) -> ComposeResult<Vec<Tree>> {
        self.expanded_bytes += text.len();
        let mut documents = parse(text, root)?;
        for document in &mut documents {
            document.map()?;
            Interpolation::new(&root.file.variables, self.findings).apply(document);
            self.count(document)?;
            for section in SECTIONS {
                document.read(section, Tree::map)?;
            }
            // A value whose variable was refused would be reported again here.
            if self.findings.problems.is_empty() {
                for service in document.children_at("services") {
                    self.findings.record(expand_short_forms(service));
                }
            }
        }
        Ok(documents)
    }

    fn count(&mut self, tree: &Tree) -> ComposeResult {
        for value in tree.descendants() {
            self.expanded_bytes += size_of::<Tree>() + value.key.len() + value.scalar().map_or(0, str::len);
            if value.items().len().max(value.fields().len()) > MAX_ITEMS {
                return value.refuse(format!("has more than {MAX_ITEMS} elements; split the project"));
            }
        }
        match self.expanded_bytes > MAX_EXPANDED_BYTES {
            true => tree.refuse("aliases, `include` and `extends` expand to more than 64 MiB; split the project"),
            false => Ok(()),
        }
    }

    fn include(&mut self, mut item: Tree, depth: usize) -> ComposeResult<Tree> {
        check_depth(&item, depth)?;
        self.includes += 1;
        if self.includes > MAX_INCLUDES {
            return item.refuse(format!("files are included more than {MAX_INCLUDES} times; include each file once"));
        }
        wrap(&mut item, "path");
        item.check_keys("path project_directory env_file")?;
        let files = item.items_at("path").iter().map(referenced_file).collect::<ComposeResult<Vec<_>>>()?;
        let first = &files.first().ok_or_else(|| item.problem("needs `path`"))?.path;
        let folder = item.read("project_directory", Tree::path)?.unwrap_or_else(|| parent(first).to_owned());
        let env_files = item.items_at("env_file").iter().map(Tree::path).collect::<ComposeResult<_>>()?;
        let variables = self.variables(&item, &folder, env_files)?;
        let included = self.merged(&files, self.root(first, &folder, Rc::new(variables)), depth)?;
        // It is copied into each file that includes it.
        self.count(&included).map(|()| included)
    }

    fn extended(&mut self, service: &Tree, document: &Tree, depth: usize) -> ComposeResult<Tree> {
        self.count(service)?;
        let Some(mut extends) = service.get("extends").cloned() else { return Ok(service.clone()) };
        check_depth(&extends, depth)?;
        wrap(&mut extends, "service");
        extends.check_keys("service file")?;
        let other = extends.read("file", |path| self.extended_file(path))?;
        let document = other.as_deref().unwrap_or(document);
        let services = document.require("services")?;
        let name = extends.require("service")?.text()?;
        let base = services.field(name).ok_or_else(|| extends.unknown("service", name, &services.names()))?;
        let mut merged = self.extended(base, document, depth + 1)?;
        merge(&mut merged, service);
        merged.remove("extends");
        Ok(Tree { tag: service.tag, ..service.with(merged.value) })
    }

    fn extended_file(&mut self, reference: &Tree) -> ComposeResult<Rc<Tree>> {
        // The stored tree keeps the variables alive, so no others get their address.
        let key = (reference.path()?, Rc::as_ptr(&reference.file.variables));
        if let Some(known) = self.extended_files.get(&key) {
            return Ok(known.clone());
        }
        let file = referenced_file(reference)?;
        let mut root = self.root(&file.path, parent(&file.path), reference.file.variables.clone());
        self.documents(&file.text, &root)?.iter().for_each(|document| merge_file(&mut root, document));
        Ok(self.extended_files.entry(key).or_insert(Rc::new(root)).clone())
    }
}

fn check_depth(place: &Tree, depth: usize) -> ComposeResult {
    match depth > MAX_DEPTH {
        true => place.refuse(format!("refers to itself, or is nested more than {MAX_DEPTH} times; remove it")),
        false => Ok(()),
    }
}

fn add_included(all: &mut Tree, included: &Tree) -> ComposeResult {
    for (name, service) in included.fields_at("services") {
        if let Some(first) = all.get("services").and_then(|all| all.field(name)).filter(|first| *first != service) {
            return service.refuse(format!("is also declared in {}; rename one of them", first.file.name));
        }
    }
    merge_file(all, included);
    Ok(())
}

fn parse(text: &str, root: &Tree) -> ComposeResult<Vec<Tree>> {
    let documents = yaml::documents(text).map_err(|error| {
        let (position, message) = syntax_hints::unusual_space(text).unwrap_or((error.position, error.message));
        Tree { position, ..root.clone() }.problem(message)
    })?;
    documents.into_iter().map(|document| root.with_yaml(document)).collect()
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

/// Returns the place for problems of a file that has no variables of its own.
pub fn start_of(path: &Path, working_folder: &Path) -> Tree {
    Tree::root(FileScope {
        name: shown_path(path, working_folder),
        folder: parent(path).to_owned(),
        variables: Rc::default(),
    })
}

fn referenced_file(reference: &Tree) -> ComposeResult<ComposeFile> {
    if ImageBuild::is_remote(reference.text()?) {
        return reference.refuse("remote files are not supported; download it, and name its path");
    }
    let path = reference.path()?;
    Ok(ComposeFile { text: read_text(&path, reference)?, path })
}

/// Reports a failure at `place`, which names the file.
pub fn read_bytes(path: &Path, place: &Tree) -> ComposeResult<Vec<u8>> {
    let mut bytes = Vec::new();
    match std::fs::File::open(path).and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)) {
        Ok(..=MAX_FILE_BYTES) => Ok(bytes),
        Ok(_) => place.refuse(format!("{} is larger than 4 MiB; check the path", path.display())),
        Err(error) => place.refuse(format!("cannot read {}: {error}; create it, or correct the path", path.display())),
    }
}

pub fn read_text(path: &Path, place: &Tree) -> ComposeResult<String> {
    match saved_text::decode(&read_bytes(path, place)?) {
        Some(text) => Ok(text.replace("\r\n", "\n").replace('\r', "\n")),
        None => place.refuse(format!("{} is not text in UTF-8; save it as UTF-8", path.display())),
    }
}
