//! Ends a test as ignored when the machine lacks what it needs.
//!
//! Call these on the test's own thread. They unwind it, so destructors clean up.

use std::fmt::Display;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, panic};

/// Set by `deploy/test`, which installs all programs and runs as root. A test that still lacks one of these fails.
const REQUIRE_PROGRAMS: &str = "BELLOWS_REQUIRE_PROGRAMS";

/// `CAP_NET_ADMIN` and `CAP_SYS_ADMIN`. Root in an unprivileged container lacks them.
const ADMIN_CAPABILITIES: u64 = 1 << 12 | 1 << 21;

/// The payload with which a test unwinds.
pub(crate) struct CannotRun {
    pub reason: String,
}

/// Ends the test for a reason that `deploy/test` cannot remove, such as the kernel's version.
pub fn ignore(reason: impl Display) -> ! {
    let reason = reason.to_string();
    assert!(!reason.is_empty(), "an ignored test needs a reason");
    panic::resume_unwind(Box::new(CannotRun { reason }))
}

/// Ends the test because something is missing that `deploy/test` provides. Under that command the test fails.
#[track_caller]
pub fn missing(reason: impl Display) -> ! {
    assert!(!is_set(REQUIRE_PROGRAMS), "{reason}, but {REQUIRE_PROGRAMS} is set: `deploy/test` must provide it");
    ignore(reason)
}

#[track_caller]
pub fn root() {
    if !nix::unistd::geteuid().is_root() {
        missing("needs root");
    }
    let status = fs::read_to_string("/proc/self/status").expect("/proc is mounted");
    let effective = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    if effective.expect("the status has the capabilities") & ADMIN_CAPABILITIES != ADMIN_CAPABILITIES {
        missing("needs root with CAP_SYS_ADMIN and CAP_NET_ADMIN");
    }
}

#[track_caller]
pub fn programs(names: &[&str]) {
    let absent: Vec<&str> = names.iter().copied().filter(|name| find(name).is_none()).collect();
    if !absent.is_empty() {
        missing(format!("not installed: {}", absent.join(", ")));
    }
}

/// Returns the path of a program.
#[track_caller]
pub fn program(name: &str) -> PathBuf {
    let Some(path) = find(name) else { missing(format!("not installed: {name}")) };
    path
}

/// Returns the path of a busybox that needs no libraries.
#[track_caller]
pub fn static_busybox() -> PathBuf {
    let path = program("busybox");
    // With this variable, the dynamic loader lists the libraries and does not run the program.
    let output = Command::new(&path).arg("true").env("LD_TRACE_LOADED_OBJECTS", "1").output().expect("busybox runs");
    if !output.stdout.is_empty() {
        missing(format!("{} is not static (Debian: busybox-static)", path.display()));
    }
    path
}

/// For tests that use a program where it is installed, and are complete without it.
pub fn is_installed(name: &str) -> bool {
    find(name).is_some()
}

fn find(name: &str) -> Option<PathBuf> {
    let is_executable =
        |path: &Path| path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0);
    env::split_paths(&env::var_os("PATH")?).map(|folder| folder.join(name)).find(|path| is_executable(path))
}

pub(crate) fn is_set(variable: &str) -> bool {
    env::var_os(variable).is_some_and(|value| value == "1")
}
