//! The launcher's context: what it keeps for all its launches, and the isolation of its own process.

use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use rustix::fs::Mode;

use super::protections::{Protection, Protections};
use super::writable_layer::WritableLayerCache;
use super::{inherited_settings, own_root};
use crate::kernel::cgroup::{VisibleController, favordynmods, visible_controllers};
use crate::kernel::optional::if_it_works;
use crate::kernel::seccomp::{self, Instruction};
use crate::kernel::{apparmor, namespace};
use crate::steps::{HIDDEN_DIRECTORIES, HIDDEN_FILES, READ_ONLY};

const STACK_BYTES: usize = 64 << 10;

/// What a launcher keeps for all its launches.
#[derive(Debug)]
pub struct LauncherContext {
    /// Pidfd of the launcher itself.
    pub pidfd: OwnedFd,
    /// The host's `/proc`.
    pub proc: OwnedFd,
    /// Whether the launcher's mount namespace contains only an empty directory. Containers then get everything by descriptors.
    pub bare: bool,
    /// The host's network namespace.
    pub network: OwnedFd,
    pub writable_layers: WritableLayerCache,
    /// The init's executable.
    pub init: OwnedFd,
    /// The default system call filter.
    pub filter: Vec<Instruction>,
    /// The paths to hide or protect that exist on this kernel.
    pub present: Vec<&'static CStr>,
    /// See [`NodeParameters::visible_controllers`](crate::steps::NodeParameters).
    pub visible_controllers: Vec<VisibleController>,
    pub has_ipv6: bool,
    /// See [`NodeParameters::can_expose_outputs`](crate::steps::NodeParameters).
    pub can_expose_outputs: bool,
    /// The CPUs that containers may use: the launcher's own set before it pinned itself to one.
    pub cpus: Vec<u64>,
    /// The highest limit of open files that the launcher can grant.
    pub max_open_files: u64,
    pub protections: Protections,
    /// Keeps favordynmods active, which makes joining a cgroup fast.
    _favordynmods: Option<OwnedFd>,
    child_stack: Stack,
    program_stack: Stack,
}

/// A stack for one child at a time, aligned to 16 bytes.
#[derive(Debug)]
struct Stack(Box<[u128]>);

impl Stack {
    fn new() -> Self {
        Self(vec![0_u128; STACK_BYTES / size_of::<u128>()].into_boxed_slice())
    }

    fn bottom(&self) -> usize {
        self.0.as_ptr() as usize
    }
}

impl LauncherContext {
    /// Turns this process into a launcher. On an error returns the step that failed too.
    pub fn new(mut protections: Protections) -> Result<Self, (String, io::Error)> {
        let step = |what: &str| {
            let what = what.to_owned();
            move |error: io::Error| (what, error)
        };
        enter_apparmor_profile();
        protect_process().map_err(step("protect itself from debuggers and other processes"))?;
        let max_open_files = if protections.has(Protection::InheritedSettings) {
            inherited_settings::reset()
        } else {
            raise_open_files()
        };
        let cpus = pin_to_one_cpu().map_err(step("pin itself to one CPU"))?;
        let present = present_paths();
        let own_cgroups = std::fs::read_to_string("/proc/self/cgroup").map_err(step("read its own cgroups"))?;
        let has_ipv6 = std::fs::exists("/proc/net/if_inet6").map_err(step("look for IPv6"))?;
        let network = namespace::current_network().map_err(step("open the host's network namespace"))?;
        own_root::unshare_mounts().map_err(step("create its own mount namespace"))?;
        protections.open_device_group().map_err(step("open the cgroup of all devices"))?;
        let can_expose_outputs = if_it_works("mounting on /proc/1/fd", own_root::try_covering_own_fds()).is_some();
        let favordynmods_v2 = favordynmods::enable_on_v2(super::CGROUP_ROOT);
        let pidfd = rustix::process::pidfd_open(rustix::process::getpid(), rustix::process::PidfdFlags::empty());
        let pidfd = pidfd.map_err(|error| step("open its own pidfd")(error.into()))?;
        let bare = protections.are_complete() && can_be_bare();
        let proc = if bare { own_root::enter_empty_root() } else { own_root::enter_small_root() };
        let proc = proc.map_err(step("move into an empty root directory"))?;
        let favordynmods = speed_up_cgroup_joins(favordynmods_v2);
        let init = executable_in_memory(super::INIT).map_err(step("store the init in memory"))?;
        Ok(Self {
            pidfd,
            proc,
            bare,
            network,
            writable_layers: WritableLayerCache::default(),
            init,
            filter: seccomp::filter(&[], &[]),
            present,
            visible_controllers: visible_controllers(&own_cgroups),
            has_ipv6,
            can_expose_outputs,
            cpus,
            max_open_files,
            protections,
            _favordynmods: favordynmods,
            child_stack: Stack::new(),
            program_stack: Stack::new(),
        })
    }

