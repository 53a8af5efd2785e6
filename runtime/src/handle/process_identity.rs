//! Identifies processes across restarts of the runtime, and reaps the children of dead launchers.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::OnceLock;
use std::time::Duration;

use super::Error;
use super::machine::now_unix_ms;
use crate::kernel::process::{ProcStat, exits_within, is_process_gone, open_process};
use crate::launch::INIT_NAME;

/// Distinguishes a process from all others of this boot that have had or will have its pid.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProcessIdentity {
    pub pid: u32,
    /// With [`PIDFD_INODE`] the inode number of its pidfds, which is never reused (Linux 6.9). Otherwise its start time in clock ticks after boot.
    pub mark: u64,
}

const PIDFD_INODE: u64 = 1 << 63;

impl ProcessIdentity {
    /// The inode costs 0.3 us, the start time 15 us. A process that has been reaped already has no start time and matches none later.
    pub fn of(pid: u32, pidfd: BorrowedFd<'_>) -> io::Result<Self> {
        let mark = match inode(pidfd) {
            Ok(Some(inode)) => inode | PIDFD_INODE,
            Ok(None) | Err(_) => start_ticks(pid)?.unwrap_or(0),
        };
        Ok(Self { pid, mark })
    }

    /// Returns a pidfd if the process exists; it may be a zombie. Reports "does not exist" only on the kernel's word, because a container
    /// whose process is missing is cleaned up.
    fn open(self) -> io::Result<Option<OwnedFd>> {
        let Some(pidfd) = open_process(self.pid)? else { return Ok(None) };
        let found = match self.mark & PIDFD_INODE {
            0 => start_ticks(self.pid)?,
            _ => inode(pidfd.as_fd())?.map(|inode| inode | PIDFD_INODE),
        };
        Ok((found == Some(self.mark)).then_some(pidfd))
    }

    /// Returns whether the process has executed the container's init. The name in its command line cannot be changed from inside.
    pub fn is_init(self) -> io::Result<bool> {
        match fs::read(format!("/proc/{}/cmdline", self.pid)) {
            Err(error) if is_process_gone(&error) => Ok(false),
            words => Ok(words?.split(|byte| *byte == 0).next() == Some(INIT_NAME.to_bytes())),
        }
    }

    /// Returns a pidfd if the process has not ended.
    pub fn alive(self) -> io::Result<Option<OwnedFd>> {
        let Some(pidfd) = self.open()? else { return Ok(None) };
        Ok(if exits_within(pidfd.as_fd(), Duration::ZERO)? { None } else { Some(pidfd) })
    }
}

/// Returns when a process was started, computed from its age. The recorded time would be wrong if the clock has been set since.
pub fn started_unix_ms(pid: u32) -> Option<u64> {
    // /proc counts in hundredths of a second, whatever the kernel's timer frequency is.
    const MS_PER_TICK: u64 = 10;
    let up = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let up_ms = up.tv_sec.cast_unsigned() * 1_000 + up.tv_nsec.cast_unsigned() / 1_000_000;
    let age_ms = up_ms.saturating_sub(start_ticks(pid).ok()?? * MS_PER_TICK);
    Some(now_unix_ms().saturating_sub(age_ms))
}

/// Returns `None` where pidfds have no file system of their own and their inode numbers are not unique.
fn inode(pidfd: BorrowedFd<'_>) -> io::Result<Option<u64>> {
    const PID_FS_MAGIC: i64 = 0x5049_4446;
    static UNIQUE: OnceLock<bool> = OnceLock::new();
    let unique = match UNIQUE.get() {
        Some(unique) => *unique,
        None => {
            let unique = rustix::fs::fstatfs(pidfd)?.f_type == PID_FS_MAGIC;
            *UNIQUE.get_or_init(|| unique)
        }
    };
    Ok(if unique { Some(rustix::fs::fstat(pidfd)?.st_ino).filter(|inode| *inode != 0) } else { None })
}

