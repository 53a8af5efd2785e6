//! The runtime on a machine without programs.

use std::path::Path;

use bellows_runtime::Runtime;
use bellows_runtime::handle::ContainerExit;
use bellows_runtime::net_for_tests::{chains, open_socket};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::*;

/// Also hides the usual folders of programs, because a program can be started by its path.
#[allow(clippy::disallowed_methods, reason = "the runtime must find the PATH empty")]
fn remove_all_programs() {
    // SAFETY: changes only this thread's mount namespace.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.expect("a mount namespace");
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).expect("private mounts");
    for folder in ["/bin", "/sbin", "/usr/bin", "/usr/sbin", "/usr/local/bin", "/usr/local/sbin"] {
        if Path::new(folder).exists() {
            mount("tmpfs", folder, "tmpfs", MountFlags::RDONLY, None).expect(folder);
        }
    }
    // SAFETY: the test has a process of its own, in which no other thread reads the environment yet.
    unsafe { std::env::set_var("PATH", "") };
    assert!(Command::new("sh").spawn().is_err());
}

#[test]
fn containers_with_egress_need_no_other_program() {
    isolation::own_network();
    remove_all_programs();
    let node = crate::support::test_node();
    let features = Runtime::check(&std::env::temp_dir());
    let missing: Vec<_> = features.iter().filter(|feature| feature.required && feature.found.is_err()).collect();
    assert!(missing.is_empty(), "{missing:#?}");
    let runtime = node.start();
    let mut spec = node.spec("bare", &["/bin/payload", "exit", "7"]);
    spec.egress = true;
    spec.egress_to = vec![target([192, 0, 2, 0], 24, &[80, 443])];
    runtime.launch(&spec).expect("launched");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(7));
    runtime.forget(&spec.id).expect("forgotten");
    let socket = open_socket().expect("a socket");
    assert!(chains(&socket).expect("chains").iter().any(|chain| chain.name == "translate"));
    runtime.shutdown().expect("shut down");
    assert_eq!(chains(&socket).expect("chains"), []);
}
