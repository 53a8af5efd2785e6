//! Runs the programs of e2fsprogs.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{MemfdFlags, memfd_create};

use crate::kernel::namespace::on_own_thread;
use crate::kernel::optional::if_it_works;
use crate::kernel::selinux;

/// The end of a program's output names the cause.
const MAX_MESSAGE_LINES: usize = 4;

/// Keeps e2fsck from creating `lost+found`, which volumes lack on purpose. That would fail on one without a free inode. See e2fsck.conf(5).
const E2FSCK_CONFIG: &str = "[problems]\n0x030004 = {\nforce_no = true\nno_ok = true\npreen_nomessage = true\n}\n";

pub(super) struct ProgramResult {
    /// `None` after a signal.
    pub(super) code: Option<i32>,
    pub(super) message: String,
}

/// Returns why this server cannot have volumes, and what to do.
pub fn missing_requirement() -> Option<String> {
    if let Some(error) = ["mkfs.ext4", "e2fsck", "resize2fs"].into_iter().find_map(|name| find(name).err()) {
        return Some(error.to_string());
    }
    let has_loop_devices = Path::new("/dev/loop-control").exists();
    (!has_loop_devices).then(|| "the kernel offers no loop devices; run `modprobe loop`".to_owned())
}

fn find(name: &str) -> io::Result<PathBuf> {
    let folders = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    let found = std::env::split_paths(&folders).map(|folder| folder.join(name)).find(|path| path.is_file());
    found.ok_or_else(|| io::Error::other(format!("{name} is missing; install e2fsprogs")))
}

/// Runs a program. It inherits `locked` as its input, so that the file stays locked if the program outlives this process.
pub(super) fn run(name: &str, arguments: &[&str], path: &Path, locked: &File) -> io::Result<ProgramResult> {
    // In memory, because the disk may be full.
    let mut config = File::from(memfd_create("e2fsck.conf", MemfdFlags::CLOEXEC)?);
    config.write_all(E2FSCK_CONFIG.as_bytes())?;
    let config_path = format!("/proc/{}/fd/{}", std::fs::read_link("/proc/self")?.display(), config.as_raw_fd());
    let mut command = Command::new(find(name)?);
    command.args(arguments).arg(path).env("LC_ALL", "C").env("E2FSCK_CONFIG", config_path);
    command.stdin(locked.try_clone()?);
    let output = on_own_thread("e2fsprogs", || {
        // SELinux would move the program into the domain for disk tools, which may not open the files of volumes.
        if selinux::is_enforcing() {
            if_it_works("keeping the SELinux domain", selinux::keep_domain_for_programs());
        }
        command.output()
    });
    let output = output.map_err(|error| io::Error::other(format!("cannot run {name}: {error}")))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let text = text.replace(&format!("{}: ", path.display()), "");
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let message = lines[lines.len().saturating_sub(MAX_MESSAGE_LINES)..].join(" ");
    Ok(ProgramResult { code: output.status.code(), message })
}

impl ProgramResult {
    pub(super) fn require_success(self, name: &str) -> io::Result<()> {
        match self.code {
            Some(0) => Ok(()),
            _ => Err(io::Error::other(format!("{name} failed: {}", self.message))),
        }
    }
}
