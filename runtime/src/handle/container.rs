//! A running container: signals, freezing, and the determination of its exit status.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicI16, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::FileType;
use rustix::io::Errno;
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};

use super::container_dirs::DirHandle;
use super::cpu_pin::CpuPin;
use super::fd_reserve::FdReserve;
use super::record::{self, ContainerRecord};
use super::slots::Slot;
use super::standby::StandbySync;
use super::{ContainerExit, EndedContainer, Error, machine};
use crate::kernel::cgroup::{CgroupError, ContainerCgroup};
use crate::kernel::process::CONTAINER_OOM_SCORE;
use crate::kernel::threads::{MainThreadState, has_active_thread, program_state};
use crate::spec::ContainerId;

/// Signal that makes the init kill everything at once. `init/init.rs` has the same number.
const KILL_ALL: i32 = 40;
/// How long a signal waits for thawed threads. Threads that have work never come to rest.
const THAW_TIMEOUT: Duration = Duration::from_millis(500);
/// How long an init may take to end everything before it is killed itself. Usually it takes 1 ms, with a pipe full of short lines to log
/// some hundreds.
const KILL_TIMEOUT_MS: u64 = 2_000;
/// How long the init may take to be executed after the program was.
const INIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Descriptor at which an init holds the reading end of the container's busy mark. `init/init.rs` has the same number.
const BUSY_MARK: i32 = 9;
/// Data written into the busy mark has no meaning. Each check discards at most this many pages of it.
const MAX_MARK_PAGES: usize = 16;

/// A container that has been launched and not reaped.
#[derive(Debug)]
pub struct ContainerHandle {
    pidfd: OwnedFd,
    record: File,
    dir: DirHandle,
    tenant: String,
    /// Set before the init is told to end everything, so that no later freeze can stop that.
    killed: AtomicBool,
    /// For programs that are executed in it. An adopted container has the default until the caller sets a score.
    oom_score: AtomicI16,
    standby: StandbySync,
    /// Taken when the container is reaped.
    slot: Mutex<Option<Slot>>,
}

impl ContainerHandle {
    /// Subtracts the kills of the slot's earlier containers from its cgroup's counter.
    pub fn own_oom_kills(&self, in_cgroup: u64) -> Result<u64, Error> {
        if in_cgroup == 0 {
            return Ok(0);
        }
        let record =
            ContainerRecord::read(self.record()).map_err(|error| Error::Machine("the record of a container", error))?;
        Ok(record.map_or(0, |record| in_cgroup.saturating_sub(record.oom_kills_before)))
    }

    pub fn new(pidfd: OwnedFd, slot: Slot, record: File, dir: DirHandle, tenant: String) -> Self {
        Self {
            pidfd,
            record,
            dir,
            tenant,
            killed: AtomicBool::new(false),
            oom_score: AtomicI16::new(CONTAINER_OOM_SCORE),
            standby: StandbySync::default(),
            slot: Mutex::new(Some(slot)),
        }
    }

