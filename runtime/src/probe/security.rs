//! What security modules change or forbid.

use super::{Feature, Probed, Row, optional, yes};
use crate::kernel::namespace::on_own_thread;
use crate::kernel::{apparmor, selinux};
use crate::launch::{try_covering_own_fds, unshare_mounts};

const SELINUX_REMEDY: &str = "SELinux is enforcing, and has probably denied this: `ausearch -m avc` or `dmesg` shows the denial, and `audit2allow` makes a rule from it";

pub fn rows() -> Vec<Probed> {
    vec![apparmor_profile(), outputs_of_process_1()]
}

fn apparmor_profile() -> Probed {
    let row = optional(
        "an AppArmor profile for containers",
        "running programs for whose paths this server has a profile",
        "this server's profiles apply to programs in images, which may then fail",
    );
    let found = if apparmor::is_enabled() {
        on_own_thread("probe", apparmor::enter_profile).map(|()| apparmor::profile())
    } else {
        Ok("not needed: AppArmor is off".to_owned())
    };
    (Row { fix: "run the agent unconfined, with the capability CAP_MAC_ADMIN", ..row }, found)
}

/// Debian's SELinux policy forbids it.
fn outputs_of_process_1() -> Probed {
    let row = optional(
        "mounting on /proc/1/fd",
        "apps that log through /proc/1/fd/1, as cron jobs often do",
        "their writes to that path fail; /dev/stdout still works",
    );
    (row, yes(on_own_thread("probe", || unshare_mounts().and_then(|()| try_covering_own_fds()))))
}

/// Replaces the remedy if SELinux is the likely cause. The check runs as root, which file permissions do not stop.
pub fn with_selinux_named(feature: Feature) -> Feature {
    let is_denied = feature.found.as_ref().is_err_and(|cause| cause.contains("Permission denied"));
    if is_denied && selinux::is_enforcing() { Feature { mend: SELINUX_REMEDY.to_owned(), ..feature } } else { feature }
}
