//! The launcher processes of a runtime. Each handles one request at a time and is replaced when it dies.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::{Condvar, Mutex, PoisonError};

use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair, sockopt};

use super::config::LauncherCommand;
use super::cpu_pin::CpuPin;
use super::process_identity;
use crate::kernel::cgroup::{CgroupError, NodeCgroup};
use crate::launch::wire::{self, LauncherReply, LauncherRequest, StepFailure};
use crate::launch::{CPU_VARIABLE, DETACHED_LAYERS_VARIABLE, LaunchPhase, LayerMode, SOCKET_FD};

#[derive(Debug, thiserror::Error)]
pub enum LauncherError {
    #[error("cannot start the launcher {program}")]
    Start {
        program: String,
        #[source]
        source: io::Error,
    },
    /// The launcher could not prepare its own environment.
    #[error("the launcher could not {}: {}", .0.step, .0.cause)]
    Context(StepFailure),
    /// It ended during a request or before the first one.
    #[error("the launcher {program} exited unexpectedly: check that this program calls `launcher_main`")]
    Gone { program: String },
    #[error("cannot communicate with the launcher")]
    Socket(#[source] io::Error),
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
}

#[derive(Debug)]
pub enum LauncherOutcome {
    /// The container's program has been executed.
    Started {
        pid: u32,
        pidfd: OwnedFd,
        mount_namespace: OwnedFd,
        started_unix_ms: u64,
        phases_ns: Vec<(LaunchPhase, u64)>,
    },
    /// Pidfd of the supervisor of a process in a running container.
    Entered(OwnedFd),
    /// The step failed and was undone.
    Failed(StepFailure),
}

#[derive(Debug)]
struct Launcher {
    /// The CPU to which the process is pinned.
    cpu: usize,
    socket: OwnedFd,
    process: Child,
    buffer: Vec<u8>,
}

/// Holds the idle launchers. A launcher that handles a request is taken out.
#[derive(Debug)]
pub struct Launchers {
    command: LauncherCommand,
    layer_mode: LayerMode,
    idle: Mutex<Vec<Launcher>>,
    available: Condvar,
}

impl Launchers {
    /// Starts `count` launchers, distributed over the usable CPUs.
    pub fn start(
        command: LauncherCommand,
        layer_mode: LayerMode,
        count: usize,
        cgroups: &NodeCgroup,
    ) -> Result<Self, LauncherError> {
        let all = Self { command, layer_mode, idle: Mutex::new(Vec::new()), available: Condvar::new() };
        let cpus = allowed_cpus();
        for cpu in cpus.iter().cycle().take(count.max(1)) {
            let launcher = Launcher::start(&all.command, layer_mode, *cpu, cgroups)?;
            all.give_back(launcher);
        }
        Ok(all)
    }

    /// Sends one request to a launcher and waits for the outcome. A launcher that has ended is replaced. The request is repeated only if the old
    /// launcher cannot have read it, which a reset connection proves.
    pub fn request(
        &self,
        request: &LauncherRequest,
        fds: &[BorrowedFd<'_>],
        cgroups: &NodeCgroup,
    ) -> Result<LauncherOutcome, LauncherError> {
        let mut launcher = self.take();
        let _pinned = (launcher.cpu == rustix::thread::sched_getcpu()).then(CpuPin::to_current);
        let mut answer = launcher.exchange(request, fds);
        if answer.as_ref().is_err_and(was_not_read) {
            launcher = self.replacement(launcher, cgroups)?;
            answer = launcher.exchange(request, fds);
        }
        if !matches!(answer, Ok(Some(_))) {
            launcher = self.replacement(launcher, cgroups)?;
        }
        self.give_back(launcher);
        match answer {
            Ok(Some(outcome)) => Ok(outcome),
            Ok(None) => Err(LauncherError::Gone { program: self.command.program.display().to_string() }),
            Err(error) => Err(LauncherError::Socket(error)),
        }
    }

    /// Returns the process ids of the idle launchers.
    pub fn pids(&self) -> Vec<u32> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).iter().map(|launcher| launcher.process.id()).collect()
    }

    fn take(&self) -> Launcher {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            match nearest(&mut idle) {
                Some(launcher) => return launcher,
                None => idle = self.available.wait(idle).unwrap_or_else(PoisonError::into_inner),
            }
        }
    }

    fn give_back(&self, launcher: Launcher) {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(launcher);
        self.available.notify_one();
    }

    /// Starts a new launcher. If that fails the old one is put back, so that the next request tries again instead of waiting forever.
    fn replacement(&self, old: Launcher, cgroups: &NodeCgroup) -> Result<Launcher, LauncherError> {
        match Launcher::start(&self.command, self.layer_mode, old.cpu, cgroups) {
            Ok(fresh) => {
                let pid = old.process.id();
                tracing::warn!(pid, "replaced a launcher that had ended unexpectedly");
                drop(old);
                process_identity::reap_orphans(pid);
                Ok(fresh)
            }
            Err(error) => {
                self.give_back(old);
                Err(error)
            }
        }
    }
}

