//! The rules for dependencies that `.cargo/deny.toml` cannot state: the order of the top folders, and what pure crates may use.

use cargo_metadata::camino::Utf8Path;
use cargo_metadata::{DependencyKind, Package};

/// Crates without I/O, clocks and randomness.
pub const PURE: [&str; 4] = ["bellows-types", "bellows-core", "bellows-member", "bellows-agent-core"];

/// Crates that every crate may use. `.cargo/deny.toml` names the users of all others.
pub const EVERYWHERE: [&str; 3] = ["bellows-types", "bellows-linux", "bellows-testkit"];

/// The top folders, from the bottom up. No crate uses one in a later folder.
const STACK: [&str; 6] = ["proto", "runtime", "agent", "controller", "simulations", "deploy"];

/// Other crates that pure crates may use outside tests. The raft crate draws its election timeouts from the thread's random source;
/// `bellows-member` overrides each draw.
const PURE_MAY_USE: [&str; 9] = ["serde", "strum", "thiserror", "raft", "protobuf", "slog", "croner", "jiff", "url"];

/// Returns the dependencies of a pure crate that may do I/O. Those of tests and of optional features do not count.
pub fn impure(package: &Package) -> Vec<String> {
    let production =
        package.dependencies.iter().filter(|used| !used.optional && used.kind != DependencyKind::Development);
    let impure = production.filter(|used| !is_pure(&used.name, &used.features));
    impure.map(|used| format!("{} uses {} with the features {:?}", package.name, used.name, used.features)).collect()
}

/// With its feature `wire`, `bellows-types` depends on gRPC.
fn is_pure(name: &str, features: &[String]) -> bool {
    (PURE.contains(&name) || PURE_MAY_USE.contains(&name)) && !features.iter().any(|feature| feature == "wire")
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

    #[test]
    fn impure_dependencies_are_found() {
        assert!(is_pure("serde", &[]) && is_pure("bellows-types", &[]));
        assert!(!is_pure("tokio", &[]) && !is_pure("bellows-types", &["wire".to_owned()]));
    }
}
