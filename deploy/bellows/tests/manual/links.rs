//! Links and file names in the manual lead somewhere, and every page is listed.

use std::path::PathBuf;

use crate::{read, root};

fn pages() -> Vec<PathBuf> {
    let folders = ["docs", "docs/reference", "docs/design"].into_iter();
    let entries = folders.flat_map(|folder| std::fs::read_dir(root().join(folder)).expect("the manual is there"));
    let mut pages: Vec<_> = entries.map(|entry| entry.expect("a readable entry").path()).collect();
    pages.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    pages.extend(["README.md", "CHANGELOG.md"].map(|name| root().join(name)));
    pages
}

/// Targets of `[text](target)`, without those on other sites.
fn targets(text: &str) -> Vec<&str> {
    let after = text.split("](").skip(1);
    after.filter_map(|rest| rest.split(')').next()).filter(|target| !target.contains("://")).collect()
}

#[test]
fn links_lead_to_files() {
    let mut missing = Vec::new();
    for page in pages() {
        let text = read(&page);
        let dir = page.parent().expect("a page is in a directory");
        for target in targets(&text) {
            let file = target.split('#').next().unwrap_or_default();
            if !file.is_empty() && !dir.join(file).exists() {
                missing.push(format!("{}: {target}", page.display()));
            }
        }
    }
    assert_eq!(missing, Vec::<String>::new());
}

/// Returns the anchors that GitHub gives the headings of a page.
fn anchors(text: &str) -> Vec<String> {
    let prose = text.split("```").step_by(2).flat_map(str::lines);
    let headings = prose.filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let is_dropped = |c: char| !c.is_alphanumeric() && !" -_".contains(c);
    headings.map(|heading| heading.to_lowercase().replace(is_dropped, "").replace(' ', "-")).collect()
}

#[test]
fn links_lead_to_headings() {
    let mut missing = Vec::new();
    for page in pages() {
        for (file, anchor) in targets(&read(&page)).into_iter().filter_map(|target| target.split_once('#')) {
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            if !anchors(&read(&target)).iter().any(|known| known == anchor) {
                missing.push(format!("{}: {file}#{anchor}", page.display()));
            }
        }
    }
    assert_eq!(missing, Vec::<String>::new());
}

#[test]
fn files_named_in_the_manual_exist() {
    const DIRECTORIES: [&str; 7] = ["agent/", "controller/", "deploy/", "proto/", "runtime/", "simulations/", ".ci/"];
    let mut missing = Vec::new();
    for page in pages() {
        for name in read(&page).split('`').skip(1).step_by(2) {
            let is_path = DIRECTORIES.iter().any(|dir| name.starts_with(dir)) && !name.contains(char::is_whitespace);
            if is_path && !root().join(name).exists() {
                missing.push(format!("{}: {name}", page.display()));
            }
        }
    }
    assert_eq!(missing, Vec::<String>::new());
}

#[test]
fn the_nearest_readme_lists_every_page() {
    for page in pages() {
        let own_list = page.with_file_name("README.md");
        let list = if own_list.exists() && own_list != page { own_list } else { root().join("README.md") };
        let is_page = |target: &&str| list.with_file_name(target) == page;
        assert!(list == page || targets(&read(&list)).iter().any(is_page), "{list:?} does not list {page:?}");
    }
}
