//! Checks the project's rules that clippy (`clippy.toml`) and cargo-deny (`.cargo/deny.toml`) cannot check.
//!
//! Each rule is a function from source code to a list of violations, with tests of its own: `dependencies` (between crates), `imports`
//! (between modules), `purity` (of pure crates), `sizes` (of files), `type_names` (no duplicates), `unrun_tests` (none passes or
//! vanishes without running), `workspace` (lints and top-level entries). `exceptions` lists the violations that still exist.

mod dependencies;
mod exceptions;
mod imports;
mod purity;
mod sizes;
mod source;
mod type_names;
mod unrun_tests;
mod workspace;

use std::path::{Path, PathBuf};

use cargo_metadata::{Metadata, MetadataCommand, Package};

use crate::imports::ModuleGraph;
use crate::source::Source;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().expect("the workspace contains this crate")
}

fn metadata() -> Metadata {
    let manifest = root().join("Cargo.toml");
    MetadataCommand::new().manifest_path(manifest).no_deps().exec().expect("cargo metadata reads the workspace")
}

/// The production code of one crate.
struct ParsedCrate<'a> {
    package: &'a Package,
    /// Its folder `src`.
    folder: PathBuf,
    files: Vec<Source>,
}

impl<'a> ParsedCrate<'a> {
    fn new(package: &'a Package) -> Self {
        let folder = package.manifest_path.as_std_path().with_file_name("src");
        Self { package, files: source::files(&folder), folder }
    }

    fn name(&self) -> &str {
        self.package.name.as_str()
    }

    fn named_files(&self) -> impl Iterator<Item = (String, &Source)> {
        let root = root();
        self.files.iter().map(move |file| (file.name(&root), file))
    }

    fn module_graph(&self) -> ModuleGraph {
        ModuleGraph::new(self.name(), &self.folder, &self.files)
    }
}

/// Fails with one line for each violation.
fn check(rule: &str, violations: &[String]) {
    assert!(violations.is_empty(), "{}", describe(rule, violations));
}

fn describe(rule: &str, violations: &[String]) -> String {
    format!("{rule}:\n  {}", violations.join("\n  "))
}

#[test]
fn pure_crates_have_only_pure_dependencies() {
    let packages = metadata().packages;
    let pure = packages.iter().filter(|package| dependencies::PURE.contains(&package.name.as_str()));
    let impure: Vec<_> = pure.flat_map(dependencies::impure).collect();
    check("dependencies of pure crates (the allowed ones are in dependencies.rs)", &impure);
}

#[test]
fn cargo_deny_knows_every_crate() {
    let bans = std::fs::read_to_string(root().join(".cargo/deny.toml")).expect("it is in the repository");
    let packages = metadata().packages.into_iter();
    let libraries = packages.filter(|package| package.targets.iter().any(|it| it.is_lib() || it.is_proc_macro()));
    let names = libraries.map(|package| package.name.to_string());
    let restricted = names.filter(|name| !dependencies::EVERYWHERE.contains(&name.as_str()));
    let missing: Vec<_> = restricted.filter(|name| !bans.contains(&format!("crate = \"{name}\""))).collect();
    check("crates that are missing in the bans of .cargo/deny.toml", &missing);
}

#[test]
fn the_clippy_settings_of_a_crate_repeat_those_of_the_workspace() {
    let shared = std::fs::read_to_string(root().join("clippy.toml")).expect("it is in the repository");
    let mut missing = Vec::new();
    for package in metadata().packages {
        let path = package.manifest_path.with_file_name("clippy.toml");
        if path.exists() || dependencies::PURE.contains(&package.name.as_str()) {
            let own = std::fs::read_to_string(&path).unwrap_or_default();
            let lines = shared.lines().filter(|line| !line.starts_with('#') && !own.contains(line));
            missing.extend(lines.map(|line| format!("{path} lacks {line}")));
        }
    }
    check("settings of clippy", &missing);
}

