//! The launcher's side of a launch: performs the host steps of the plan, clones the first process, and cleans up when a step fails.

mod exec_data;
mod host_steps;
mod outcome;
mod settings;

pub use self::exec_data::ExecData;
pub use self::outcome::{StartedContainer, clock_ns, failure, now_ns, program_failure};
pub use self::settings::raise_hard_limits;

use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::sync::atomic::Ordering;

use self::outcome::{await_end, await_release, await_started, child_failure, started};
use super::child::{self, ChildContext};
use super::context::LauncherContext;
use super::describe;
use super::inherited_settings::pass_on_oom_score;
use super::overlay::LayerMode;
use super::phases::LaunchPhase;
use super::protections::Protection;
use super::rootfs::{Rootfs, RootfsOrigin};
use super::wire::{LaunchRequest, StepFailure};
use crate::kernel::namespace;
use crate::kernel::sys::{CLONE_INTO_CGROUP, CloneArgs, clone3_on_stack};
use crate::steps::{self, HostStep, LaunchPlan, NodeParameters};

/// The kernel distributes a cgroup's CPU quota of each 100 ms in slices of 5 ms. With this limit at least two CPUs get one.
const AMPLE_CPU_MILLI: u64 = 100;

/// The descriptors that came with a request.
#[derive(Debug)]
pub struct LaunchFds {
    image: OwnedFd,
    network: OwnedFd,
    sys: OwnedFd,
    /// Two log files and the record, which the init inherits.
    init_files: [OwnedFd; 3],
    /// Present with [`LayerMode::Detached`].
    devices: Option<OwnedFd>,
    /// Present if the root file system was made before.
    rootfs: Option<Rootfs>,
    /// Present with [`RootfsOrigin::Kept`].
    kept_root: Option<OwnedFd>,
    mounts: Vec<OwnedFd>,
    /// The empty file system for a writable layer on disk.
    disk: Option<OwnedFd>,
    cgroups: Vec<OwnedFd>,
}

impl LaunchFds {
    /// Sorts them in the order that [`super::wire::LaunchRequestRef`] defines. Returns `None` when some are missing.
    pub fn sort(fds: Vec<OwnedFd>, request: &LaunchRequest) -> Option<Self> {
        let mut fds = fds.into_iter();
        Some(Self {
            image: fds.next()?,
            network: fds.next()?,
            sys: fds.next()?,
            init_files: [fds.next()?, fds.next()?, fds.next()?],
            devices: if request.layer_mode == LayerMode::Detached { Some(fds.next()?) } else { None },
            rootfs: match request.rootfs {
                RootfsOrigin::MadeByLauncher | RootfsOrigin::Kept => None,
                RootfsOrigin::SingleUse | RootfsOrigin::Reusable | RootfsOrigin::Reused => {
                    Some(Rootfs { scratch: fds.next()?, overlay: fds.next()? })
                }
            },
            kept_root: if request.rootfs == RootfsOrigin::Kept { Some(fds.next()?) } else { None },
            mounts: request.mount_targets.iter().map(|_| fds.next()).collect::<Option<_>>()?,
            disk: if request.rootfs.needs_disk_layer(&request.spec) { Some(fds.next()?) } else { None },
            cgroups: fds.collect(),
        })
    }
}

/// Plans and performs one launch. Calls `on_started` as soon as the program runs. The launch itself ends a little later, when the child has
/// stopped using the launcher's memory.
pub fn launch(
    context: &LauncherContext,
    request: &LaunchRequest,
    mut fds: LaunchFds,
    on_started: impl FnOnce(StartedContainer),
) -> Result<(), StepFailure> {
    let node = NodeParameters {
        address: request.address,
        nameservers: request.nameservers.clone(),
        search_domain: request.search_domain.clone(),
        mounts: fds.mounts.iter().map(AsRawFd::as_raw_fd).zip(request.mount_targets.iter().cloned()).collect(),
        present: context.present.clone(),
        visible_controllers: context.visible_controllers.clone(),
        has_ipv6: context.has_ipv6,
        can_expose_outputs: context.can_expose_outputs,
        max_open_files: context.max_open_files,
        bare: context.bare,
    };
    let mut plan = steps::plan(&request.spec, &node);
    context.protections.adapt(&mut plan, context.proc.as_raw_fd());
    let prepared_rootfs = fds.rootfs.take().filter(|_| context.protections.has(Protection::MountPoints));
    let overlay = fds.kept_root.take();
    let mut launch = LaunchInProgress {
        context,
        request,
        fds: &fds,
        prepared_rootfs,
        scratch: None,
        overlay,
        sys: None,
        pipes: None,
        phases_ns: Vec::with_capacity(48),
    };
    launch.end_phase(LaunchPhase::Planned);
    pass_on_oom_score(context, request.spec.oom_score)?;
    let data = launch.before_clone(&plan)?;
    launch.clone_and_resume(&plan, data, on_started)
}