    /// Returns the lowest address and the size of the child's stack.
    pub fn child_stack(&self) -> (usize, usize) {
        (self.child_stack.bottom(), STACK_BYTES)
    }

    /// Returns the upper end of the program's stack.
    pub fn program_stack_top(&self) -> usize {
        self.program_stack.bottom() + STACK_BYTES
    }
}

/// Makes this process undumpable, blocks all signals, and clears the umask so that files get exactly the requested modes.
fn protect_process() -> io::Result<()> {
    // SAFETY: passes numbers, and a signal set that sigfillset initialises. This process has one thread.
    unsafe {
        if libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0) != 0 {
            return Err(io::Error::last_os_error());
        }
        // Needed to become another user while a user namespace is made (`namespace::as_user`).
        const NO_SETUID_FIXUP: libc::c_ulong = 1 << 2;
        if libc::prctl(libc::PR_SET_SECUREBITS, NO_SETUID_FIXUP, 0, 0, 0) != 0 {
            return Err(io::Error::last_os_error());
        }
        let mut all = std::mem::zeroed();
        libc::sigfillset(&mut all);
        libc::sigprocmask(libc::SIG_SETMASK, &all, std::ptr::null_mut());
        libc::umask(0);
    }
    Ok(())
}

/// Pins the process to the CPU that the runtime assigned to it. Returns all CPUs that containers may use, including those offline now.
fn pin_to_one_cpu() -> io::Result<Vec<u64>> {
    let cpus = allowed_cpus(&std::fs::read_to_string("/proc/self/status")?).ok_or(io::ErrorKind::InvalidData)?;
    let Some(assigned) = assigned_cpu(&cpus) else { return Ok(cpus) };
    let mut one = vec![0_u64; cpus.len()];
    one[assigned / 64] = 1 << (assigned % 64);
    // SAFETY: the mask is ours and has the given length.
    let result = unsafe { libc::syscall(libc::SYS_sched_setaffinity, 0, size_of_val(&one[..]), one.as_ptr()) };
    match result {
        0.. => Ok(cpus),
        _ => match io::Error::last_os_error() {
            // The CPU is offline: stay on any other.
            error if error.raw_os_error() == Some(libc::EINVAL) => Ok(cpus),
            error => Err(error),
        },
    }
}

/// Parses `/proc/PID/status`, which lists 32-bit words, the highest first. `sched_getaffinity` would omit offline CPUs for good.
fn allowed_cpus(status: &str) -> Option<Vec<u64>> {
    let mask = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed:"))?.trim();
    let words: Result<Vec<u64>, _> = mask.rsplit(',').map(|word| u64::from_str_radix(word, 16)).collect();
    Some(words.ok()?.chunks(2).map(|pair| pair[0] | pair.get(1).map_or(0, |high| high << 32)).collect())
}

