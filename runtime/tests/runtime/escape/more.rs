//! Capabilities and system calls that an administrator can grant, and those that nobody can.

use bellows_runtime::handle::Error;
use bellows_runtime::launch::ESCAPE;
use bellows_runtime::{ContainerSpec, Runtime, names};

use super::rows::AttemptResult;
use super::world::seen;
use crate::support;

fn meets(runtime: &Runtime, spec: &ContainerSpec) -> AttemptResult {
    runtime.launch(spec).expect("launched");
    let exit = runtime.reap(&spec.id).expect("reaped").exit;
    runtime.forget(&spec.id).expect("forgotten");
    seen(exit)
}

#[test]
fn granted_privileges_work_and_others_are_refused() {
    let node = support::test_node();
    support::put(&node.image().join("bin/escape"), ESCAPE);
    let runtime = node.start();
    let mut call = node.spec("more", &["/bin/escape", "kcmp"]);
    assert_eq!(meets(&runtime, &call), AttemptResult::Refused(libc::EPERM));
    call.add_calls = names::grantable_syscall("kcmp").into_iter().collect();
    assert_eq!(meets(&runtime, &call), AttemptResult::Got);
    // The bounding set in `/proc` gains CAP_SYS_PTRACE, which still has no effect on processes of the host.
    let mut capable = node.spec("more", &["/bin/escape", "says", "/proc/self/status", "00000000a80c25fb"]);
    assert_eq!(meets(&runtime, &capable), AttemptResult::Nothing);
    capable.add_capabilities = bellows_linux::capabilities::grantable_number("sys_ptrace").into_iter().collect();
    assert_eq!(meets(&runtime, &capable), AttemptResult::Got);
    capable.args = ["/bin/escape", "trace", "1"].map(str::to_owned).to_vec();
    assert_eq!(meets(&runtime, &capable), AttemptResult::Refused(libc::EPERM));
    // CAP_SYS_ADMIN and mount.
    let never: [fn(&mut ContainerSpec); 2] =
        [|spec| spec.add_capabilities = vec![21], |spec| spec.add_calls = vec![libc::SYS_mount as u32]];
    for change in never {
        let mut never = node.spec("more", &["/bin/escape", "hold"]);
        change(&mut never);
        assert!(matches!(runtime.launch(&never), Err(Error::Spec(_))));
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}
