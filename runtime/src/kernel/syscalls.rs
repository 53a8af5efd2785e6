//! Numbers of system calls by name, from the tables of Linux 6.15.

#[cfg(target_arch = "x86_64")]
const TABLE: &str = include_str!("syscalls.x86_64.txt");
#[cfg(target_arch = "aarch64")]
const TABLE: &str = include_str!("syscalls.aarch64.txt");

/// Pairs of name and number, sorted by name.
#[derive(Debug)]
pub struct SyscallTable(Vec<(&'static str, u32)>);

impl SyscallTable {
    /// Returns the table of this architecture.
    pub fn native() -> Self {
        Self::parse(TABLE)
    }

    #[cfg(test)]
    pub fn x86_64() -> Self {
        Self::parse(include_str!("syscalls.x86_64.txt"))
    }

    #[cfg(test)]
    pub fn aarch64() -> Self {
        Self::parse(include_str!("syscalls.aarch64.txt"))
    }

    fn parse(table: &'static str) -> Self {
        let line = |line: &'static str| line.split_once(' ').and_then(|(name, nr)| Some((name, nr.parse().ok()?)));
        Self(table.lines().filter_map(line).collect())
    }

    #[cfg(test)]
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.0.iter().map(|(name, _)| *name)
    }

    /// Returns `None` if this architecture lacks the system call.
    pub fn number(&self, name: &str) -> Option<u32> {
        let found = self.0.binary_search_by_key(&name, |(known, _)| known).ok()?;
        Some(self.0[found].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_sorted_and_matches_libc() {
        let all = SyscallTable::native();
        for table in [SyscallTable::x86_64(), SyscallTable::aarch64()] {
            assert!(table.0.is_sorted() && table.0.len() > 300);
        }
        let some = [
            ("accept4", libc::SYS_accept4),
            ("clone3", libc::SYS_clone3),
            ("mount_setattr", libc::SYS_mount_setattr),
            ("read", libc::SYS_read),
            ("unshare", libc::SYS_unshare),
            ("write", libc::SYS_write),
        ];
        for (name, number) in some {
            assert_eq!(all.number(name).map(i64::from), Some(number), "{name}");
        }
        assert_eq!(all.number("no_such_call"), None);
    }
}
