//! Starts a process in a running container (exec, file copies). A fork of the launcher, one for each process, joins the container, starts
//! the process there and supervises it. It reports to the runtime over a socket of its own.
//!
//! ```text
//!   launcher ──fork──> supervisor ──joins all namespaces──> fork ──joins the cgroups──> steps ──> the program
//!      └─ next request    └─ waits for the program and for the runtime: when that closes its socket, kills the program and its group
//! ```
//!
//! The supervisor itself stays outside of the container's PID namespace and cgroups: no process inside can see, signal or count it.

use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{Mode, OFlags};
use rustix::pipe::{PipeFlags, pipe_with};

use super::context::LauncherContext;
use super::entered_process::{self, ABOUT_TO_EXECUTE, NOT_RESUMED, Stdio};
use super::file_copy;
use super::inherited_settings::pass_on_oom_score;
use super::join::{self, CgroupProcsFiles};
use super::protections::Protection;
use super::setup::{ExecData, failure, program_failure, raise_hard_limits};
use super::terminal;
use super::wire::{self, EnterRequest, EnterTask, StepFailure, SupervisorReport};
use crate::kernel::process::exits_within;
use crate::steps::{self, EnterStep, LaunchPlan, NodeParameters};

/// The descriptors that came with a request.
struct EnterFds {
    control: OwnedFd,
    container: OwnedFd,
    stdio: Option<Stdio>,
    cgroups: Vec<OwnedFd>,
}

impl EnterFds {
    fn sort(task: &EnterTask, fds: Vec<OwnedFd>) -> Option<Self> {
        let mut fds = fds.into_iter();
        let (control, container) = (fds.next()?, fds.next()?);
        let stdio = match task {
            EnterTask::Execute | EnterTask::Unpack { .. } | EnterTask::Pack(_) => {
                Some(Stdio([fds.next()?, fds.next()?, fds.next()?]))
            }
            EnterTask::ExecuteOnTerminal(_) => None,
        };
        Some(Self { control, container, stdio, cgroups: fds.collect() })
    }

    fn numbers(&self) -> Vec<i32> {
        let stdio = self.stdio.iter().flat_map(|stdio| &stdio.0);
        let all = [&self.control, &self.container].into_iter().chain(stdio).chain(&self.cgroups);
        all.map(AsRawFd::as_raw_fd).collect()
    }
}

/// Forks a supervisor and returns its pidfd at once.
pub fn start(context: &LauncherContext, request: &EnterRequest, fds: Vec<OwnedFd>) -> Result<OwnedFd, StepFailure> {
    let missing = || failure("read the request".to_owned(), &io::Error::other("descriptors are missing"));
    let fds = EnterFds::sort(&request.task, fds).ok_or_else(missing)?;
    let forked = fork().map_err(|error| failure("start the supervisor of a process".to_owned(), &error))?;
    match forked {
        Some((_, pidfd)) => Ok(pidfd),
        None => supervise(context, request, fds),
    }
}