struct LaunchInProgress<'a> {
    context: &'a LauncherContext,
    request: &'a LaunchRequest,
    fds: &'a LaunchFds,
    /// A root file system made before, until it is assigned to this container.
    prepared_rootfs: Option<Rootfs>,
    /// The mount of the writable layer.
    scratch: Option<OwnedFd>,
    overlay: Option<OwnedFd>,
    sys: Option<OwnedFd>,
    /// Reading and writing ends for standard output and standard error.
    pipes: Option<[(OwnedFd, OwnedFd); 2]>,
    phases_ns: Vec<(LaunchPhase, u64)>,
}

struct FirstProcess {
    pid: u32,
    pidfd: OwnedFd,
}

impl<'a> LaunchInProgress<'a> {
    /// Records the time of a phase. Of several steps in a phase only the last one counts.
    fn end_phase(&mut self, phase: LaunchPhase) {
        match self.phases_ns.last_mut() {
            Some(last) if last.0 == phase => last.1 = now_ns(),
            _ => self.phases_ns.push((phase, now_ns())),
        }
    }

    fn has(&self, protection: Protection) -> bool {
        self.context.protections.has(protection)
    }

    fn clone_and_resume(
        mut self,
        plan: &LaunchPlan,
        data: ExecData,
        on_started: impl FnOnce(StartedContainer),
    ) -> Result<(), StepFailure> {
        let Some(shared) = self.child_context(plan, &data) else {
            return Err(failure("prepare the clone".to_owned(), &io::ErrorKind::NotFound.into()));
        };
        let process = self
            .clone_child(&shared)
            .map_err(|error| failure("create the container's first process".to_owned(), &error))?;
        // A pipe that is still open when the root file system is reused would pass its content on to the next container.
        self.pipes = None;
        self.end_phase(LaunchPhase::Cloned);
        let prepared = self.prepare_child(&process).and_then(|()| self.open_mount_namespace(process.pid));
        let mount_namespace = prepared.map_err(|failure| self.abort(&process, &shared, plan, failure))?;
        shared.go.store(1, Ordering::Release);
        child::wake(&shared.go);
        if !await_started(&shared) {
            let failure = child_failure(&shared, plan, self.overlay.as_ref().map(AsFd::as_fd));
            return Err(self.kill(&process, &shared, failure));
        }
        // Once the launch is reported, the runtime sets the final CPU limit. A low one would delay the execution of the init, and with it the launcher.
        if self.request.spec.limits.cpu_milli < AMPLE_CPU_MILLI {
            await_release(&shared);
        }
        self.end_phase(LaunchPhase::ProgramExecuted);
        on_started(started(process.pid, process.pidfd, mount_namespace, self.phases_ns, &shared, plan));
        await_release(&shared);
        // Lets the program and its init run first: the remaining work can be done while they end.
        // SAFETY: takes no arguments.
        unsafe { libc::sched_yield() };
        Ok(())
    }

    /// Does the launcher's work for the cloned process while that mounts its file systems.
    fn prepare_child(&mut self, process: &FirstProcess) -> Result<(), StepFailure> {
        self.map_ids(process.pid).map_err(|error| failure(describe::host(&HostStep::MapIds), &error))?;
        settings::apply(&self.request.spec, process, self.request.first_id, self.context.proc.as_fd())?;
        self.end_phase(LaunchPhase::IdsMapped);
        self.join_cgroups(process.pid)?;
        self.end_phase(LaunchPhase::CgroupsJoined);
        if self.context.bare {
            self.mount_proc(process.pidfd.as_fd())
                .map_err(|error| failure(describe::host(&HostStep::MountProc), &error))?;
            self.end_phase(LaunchPhase::ProcMounted);
        }
        Ok(())
    }