    pub fn pidfd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }

    pub fn record(&self) -> &File {
        &self.record
    }

    pub fn dir(&self) -> &DirHandle {
        &self.dir
    }

    pub fn tenant(&self) -> &str {
        &self.tenant
    }

    pub fn standby(&self) -> &StandbySync {
        &self.standby
    }

    pub fn oom_score(&self) -> i16 {
        self.oom_score.load(Ordering::Acquire)
    }

    pub fn store_oom_score(&self, score: i16) {
        self.oom_score.store(score, Ordering::Release);
    }

    pub fn is_killed(&self) -> bool {
        self.killed.load(Ordering::Acquire)
    }

    pub fn address(&self, id: &ContainerId) -> Result<Ipv4Addr, Error> {
        self.with_slot(id, |slot| Ok(slot.network.address))
    }

    pub fn lock_slot(&self) -> MutexGuard<'_, Option<Slot>> {
        self.slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn with_slot<T>(&self, id: &ContainerId, work: impl FnOnce(&Slot) -> Result<T, Error>) -> Result<T, Error> {
        let slot = self.lock_slot();
        work(slot.as_ref().ok_or_else(|| Error::HasEnded(id.clone()))?)
    }

    /// Waits for the end on one CPU, because the wake-up comes from the CPU where the wait began.
    pub fn await_end(&self) -> Result<(), Error> {
        let failed = |source| Error::Machine("the end of a container", source);
        if !self.wait(Some(0)).map_err(failed)? {
            let _pinned = CpuPin::to_current();
            self.wait(None).map_err(failed)?;
        }
        Ok(())
    }

    /// Waits for the container's end, at most `limit_ms`. Returns whether it has ended.
    fn wait(&self, limit_ms: Option<u64>) -> io::Result<bool> {
        let limit = limit_ms.map(|ms| Timespec { tv_sec: (ms / 1000) as i64, tv_nsec: (ms % 1000 * 1_000_000) as i64 });
        loop {
            let mut polls = [PollFd::from_borrowed_fd(self.pidfd.as_fd(), PollFlags::IN)];
            match poll(&mut polls, limit.as_ref()) {
                Err(Errno::INTR) => {}
                Ok(ended) => return Ok(ended > 0),
                Err(error) => return Err(error.into()),
            }
        }
    }

    pub fn signal(&self, id: &ContainerId, signal: i32) -> Result<(), Error> {
        let failed = |source| Error::Signal { id: id.clone(), signal, source };
        if !(1..=64).contains(&signal) || [libc::SIGSTOP, libc::SIGCHLD, KILL_ALL].contains(&signal) {
            return Err(failed(io::ErrorKind::InvalidInput.into()));
        }
        self.lift_limit(id, ContainerCgroup::reset_cpu_throttling);
        // A frozen process would handle the signal only when it is thawed some day.
        let mut thawed = Vec::new();
        self.lift_limit(id, |group| {
            if group.is_frozen()? {
                // It may go on swapping: a program reads its memory back to shut down, and its node may have no room for all of it.
                group.freeze(false)?;
                thawed = group.pids()?;
            }
            Ok(())
        });
        self.standby.interrupt_reclaims();
        if let Err(error) = await_rest(&thawed) {
            tracing::warn!(%id, %error, "cannot read the threads of a thawed container: it gets its signal at once");
        }
        self.send(signal).map_err(failed)
    }

    /// Lifts a limit that would delay a signal, an end or a freeze. If that fails they still happen, but later.
    fn lift_limit(&self, id: &ContainerId, lift: impl FnOnce(&ContainerCgroup) -> Result<(), CgroupError>) {
        let lifted = self.with_slot(id, |slot| Ok(lift(&slot.group)?));
        if let Err(error) = lifted
            && !matches!(error, Error::HasEnded(_))
        {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(%id, error, "cannot lift the container's CPU limit: stopping or freezing it may take longer");
        }
    }

    /// Sends a signal to the init. A container that has ended needs none, so that is no error.
    fn send(&self, signal: i32) -> io::Result<()> {
        // SAFETY: passes our own descriptor and plain numbers.
        let result = unsafe {
            libc::syscall(libc::SYS_pidfd_send_signal, self.pidfd.as_raw_fd(), signal, std::ptr::null::<()>(), 0)
        };
        match result {
            0 => Ok(()),
            _ => match io::Error::last_os_error() {
                error if error.raw_os_error() == Some(libc::ESRCH) => Ok(()),
                error => Err(error),
            },
        }
    }

    /// Ends every process. `fd_reserve` provides descriptors when this process has none left.
    pub fn kill(&self, id: &ContainerId, fd_reserve: &FdReserve) -> Result<(), Error> {
        let failed = |signal| move |source| Error::Signal { id: id.clone(), signal, source };
        self.lift_limit(id, ContainerCgroup::remove_cpu_limit);
        self.killed.store(true, Ordering::Release);
        self.send(KILL_ALL).map_err(failed(KILL_ALL))?;
        self.thaw_to_end(id, fd_reserve);
        let wait_failed = |source| Error::Machine("the end of a container", source);
        if !self.wait(Some(KILL_TIMEOUT_MS)).map_err(wait_failed)? {
            tracing::warn!(%id, "the container's init does not respond: killing it");
            self.send(libc::SIGKILL).map_err(failed(libc::SIGKILL))?;
        }
        Ok(())
    }

    /// If this fails, the frozen processes end with their init, because the kernel also kills frozen processes then.
    fn thaw_to_end(&self, id: &ContainerId, fd_reserve: &FdReserve) {
        let thawed = match self.thaw(id) {
            Err(Error::Cgroup(CgroupError::Read { .. } | CgroupError::Write { .. })) => {
                fd_reserve.with_free_fds(|| self.thaw(id))
            }
            other => other,
        };
        if let Err(error) = thawed
            && !matches!(error, Error::HasEnded(_))
        {
            tracing::warn!(%id, error = &error as &dyn std::error::Error, "cannot thaw a container that is being stopped");
        }
    }

    /// Freezes the container if `wanted` keeps returning true while the slot is locked.
    pub fn freeze(&self, id: &ContainerId, wanted: &dyn Fn() -> bool) -> Result<(), Error> {
        self.await_init().map_err(|source| record_error(&self.dir, source))?;
        // A process that has exceeded its CPU quota freezes only after the quota is refilled.
        self.lift_limit(id, ContainerCgroup::reset_cpu_throttling);
        let ended = || self.wait(Some(0)).map_err(|source| Error::Machine("the end of a container", source));
        self.with_slot(id, |slot| match self.is_killed() || ended()? {
            true => Err(Error::HasEnded(id.clone())),
            false if wanted() && slot.group.freeze_while(wanted)? => Ok(()),
            false => Err(Error::FreezeSuperseded(id.clone())),
        })
    }

    pub fn thaw(&self, id: &ContainerId) -> Result<(), Error> {
        self.standby.interrupt_reclaims();
        self.with_slot(id, |slot| Ok(slot.group.forbid_swap().and(slot.group.freeze(false))?))
    }

    /// Waits until the init has been executed or has ended. A launch returns as soon as the program runs; until its init is executed, it uses
    /// the launcher's memory, and freezing it would block the launcher.
    fn await_init(&self) -> io::Result<()> {
        let process = ContainerRecord::read(&self.record)?.ok_or(io::ErrorKind::InvalidData)?.process;
        let deadline = Instant::now() + INIT_TIMEOUT;
        while !process.is_init()? && !self.wait(Some(1))? {
            if Instant::now() > deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
        Ok(())
    }

    pub fn main_thread_state(&self, id: &ContainerId) -> Result<MainThreadState, Error> {
        let read =
            || program_state(ContainerRecord::read(&self.record)?.ok_or(io::ErrorKind::InvalidData)?.process.pid);
        let state = read().map_err(|source| Error::Machine("the state of a container's program", source))?;
        state.ok_or_else(|| Error::HasEnded(id.clone()))
    }

    /// Returns the reading end of the busy mark if a process in the container holds it open for writing. Asks the init's own descriptor, which
    /// no other process in the container can reach; takes three system calls. An init need not have a mark: those of OCI bundles have none.
    pub fn held_busy_mark(&self) -> Result<Option<OwnedFd>, Error> {
        match pidfd_getfd(&self.pidfd, BUSY_MARK, PidfdGetfdFlags::empty()) {
            Ok(mark) => Ok(Some(mark).filter(has_writer)),
            Err(error @ (Errno::MFILE | Errno::NFILE)) => Err(Error::Machine("the busy mark", error.into())),
            // The init has no mark, or has ended.
            Err(_) => Ok(None),
        }
    }
}

