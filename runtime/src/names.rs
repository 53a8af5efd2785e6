//! Numbers, on this architecture, of the system calls that an app file can name.

use std::sync::LazyLock;

use bellows_linux::syscalls;

use crate::kernel::syscalls::SyscallTable;

/// Returns the number of a system call that can be denied, such as `ptrace`.
pub fn syscall(name: &str) -> Option<u32> {
    syscalls::deniable().find(|known| *known == name).and_then(number)
}

/// Returns the number of a system call that can be granted, such as `io_uring_setup`.
pub fn grantable_syscall(name: &str) -> Option<u32> {
    number(name).filter(|_| syscalls::GRANTABLE.contains(&name))
}

pub(crate) fn number(name: &str) -> Option<u32> {
    static TABLE: LazyLock<SyscallTable> = LazyLock::new(SyscallTable::native);
    TABLE.number(name)
}
