//! The default seccomp filter of containers.
//!
//! It allows what Docker's default profile (moby/profiles, seccomp/default.json, June 2026) allows with default capabilities. All differences:
//! - 32-bit x86 programs are killed (SIGSYS) and x32 system calls refused. Docker allows both. They need two more system call tables, which have had
//!   their own vulnerabilities, and images no longer use them.
//! - Unknown numbers above the newest known one return ENOSYS instead of EPERM, so that newer libraries fall back to older system calls.
//! - clone with the flag 0x80 is refused. It is no valid signal number there, but means a new time namespace in clone3.
//! - System calls that Docker adds for capabilities beyond its default set (mount, bpf, setns, ...) are missing, because no container has these
//!   capabilities. An administrator can allow those in [`syscalls::GRANTABLE`].
//!
//! As in Docker: clone3 returns ENOSYS, because a filter cannot read flags behind a pointer. User namespaces, io_uring, userfaultfd, keyrings, AF_ALG
//! and AF_VSOCK are refused. `chroot` is allowed.

mod compile;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bellows_linux::syscalls;
use compile::compile;

use super::syscalls::SyscallTable;

/// `struct sock_filter`: one classic BPF instruction.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Instruction {
    code: u16,
    if_true: u8,
    if_false: u8,
    value: u32,
}

impl Instruction {
    pub fn new(code: u16, [if_true, if_false]: [u8; 2], value: u32) -> Self {
        Self { code, if_true, if_false, value }
    }

    #[cfg(test)]
    pub fn parts(&self) -> (u16, [u8; 2], u32) {
        (self.code, [self.if_true, self.if_false], self.value)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SyscallRule {
    Allow,
    /// Returns this errno.
    Refuse(u32),
    /// Allowed if the first argument has none of these bits.
    WithoutBits(u32),
    /// Allowed unless the first argument is one of these.
    NoneOf(&'static [u32]),
    /// Allowed if the first argument is one of these.
    OneOf(&'static [u32]),
}

#[cfg(target_arch = "x86_64")]
pub const NATIVE_ARCH: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
pub const NATIVE_ARCH: u32 = 0xc000_00b7;
/// All CLONE_NEW* flags.
const NAMESPACE_FLAGS: u32 = 0x7e02_0080;
/// Kernel crypto API.
const AF_ALG: u32 = 38;
/// Sockets to the hypervisor.
const AF_VSOCK: u32 = 40;
/// Above the last number in [`SyscallTable`].
const UNKNOWN_FROM: u32 = 468;
const X32_FROM: u32 = 0x4000_0000;

/// Returns the default filter without the `denied` and with the `added` system calls.
pub fn filter(denied: &[u32], added: &[u32]) -> Vec<Instruction> {
    let mut rules = default_rules();
    rules.extend(added.iter().map(|nr| (*nr, SyscallRule::Allow)));
    rules.retain(|nr, _| !denied.contains(nr));
    compile(&rules)
}

/// Names and numbers of the system calls that the default filter allows, including those that it allows with some arguments only.
pub fn allowed() -> impl Iterator<Item = (&'static str, u32)> {
    static ALLOWED: LazyLock<Vec<(&str, u32)>> = LazyLock::new(|| allowed_in(&SyscallTable::native()));
    ALLOWED.iter().copied()
}

fn allowed_in(table: &SyscallTable) -> Vec<(&'static str, u32)> {
    syscalls::allowed().filter_map(|name| Some((name, table.number(name)?))).collect()
}

fn default_rules() -> BTreeMap<u32, SyscallRule> {
    let mut rules: BTreeMap<u32, SyscallRule> = allowed().map(|(_, nr)| (nr, SyscallRule::Allow)).collect();
    rules.insert(libc::SYS_clone as u32, SyscallRule::WithoutBits(NAMESPACE_FLAGS));
    // With ENOSYS libraries fall back to clone, whose flags the filter can check.
    rules.insert(libc::SYS_clone3 as u32, SyscallRule::Refuse(libc::ENOSYS as u32));
    rules.insert(libc::SYS_socket as u32, SyscallRule::NoneOf(&[AF_ALG, AF_VSOCK]));
    rules.insert(libc::SYS_personality as u32, SyscallRule::OneOf(&[0, 8, 0x20000, 0x20008, 0xffff_ffff]));
    rules
}