/// Returns the CPU that the runtime assigned, or `None` if it assigned none or one that is not allowed.
fn assigned_cpu(cpus: &[u64]) -> Option<usize> {
    let number: usize = std::env::var(super::CPU_VARIABLE).ok()?.parse().ok()?;
    (cpus.get(number / 64)? >> (number % 64) & 1 == 1).then_some(number)
}

/// Raises the limit of open files as far as the kernel allows and returns it. A runtime opens some twenty files for each container, and a
/// launcher cannot grant containers more than its own limit.
pub fn raise_open_files() -> u64 {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    const WANTED: u64 = 1 << 20;
    let hard_limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(WANTED, |(_, hard)| hard);
    // Exceeding the hard limit needs a privilege, reaching it does not.
    for limit in [hard_limit.max(WANTED), hard_limit] {
        if setrlimit(Resource::RLIMIT_NOFILE, limit, limit).is_ok() {
            return limit;
        }
    }
    hard_limit
}

fn present_paths() -> Vec<&'static CStr> {
    let exists = |path: &&CStr| path.to_str().is_ok_and(|path| std::fs::symlink_metadata(format!("/{path}")).is_ok());
    HIDDEN_FILES.into_iter().chain(HIDDEN_DIRECTORIES).chain(READ_ONLY).filter(exists).collect()
}

/// Makes joining a cgroup fast where that is slow by default. With cgroup v2 only programs executed in running containers join one.
fn speed_up_cgroup_joins(v2: io::Result<bool>) -> Option<OwnedFd> {
    let result = match v2 {
        Ok(false) => favordynmods::mount_hierarchy().map(Some),
        other => other.map(|_| None),
    };
    if_it_works("favordynmods", result).flatten()
}

/// Returns whether this launcher can work in a bare mount namespace, in which overlay layers have no path.
fn can_be_bare() -> bool {
    std::env::var_os(super::DETACHED_LAYERS_VARIABLE).is_some()
        && if_it_works("an empty mount namespace", own_root::try_empty_root()).is_some()
}

/// Containers and programs executed in them inherit the profile, so that it costs a launch nothing.
fn enter_apparmor_profile() {
    if apparmor::is_enabled()
        && let Err(error) = apparmor::enter_profile()
    {
        eprintln!("bellows launcher: the host's AppArmor profiles apply to the programs of containers: {error}");
    }
}

/// Returns a sealed, unreadable executable in memory, so that a container cannot trace a process that runs it.
fn executable_in_memory(bytes: &[u8]) -> io::Result<OwnedFd> {
    const MFD_EXEC: u32 = 0x10;
    let base = libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING;
    // SAFETY: the name is a C string. The result is a new descriptor or -1.
    let fd = unsafe {
        match libc::memfd_create(super::INIT_NAME.as_ptr(), base | MFD_EXEC) {
            -1 => libc::memfd_create(super::INIT_NAME.as_ptr(), base),
            fd => fd,
        }
    };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new and has no other owner.
    let mut file = File::from(unsafe { OwnedFd::from_raw_fd(fd) });
    file.write_all(bytes)?;
    let fd = OwnedFd::from(file);
    rustix::fs::fchmod(&fd, Mode::from_raw_mode(0o111))?;
    let seals = libc::F_SEAL_WRITE | libc::F_SEAL_GROW | libc::F_SEAL_SHRINK | libc::F_SEAL_SEAL;
    // SAFETY: passes our own descriptor and numbers.
    if unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_ADD_SEALS, seals) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(fd)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_masks_are_parsed() {
        let parse = |mask: &str| allowed_cpus(&format!("Name:\tx\nCpus_allowed:\t{mask}\nCpus_allowed_list:\t0-1\n"));
        assert_eq!(parse("3"), Some(vec![3]));
        assert_eq!(parse("ffffffff,00000001"), Some(vec![0xffff_ffff_0000_0001]));
        assert_eq!(parse("f,00000000,80000000"), Some(vec![0x8000_0000, 0xf]));
        assert_eq!(parse("no mask"), None);
        assert_eq!(allowed_cpus("Name:\tx\n"), None);
    }
}
