//! Replicas and other machines, as network namespaces of the test.

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd};
use std::thread;

use rustix::thread::{UnshareFlags, move_into_link_name_space, unshare_unsafe};

use super::run;

/// Returns a new network namespace with this address, whose only link leads to the node.
pub fn neighbour(link: &str, address: &str) -> File {
    let create = || {
        // SAFETY: changes only this thread's network namespace.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.expect("a network namespace");
        File::open("/proc/thread-self/ns/net").expect("the namespace")
    };
    let namespace = thread::spawn(create).join().expect("created");
    let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
    ip(&format!(
        "link add {link} up type veth peer name eth0 netns {path}
        address add 198.51.100.1/32 dev {link}"
    ));
    inside(&namespace, || {
        ip(&format!(
            "link set eth0 up
            address add {address}/32 dev eth0
            route add default via 198.51.100.1 dev eth0 onlink"
        ));
    });
    ip(&format!("route add {address}/32 dev {link}"));
    namespace
}

pub fn ip(commands: &str) {
    run("ip", &["-batch", "-"], commands);
}

pub fn inside<T: Send>(namespace: &File, work: impl FnOnce() -> T + Send) -> T {
    let entered = || {
        move_into_link_name_space(namespace.as_fd(), None).expect("root can enter");
        work()
    };
    thread::scope(|scope| scope.spawn(entered).join().expect("no panic"))
}