impl Launcher {
    fn start(
        command: &LauncherCommand,
        layer_mode: LayerMode,
        cpu: usize,
        cgroups: &NodeCgroup,
    ) -> Result<Self, LauncherError> {
        let program = command.program.display().to_string();
        let (ours, theirs) = pair().map_err(LauncherError::Socket)?;
        let inherited = theirs.as_raw_fd();
        let mut child = Command::new(&command.program);
        child.args(&command.args).stdin(Stdio::null()).stdout(Stdio::null());
        child.env(CPU_VARIABLE, cpu.to_string());
        match layer_mode {
            LayerMode::Detached => child.env(DETACHED_LAYERS_VARIABLE, "1"),
            LayerMode::Attached => child.env_remove(DETACHED_LAYERS_VARIABLE),
        };
        // An own process group identifies the children that a dying launcher leaves, and keeps a terminal's signals away from containers.
        child.process_group(0);
        // SAFETY: calls only async-signal-safe functions. dup2 clears close-on-exec; fcntl does it when the number is right already.
        unsafe {
            child.pre_exec(move || {
                let result = if inherited == SOCKET_FD {
                    libc::fcntl(SOCKET_FD, libc::F_SETFD, 0)
                } else {
                    libc::dup2(inherited, SOCKET_FD)
                };
                if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
            });
        }
        let process = child.spawn().map_err(|source| LauncherError::Start { program: program.clone(), source })?;
        drop(theirs);
        let mut launcher = Self { cpu, socket: ours, process, buffer: Vec::new() };
        cgroups.add_launcher(launcher.process.id())?;
        match wire::receive::<LauncherReply>(launcher.socket.as_fd(), &mut launcher.buffer)
            .map_err(LauncherError::Socket)?
        {
            Some((LauncherReply::Ready, _)) => Ok(launcher),
            Some((LauncherReply::Failed(failure), _)) => Err(LauncherError::Context(failure)),
            _ => Err(LauncherError::Gone { program }),
        }
    }

    fn exchange(&mut self, request: &LauncherRequest, fds: &[BorrowedFd<'_>]) -> io::Result<Option<LauncherOutcome>> {
        wire::send(self.socket.as_fd(), request, fds)?;
        let Some((reply, fds)) = wire::receive::<LauncherReply>(self.socket.as_fd(), &mut self.buffer)? else {
            return Ok(None);
        };
        let mut fds = fds.into_iter();
        Ok(match (reply, fds.next()) {
            (LauncherReply::Started { pid, started_unix_ms, phases_ns }, Some(pidfd)) => {
                fds.next().map(|mount_namespace| LauncherOutcome::Started {
                    pid,
                    pidfd,
                    mount_namespace,
                    started_unix_ms,
                    phases_ns,
                })
            }
            (LauncherReply::Entered, Some(pidfd)) => Some(LauncherOutcome::Entered(pidfd)),
            (LauncherReply::Failed(failure), _) => Some(LauncherOutcome::Failed(failure)),
            _ => None,
        })
    }
}

impl Drop for Launcher {
    /// Closing its socket ends the launcher, not its containers.
    fn drop(&mut self) {
        let shut = rustix::net::shutdown(&self.socket, rustix::net::Shutdown::Both);
        if let Err(error) = shut.map_err(io::Error::from).and_then(|()| self.process.wait()) {
            tracing::debug!(%error, "a launcher had ended already");
        }
    }
}

/// Returns the CPUs that this process may use, at least one.
fn allowed_cpus() -> Vec<usize> {
    let Ok(set) = rustix::thread::sched_getaffinity(None) else { return vec![0] };
    let all: Vec<usize> = (0..rustix::thread::CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect();
    if all.is_empty() { vec![0] } else { all }
}

/// Prefers the idle launcher on this thread's CPU, because handing over to it wakes no other CPU.
fn nearest(idle: &mut Vec<Launcher>) -> Option<Launcher> {
    let here = rustix::thread::sched_getcpu();
    let near = idle.iter().rposition(|launcher| launcher.cpu == here);
    near.map(|at| idle.swap_remove(at)).or_else(|| idle.pop())
}

/// The kernel reports "reset" when the other end closed with unread data and "broken pipe" when it had closed before.
fn was_not_read(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe | io::ErrorKind::NotConnected)
}

/// Returns a pair of sockets that keep packets whole, with buffers for the longest one.
fn pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    for socket in [&ours, &theirs] {
        sockopt::set_socket_send_buffer_size(socket, wire::PACKET_BYTES * 2)?;
    }
    Ok((ours, theirs))
}