fn has_writer(mark: &OwnedFd) -> bool {
    if !rustix::fs::fstat(mark).is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::Fifo) {
        return false;
    }
    let mut page = [0_u8; 4096];
    for _ in 0..MAX_MARK_PAGES {
        match rustix::io::read(mark, &mut page) {
            Ok(0) => return false, // end of file: no writer
            Ok(_) => {}
            Err(error) => return error == Errno::AGAIN,
        }
    }
    true
}

pub fn record_error(dir: &DirHandle, source: io::Error) -> Error {
    Error::State { what: "use", path: dir.record_path(), source }
}

/// Determines how a container ended and stores it permanently. `oom_kills` is `None` when its cgroup is gone.
pub fn conclude(file: &File, oom_kills: Option<u64>, was_killed: bool) -> io::Result<EndedContainer> {
    let record = ContainerRecord::read(file)?.ok_or(io::ErrorKind::InvalidData)?;
    let now = machine::now_unix_ms();
    let oom = oom_kills.is_some_and(|kills| kills > record.oom_kills_before);
    // An init that was too slow has been killed too, and has recorded nothing.
    let status = record.end.map(|(status, _)| status).or(was_killed.then_some(libc::SIGKILL));
    let exit = record.exit.unwrap_or_else(|| record::exit_status(status, oom));
    let termination = record.termination(exit, now);
    // An exit code recorded by the init is final. Anything else depends on a cgroup that the next container will use.
    if !(matches!(exit, ContainerExit::Code(_)) && record.end.is_some()) {
        ContainerRecord::set_exit(file, exit, termination.ended_unix_ms)?;
    }
    Ok(termination)
}

/// Waits until thawed processes are back in the system calls that the freeze interrupted.
///
/// Until then each of their threads looks for signals, so any of them may take one that the kernel would give to the main thread. Python, for
/// one, runs handlers only in its main thread, which would go on waiting.
#[expect(clippy::disallowed_methods, reason = "no event tells that a thread sleeps")]
fn await_rest(pids: &[u32]) -> io::Result<()> {
    let deadline = Instant::now() + THAW_TIMEOUT;
    for pid in pids {
        while Instant::now() < deadline && has_active_thread(*pid)? {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    Ok(())
}
