//! Which crate may depend on which. Dev-dependencies count too.

use cargo_metadata::camino::Utf8Path;
use cargo_metadata::{Dependency, DependencyKind, Package};

/// Crates without I/O, clocks and randomness.
pub const PURE: [&str; 4] = ["bellows-types", "bellows-core", "bellows-member", "bellows-agent-core"];

/// Each crate of the workspace and the crates of the workspace that it may use. `EVERYWHERE` is allowed too, and so is the crate itself, by which its tests
/// enable features.
const ALLOWED: &[(&str, &[&str])] = &[
    ("bellows-types", &["bellows-proto"]),
    ("bellows-proto", &[]),
    ("bellows-client", &[]),
    ("bellows-linux", &[]),
    ("bellows-appfile", &["bellows-proto"]),
    ("bellows-views", &["bellows-proto", "bellows-appfile"]),
    ("bellows-http", &["bellows-proto", "bellows-appfile", "bellows-client", "bellows-views"]),
    ("bellows-core", &[]),
    ("bellows-member", &[]),
    ("bellows-agent-core", &[]),
    ("bellows-image", &[]),
    ("bellows-registry", &["bellows-client", "bellows-image", "bellows-proto"]),
    ("bellows-runtime", &["bellows-image"]),
    ("bellows-dashboard", &["bellows-proto", "bellows-appfile", "bellows-core"]),
    (
        "bellows-controller",
        &[
            "bellows-client",
            "bellows-proto",
            "bellows-core",
            "bellows-member",
            "bellows-image",
            "bellows-registry",
            "bellows-dashboard",
            "bellows-http",
            "bellows-views",
        ],
    ),
    ("bellows-ingress", &["bellows-proto", "bellows-agent-core", "bellows-runtime"]),
    (
        "bellows-agent",
        &[
            "bellows-client",
            "bellows-proto",
            "bellows-agent-core",
            "bellows-runtime",
            "bellows-image",
            "bellows-registry",
            "bellows-ingress",
        ],
    ),
    ("bellows-vm", &[]),
    ("bellows-testkit", &["bellows-testkit-macros"]),
    ("bellows-testkit-macros", &[]),
    ("bellows-sim", &["bellows-core", "bellows-member", "bellows-agent-core"]),
    ("bellows-replay", &["bellows-sim"]),
    ("bellows-local", &[]),
    ("bellows-cli", &["bellows-views", "bellows-proto", "bellows-appfile", "bellows-client"]),
    (
        "bellows-bench",
        &[
            "bellows-proto",
            "bellows-appfile",
            "bellows-client",
            "bellows-core",
            "bellows-controller",
            "bellows-ingress",
            "bellows-agent",
            "bellows-runtime",
            "bellows-image",
            "bellows-registry",
            "bellows-cli",
            "bellows-replay",
            "bellows-sim",
            "bellows-local",
            "bellows-vm",
        ],
    ),
    (
        "bellows",
        &[
            "bellows-proto",
            "bellows-client",
            "bellows-appfile",
            "bellows-core",
            "bellows-member",
            "bellows-agent-core",
            "bellows-runtime",
            "bellows-image",
            "bellows-registry",
            "bellows-controller",
            "bellows-agent",
            "bellows-sim",
            "bellows-replay",
            "bellows-local",
            "bellows-ingress",
            "bellows-cli",
            "bellows-bench",
        ],
    ),
];

const EVERYWHERE: [&str; 3] = ["bellows-types", "bellows-linux", "bellows-testkit"];

/// The top folders, from the bottom up. No crate uses one in a later folder.
const STACK: [&str; 6] = ["proto", "runtime", "agent", "controller", "simulations", "deploy"];

/// Other crates that pure crates may use outside tests. The raft crate draws its election timeouts from the thread's random source;
/// `bellows-member` overrides each draw.
const PURE_MAY_USE: [&str; 9] = ["serde", "strum", "thiserror", "raft", "protobuf", "slog", "croner", "jiff", "url"];

pub struct Crate {
    name: String,
    /// Names, and whether normal builds lack them, because only tests or an optional feature need them.
    dependencies: Vec<(String, bool)>,
}

