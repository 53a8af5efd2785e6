//! The lints of all crates, and the entries of the top-level folder.

/// Required entries of the top-level folder.
const ENTRIES: [&str; 8] =
    ["Cargo.toml", "README.md", "agent", "controller", "deploy", "proto", "runtime", "simulations"];
/// Optional entries. Names with a leading dot, such as .git and .ci, are allowed too.
const OPTIONAL_ENTRIES: [&str; 7] =
    ["CHANGELOG.md", "Cargo.lock", "docs", "LICENSE", "clippy.toml", "rustfmt.toml", "target"];

/// The only crate with `unsafe`. A crate cannot relax the inherited `forbid(unsafe_code)`, so it has its own list of lints.
const OWN_LINTS: &str = "bellows-runtime";
const REQUIRED_LINTS: [&str; 6] = [
    "unwrap_used = \"deny\"",
    "todo = \"deny\"",
    "unimplemented = \"deny\"",
    "dbg_macro = \"deny\"",
    "too_many_lines = \"deny\"",
    "undocumented_unsafe_blocks = \"deny\"",
];

/// Takes names and manifests of crates. Returns those without the workspace's lints.
pub fn lint_violations(manifests: &[(String, String)]) -> Vec<String> {
    manifests.iter().flat_map(|(name, manifest)| crate_lint_violations(name, manifest)).collect()
}

fn crate_lint_violations(name: &str, manifest: &str) -> Vec<String> {
    let section: String = lints_section(manifest);
    if section.lines().any(|line| line == "workspace = true") {
        return Vec::new();
    }
    if name != OWN_LINTS {
        return vec![format!("{name} does not inherit the workspace's lints")];
    }
    let missing = REQUIRED_LINTS.iter().filter(|lint| !section.lines().any(|line| line == **lint));
    missing.map(|lint| format!("{name} has its own lints, but lacks {lint}")).collect()
}

/// Returns the lines of `[lints]` and `[lints.*]`.
fn lints_section(manifest: &str) -> String {
    let mut within = false;
    let mut section = String::new();
    for line in manifest.lines().map(str::trim) {
        if line.starts_with('[') {
            within = line == "[lints]" || line.starts_with("[lints.");
        } else if within {
            section.push_str(line);
            section.push('\n');
        }
    }
    section
}

/// Returns unknown and missing names of the top-level folder.
pub fn entry_violations(names: &[String]) -> Vec<String> {
    let known = |name: &&String| {
        name.starts_with('.') || ENTRIES.contains(&name.as_str()) || OPTIONAL_ENTRIES.contains(&name.as_str())
    };
    let unknown = names.iter().filter(|name| !known(name)).map(|name| format!("the top-level entry {name} is unknown"));
    let missing = ENTRIES.iter().filter(|entry| !names.iter().any(|name| name == *entry));
    unknown.chain(missing.map(|entry| format!("the top-level entry {entry} is missing"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lints(name: &str, manifest: &str) -> Vec<String> {
        lint_violations(&[(name.to_owned(), manifest.to_owned())])
    }

    #[test]
    fn crates_without_lints_are_found() {
        assert_eq!(lints("bellows-core", "[lints]\nworkspace = true\n"), Vec::<String>::new());
        let other_section =
            "[package]\nname = \"x\"\n[lints.clippy]\ntodo = \"allow\"\n[dependencies.serde]\nworkspace = true\n";
        assert_eq!(lints("bellows-core", other_section), ["bellows-core does not inherit the workspace's lints"]);
    }

    #[test]
    fn missing_lints_are_found() {
        let complete = format!("[lints.clippy]\n{}\n", REQUIRED_LINTS.join("\n"));
        assert_eq!(lints(OWN_LINTS, &complete), Vec::<String>::new());
        let gap = complete.replace("todo = \"deny\"\n", "");
        assert_eq!(lints(OWN_LINTS, &gap), ["bellows-runtime has its own lints, but lacks todo = \"deny\""]);
    }

    #[test]
    fn unknown_and_missing_entries_are_found() {
        let mut names: Vec<_> = ENTRIES.iter().chain(&[".git", "Cargo.lock"]).map(|n| (*n).to_owned()).collect();
        assert_eq!(entry_violations(&names), Vec::<String>::new());
        names.push("scripts".to_owned());
        names.retain(|name| name != "proto");
        assert_eq!(
            entry_violations(&names),
            ["the top-level entry scripts is unknown", "the top-level entry proto is missing"]
        );
    }
}
