//! Takes away what a process that faces the network does not need: root, the file system, and most system calls.

mod filter;

use std::io;

use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use rustix::process::DumpableBehavior;
use rustix::thread::{CapabilitySet, CapabilitySets};

/// The two processes of an ingress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Confined {
    /// Parses what clients send. Has no capabilities.
    Ingress,
    /// Creates sockets in the networks of replicas, and reads nothing but the ingress's requests for them.
    SocketHelper,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot {operation}")]
pub(crate) struct SandboxError {
    operation: &'static str,
    #[source]
    source: io::Error,
}

fn failed<E: Into<io::Error>>(operation: &'static str) -> impl FnOnce(E) -> SandboxError {
    move |source| SandboxError { operation, source: source.into() }
}

/// Closes what the agent has inherited from the program that started it. Must come before this process opens anything.
pub(crate) fn close_inherited_descriptors() -> io::Result<()> {
    let names =
        std::fs::read_dir("/proc/self/fd")?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    let numbers = names.iter().filter_map(|name| name.to_str()?.parse::<std::os::fd::RawFd>().ok());
    for number in numbers.filter(|number| *number > libc::STDERR_FILENO) {
        match nix::unistd::close(number) {
            // The listing had one of them, and is closed already.
            Ok(()) | Err(nix::errno::Errno::EBADF) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Confines this process, which must run as root and have one thread. `id` becomes its user and its group.
pub(crate) fn enter(process: Confined, id: u32) -> Result<(), SandboxError> {
    // Keeps the signals of the agent's terminal away.
    rustix::process::setsid().map_err(failed("start a session"))?;
    enter_empty_root().map_err(failed("enter an empty root directory"))?;
    let capabilities = match process {
        Confined::Ingress => CapabilitySet::empty(),
        Confined::SocketHelper => CapabilitySet::SYS_ADMIN | CapabilitySet::NET_RAW,
    };
    become_user(id, capabilities).map_err(failed("become an unprivileged user"))?;
    // Its memory has keys and the requests of all tenants.
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable).map_err(failed("forbid core dumps"))?;
    filter::apply(process).map_err(io::Error::other).map_err(failed("install the system call filter"))
}

/// A file system that is not attached anywhere has no parent directory, and keeps no mount of the server busy.
fn enter_empty_root() -> io::Result<()> {
    let context = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    let root = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
    rustix::process::fchdir(&root)?;
    Ok(rustix::process::chroot(".")?)
}

fn become_user(id: u32, keep: CapabilitySet) -> io::Result<()> {
    let (user, group) = (Uid::from_raw(id), Gid::from_raw(id));
    setgroups(&[])?;
    setresgid(group, group, group)?;
    rustix::thread::set_keep_capabilities(true)?;
    setresuid(user, user, user)?;
    let sets = CapabilitySets { effective: keep, permitted: keep, inheritable: CapabilitySet::empty() };
    Ok(rustix::thread::set_capabilities(None, sets)?)
}
