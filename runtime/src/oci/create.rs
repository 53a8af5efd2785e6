//! The launching process of one bundle: opens what the steps need, clones the container's first process and synchronises with it at each stage.
//!
//! The child runs in this process's memory, as replicas' children do in their launcher, so everything that it uses is leaked. With `create` this process
//! exits first; the memory then stays until the child executes its program.

use std::ffi::c_char;
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI32, AtomicU32, Ordering};

use oci_spec::runtime::State;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{CWD, FileType, Mode, OFlags};
use rustix::process::{PidfdFlags, Signal, getpid, pidfd_open, pidfd_send_signal};

use super::cgroup::ContainerCgroups;
use super::describe;
use super::helper_thread::{self, HelperThread};
use super::network::Network;
use super::plan::{self, BundlePlan, stage};
use super::{OciError, trees};
use crate::kernel::namespace;
use crate::kernel::sys::{CloneArgs, clone3_on_stack};
use crate::launch::bundle::{BundleLaunch, pass};
use crate::launch::child::{self, ChildContext};
use crate::launch::wire::StepFailure;

const STACK_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub struct LaunchInputs<'a> {
    pub console: Option<ConsoleReceiver<'a>>,
    /// Paths for `create`: the fifo that `start` writes to, and the file for failures after this process has exited.
    pub later: Option<(PathBuf, PathBuf)>,
    /// The network namespace that a thread creates, and the socket that delivers it. The thread, and `before`, have finished before the child can run any
    /// program. Descriptors that the child inherits meanwhile are closed with all others that are not the program's.
    pub network: Option<(Network, OwnedFd)>,
    /// Another thread that must finish first.
    pub before: Option<HelperThread>,
    /// The container's root file system on the host.
    pub rootfs: &'a Path,
}

/// Receiver of the terminal.
#[derive(Debug)]
pub enum ConsoleReceiver<'a> {
    /// A listening socket.
    Socket(&'a Path),
    /// One end of a socket pair.
    Pair(OwnedFd),
}

/// A container whose first process exists.
#[derive(Debug)]
pub struct FirstProcess {
    shared: &'static ChildContext<'static>,
    bundled: &'static BundleLaunch,
    plan: &'static BundlePlan,
    states: Option<[File; 2]>,
    network: Option<Network>,
    before: Option<HelperThread>,
    later: Option<OwnedFd>,
    mounts: Option<OwnedFd>,
    /// First process of the container.
    pub pid: u32,
    pub pidfd: OwnedFd,
}

/// Descriptors that the child inherits. Closed here after the clone.
struct InheritedFds {
    root: Option<OwnedFd>,
    trees: Vec<OwnedFd>,
    namespaces: Vec<OwnedFd>,
    network: Option<OwnedFd>,
    later: Option<(OwnedFd, OwnedFd)>,
    console: Option<OwnedFd>,
    start: Option<OwnedFd>,
    outcome: Option<OwnedFd>,
    states: Option<[File; 2]>,
    own: OwnedFd,
}

/// Opens everything and clones the first process, which continues until [`plan::stage::CLONED`] or [`plan::stage::IN_CGROUPS`].
pub fn clone_first_process(plan: BundlePlan, mut inputs: LaunchInputs<'_>) -> Result<FirstProcess, OciError> {
    let (network, network_end) = inputs.network.take().unzip();
    // Other processes in the same PID namespace, and the container's own hooks, could reach inherited descriptors before the child closes them.
    let is_alone = plan.new_namespaces & libc::CLONE_NEWPID != 0 && !plan.has_child_hooks;
    let before = inputs.before.take().filter(|_| is_alone);
    if let Some(network) = network.as_ref().filter(|_| !is_alone) {
        network.settle();
    }
    let opened = InheritedFds { network: network_end, ..open(&plan, inputs)? };
    let plan: &'static BundlePlan = Box::leak(Box::new(plan));
    let bundled: &'static BundleLaunch = Box::leak(Box::new(bundled(plan, &opened)));
    // One allocation: at this size the allocator gets zeroed pages from the kernel.
    let stacks: &'static [u128] = Box::leak(vec![0; 2 * STACK_BYTES / size_of::<u128>()].into_boxed_slice());
    let (child_stack, program_stack) = stacks.split_at(stacks.len() / 2);
    let top = program_stack.as_ptr() as usize + STACK_BYTES;
    let shared: &'static ChildContext<'static> = Box::leak(Box::new(shared(plan, bundled, &opened, top)));
    if let Some(path) = &plan.pid_namespace {
        enter_pid(path)?;
    }
    // SAFETY: no pointers. The container must not read this process's memory, which shows the host.
    unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0) };
    let (pid, pidfd) = clone(plan, shared, child_stack)?;
    let later = opened.later.map(|(ours, _)| ours);
    Ok(FirstProcess { shared, bundled, plan, states: opened.states, network, before, later, mounts: None, pid, pidfd })
}