#[test]
fn the_top_folders_form_a_stack() {
    let Metadata { packages, workspace_root, .. } = metadata();
    let upward: Vec<_> = packages.iter().flat_map(|package| dependencies::upward(package, &workspace_root)).collect();
    check("dependencies on a higher top folder (the order is in dependencies.rs)", &upward);
}

/// One test applies all these rules, because parsing takes most of the time and threads cannot share a syntax tree.
#[test]
fn the_production_code_follows_the_rules() {
    let metadata = metadata();
    let crates: Vec<_> = metadata.packages.iter().map(ParsedCrate::new).collect();
    let graphs: Vec<_> = crates.iter().map(ParsedCrate::module_graph).collect();
    let pure = crates.iter().filter(|one| dependencies::PURE.contains(&one.name()));
    let rules = [
        ("pure crates: no asynchronous code, floats or `std::os`", in_each_file(pure, purity::violations)),
        ("sizes: split long files", in_each_file(crates.iter(), sizes::violations)),
        ("circular imports between folders", graphs.iter().flat_map(ModuleGraph::circles).collect()),
        ("imports from a lower layer to a higher one", graphs.iter().flat_map(ModuleGraph::layer_violations).collect()),
        ("public types with the same name: rename one", duplicate_type_names(&crates)),
    ];
    let broken = rules.iter().filter(|(_, violations)| !violations.is_empty());
    let report: Vec<_> = broken.map(|(rule, violations)| describe(rule, violations)).collect();
    assert!(report.is_empty(), "{}", report.join("\n"));
}

fn in_each_file<'a>(
    crates: impl Iterator<Item = &'a ParsedCrate<'a>>,
    rule: fn(&str, &Source) -> Vec<String>,
) -> Vec<String> {
    let files: Vec<_> = crates.flat_map(ParsedCrate::named_files).collect();
    assert!(!files.is_empty(), "the rule applies to no file");
    files.iter().flat_map(|(name, file)| rule(name, file)).collect()
}

fn duplicate_type_names(crates: &[ParsedCrate<'_>]) -> Vec<String> {
    let files: Vec<_> = crates.iter().flat_map(ParsedCrate::named_files).collect();
    let mut duplicates = type_names::duplicates(&files);
    duplicates.retain(|name, _| !exceptions::PAIRS.contains(&name.as_str()));
    duplicates.iter().map(|(name, files)| format!("{name}: {files:?}")).collect()
}

#[test]
fn no_test_passes_or_vanishes_without_running() {
    let mut violations = Vec::new();
    for package in &metadata().packages {
        for target in package.targets.iter().filter(|target| target.test) {
            let main = Source::read(target.src_path.as_std_path());
            let own_harness = unrun_tests::uses_testkit(&main);
            // Any other root file shares its folder with other targets.
            let has_folder = matches!(target.src_path.file_name(), Some("main.rs" | "lib.rs"));
            let folder = target.src_path.parent().expect("a file is in a folder").as_std_path();
            let files = if has_folder { source::all_files(folder) } else { vec![main] };
            let of_file = |file: &Source| unrun_tests::violations(&file.name(&root()), file, own_harness);
            violations.extend(files.iter().flat_map(of_file));
        }
    }
    check("tests that do not run: see runtime/testkit", &violations);
}

#[test]
fn every_crate_has_the_workspace_lints() {
    let read = |package: &Package| std::fs::read_to_string(&package.manifest_path).expect("cargo has just read it");
    let manifests: Vec<_> = metadata().packages.iter().map(|p| (p.name.to_string(), read(p))).collect();
    check("lints: add `[lints] workspace = true`", &workspace::lint_violations(&manifests));
}

#[test]
fn the_top_level_folder_has_only_known_entries() {
    let entries = std::fs::read_dir(root()).expect("the workspace is a folder");
    let names = entries.map(|entry| entry.expect("a readable entry").file_name().to_string_lossy().into_owned());
    check("top-level entries", &workspace::entry_violations(&names.collect::<Vec<_>>()));
}