/// Returns the child's pid and pidfd in the parent, `None` in the child.
fn fork() -> io::Result<Option<(i32, OwnedFd)>> {
    let mut pidfd = -1_i32;
    let args = crate::kernel::sys::CloneArgs {
        flags: libc::CLONE_PIDFD as u64,
        pidfd: &raw mut pidfd as u64,
        exit_signal: libc::SIGCHLD as u64,
        ..Default::default()
    };
    // SAFETY: a fork of a single-threaded process: the child may do whatever the parent may.
    match unsafe { libc::syscall(libc::SYS_clone3, &raw const args, size_of_val(&args)) } {
        0 => Ok(None),
        // SAFETY: the kernel has just created this descriptor for us.
        pid @ 1.. => Ok(Some((pid as i32, unsafe { OwnedFd::from_raw_fd(pidfd) }))),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The body of the supervisor. A failed report is ignored, because then the runtime is gone.
fn supervise(context: &LauncherContext, request: &EnterRequest, mut fds: EnterFds) -> ! {
    let found = if request.spec.has_init() { Ok(()) } else { join_program_instead(context, &mut fds) };
    let scored = found.and_then(|()| pass_on_oom_score(context, request.spec.oom_score));
    let detached = scored.and_then(|()| detach_from_launcher(&fds));
    let EnterFds { control, container, stdio, cgroups } = fds;
    let result = detached.and_then(|()| run(context, request, &control, container, stdio, cgroups));
    let report = match result {
        Ok(status) => SupervisorReport::Ended(status),
        Err(failure) => SupervisorReport::Failed(failure),
    };
    let code = i32::from(wire::send(control.as_fd(), &report, &[]).is_err());
    // SAFETY: ends this process at once, without destructors for memory copied from the launcher.
    unsafe { libc::_exit(code) }
}

/// Makes the program the process to join: one that is its own init has a PID namespace below that of the container's init.
fn join_program_instead(context: &LauncherContext, fds: &mut EnterFds) -> Result<(), StepFailure> {
    let program = join::program_of(context.proc.as_fd(), fds.container.as_fd());
    fds.container = program.map_err(|error| failure("find the container's program".to_owned(), &error))?;
    Ok(())
}

/// Closes the launcher's descriptors. Restores SIGCHLD, which the launcher ignores, so that this process can wait for its children.
fn detach_from_launcher(fds: &EnterFds) -> Result<(), StepFailure> {
    // SAFETY: passes numbers only.
    let restored = unsafe { libc::signal(libc::SIGCHLD, libc::SIG_DFL) } != libc::SIG_ERR;
    let restored = if restored { Ok(()) } else { Err(io::Error::last_os_error()) };
    let closed = restored.and_then(|()| join::close_all_but(&fds.numbers()));
    closed.map_err(|error| failure("close the launcher's files".to_owned(), &error))
}

/// Runs the process to its end and returns its wait status.
fn run(
    context: &LauncherContext,
    request: &EnterRequest,
    control: &OwnedFd,
    container: OwnedFd,
    stdio: Option<Stdio>,
    cgroups: Vec<OwnedFd>,
) -> Result<i32, StepFailure> {
    let at = |step: &'static str| move |error: io::Error| failure(step.to_owned(), &error);
    let cgroups = CgroupProcsFiles::new(cgroups, request.into_cgroup).map_err(at("open the container's cgroups"))?;
    // Only possible before this process joins the container. The new process inherits it.
    raise_hard_limits(std::process::id(), &request.spec.ulimits)?;
    let shared_kinds = if context.protections.has(Protection::UserNamespace) { 0 } else { libc::CLONE_NEWUSER };
    join::namespaces(container.as_fd(), shared_kinds).map_err(|error| match error.raw_os_error() {
        Some(libc::ESRCH) => at("enter the container")(io::Error::other("it has exited")),
        _ => at("enter the container")(error),
    })?;
    let (terminal, stdio) = match (stdio, &request.task) {
        (Some(stdio), _) => (None, stdio),
        (None, EnterTask::ExecuteOnTerminal(size)) => {
            let (outer, stdio) =
                open_terminal(*size, request.spec.user.uid).map_err(at("open a terminal in the container"))?;
            (Some(outer), stdio)
        }
        (None, _) => return Err(at("connect the standard streams")(io::ErrorKind::NotFound.into())),
    };
    let process = start_process(context, request, &container, &cgroups, stdio)?;
    drop(container);
    let attached: Vec<_> = terminal.iter().map(AsFd::as_fd).collect();
    if wire::send(control.as_fd(), &SupervisorReport::Started, &attached).is_err() {
        process.kill();
    }
    drop(terminal);
    let status = process.wait(Some(control));
    if let EnterTask::Unpack { path, must_be_directory } = &request.task {
        file_copy::clean(path, *must_be_directory, copy_number());
    }
    Ok(status)
}

/// Number of the temporary directory for incoming files: the supervisor's pid, which is unique while it runs.
fn copy_number() -> u32 {
    std::process::id()
}

fn open_terminal(size: wire::TerminalSize, owner: u32) -> io::Result<(OwnedFd, Stdio)> {
    let (outer, inner) = terminal::open(size, owner)?;
    let stdio = Stdio([inner.try_clone()?, inner.try_clone()?, inner]);
    Ok((outer, stdio))
}

/// Starts the process and returns when it has executed its program or begun its task. On an error it is removed.
fn start_process(
    context: &LauncherContext,
    request: &EnterRequest,
    container: &OwnedFd,
    cgroups: &CgroupProcsFiles,
    stdio: Stdio,
) -> Result<SupervisedProcess, StepFailure> {
    let at = |step: &'static str| move |error: io::Error| failure(step.to_owned(), &error);
    let node = NodeParameters {
        address: std::net::Ipv4Addr::UNSPECIFIED,
        nameservers: Vec::new(),
        present: Vec::new(),
        visible_controllers: Vec::new(),
        has_ipv6: false,
        can_expose_outputs: false,
        max_open_files: context.max_open_files,
        bare: false,
        mounts: Default::default(),
        search_domain: Default::default(),
    };
    let plan = steps::plan(&request.spec, &node);
    let steps = match request.task {
        EnterTask::Execute => steps::exec_steps(&plan, false),
        EnterTask::ExecuteOnTerminal(_) => steps::exec_steps(&plan, true),
        EnterTask::Unpack { .. } | EnterTask::Pack(_) => steps::copy_steps(&plan),
    };
    let number = copy_number();
    let data = ExecData::new(&plan, &request.spec);
    let pipe = || pipe_with(PipeFlags::CLOEXEC).map_err(|error| at("create a pipe")(error.into()));
    let ((wait, resume), (report, report_end)) = (pipe()?, pipe()?);
    let forked = fork().map_err(|error| {
        // In a PID namespace whose init has ended the kernel reports ENOMEM.
        let ended = error.raw_os_error() == Some(libc::ENOMEM)
            && exits_within(container.as_fd(), Duration::ZERO).unwrap_or(false);
        at("start a process in the container")(if ended { io::Error::other("it has exited") } else { error })
    })?;
    let Some((pid, pidfd)) = forked else {
        drop((resume, report));
        let process =
            entered_process::EnteredProcess { context, plan: &plan, steps: &steps, data: &data, stdio: &stdio };
        process.run(&wait, &report_end, || entered_process::copy_files(&request.task, copy_owner(request), number))
    };
    drop((wait, report_end, stdio));
    let process = SupervisedProcess { pid, pidfd };
    let joined = cgroups.add(pid);
    if let Err(error) = joined.and_then(|()| Ok(rustix::io::write(&resume, b"g").map(drop)?)) {
        process.kill();
        process.wait(None);
        // The process may have failed before and reported the cause.
        let own = read_report(&report, &plan, &steps).filter(|failure| failure.errno.is_some());
        return Err(own.unwrap_or_else(|| at("add the process to the container's cgroups")(error)));
    }
    match read_report(&report, &plan, &steps) {
        None => Ok(process),
        Some(failure) => {
            process.kill();
            process.wait(None);
            Err(failure)
        }
    }
}

/// Incoming files belong to the app's user.
fn copy_owner(request: &EnterRequest) -> file_copy::FileOwner {
    file_copy::FileOwner { uid: request.spec.user.uid, gid: request.spec.user.gid }
}

/// Reads the process's report. Returns `None` when it has executed its program or begun its task.
fn read_report(report: &OwnedFd, plan: &LaunchPlan, steps: &[EnterStep]) -> Option<StepFailure> {
    let mut bytes = Vec::new();
    let mut piece = [0_u8; 16];
    loop {
        match rustix::io::read(report, &mut piece) {
            Ok(0) => break,
            Ok(n) => bytes.extend_from_slice(&piece[..n]),
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Some(failure("read the report of the program's start".to_owned(), &error.into())),
        }
    }
    let about_to_execute = bytes.first() == Some(&ABOUT_TO_EXECUTE);
    let rest = if about_to_execute { &bytes[1..] } else { &bytes[..] };
    if rest.is_empty() && about_to_execute {
        return None;
    }
    let number = |at: usize| rest.get(at..at + 4).and_then(|b| b.try_into().ok()).map(i32::from_ne_bytes);
    let (Some(step), Some(errno)) = (number(0), number(4)) else {
        return Some(failure("start a process in the container".to_owned(), &io::Error::other("it was killed")));
    };
    let error = io::Error::from_raw_os_error(errno);
    Some(match steps.get(step as usize) {
        // This process has joined the container, so its own root directory is the container's.
        Some(EnterStep::Program(step)) => {
            let root = rustix::fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok();
            program_failure(step, plan, root.as_ref().map(AsFd::as_fd), &error)
        }
        Some(step) => failure(entered_process::describe(step), &error),
        None if step == NOT_RESUMED => failure("wait for the container's cgroups".to_owned(), &error),
        None => failure("start a process in the container".to_owned(), &error),
    })
}

/// A process in the container, a child of this supervisor.
struct SupervisedProcess {
    pid: i32,
    pidfd: OwnedFd,
}

impl SupervisedProcess {
    /// Kills the process and its process group. Processes that have left the group stay.
    fn kill(&self) {
        // SAFETY: passes numbers only; the pid is that of a child which was not waited for. Its group may not exist yet or any more.
        unsafe {
            libc::kill(-self.pid, libc::SIGKILL);
            libc::kill(self.pid, libc::SIGKILL);
        }
    }

    /// Waits for the end of the process and returns its wait status. Kills it when the other end of `control` is closed.
    fn wait(&self, control: Option<&OwnedFd>) -> i32 {
        let mut control = control;
        loop {
            let mut polls = vec![PollFd::new(&self.pidfd, PollFlags::IN)];
            polls.extend(control.map(|socket| PollFd::new(socket, PollFlags::IN)));
            match poll(&mut polls, None) {
                Err(rustix::io::Errno::INTR) => continue,
                Err(_) => break,
                Ok(_) => {}
            }
            if !polls[0].revents().is_empty() {
                break;
            }
            if polls.get(1).is_some_and(|socket| !socket.revents().is_empty()) {
                self.kill();
                control = None;
            }
        }
        let mut status = 0;
        // SAFETY: our own child and a local variable for its status.
        while unsafe { libc::waitpid(self.pid, &raw mut status, 0) } < 0
            && io::Error::last_os_error().kind() == io::ErrorKind::Interrupted
        {}
        status
    }
}
