//! Runs the runtime's tests with Debian 12's kernel and cgroup v2 only, in an emulated machine.
//!
//! To add a test binary, add its name to [`SUITES`]. The tests see the variable [`INSIDE`]: it permits tests that could harm their
//! machine, and extends timeouts, because system calls take ten times as long.

mod built;

use std::path::PathBuf;
use std::time::Duration;

use bellows_vm::{Guest, GuestRun, PackError};
use built::{TestExecutable, built};

/// Integration tests of `bellows-runtime` that run in the guest, one after the other.
const SUITES: [&str; 6] = ["hierarchy", "limits", "shortages", "execute", "containers", "escape"];

const INSIDE: &str = "BELLOWS_IN_VM=1";

/// For all suites together. They take two minutes on an idle machine.
const LIMIT: Duration = Duration::from_secs(560);

/// Programs that the tests use where they are installed.
const TOOLS: [&str; 2] = ["/usr/sbin/nft", "/usr/sbin/ip"];

#[test]
fn the_runtimes_tests_pass_with_cgroup_v2_on_an_older_kernel() {
    let built = built(&SUITES);
    let suites: Vec<&TestExecutable> =
        SUITES.iter().filter_map(|name| built.iter().find(|one| one.name == *name)).collect();
    assert_eq!(suites.len(), SUITES.len(), "cargo builds every suite: {built:?}");
    let packed = Guest::new().and_then(|guest| {
        let tools = TOOLS.into_iter().map(PathBuf::from).filter(|tool| tool.exists());
        built.iter().map(|one| one.executable.clone()).chain(tools).try_fold(guest, |guest, path| guest.program(&path))
    });
    let guest = match packed {
        Ok(guest) => guest,
        Err(PackError::Missing(missing)) => {
            println!("skipped: {missing}");
            return;
        }
        Err(error) => panic!("{error}: {:?}", std::error::Error::source(&error)),
    };
    let ran = guest.run(&script(&suites), LIMIT).unwrap_or_else(|error| panic!("{error}"));
    let console = ran.printed.console.join("\n");
    println!("{console}");
    for suite in &suites {
        assert!(console.contains(&format!("suite {}: 0\n", suite.name)), "{} failed:\n{console}", suite.name);
    }
    let skipped: Vec<&String> = ran.printed.console.iter().filter(|line| line.contains("skipped:")).collect();
    println!("{skipped:#?}\nall of it took {} s", ran.printed.after.as_secs());
    assert_eq!(ran.code, 0, "the script itself");
}

fn script(suites: &[&TestExecutable]) -> String {
    let run = |suite: &&TestExecutable| {
        let (name, path) = (&suite.name, suite.executable.display());
        format!("{path} --test-threads=1 --nocapture 2>&1\necho \"suite {name}: $?\"\n")
    };
    format!("export {INSIDE}\n{}", suites.iter().map(run).collect::<String>())
}

/// Proves that the exit code of the script is reported.
#[test]
fn a_script_that_fails_is_told_by_its_code_and_finds_what_a_container_needs() {
    let guest = match Guest::new() {
        Ok(guest) => guest,
        Err(PackError::Missing(missing)) => return println!("skipped: {missing}"),
        Err(error) => panic!("{error}: {:?}", std::error::Error::source(&error)),
    };
    let script = "cat /proc/filesystems | tr '\\n' ' '; grep -c ' /tmp ext4 ' /proc/mounts; cat /sys/fs/cgroup/cgroup.controllers
        lsmod | grep -c -E '^(overlay|veth|nf_tables|tcp_diag) '; ls /sys/class/net; exit 7";
    let ran: GuestRun = guest.run(script, LIMIT).unwrap_or_else(|error| panic!("{error}"));
    let console = ran.printed.console.join("\n");
    assert_eq!(ran.code, 7, "{console}");
    for found in ["overlay", "cpuset cpu io memory", "pids", "\n4\n", " lo"] {
        assert!(console.contains(found), "no {found:?} in {console}");
    }
    assert!(!console.contains("cannot load") && !console.contains("no disk"), "{console}");
}
