//! Capabilities of containers: Docker's default set, with removals and grants.

use bellows_linux::capabilities::DEFAULT_NAMES;

/// CAP_CHECKPOINT_RESTORE, the highest known number.
pub const LAST: u8 = 40;

/// `kill`, `setgid` and `setuid`, to become the program's user and to forward signals to it. An execution drops those that the bounding set lacks.
pub const UNTIL_EXECUTION: u64 = bits(&[5, 6, 7]);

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
    use bellows_linux::capabilities::GRANTABLE;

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