fn open(plan: &BundlePlan, inputs: LaunchInputs<'_>) -> Result<InheritedFds, OciError> {
    let by_path =
        |path: &PathBuf| File::open(path).map(OwnedFd::from).map_err(OciError::file("open the namespace", path));
    let own =
        pidfd_open(getpid(), PidfdFlags::empty()).map_err(|error| OciError::kernel("open a pidfd")(error.into()))?;
    let (start, outcome) = match &inputs.later {
        Some((start, outcome)) => (Some(fifo(start)?), Some(file(outcome)?)),
        None => (None, None),
    };
    Ok(InheritedFds {
        root: plan.root.as_ref().map(trees::open_part).transpose()?,
        trees: plan.trees.iter().map(|tree| trees::open(tree, inputs.rootfs)).collect::<Result<_, _>>()?,
        namespaces: plan.namespaces.iter().map(|(path, _)| by_path(path)).collect::<Result<_, _>>()?,
        network: None,
        later: (!plan.cgroup_mounts.is_empty())
            .then(|| pair("make a socket for the container's cgroups"))
            .transpose()?,
        console: inputs.console.map(console).transpose()?,
        start,
        outcome,
        states: if plan.has_child_hooks { Some([memory()?, memory()?]) } else { None },
        own,
    })
}

/// Creates a socket pair. `what` is for the error message.
pub fn pair(what: &str) -> Result<(OwnedFd, OwnedFd), OciError> {
    let made = std::os::unix::net::UnixStream::pair();
    made.map(|(ours, theirs)| (ours.into(), theirs.into())).map_err(OciError::kernel(what))
}

/// Opens the fifo for reading and writing: see [`super::BundleStep::AwaitStart`].
fn fifo(path: &Path) -> Result<OwnedFd, OciError> {
    let made = rustix::fs::mknodat(CWD, path, FileType::Fifo, Mode::from_raw_mode(0o600), 0);
    made.map_err(|error| OciError::file("make", path)(error.into()))?;
    let opened = rustix::fs::open(path, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty());
    opened.map_err(|error| OciError::file("open", path)(error.into()))
}

fn file(path: &Path) -> Result<OwnedFd, OciError> {
    File::create(path).map(OwnedFd::from).map_err(OciError::file("make", path))
}

fn memory() -> Result<File, OciError> {
    let made = rustix::fs::memfd_create("state", rustix::fs::MemfdFlags::CLOEXEC);
    made.map(File::from).map_err(|error| OciError::kernel("make a file in memory")(error.into()))
}

fn console(console: ConsoleReceiver<'_>) -> Result<OwnedFd, OciError> {
    let path = match console {
        ConsoleReceiver::Pair(socket) => return Ok(socket),
        ConsoleReceiver::Socket(path) => path,
    };
    let connected = std::os::unix::net::UnixStream::connect(path);
    connected.map(OwnedFd::from).map_err(OciError::file("connect to the console socket", path))
}

fn bundled(plan: &BundlePlan, opened: &InheritedFds) -> BundleLaunch {
    let fd = |fd: &Option<OwnedFd>| fd.as_ref().map_or(-1, AsRawFd::as_raw_fd);
    let states = opened.states.as_ref().map_or([-1; 2], |states| states.each_ref().map(AsRawFd::as_raw_fd));
    let (start, outcome) = (fd(&opened.start), fd(&opened.outcome));
    let mut kept: Vec<i32> = [start, outcome, states[1]].into_iter().filter(|fd| *fd >= 0).collect();
    kept.sort_unstable();
    BundleLaunch {
        reached: AtomicU32::new(0),
        hook_status: AtomicI32::new(0),
        namespaces: plan.first_process.into_iter().chain(opened.namespaces.iter().map(AsRawFd::as_raw_fd)).collect(),
        network: fd(&opened.network),
        trees: opened.trees.iter().map(AsRawFd::as_raw_fd).collect(),
        later: opened.later.as_ref().map_or(-1, |(_, theirs)| theirs.as_raw_fd()),
        start,
        console: fd(&opened.console),
        states,
        outcome,
        kept,
    }
}