    fn child_context<'b>(&self, plan: &'b LaunchPlan, data: &'b ExecData) -> Option<ChildContext<'b>>
    where
        'a: 'b,
    {
        let pipes = self.pipes.as_ref()?;
        let [log, other_log, record] = &self.fds.init_files;
        let idle = data.idle.as_ref().map_or(std::ptr::null(), |argument| argument.as_ptr());
        Some(ChildContext {
            init_argv: [super::INIT_NAME.as_ptr(), data.log_file_bytes.as_ptr(), idle, std::ptr::null()],
            launcher: self.context.pidfd.as_raw_fd(),
            root: self.overlay.as_ref()?.as_raw_fd(),
            scratch: match (self.request.layer_mode, self.request.rootfs) {
                (LayerMode::Attached, _) | (_, RootfsOrigin::Reused) => None,
                (LayerMode::Detached, _) => self.scratch.as_ref().map(AsRawFd::as_raw_fd),
            },
            mount_point: if self.context.bare { c"/" } else { c"/mnt" },
            empty: if self.context.bare { c"/" } else { c"/empty" },
            sys: self.sys.as_ref()?.as_raw_fd(),
            outputs: [pipes[0].1.as_raw_fd(), pipes[1].1.as_raw_fd()],
            init_fds: [&pipes[0].0, &pipes[1].0, log, other_log, record].map(AsRawFd::as_raw_fd),
            init: self.context.init.as_raw_fd(),
            filter: data.filter(self.context),
            cpus: &self.context.cpus,
            program_stack_top: self.context.program_stack_top(),
            ..ChildContext::new(plan, data.argv.clone(), data.envp.clone())
        })
    }

    fn clone_child(&self, shared: &ChildContext<'_>) -> io::Result<FirstProcess> {
        let flags = self.namespaces() | libc::CLONE_VM | libc::CLONE_PIDFD | libc::CLONE_CHILD_CLEARTID;
        let mut pidfd = -1_i32;
        let (stack, stack_size) = self.context.child_stack();
        let mut args = CloneArgs {
            flags: flags as u32 as u64,
            pidfd: &raw mut pidfd as u64,
            child_tid: shared.alive.as_ptr() as u64,
            exit_signal: libc::SIGCHLD as u64,
            stack: stack as u64,
            stack_size: stack_size as u64,
            ..CloneArgs::default()
        };
        if self.request.into_cgroup {
            args.flags |= CLONE_INTO_CGROUP;
            args.cgroup = self.fds.cgroups.first().map_or(0, |dir| dir.as_raw_fd() as u64);
        }
        let address = shared as *const ChildContext<'_> as usize;
        // SAFETY: the stack is used by one child at a time, because the launcher waits for `alive` to become 0 before the next clone. `body`
        // follows the rules for a child in shared memory. `shared` lives until `alive` is 0: every path from here waits for that.
        let clone = || unsafe { clone3_on_stack(&args, child::body, address) };
        // The kernel counts some resources (inotify instances, queued signals) for the user who makes the user namespace. That must be the
        // container's root and not the host's, which all containers would share.
        let owner = if self.has(Protection::UserNamespace) { self.request.first_id } else { 0 };
        let clone = || namespace::as_user(owner, clone);
        let network = if self.has(Protection::NetworkNamespace) { &self.fds.network } else { &self.context.network };
        let pid = namespace::run_in_network(self.context.network.as_fd(), network.as_fd(), clone)??;
        if pid < 0 {
            return Err(io::Error::from_raw_os_error(-pid as i32));
        }
        // SAFETY: the kernel has just created this descriptor for us.
        let pidfd = unsafe { OwnedFd::from_raw_fd(pidfd) };
        Ok(FirstProcess { pid: pid as u32, pidfd })
    }

    fn namespaces(&self) -> libc::c_int {
        let optional = [
            (Protection::UserNamespace, libc::CLONE_NEWUSER),
            (Protection::IpcNamespace, libc::CLONE_NEWIPC),
            (Protection::CgroupNamespace, libc::CLONE_NEWCGROUP),
        ];
        let always = libc::CLONE_NEWPID | libc::CLONE_NEWNS | libc::CLONE_NEWUTS;
        optional.into_iter().filter(|(protection, _)| self.has(*protection)).fold(always, |all, (_, flag)| all | flag)
    }

    /// Cleans up after a launcher step failed. If the child had failed before, its error is the cause and is reported instead.
    fn abort(
        &self,
        process: &FirstProcess,
        shared: &ChildContext<'_>,
        plan: &LaunchPlan,
        failure: StepFailure,
    ) -> StepFailure {
        let own = self.kill(process, shared, failure);
        if shared.state.load(Ordering::Acquire) == child::FAILED {
            return StepFailure { undo: own.undo, ..child_failure(shared, plan, None) };
        }
        own
    }

    /// Kills the first process and waits until it is gone. An error is added to `failure`.
    fn kill(&self, process: &FirstProcess, shared: &ChildContext<'_>, mut failure: StepFailure) -> StepFailure {
        let killed = rustix::process::pidfd_send_signal(&process.pidfd, rustix::process::Signal::KILL);
        if let Err(error) = killed
            && error != rustix::io::Errno::SRCH
        {
            failure.undo = Some(format!("cannot kill its first process {}: {error}", process.pid));
        }
        await_release(shared);
        await_end(process.pidfd.as_fd());
        failure
    }
}
