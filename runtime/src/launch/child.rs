//! The container's side of a launch: code that runs after the clone in the launcher's own memory.
//!
//! Rules for this code: raw system calls only, no allocation, no thread-local data (so no `errno`), no panic, no destructors. Its input was
//! prepared in [`ChildContext`], and its results go there too. Only the clock is read through the C library, which uses the kernel's vDSO and
//! usually makes no system call.

use std::ffi::{CStr, c_char};
use std::sync::atomic::{AtomicI32, AtomicU32, AtomicU64, Ordering};

use super::bundle::{self, BundleLaunch};
use super::child_paths;
use crate::kernel::capability;
use crate::kernel::seccomp::Instruction;
use crate::kernel::sys::{clone_on_stack, raw, trap};
use crate::steps::{ChildStep, LaunchPlan, ProgramStep};

/// The program has not been started yet.
pub const WAITING: u32 = 1;
/// The program's process no longer uses this memory: it has executed the program or ended ([`ChildContext::failed_in_program`] tells which). The
/// kernel writes this value and wakes the waiting launcher at that very moment; the child would have to be scheduled first.
pub const RELEASED: u32 = 0;
/// A step of the child failed and the child ends.
pub const FAILED: u32 = 2;

/// The descriptor that [`ProgramStep::LeakFd`] leaves open.
const LEAKED_FD: usize = 9;

/// Memory shared by launcher and child during one launch.
#[derive(Debug)]
pub struct ChildContext<'a> {
    /// Set to 1 by the launcher when ids are mapped and cgroups joined. With an OCI bundle: the last completed stage.
    pub go: AtomicU32,
    /// Not 0 while the child uses the launcher's memory. Cleared by the kernel.
    pub alive: AtomicU32,
    /// [`WAITING`], [`RELEASED`] or [`FAILED`].
    pub state: AtomicU32,
    /// Whether the failed step belongs to the program's process.
    pub failed_in_program: AtomicU32,
    /// Index of the failed step.
    pub failed_step: AtomicU32,
    /// Error number of the failed step.
    pub failed_errno: AtomicI32,
    /// When each of the child's steps was completed, in nanoseconds of the monotonic clock.
    pub step_ends_ns: [AtomicU64; 48],
    pub plan: &'a LaunchPlan,
    /// Pointers to the program's arguments, with a null pointer at the end.
    pub argv: Vec<*const c_char>,
    /// Pointers to its environment, with a null pointer at the end.
    pub envp: Vec<*const c_char>,
    /// The init's arguments: its name, the maximum size of one log file, and an idle container's stop signal.
    pub init_argv: [*const c_char; 4],
    /// Pidfd of the launcher.
    pub launcher: i32,
    /// Descriptor of the overlay.
    pub root: i32,
    /// Descriptor of the writable layer's own mount, unless it was attached before.
    pub scratch: Option<i32>,
    /// The directory of the launcher's tree to which the root is attached: `/` in a bare mount namespace.
    pub mount_point: &'a CStr,
    /// An empty directory of that tree.
    pub empty: &'a CStr,
    /// Descriptor of the sysfs.
    pub sys: i32,
    /// Writing ends of the pipes for standard output and standard error.
    pub outputs: [i32; 2],
    /// The descriptors that the init inherits, in order.
    pub init_fds: [i32; 5],
    /// Descriptor of the init's executable.
    pub init: i32,
    pub filter: &'a [Instruction],
    /// The CPUs that program and init may use.
    pub cpus: &'a [u64],
    /// Upper end of the program's stack.
    pub program_stack_top: usize,
    /// Data for the steps of an OCI bundle.
    pub bundle: Option<&'a BundleLaunch>,
}

impl<'a> ChildContext<'a> {
    /// Returns a context in which nothing has been done. The caller adds the descriptors.
    pub fn new(plan: &'a LaunchPlan, argv: Vec<*const c_char>, envp: Vec<*const c_char>) -> Self {
        Self {
            go: AtomicU32::new(0),
            alive: AtomicU32::new(1),
            state: AtomicU32::new(WAITING),
            failed_in_program: AtomicU32::new(0),
            failed_step: AtomicU32::new(u32::MAX),
            failed_errno: AtomicI32::new(0),
            step_ends_ns: [const { AtomicU64::new(0) }; 48],
            plan,
            argv,
            envp,
            init_argv: [std::ptr::null(); 4],
            launcher: -1,
            root: -1,
            scratch: None,
            mount_point: c"/",
            empty: c"/",
            sys: -1,
            outputs: [-1; 2],
            init_fds: [-1; 5],
            init: -1,
            filter: &[],
            cpus: &[],
            program_stack_top: 0,
            bundle: None,
        }
    }
}

