//! Capabilities of containers: Docker's default set, with removals and grants.

/// CAP_CHECKPOINT_RESTORE, the highest known number.
pub const LAST: u8 = 40;

/// `kill`, `setgid` and `setuid`, to become the program's user and to forward signals to it. An execution drops those that the bounding set lacks.
pub const UNTIL_EXECUTION: u64 = bits(&[5, 6, 7]);

/// Docker's default set.
pub const DEFAULT_NAMES: [(&str, u8); 14] = [
    ("chown", 0),
    ("dac_override", 1),
    ("fowner", 3),
    ("fsetid", 4),
    ("kill", 5),
    ("setgid", 6),
    ("setuid", 7),
    ("setpcap", 8),
    ("net_bind_service", 10),
    ("net_raw", 13),
    ("sys_chroot", 18),
    ("mknod", 27),
    ("audit_write", 29),
    ("setfcap", 31),
];

/// [`DEFAULT_NAMES`] as a bit set.
pub const DEFAULT: u64 = {
    let mut numbers = [0; DEFAULT_NAMES.len()];
    let mut i = 0;
    while i < DEFAULT_NAMES.len() {
        numbers[i] = DEFAULT_NAMES[i].1;
        i += 1;
    }
    bits(&numbers)
};

/// Capabilities that an administrator can grant beyond the default set. Inside a container's user namespace, each of them affects only what belongs to
/// that container.
pub const GRANTABLE: [(&str, u8); 8] = [
    ("linux_immutable", 9),
    ("net_broadcast", 11),
    ("ipc_lock", 14),
    ("ipc_owner", 15),
    ("sys_ptrace", 19),
    ("sys_nice", 23),
    ("sys_resource", 24),
    ("lease", 28),
];

/// Returns the default set without `dropped` and with `added`.
pub fn adjusted_set(dropped: &[u8], added: &[u8]) -> u64 {
    DEFAULT & !bits(dropped) | bits(added)
}

const fn bits(numbers: &[u8]) -> u64 {
    let mut set = 0;
    let mut i = 0;
    while i < numbers.len() {
        if numbers[i] < 64 {
            set |= 1 << numbers[i];
        }
        i += 1;
    }
    set
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_equals_dockers_bounding_set() {
        assert_eq!(DEFAULT, 0xa804_25fb);
    }

    #[test]
    fn dropping_never_adds() {
        assert_eq!(adjusted_set(&[0, 31], &[]), 0x2804_25fa);
        assert_eq!(adjusted_set(&[21, 99], &[]), DEFAULT);
    }

    #[test]
    fn capabilities_that_reach_the_host_are_not_grantable() {
        // dac_read_search, net_admin, sys_module, sys_rawio, sys_admin, sys_boot, sys_time, mac_*, syslog, perfmon, bpf, checkpoint_restore.
        for number in [2, 12, 16, 17, 21, 22, 25, 32, 33, 34, 38, 39, 40] {
            assert!(GRANTABLE.iter().all(|(_, more)| *more != number), "{number}");
        }
        assert_eq!(adjusted_set(&[], &[19]), DEFAULT | 1 << 19);
    }
}
