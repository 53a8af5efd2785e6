//! Programs executed in a running container in addition to its own (exec), and file copies in and out of it.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Gid, Uid};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::pipe::{PipeFlags, pipe_with};

use super::container::ContainerHandle;
use super::launchers::{LauncherOutcome, Launchers};
use super::{ContainerExit, Error, process_identity};
use crate::kernel::cgroup::{JoinMethod, NodeCgroup};
pub use crate::launch::wire::TerminalSize;
use crate::launch::wire::{self, EnterRequest, EnterTask, LauncherRequest, StepFailure, SupervisorReport};
use crate::spec::{ContainerId, ContainerSpec};

/// From the request to the program's execution: usually some milliseconds, on an overloaded machine some hundreds.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the supervisor may take to exit after its program.
const END_TIMEOUT: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

/// How the program's standard streams are connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExecStdio {
    /// Three pipes.
    Pipes,
    /// A new terminal of this size.
    Terminal(TerminalSize),
}

/// A copy of files as a tar archive with one top entry. The copying process exits with 0, or writes an error to standard error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileCopy {
    /// Reads the archive from standard input. The copied files belong to the app's user.
    In {
        /// An existing directory receives the entry under its own name. Otherwise the last component becomes the entry's name.
        path: PathBuf,
        /// Fail if `path` is not an existing directory.
        must_be_directory: bool,
    },
    /// Writes the archive to standard output.
    Out { path: PathBuf },
}

/// A program in a container. Dropping this kills the program and its process group.
#[derive(Debug)]
pub struct ExecProcess {
    id: ContainerId,
    pub streams: ExecStreams,
    supervisor: SupervisorLink,
}

/// The runtime's ends of the program's streams.
#[derive(Debug)]
pub enum ExecStreams {
    /// Dropping `input` closes the program's standard input.
    Pipes { input: Option<OwnedFd>, output: OwnedFd, errors: OwnedFd },
    /// For reading and writing. Reads fail with EIO when no process has the terminal open any more.
    Terminal(OwnedFd),
}

impl ExecStreams {
    /// Resizes the terminal. Does nothing for pipes.
    pub fn resize(&self, size: TerminalSize) -> io::Result<()> {
        match self {
            Self::Pipes { .. } => Ok(()),
            Self::Terminal(terminal) => crate::launch::resize(terminal, size),
        }
    }
}

/// The connection to the program's supervisor, which kills the program when `control` is closed.
#[derive(Debug)]
struct SupervisorLink {
    control: Option<OwnedFd>,
    pidfd: OwnedFd,
}

impl Drop for SupervisorLink {
    /// Waits until program and supervisor are gone. If the launcher died, the supervisor is a child of this process and must be reaped.
    fn drop(&mut self) {
        drop(self.control.take());
        let mut polls = [PollFd::new(&self.pidfd, PollFlags::IN)];
        if poll(&mut polls, Some(&END_TIMEOUT)).is_ok_and(|ready| ready > 0) {
            process_identity::reap(self.pidfd.as_fd());
        }
    }
}

impl SupervisorLink {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.control.as_ref().map_or_else(|| self.pidfd.as_fd(), AsFd::as_fd)
    }

    fn receive(&self) -> io::Result<Option<(SupervisorReport, Vec<OwnedFd>)>> {
        wire::receive::<SupervisorReport>(self.as_fd(), &mut Vec::new())
    }
}

impl AsFd for ExecProcess {
    /// Readable when the program has ended.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.supervisor.as_fd()
    }
}

impl ExecProcess {
    /// Waits for the program's end.
    pub fn wait(&self) -> Result<ContainerExit, Error> {
        match self.supervisor.receive() {
            Ok(Some((SupervisorReport::Ended(status), _))) => Ok(exit_status(status)),
            Ok(Some((SupervisorReport::Failed(failure), _))) => Err(Error::Enter { id: self.id.clone(), failure }),
            // The supervisor was killed, and the program with it.
            Ok(Some((SupervisorReport::Started, _)) | None) => Ok(ContainerExit::Unknown),
            Err(error) => Err(Error::Machine("how a program ended", error)),
        }
    }
}

fn exit_status(status: i32) -> ContainerExit {
    if libc::WIFEXITED(status) {
        ContainerExit::Code(libc::WEXITSTATUS(status))
    } else {
        ContainerExit::Signal(libc::WTERMSIG(status))
    }
}

struct StdioPipes {
    ours: [OwnedFd; 3],
    theirs: [OwnedFd; 3],
}

/// Makes pipes owned by the program's user, so that it can open `/dev/stdout`.
fn make_pipes(owner: (u32, u32)) -> io::Result<StdioPipes> {
    let pipe = || pipe_with(PipeFlags::CLOEXEC);
    let ((input, to_input), (from_output, output), (from_errors, errors)) = (pipe()?, pipe()?, pipe()?);
    let theirs = [input, output, errors];
    for end in &theirs {
        rustix::fs::fchown(end, Some(Uid::from_raw(owner.0)), Some(Gid::from_raw(owner.1)))?;
    }
    Ok(StdioPipes { ours: [to_input, from_output, from_errors], theirs })
}

