//! Checks the source code of the whole workspace against the project's rules.
//!
//! Each rule is a function from source code to a list of violations, with tests of its own: `dependencies` (between crates), `imports`
//! (between modules), `printing` (only with control characters escaped), `purity` (no clocks, randomness or I/O in pure crates), `sizes` (of functions and files), `type_names` (no
//! duplicates), `unrun_tests` (none passes or vanishes without running), `workspace` (lints and top-level entries). `exceptions` lists the violations that still exist.

mod dependencies;
mod exceptions;
mod imports;
mod printing;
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

fn folder(package: &Package) -> &Path {
    package.manifest_path.parent().expect("a manifest is in a folder").as_std_path()
}

fn sources(package: &Package) -> Vec<Source> {
    source::files(&folder(package).join("src"))
}

/// Fails with one line for each violation.
fn check(rule: &str, violations: &[String]) {
    assert!(violations.is_empty(), "{rule}:\n  {}", violations.join("\n  "));
}

#[test]
fn crates_have_only_allowed_dependencies() {
    let packages: Vec<_> = metadata().packages.iter().map(dependencies::Crate::new).collect();
    check(
        "dependencies between crates (the allowed ones are in dependencies.rs)",
        &dependencies::violations(&packages),
    );
}

#[test]
fn the_top_folders_form_a_stack() {
    let Metadata { packages, workspace_root, .. } = metadata();
    let upward: Vec<_> = packages.iter().flat_map(|package| dependencies::upward(package, &workspace_root)).collect();
    check("dependencies on a higher top folder (the order is in dependencies.rs)", &upward);
}

#[test]
fn pure_crates_use_no_clocks_randomness_or_io() {
    let metadata = metadata();
    let pure = metadata.packages.iter().filter(|package| dependencies::PURE.contains(&package.name.as_str()));
    let files: Vec<_> = pure.flat_map(sources).collect();
    assert!(!files.is_empty(), "the pure crates have source files");
    let violations: Vec<_> = files.iter().flat_map(|file| purity::violations(&file.name(&root()), file)).collect();
    check("pure crates: pass times, random values and data as arguments", &violations);
}

#[test]
fn commands_print_only_escaped_text() {
    let files: Vec<_> =
        ["deploy/bellows/src", "deploy/cli/src"].iter().flat_map(|src| source::files(&root().join(src))).collect();
    let violations: Vec<_> = files.iter().flat_map(|file| printing::violations(&file.name(&root()), file)).collect();
    check("printing: use `output::line`, `output::text`, `output::message!` or `output::set_bar_message`", &violations);
}

#[test]
fn functions_and_files_are_small() {
    let files: Vec<_> = metadata().packages.iter().flat_map(sources).collect();
    let violations: Vec<_> = files.iter().flat_map(|file| sizes::violations(&file.name(&root()), file)).collect();
    check("sizes: split long functions and files", &violations);
}

#[test]
fn imports_follow_the_layers() {
    let graph =
        |package: &Package| ModuleGraph::new(package.name.as_str(), &folder(package).join("src"), &sources(package));
    let graphs: Vec<_> = metadata().packages.iter().map(graph).collect();
    let circles: Vec<_> = graphs.iter().flat_map(ModuleGraph::circles).collect();
    check("circular imports between folders", &circles);
    let upward: Vec<_> = graphs.iter().flat_map(ModuleGraph::layer_violations).collect();
    check("imports from a lower layer to a higher one", &upward);
}

#[test]
fn public_types_have_unique_names() {
    let files: Vec<_> = metadata().packages.iter().flat_map(sources).collect();
    let named: Vec<_> = files.iter().map(|file| (file.name(&root()), file)).collect();
    let mut duplicates = type_names::duplicates(&named);
    duplicates.retain(|name, _| !exceptions::PAIRS.contains(&name.as_str()));
    let violations: Vec<_> = duplicates.iter().map(|(name, files)| format!("{name}: {files:?}")).collect();
    check("public types with the same name: rename one", &violations);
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