fn shared(
    plan: &'static BundlePlan,
    bundled: &'static BundleLaunch,
    opened: &InheritedFds,
    top: usize,
) -> ChildContext<'static> {
    let pointers = |strings: &[std::ffi::CString]| -> Vec<*const c_char> {
        strings.iter().map(|s| s.as_ptr()).chain([std::ptr::null()]).collect()
    };
    let (args, env) = plan::execution(&plan.steps);
    ChildContext {
        launcher: opened.own.as_raw_fd(),
        root: opened.root.as_ref().map_or(-1, AsRawFd::as_raw_fd),
        filter: plan.filter.as_ref().map_or(&[], |compiled| &compiled.program),
        program_stack_top: top,
        bundle: Some(bundled),
        ..ChildContext::new(&plan.steps, pointers(args), pointers(env))
    }
}

fn enter_pid(path: &Path) -> Result<(), OciError> {
    let fd = File::open(path).map_err(OciError::file("open the namespace", path))?;
    // SAFETY: no pointers. Only children of this process are affected.
    let result = unsafe { libc::setns(fd.as_raw_fd(), libc::CLONE_NEWPID) };
    if result == 0 { Ok(()) } else { Err(OciError::file("enter the namespace", path)(std::io::Error::last_os_error())) }
}

fn clone(
    plan: &BundlePlan,
    shared: &'static ChildContext<'static>,
    stack: &'static [u128],
) -> Result<(u32, OwnedFd), OciError> {
    let mut pidfd = -1_i32;
    let flags = plan.new_namespaces | libc::CLONE_VM | libc::CLONE_PIDFD | libc::CLONE_CHILD_CLEARTID;
    let args = CloneArgs {
        flags: flags as u32 as u64,
        pidfd: &raw mut pidfd as u64,
        child_tid: shared.alive.as_ptr() as u64,
        exit_signal: libc::SIGCHLD as u64,
        stack: stack.as_ptr() as u64,
        stack_size: STACK_BYTES as u64,
        ..CloneArgs::default()
    };
    // SAFETY: only the child uses the stack, which is leaked like `shared`. `body` keeps the rules for a child in shared memory.
    let pid = unsafe { clone3_on_stack(&args, child::body, shared as *const ChildContext<'_> as usize) };
    if pid < 0 {
        let error = std::io::Error::from_raw_os_error(-pid as i32);
        return Err(OciError::kernel("create the container's first process in its namespaces")(error));
    }
    // SAFETY: the kernel has just created it for this process.
    Ok((pid as u32, unsafe { OwnedFd::from_raw_fd(pidfd) }))
}

impl FirstProcess {
    /// Writes the user and group mappings and the OOM score.
    pub fn settle(&self) -> Result<(), OciError> {
        let pid = self.pid;
        let write = |file: &str, text: &str| {
            let path = PathBuf::from(format!("/proc/{pid}/{file}"));
            std::fs::write(&path, text).map_err(OciError::file("write", path))
        };
        if let Some([users, groups]) = &self.plan.ids {
            write("uid_map", users)?;
            write("gid_map", groups)?;
        }
        if let Some(score) = self.plan.oom_score {
            write("oom_score_adj", &score.to_string())?;
        }
        self.release_stage(stage::CLONED);
        Ok(())
    }

    /// Moves the process into its cgroups and sends it the cgroup mounts.
    pub fn join(&mut self, groups: &ContainerCgroups) -> Result<(), OciError> {
        groups.join(self.pid)?;
        drop(self.before.take());
        if let Some(network) = &self.network {
            network.settle();
        }
        self.release_stage(stage::IN_CGROUPS);
        let trees: Vec<OwnedFd> = self.plan.cgroup_mounts.iter().map(trees::open_part).collect::<Result<_, _>>()?;
        let Some(socket) = self.later.take() else { return Ok(()) };
        for tree in &trees {
            match pass::send(socket.as_raw_fd(), tree.as_raw_fd(), c"tree") as i32 {
                0.. => {}
                // The child has exited: report its own error.
                gone if [-libc::EPIPE, -libc::ECONNRESET].contains(&gone) => return self.await_stage(stage::READY),
                error => {
                    let error = std::io::Error::from_raw_os_error(-error);
                    return Err(OciError::kernel("send a tree of the container's cgroups")(error));
                }
            }
        }
        Ok(())
    }

    /// Writes the states that hooks inside the container read: while it is being created, and afterwards.
    pub fn write_states(&mut self, states: [&State; 2]) -> Result<(), OciError> {
        for (file, state) in self.states.iter_mut().flatten().zip(states) {
            let text = serde_json::to_vec(state).unwrap_or_default();
            file.write_all(&text).map_err(OciError::kernel("write the container's state for its hooks"))?;
        }
        Ok(())
    }

    /// Waits until a new network namespace has been sent to the child.
    pub fn await_network(&mut self) -> Result<(), OciError> {
        self.network.take().map_or(Ok(()), Network::finish)
    }

    /// Lets the child continue after a stage.
    pub fn release_stage(&self, stage: u32) {
        self.shared.go.store(stage, Ordering::Release);
        child::wake(&self.shared.go);
    }

    /// Waits until the child has reached a stage. Returns its error if a step failed.
    pub fn await_stage(&self, stage: u32) -> Result<(), OciError> {
        loop {
            let reached = self.bundled.reached.load(Ordering::Acquire);
            if reached >= stage {
                return Ok(());
            }
            if self.has_failed() || self.shared.alive.load(Ordering::Acquire) == 0 {
                return Err(self.failure());
            }
            child::wait_while(&self.bundled.reached, reached);
        }
    }

    /// Waits until the program has been executed. Returns the error if a step failed.
    pub fn await_execution(&self) -> Result<(), OciError> {
        loop {
            match self.shared.alive.load(Ordering::Acquire) {
                0 if self.has_failed() => return Err(self.failure()),
                0 => return Ok(()),
                value => child::wait_while(&self.shared.alive, value),
            }
        }
    }

    /// Keeps the mount namespace open (Linux 6.11 or newer), so that unmounting does not delay the process's exit.
    pub fn keep_mounts(&mut self) {
        self.mounts = namespace::mount_namespace_of(self.pidfd.as_fd()).ok();
    }

    /// Closes the mount namespace in a thread. Until it has finished, the mounts still use the container's files and cgroups.
    pub fn let_go_of_mounts(&mut self) -> Option<HelperThread> {
        self.mounts.take().and_then(helper_thread::close)
    }

    /// True if hooks on the host run after everything is mounted.
    pub fn has_host_hooks(&self) -> bool {
        self.plan.has_host_hooks
    }

    pub fn has_failed(&self) -> bool {
        self.shared.state.load(Ordering::Acquire) == child::FAILED
    }

    pub fn failure(&self) -> OciError {
        if !self.has_failed() {
            let (step, cause) = ("set up the container".to_owned(), "its first process was killed".to_owned());
            return OciError::Step(StepFailure { step, cause, errno: None, undo: None });
        }
        let number = self.shared.failed_step.load(Ordering::Acquire) as usize;
        let errno = self.shared.failed_errno.load(Ordering::Acquire);
        let in_program = self.shared.failed_in_program.load(Ordering::Acquire) != 0;
        let step = describe::numbered(&self.plan.steps, in_program, number);
        let cause = describe::cause(
            &self.plan.steps,
            in_program,
            number,
            errno,
            self.bundled.hook_status.load(Ordering::Acquire),
        );
        OciError::Step(StepFailure { step, cause, errno: Some(errno), undo: None })
    }

    /// Kills the process and returns the best error: that of the network namespace, which the child cannot know, else the child's own, else `error`.
    pub fn abort(&mut self, error: OciError) -> OciError {
        let network = self.await_network().err();
        let child = self.has_failed().then(|| self.failure());
        self.kill();
        network.or(child).unwrap_or(error)
    }

    /// Kills the process and waits until it has exited.
    pub fn kill(&self) {
        if let Err(error) = pidfd_send_signal(&self.pidfd, Signal::KILL)
            && error != rustix::io::Errno::SRCH
        {
            tracing::error!(%error, pid = self.pid, "cannot kill the first process of a failed launch");
            return;
        }
        let mut look = [PollFd::from_borrowed_fd(self.pidfd.as_fd(), PollFlags::IN)];
        while poll(&mut look, None).is_err_and(|error| error == rustix::io::Errno::INTR) {}
    }
}
