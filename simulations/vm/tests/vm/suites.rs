//! Runs the runtime's tests with Debian's kernels and cgroup v2 only, in an emulated machine: on x86-64 and on Arm.
//!
//! To add a module of `runtime/tests/runtime`, add its name to [`SHORT_SUITES`] or [`LONG_SUITES`]. The tests see the
//! variable [`INSIDE`]: it permits tests that could harm their machine, and extends timeouts, because system calls take
//! ten times as long.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::built::{BuiltPackage, guest, packed};
use bellows_testkit::needs;
use bellows_vm::{Guest, GuestKernel, GuestRun, arm_program};

/// Integration tests of `bellows-runtime` about cgroups and restarts. They run with every change, because users have
/// cgroup v2 and older kernels.
const SHORT_SUITES: [&str; 6] = ["hierarchy", "limits", "oom_scores", "settings", "standby", "stacks::restarts"];

const LONG_SUITES: [&str; 6] = ["stacks", "firewall", "shortages", "execute", "containers", "escape"];

/// The others that run in a guest. `faults` reads the registers of x86-64, and the rest need files or programs of this machine.
const FURTHER_SUITES: [&str; 4] = ["adoption", "signals", "reproducible", "volume_hosts"];

const INSIDE: &str = "BELLOWS_IN_VM=1";

/// For one boot. The long suites take 7 to 12 minutes on two cores with 2 GHz.
const LIMIT: Duration = Duration::from_secs(1800);

/// Programs that the tests use.
const TOOLS: [&str; 6] = ["nft", "ip", "mkfs.ext4", "e2fsck", "resize2fs", "debugfs"];

pub fn the_tests_of_cgroups_pass(kernel: GuestKernel) {
    let console = run_suites(kernel, &SHORT_SUITES);
    assert_eq!(console.matches(" 0 ignored;").count(), SHORT_SUITES.len(), "every test runs in the guest");
}

pub fn the_long_suites_pass(kernel: GuestKernel) {
    run_suites(kernel, &LONG_SUITES);
}

/// The guest's root has `CAP_SYS_RESOURCE`, which a mounted volume needs to grow. The root of a container may lack it.
pub fn volumes_signals_and_the_check_work(kernel: GuestKernel) {
    let names = [&FURTHER_SUITES[..], &["check", "roots", "volume_files"]].concat();
    let console = run_suites(kernel, &names);
    let last = console.rsplit("test result:").next().unwrap_or_default();
    assert!(last.contains(" 0 ignored;"), "every test of volumes runs in the guest");
}

#[test(slow)]
fn the_tests_of_cgroups_pass_on_arm() {
    let console = run_on_arm(&SHORT_SUITES);
    assert_eq!(console.matches(" 0 ignored;").count(), SHORT_SUITES.len(), "every test runs in the guest");
}

#[test(slow)]
fn the_other_tests_of_the_runtime_pass_on_arm() {
    run_on_arm(&LONG_SUITES);
}

#[test(slow)]
fn volumes_and_signals_work_on_arm() {
    run_on_arm(&[&FURTHER_SUITES[..], &["volume_files"]].concat());
}

fn run_suites(kernel: GuestKernel, names: &[&str]) -> String {
    run_in(guest(kernel), &TOOLS.map(needs::program), &BuiltPackage::of("bellows-runtime"), names)
}

fn run_on_arm(names: &[&str]) -> String {
    let runtime = BuiltPackage::for_arm("bellows-runtime");
    let tools = TOOLS.map(|name| arm_program(name).unwrap_or_else(|missing| needs::missing(missing)));
    run_in(packed(Guest::arm()), &tools, &runtime, names)
}

/// Runs these modules one after the other in one guest, and returns its console.
fn run_in(guest: Guest, tools: &[PathBuf], runtime: &BuiltPackage, names: &[&str]) -> String {
    let tests = runtime.test("runtime");
    let programs = [tests, runtime.program("bellows-launcher")].into_iter();
    let mut programs = programs.chain(tools.iter().map(PathBuf::as_path));
    let guest = packed(programs.try_fold(guest, Guest::program));
    let ran = guest.run(&script(tests, names), LIMIT).unwrap_or_else(|error| panic!("{error}"));
    let console = ran.printed.console.join("\n");
    println!("{console}");
    for name in names {
        assert!(console.contains(&format!("suite {name}: 0\n")), "{name} failed");
    }
    assert!(!console.contains("running 0 tests"), "a module was renamed");
    assert_eq!(ran.code, 0, "the script itself");
    console
}

fn script(tests: &Path, suites: &[&str]) -> String {
    let run = |name: &&str| {
        format!("{} {name}:: --test-threads=1 --color=never 2>&1\necho \"suite {name}: $?\"\n", tests.display())
    };
    format!("export {INSIDE}\n{}", suites.iter().map(run).collect::<String>())
}

/// Proves that the exit code of the script is reported.
#[test]
fn a_script_that_fails_is_told_by_its_code_and_finds_what_a_container_needs() {
    let guest = guest(GuestKernel::Linux6_12);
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
