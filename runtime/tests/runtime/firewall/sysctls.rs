//! The sysctls that a new network namespace copies from the machine.

use bellows_runtime::net_for_tests::Sysctls;
use bellows_testkit::needs;
use rustix::thread::{UnshareFlags, unshare_unsafe};

#[test]
fn changed_sysctls_are_found_and_reset() {
    needs::root();
    // The loopback link must stay down, as in a namespace that the runtime has just made. Only then does it follow the defaults.
    // SAFETY: changes only this thread's network namespace.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.expect("a network namespace");
    let sysctls = Sysctls::default();
    sysctls.reset_to_defaults().expect("reset");
    let changed = ["ipv4/conf/default/rp_filter", "ipv4/conf/all/shared_media", "ipv4/tcp_wmem"];
    for (name, value) in changed.into_iter().zip(["2", "0", "4096 16384 70000"]) {
        sysctls.set(name, value).expect("set");
    }
    let mut names = sysctls.changed().expect("read");
    names.sort_unstable();
    assert_eq!(names, [changed[1], changed[0], "ipv4/conf/lo/rp_filter", changed[2]]);
    let again = Sysctls::default();
    again.reset_to_defaults().expect("reset");
    assert!(again.changed().expect("read").is_empty());
}