/// Returns `None` for a process that does not exist.
fn start_ticks(pid: u32) -> io::Result<Option<u64>> {
    match ProcStat::read(pid) {
        Err(error) if is_process_gone(&error) => Ok(None),
        stat => stat?.started().map(Some),
    }
}

/// Makes this process a subreaper, so that containers whose launcher dies become its children. Also resets an ignored SIGCHLD: with it, no
/// child could be waited for.
pub fn become_subreaper() -> Result<(), Error> {
    // SAFETY: only an ignored disposition is changed to the default, which runs no code. A handler stays.
    unsafe {
        let mut found: libc::sigaction = std::mem::zeroed();
        if libc::sigaction(libc::SIGCHLD, std::ptr::null(), &mut found) == 0 && found.sa_sigaction == libc::SIG_IGN {
            libc::signal(libc::SIGCHLD, libc::SIG_DFL);
        }
    }
    // SAFETY: passes numbers only.
    match unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) } {
        0 => Ok(()),
        _ => Err(Error::Machine("the state of this process", io::Error::last_os_error())),
    }
}

/// Reaps an ended process if it is a child of this process. Does nothing otherwise.
pub fn reap(pidfd: BorrowedFd<'_>) {
    let options = rustix::process::WaitIdOptions::EXITED | rustix::process::WaitIdOptions::NOHANG;
    match rustix::process::waitid(rustix::process::WaitId::PidFd(pidfd), options) {
        // Usually it is the launcher's child, which the kernel reaps by itself.
        Err(rustix::io::Errno::CHILD) | Ok(_) => {}
        Err(error) => tracing::warn!(%error, "cannot reap the process of an ended container"),
    }
}

/// Reaps, in a thread, the children that a dead launcher of this process group left: its containers, and one that it may have been
/// creating, whose pid is unknown.
pub fn reap_orphans(group: u32) {
    let Some(group) = rustix::process::Pid::from_raw(group.cast_signed()) else { return };
    let wait = move || loop {
        match rustix::process::waitid(
            rustix::process::WaitId::Pgid(Some(group)),
            rustix::process::WaitIdOptions::EXITED,
        ) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(rustix::io::Errno::CHILD) => return,
            Err(error) => return tracing::warn!(%error, "cannot reap the children of a dead launcher"),
        }
    };
    if let Err(error) = std::thread::Builder::new().name("orphans".to_owned()).spawn(wait) {
        tracing::warn!(%error, "cannot start a thread that reaps the children of a dead launcher: they stay zombies until this process ends");
    }
}

/// Like [`reap`], for a recorded process that may have ended.
pub fn reap_if_zombie(process: ProcessIdentity) {
    // If it cannot be reaped, it stays a zombie until this process ends.
    if let Ok(Some(pidfd)) = process.open()
        && exits_within(pidfd.as_fd(), Duration::ZERO).unwrap_or(false)
    {
        reap(pidfd.as_fd());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_differs_from_a_later_one_with_its_pid() {
        let pid = std::process::id();
        let own = rustix::process::getpid();
        let pidfd = rustix::process::pidfd_open(own, rustix::process::PidfdFlags::empty()).expect("a pidfd");
        let us = ProcessIdentity::of(pid, pidfd.as_fd()).expect("known");
        let alive = |process: ProcessIdentity| process.alive().expect("known").is_some();
        assert!(alive(us));
        let ticks = start_ticks(pid).expect("known").expect("we have a start");
        assert!(alive(ProcessIdentity { pid, mark: ticks }), "identified as on older kernels");
        assert!(!alive(ProcessIdentity { pid, mark: ticks + 1 }));
        assert!(!alive(ProcessIdentity { pid, mark: us.mark + 1 }));
        assert!(!alive(ProcessIdentity::default()));
        let age_ms = now_unix_ms() - started_unix_ms(pid).expect("we have a start");
        assert!(age_ms < 3_600_000, "a test has not run for an hour: {age_ms} ms");
    }
}
