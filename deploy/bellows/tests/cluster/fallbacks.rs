//! All other cluster tests, with the optional features of the kernel refused.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use bellows_testkit::needs;
use serde_json::Value;

use super::support::cli::{BELLOWS, field};

/// The optional features that `simulations/old-kernel` leaves. Bellows has no second way to do what they do.
const WITHOUT_FALLBACK: [&str; 10] = [
    "an AppArmor profile for containers",
    "cgroup controller io",
    "cloning into a cgroup (CLONE_INTO_CGROUP)",
    "connection tracking and NAT",
    "executing a program in a container",
    "ext4 on loop devices",
    "joining all namespaces by pidfd",
    "mounting on /proc/1/fd",
    "reclaiming and prefetching memory",
    "swap",
];

fn on_an_old_kernel() -> Command {
    Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../simulations/old-kernel"))
}

#[test(slow)]
fn the_cluster_tests_pass_without_optional_kernel_features() {
    needs::root();
    if !Command::new("/usr/bin/python3").args(["-c", "import seccomp"]).status().is_ok_and(|status| status.success()) {
        needs::missing("not installed: python3-seccomp");
    }

    // A new optional feature must be refused too.
    let checked = on_an_old_kernel().args([BELLOWS, "agent", "--check", "--output", "json"]).output().expect("it runs");
    assert!(checked.status.success(), "{checked:?}");
    let features: Vec<Value> = serde_json::from_slice(&checked.stdout).expect("JSON");
    let optional = features.iter().filter(|one| one["required"] == false && one["found"] == true);
    let left: BTreeSet<_> = optional.map(|one| field(one, "feature")).collect();
    assert!(left.iter().all(|name| WITHOUT_FALLBACK.contains(&name.as_str())), "{left:#?}");

    let tests = std::env::current_exe().expect("this program has a path");
    let status = on_an_old_kernel().arg(tests).env_remove("BELLOWS_SLOW_TESTS").status().expect("it runs");
    assert!(status.success(), "{status}");
}