#[inline(always)]
pub fn call(nr: libc::c_long, args: [usize; 6]) -> isize {
    // SAFETY: every pointer passed in this file is to a C string or structure in `ChildContext` or on this stack, and outlives the call.
    unsafe { raw(nr, args) }
}

#[inline(always)]
pub fn at(text: &CStr) -> usize {
    text.as_ptr() as usize
}

/// Wakes the process that waits for `word`.
pub fn wake(word: &AtomicU32) {
    call(libc::SYS_futex, [word.as_ptr() as usize, libc::FUTEX_WAKE as usize, 1, 0, 0, 0]);
}

/// Waits while `word` is `value`, at most 100 ms.
pub fn wait_while(word: &AtomicU32, value: u32) {
    let limit = [0_u64, 100_000_000];
    call(
        libc::SYS_futex,
        [word.as_ptr() as usize, libc::FUTEX_WAIT as usize, value as usize, &raw const limit as usize, 0, 0],
    );
}

/// Ends this process even if a filter denies one of the calls, because the launcher waits for its end.
pub fn exit(code: usize) -> ! {
    call(libc::SYS_exit_group, [code, 0, 0, 0, 0, 0]);
    call(libc::SYS_exit, [code, 0, 0, 0, 0, 0]);
    trap()
}

/// The first code of the container's first process.
///
/// # Safety
/// `shared` is the address of a [`ChildContext`] that lives until `alive` is 0.
pub unsafe extern "C" fn body(shared: usize) -> ! {
    // SAFETY: the launcher keeps it alive and only changes its atomics.
    let shared = unsafe { &*(shared as *const ChildContext<'_>) };
    for (number, step) in shared.plan.child.iter().enumerate() {
        let result = perform(shared, step);
        if let Some(moment) = shared.step_ends_ns.get(number) {
            moment.store(super::now_ns(), Ordering::Relaxed);
        }
        if result < 0 {
            if shared.failed_in_program.load(Ordering::Relaxed) == 0 {
                shared.failed_step.store(number as u32, Ordering::Relaxed);
                shared.failed_errno.store(-result as i32, Ordering::Relaxed);
            }
            shared.state.store(FAILED, Ordering::Release);
            wake(&shared.state);
            exit(1);
        }
    }
    exit(1)
}

/// Performs one step. Returns what a system call would: a negative error number on failure.
pub fn perform(shared: &ChildContext<'_>, step: &ChildStep) -> isize {
    match step {
        ChildStep::DieWithLauncher => die_with_launcher(shared),
        ChildStep::AttachRoot => attach_root(shared),
        ChildStep::Mount { kind, target, flags, data } => {
            call(libc::SYS_mount, [at(kind), at(target), at(kind), *flags as usize, at(data), 0])
        }
        ChildStep::AttachSys => attach(shared.sys, c"sys"),
        ChildStep::HideFile(path) => {
            call(libc::SYS_mount, [at(c"dev/null"), at(path), 0, libc::MS_BIND as usize, 0, 0])
        }
        ChildStep::HideDirectory(path) => {
            call(libc::SYS_mount, [at(shared.empty), at(path), 0, libc::MS_BIND as usize, 0, 0])
        }
        ChildStep::MakeReadOnly(path) => read_only(path),
        ChildStep::PivotRoot => call(libc::SYS_pivot_root, [at(c"."), at(c"."), 0, 0, 0, 0]),
        ChildStep::ChangeRoot => call(libc::SYS_chroot, [at(c"."), 0, 0, 0, 0, 0]),
        ChildStep::UnmountHost => match call(libc::SYS_umount2, [at(c"."), libc::MNT_DETACH as usize, 0, 0, 0, 0]) {
            0 => call(libc::SYS_chdir, [at(c"/"), 0, 0, 0, 0, 0]),
            error => error,
        },
        ChildStep::Hostname(name) => call(libc::SYS_sethostname, [at(name), name.as_bytes().len(), 0, 0, 0, 0]),
        ChildStep::AwaitLauncher => {
            while shared.go.load(Ordering::Acquire) == 0 {
                wait_while(&shared.go, 0);
            }
            0
        }
        ChildStep::CgroupNamespace => call(libc::SYS_unshare, [libc::CLONE_NEWCGROUP as usize, 0, 0, 0, 0, 0]),
        ChildStep::MountCgroups(controllers) => child_paths::mount_cgroups(controllers),
        ChildStep::BecomeRoot => become_root(),
        ChildStep::AttachTree(tree, target) => child_paths::attach_tree(*tree, target),
        ChildStep::AttachFile(tree, target) => child_paths::attach_file(*tree, target),
        ChildStep::MakeTreeReadOnly(tree, _) => child_paths::make_read_only(*tree),
        ChildStep::CreateWorkingDir { path, owner } => child_paths::create_working_dir(path, *owner),
        ChildStep::ExposeOutputs => {
            call(libc::SYS_mount, [at(c"/dev/bellows/fd"), at(c"/proc/1/fd"), 0, libc::MS_BIND as usize, 0, 0])
        }
        ChildStep::ChownMounts => chown_mounts(),
        ChildStep::SetLimit { resource, value } => {
            let both = [*value, *value];
            call(libc::SYS_prlimit64, [0, *resource as usize, &raw const both as usize, 0, 0, 0])
        }
        ChildStep::MakeRootReadOnly => bundle::read_only(c"/"),
        ChildStep::ConnectStdio => descriptors(shared),
        ChildStep::Capabilities(mask) => capabilities(*mask),
        ChildStep::NoNewPrivileges => call(libc::SYS_prctl, [libc::PR_SET_NO_NEW_PRIVS as usize, 1, 0, 0, 0, 0]),
        ChildStep::InstallFilter => filter(shared),
        ChildStep::StartProgram => start_program(shared, 0),
        ChildStep::StartProgramAsInit => start_program(shared, libc::CLONE_NEWPID),
        ChildStep::SkipProgram => {
            shared.state.store(RELEASED, Ordering::Release);
            wake(&shared.state);
            0
        }
        ChildStep::BecomeInit => super::child_init::become_init(shared),
        ChildStep::Bundle(step) => bundle::perform(shared, step),
        ChildStep::BecomeProgram => bundle::become_program(shared),
    }
}

/// PR_SET_PDEATHSIG only reports later deaths, so a launcher that has died before must be detected too. Otherwise this process would wait forever.
fn die_with_launcher(shared: &ChildContext<'_>) -> isize {
    let set = call(libc::SYS_prctl, [libc::PR_SET_PDEATHSIG as usize, libc::SIGKILL as usize, 0, 0, 0, 0]);
    if set < 0 {
        return set;
    }
    let mut look = libc::pollfd { fd: shared.launcher, events: libc::POLLIN, revents: 0 };
    let at_once = [0_u64; 2];
    match call(libc::SYS_ppoll, [&raw mut look as usize, 1, &raw const at_once as usize, 0, 8, 0]) {
        1.. => -(libc::ESRCH as isize),
        alive_or_error => alive_or_error,
    }
}

fn attach(tree: i32, target: &CStr) -> isize {
    const MOVE_MOUNT_F_EMPTY_PATH: usize = 4;
    let here = libc::AT_FDCWD as isize as usize;
    call(libc::SYS_move_mount, [tree as usize, at(c""), here, at(target), MOVE_MOUNT_F_EMPTY_PATH, 0])
}

/// The writable layer's own mount is attached underneath the overlay, where no process can reach it, and so it disappears with the mount
/// namespace. Closing the last reference to a detached mount would make that process wait for all CPUs.
fn attach_root(shared: &ChildContext<'_>) -> isize {
    if let Some(scratch) = shared.scratch {
        let attached = attach(scratch, shared.mount_point);
        if attached < 0 {
            return attached;
        }
    }
    match attach(shared.root, shared.mount_point) {
        0 => call(libc::SYS_fchdir, [shared.root as usize, 0, 0, 0, 0, 0]),
        error => error,
    }
}

fn read_only(path: &CStr) -> isize {
    match call(libc::SYS_mount, [at(path), at(path), 0, (libc::MS_BIND | libc::MS_REC) as usize, 0, 0]) {
        0 => {
            let keep = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
            call(
                libc::SYS_mount,
                [0, at(path), 0, (libc::MS_REMOUNT | libc::MS_BIND | libc::MS_RDONLY | keep) as usize, 0, 0],
            )
        }
        error => error,
    }
}

fn chown_mounts() -> isize {
    const SHARED_MEMORY: &CStr = c"/dev/shm";
    let here = libc::AT_FDCWD as isize as usize;
    let chown = |path: &CStr| call(libc::SYS_fchownat, [here, at(path), 0, 0, 0, 0]);
    let date = super::devices::ALWAYS;
    let owned = chown(c"/dev/pts").min(chown(SHARED_MEMORY));
    owned.min(call(libc::SYS_utimensat, [here, at(SHARED_MEMORY), &raw const date as usize, 0, 0, 0]))
}

fn become_root() -> isize {
    let group = call(libc::SYS_setresgid, [0, 0, 0, 0, 0, 0]);
    let groups = call(libc::SYS_setgroups, [0, 0, 0, 0, 0, 0]);
    let user = call(libc::SYS_setresuid, [0, 0, 0, 0, 0, 0]);
    call(libc::SYS_umask, [0o022, 0, 0, 0, 0, 0]);
    let outlive = call(libc::SYS_prctl, [libc::PR_SET_PDEATHSIG as usize, 0, 0, 0, 0, 0]);
    group.min(groups).min(user).min(outlive).min(closed_to_others())
}

/// Makes this process, which shares the launcher's memory, undumpable again. A change of ids resets that to the administrator's default
/// (fs.suid_dumpable).
fn closed_to_others() -> isize {
    call(libc::SYS_prctl, [libc::PR_SET_DUMPABLE as usize, 0, 0, 0, 0, 0])
}

/// Connects standard input to the container's own `/dev/null`, output and error to the pipes, and marks everything else close-on-exec.
fn descriptors(shared: &ChildContext<'_>) -> isize {
    let null =
        call(libc::SYS_openat, [libc::AT_FDCWD as isize as usize, at(c"/dev/null"), libc::O_RDWR as usize, 0, 0, 0]);
    if null < 0 {
        return null;
    }
    for (from, to) in [(null as i32, 0), (shared.outputs[0], 1), (shared.outputs[1], 2)] {
        let result = call(libc::SYS_dup3, [from as usize, to, 0, 0, 0, 0]);
        if result < 0 {
            return result;
        }
    }
    call(libc::SYS_close_range, [3, u32::MAX as usize, libc::CLOSE_RANGE_CLOEXEC as usize, 0, 0, 0])
}

fn capabilities(mask: u64) -> isize {
    for number in 0..=capability::LAST {
        if mask >> number & 1 == 0 {
            let result = call(libc::SYS_prctl, [libc::PR_CAPBSET_DROP as usize, number as usize, 0, 0, 0, 0]);
            // An unknown capability on an older kernel.
            if result < 0 && result != -(libc::EINVAL as isize) {
                return result;
            }
        }
    }
    const VERSION_3: u32 = 0x2008_0522;
    let header = [VERSION_3, 0];
    let mask = mask | capability::UNTIL_EXECUTION;
    let (low, high) = (mask as u32, (mask >> 32) as u32);
    let sets = [low, low, 0, high, high, 0];
    call(libc::SYS_capset, [&raw const header as usize, &raw const sets as usize, 0, 0, 0, 0])
}

fn filter(shared: &ChildContext<'_>) -> isize {
    #[repr(C)]
    struct Program {
        length: u16,
        first: *const Instruction,
    }
    let program = Program { length: shared.filter.len() as u16, first: shared.filter.as_ptr() };
    let (mode, flags) = (libc::SECCOMP_SET_MODE_FILTER as usize, libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW as usize);
    call(libc::SYS_seccomp, [mode, flags, &raw const program as usize, 0, 0, 0])
}

/// Returns when the program has been executed or its process has ended. The launcher ignores SIGCHLD, which discards exit statuses, so the
/// default is restored first.
fn start_program(shared: &ChildContext<'_>, namespaces: i32) -> isize {
    let default = [0_usize; 4];
    let status = call(libc::SYS_rt_sigaction, [libc::SIGCHLD as usize, &raw const default as usize, 0, 8, 0, 0]);
    if status < 0 {
        return status;
    }
    let flags =
        (namespaces | libc::CLONE_VM | libc::CLONE_VFORK | libc::CLONE_CHILD_CLEARTID | libc::SIGCHLD) as u32 as usize;
    let context = shared as *const ChildContext<'_> as usize;
    // SAFETY: the program has its own stack, `program_body` follows this file's rules, and CLONE_VFORK makes this process wait.
    let pid = unsafe {
        clone_on_stack(flags, shared.program_stack_top, shared.state.as_ptr() as usize, program_body, context)
    };
    if pid < 0 {
        return pid;
    }
    if shared.failed_in_program.load(Ordering::Acquire) != 0 { -1 } else { 0 }
}

/// # Safety
/// Same as for [`body`].
unsafe extern "C" fn program_body(shared: usize) -> ! {
    // SAFETY: as in `body`, whose process waits for this one.
    let shared = unsafe { &*(shared as *const ChildContext<'_>) };
    program_steps(shared);
    exit(1)
}

/// Performs the program's steps. Returns only when one has failed, after recording it.
pub fn program_steps(shared: &ChildContext<'_>) -> isize {
    for (number, step) in shared.plan.program.iter().enumerate() {
        let result = perform_program(shared, step);
        if result < 0 {
            shared.failed_step.store(number as u32, Ordering::Relaxed);
            shared.failed_errno.store(-result as i32, Ordering::Relaxed);
            shared.failed_in_program.store(1, Ordering::Release);
            return result;
        }
    }
    -1
}

/// Performs one step of the program's process. Returns what a system call would.
pub fn perform_program(shared: &ChildContext<'_>, step: &ProgramStep) -> isize {
    match step {
        ProgramStep::StartSession => call(libc::SYS_setsid, [0; 6]).min(0),
        ProgramStep::CloseOtherFds => call(libc::SYS_close_range, [3, u32::MAX as usize, 0, 0, 0, 0]),
        ProgramStep::LeakFd(fd) => call(libc::SYS_dup3, [*fd as usize, LEAKED_FD, 0, 0, 0, 0]).min(0),
        ProgramStep::SetLimit(limit) => {
            let both = [limit.soft, limit.hard];
            call(libc::SYS_prlimit64, [0, limit.resource as usize, &raw const both as usize, 0, 0, 0])
        }
        ProgramStep::Groups(groups) => call(libc::SYS_setgroups, [groups.len(), groups.as_ptr() as usize, 0, 0, 0, 0]),
        ProgramStep::Group(id) => call(libc::SYS_setresgid, [*id as usize, *id as usize, *id as usize, 0, 0, 0]),
        ProgramStep::User(id) => {
            let user = call(libc::SYS_setresuid, [*id as usize, *id as usize, *id as usize, 0, 0, 0]);
            match closed_to_others() {
                // The app's own filter denies this call, so it is left out.
                refused if refused == -(libc::EPERM as isize) => user,
                closed => user.min(closed),
            }
        }
        ProgramStep::WorkingDir(dirs) => working_dir(dirs),
        ProgramStep::ResetAffinity => reset_affinity(shared),
        ProgramStep::ResetSignals => signals(),
        ProgramStep::Execute { candidates, .. } => execute(shared, candidates),
        ProgramStep::Child(step) => perform(shared, step),
        ProgramStep::Bundle(step) => bundle::perform(shared, step),
    }
}

pub fn working_dir(dirs: &[std::ffi::CString]) -> isize {
    let Some(last) = dirs.last() else { return 0 };
    let result = call(libc::SYS_chdir, [at(last), 0, 0, 0, 0, 0]);
    if result != -(libc::ENOENT as isize) {
        return result;
    }
    for dir in dirs {
        let here = libc::AT_FDCWD as isize as usize;
        call(libc::SYS_mkdirat, [here, at(dir), 0o755, 0, 0, 0]);
    }
    call(libc::SYS_chdir, [at(last), 0, 0, 0, 0, 0])
}

/// Unblocks all signals and restores the defaults of the two that the launcher ignores.
fn signals() -> isize {
    let default = [0_usize; 4];
    for signal in [libc::SIGPIPE, libc::SIGCHLD] {
        let result = call(libc::SYS_rt_sigaction, [signal as usize, &raw const default as usize, 0, 8, 0, 0]);
        if result < 0 {
            return result;
        }
    }
    let none = 0_u64;
    call(libc::SYS_rt_sigprocmask, [libc::SIG_SETMASK as usize, &raw const none as usize, 0, 8, 0, 0])
}

/// Executes the first existing candidate, like a shell. Returns the last error other than "not found".
fn execute(shared: &ChildContext<'_>, candidates: &[std::ffi::CString]) -> isize {
    let mut answer = -(libc::ENOENT as isize);
    for candidate in candidates {
        let result = call(
            libc::SYS_execve,
            [at(candidate), shared.argv.as_ptr() as usize, shared.envp.as_ptr() as usize, 0, 0, 0],
        );
        if result != -(libc::ENOENT as isize) && result != -(libc::ENOTDIR as isize) {
            answer = result;
        }
    }
    answer
}

/// Allows all CPUs again. A refusal only makes the program slower.
pub fn reset_affinity(shared: &ChildContext<'_>) -> isize {
    let (length, mask) = (size_of_val(shared.cpus), shared.cpus.as_ptr() as usize);
    call(libc::SYS_sched_setaffinity, [0, length, mask, 0, 0, 0]);
    0
}