/// Starts a process in the container that copies files.
pub fn start_copy(
    launchers: &Launchers,
    cgroups: &NodeCgroup,
    container: &ContainerHandle,
    spec: &ContainerSpec,
    copy: FileCopy,
) -> Result<ExecProcess, Error> {
    let task = match copy {
        FileCopy::In { path, must_be_directory } => EnterTask::Unpack { path, must_be_directory },
        FileCopy::Out { path } => EnterTask::Pack(path),
    };
    let pipes = make_pipes((0, 0)).map_err(|source| Error::Machine("pipes", source))?;
    let theirs: Vec<BorrowedFd<'_>> = pipes.theirs.iter().map(AsFd::as_fd).collect();
    let supervisor = enter(launchers, cgroups, container, spec, &task, &theirs)?;
    await_started(&spec.id, supervisor, Some(pipes.ours))
}

/// Starts a program in the container and waits until it has been executed.
pub fn start_program(
    launchers: &Launchers,
    cgroups: &NodeCgroup,
    container: &ContainerHandle,
    spec: &ContainerSpec,
    stdio: ExecStdio,
) -> Result<ExecProcess, Error> {
    let (task, pipes) = match stdio {
        ExecStdio::Terminal(size) => (EnterTask::ExecuteOnTerminal(size), None),
        ExecStdio::Pipes => {
            let first = container.with_slot(&spec.id, |slot| Ok(slot.first_id))?;
            let pipes = make_pipes((first + spec.user.uid, first + spec.user.gid));
            (EnterTask::Execute, Some(pipes.map_err(|source| Error::Machine("pipes", source))?))
        }
    };
    let theirs: Vec<BorrowedFd<'_>> = pipes.iter().flat_map(|pipes| &pipes.theirs).map(AsFd::as_fd).collect();
    let supervisor = enter(launchers, cgroups, container, spec, &task, &theirs)?;
    await_started(&spec.id, supervisor, pipes.map(|pipes| pipes.ours))
}

/// Has a launcher start the supervisor of a process in the container.
fn enter(
    launchers: &Launchers,
    cgroups: &NodeCgroup,
    container: &ContainerHandle,
    spec: &ContainerSpec,
    task: &EnterTask,
    stdio: &[BorrowedFd<'_>],
) -> Result<SupervisorLink, Error> {
    let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
        .map_err(|error| Error::Machine("a socket", error.into()))?;
    let outcome = container.with_slot(&spec.id, |slot| {
        if slot.group.is_frozen()? {
            return Err(Error::Frozen(spec.id.clone()));
        }
        let joining = slot.group.join_method()?;
        let mut fds = vec![theirs.as_fd(), container.pidfd()];
        fds.extend(stdio);
        match &joining {
            JoinMethod::WriteProcs(procs) => fds.extend(procs.iter().map(|procs| procs.as_fd())),
            JoinMethod::CloneInto(dir) => fds.push(dir.as_fd()),
        }
        let request = LauncherRequest::Enter(Box::new(EnterRequest {
            spec: ContainerSpec { oom_score: container.oom_score(), ..spec.clone() },
            task: task.clone(),
            into_cgroup: matches!(joining, JoinMethod::CloneInto(_)),
        }));
        let outcome = launchers.request(&request, &fds, cgroups);
        outcome.map_err(|source| Error::EnterLauncher { id: spec.id.clone(), source })
    })?;
    match outcome {
        LauncherOutcome::Entered(pidfd) => Ok(SupervisorLink { control: Some(ours), pidfd }),
        LauncherOutcome::Failed(failure) => Err(Error::Enter { id: spec.id.clone(), failure }),
        LauncherOutcome::Started { .. } => {
            Err(Error::Machine("the launcher's reply", io::ErrorKind::InvalidData.into()))
        }
    }
}

fn await_started(
    id: &ContainerId,
    supervisor: SupervisorLink,
    pipes: Option<[OwnedFd; 3]>,
) -> Result<ExecProcess, Error> {
    let failed = |step: &str, cause: &str| {
        let failure = StepFailure { step: step.to_owned(), cause: cause.to_owned(), errno: None, undo: None };
        Error::Enter { id: id.clone(), failure }
    };
    let timeout = Timespec { tv_sec: START_TIMEOUT.as_secs() as i64, tv_nsec: 0 };
    let mut polls = [PollFd::from_borrowed_fd(supervisor.as_fd(), PollFlags::IN)];
    if poll(&mut polls, Some(&timeout)).is_ok_and(|ready| ready == 0) {
        // A supervisor that waits for a program which cannot start ends only by this.
        let killed = rustix::process::pidfd_send_signal(&supervisor.pidfd, rustix::process::Signal::KILL);
        tracing::warn!(%id, ?killed, "a program in the container did not start in time");
        return Err(failed("start a program", "it did not start within 10 s; check whether the container is frozen"));
    }
    match supervisor.receive().map_err(|source| Error::Machine("whether a program was started", source))? {
        Some((SupervisorReport::Started, mut fds)) => {
            let streams = match pipes {
                Some([input, output, errors]) => ExecStreams::Pipes { input: Some(input), output, errors },
                None => ExecStreams::Terminal(fds.pop().ok_or_else(|| failed("open a terminal", "none was returned"))?),
            };
            Ok(ExecProcess { id: id.clone(), streams, supervisor })
        }
        Some((SupervisorReport::Failed(failure), _)) => Err(Error::Enter { id: id.clone(), failure }),
        Some((SupervisorReport::Ended(_), _)) | None => Err(failed("start a program", "its supervisor was killed")),
    }
}