impl Crate {
    pub fn new(package: &Package) -> Self {
        let absent = |d: &Dependency| d.optional || d.kind == DependencyKind::Development;
        let dependencies = package.dependencies.iter().map(|d| (dependency_name(d), absent(d))).collect();
        Self { name: package.name.to_string(), dependencies }
    }
}

/// With its feature `wire`, `bellows-types` depends on gRPC, so pure crates must not enable it. It has a name of its own here.
fn dependency_name(dependency: &Dependency) -> String {
    match dependency.features.iter().any(|feature| feature == "wire") {
        true => format!("{}/wire", dependency.name),
        false => dependency.name.clone(),
    }
}

/// Returns forbidden dependencies, and crates that are missing in `ALLOWED`.
pub fn violations(packages: &[Crate]) -> Vec<String> {
    let workspace: Vec<&str> = packages.iter().map(|p| p.name.as_str()).collect();
    packages.iter().flat_map(|package| crate_violations(package, &workspace)).collect()
}

fn crate_violations(package: &Crate, workspace: &[&str]) -> Vec<String> {
    let Some((_, allowed)) = ALLOWED.iter().find(|(name, _)| *name == package.name) else {
        return vec![format!("{} is missing in the list of allowed dependencies", package.name)];
    };
    let is_allowed = |name: &str| EVERYWHERE.contains(&name) || name == package.name || allowed.contains(&name);
    let names = package.dependencies.iter().map(|(name, _)| name.as_str());
    let forbidden = names.filter(|name| workspace.contains(name) && !is_allowed(name));
    let mut found: Vec<_> = forbidden.map(|name| format!("{} must not depend on {name}", package.name)).collect();
    if PURE.contains(&package.name.as_str()) {
        let production = package.dependencies.iter().filter(|(_, absent)| !absent);
        let foreign = production
            .filter(|(name, _)| !PURE_MAY_USE.contains(&name.as_str()) && !workspace.contains(&name.as_str()));
        found.extend(foreign.map(|(name, _)| format!("{} is pure and must not depend on {name}", package.name)));
    }
    found
}

/// Returns the dependencies of a crate that point up the [`STACK`].
pub fn upward(package: &Package, root: &Utf8Path) -> Vec<String> {
    let height = |path: &Utf8Path| STACK.iter().position(|folder| path.starts_with(root.join(folder)));
    let own = height(&package.manifest_path).expect("every crate is in a top folder");
    let higher = package.dependencies.iter().filter(|used| used.path.as_deref().and_then(height) > Some(own));
    higher.map(|used| format!("{} uses {}", package.name, used.name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(name: &str, dependencies: &[(&str, bool)]) -> Crate {
        let dependencies = dependencies.iter().map(|(name, for_tests)| ((*name).to_owned(), *for_tests)).collect();
        Crate { name: name.to_owned(), dependencies }
    }

    #[test]
    fn allowed_dependencies_pass() {
        let packages = [
            package("bellows-types", &[]),
            package("bellows-core", &[("serde", false), ("proptest", true), ("bellows-types", false)]),
            package("bellows-controller", &[("bellows-core", false)]),
        ];
        assert_eq!(violations(&packages), Vec::<String>::new());
    }

    #[test]
    fn forbidden_dev_dependencies_are_found() {
        let packages = [package("bellows-controller", &[]), package("bellows-agent", &[("bellows-controller", true)])];
        assert_eq!(violations(&packages), ["bellows-agent must not depend on bellows-controller"]);
    }

    #[test]
    fn impure_dependencies_of_pure_crates_are_found() {
        let packages = [package("bellows-core", &[("tokio", false), ("tokio-test", true)])];
        assert_eq!(violations(&packages), ["bellows-core is pure and must not depend on tokio"]);
    }

    #[test]
    fn wire_conversions_in_pure_crates_are_found() {
        let packages = [package("bellows-types", &[]), package("bellows-core", &[("bellows-types/wire", false)])];
        assert_eq!(violations(&packages), ["bellows-core is pure and must not depend on bellows-types/wire"]);
    }

    #[test]
    fn unlisted_crates_are_found() {
        assert_eq!(violations(&[package("bellows-common", &[])]).len(), 1);
    }
}
