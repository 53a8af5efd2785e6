//! Six hundred launches, a hundred at a time, leave nothing in the runtime, its launcher or the kernel. Speed is measured elsewhere.

use std::fs;

use crate::support::{test_node, wait_until};
use bellows_runtime::handle::ContainerExit;
use bellows_runtime::{Runtime, bench};

const COUNT: usize = 300;
const PARALLEL: usize = 100;
/// How much a launcher's memory may grow from the first half to the second, for its allocator.
const SLACK_KIB: u64 = 512;

fn half(runtime: &Runtime, node: &crate::support::TestNode, name: &str) {
    let spec = node.spec(name, &["/bin/payload", "exit", "7"]);
    let run = bench::launch(runtime, &spec, COUNT, PARALLEL).expect("all were launched and reaped");
    assert_eq!(run.samples.iter().filter(|sample| sample.exit == ContainerExit::Code(7)).count(), COUNT);
    // Surplus slots are removed when no launch has needed them for a while.
    wait_until("the slots are few again", || node.groups().len() <= node.config().pool.keep);
}

fn resident_kib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("it has memory");
    line.split_whitespace().next().and_then(|kib| kib.parse().ok()).expect("a number")
}

#[test]
fn six_hundred_launches_leave_nothing() {
    let mut node = test_node();
    node.widen();
    let runtime = node.start();
    half(&runtime, &node, "first");
    let launcher = runtime.launcher_pids()[0];
    let (ours, launchers) =
        (crate::remote_runtime::descriptors(std::process::id()), crate::remote_runtime::descriptors(launcher));
    let memory = resident_kib(launcher);
    half(&runtime, &node, "second");
    assert_eq!(runtime.launcher_pids(), [launcher], "it is the same launcher");
    assert!(resident_kib(launcher) <= memory + SLACK_KIB, "{memory} KiB became {}", resident_kib(launcher));
    let total = |all: &crate::remote_runtime::Descriptors| all.values().sum::<usize>();
    let after = crate::remote_runtime::descriptors(launcher);
    assert!(total(&after) <= total(&launchers) + 1, "the launcher had {launchers:?} and has {after:?}");
    let after = crate::remote_runtime::descriptors(std::process::id());
    for kind in ["pidfd", "eventfd", "pipe", "socket", "net", "user"] {
        let (now, then) = (after.get(kind).unwrap_or(&0), ours.get(kind).unwrap_or(&0));
        assert!(*now <= then + node.config().pool.keep, "{kind}: {then} became {now}");
    }
    assert_eq!(node.processes(), [0; 0], "processes are left, zombies perhaps");
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}
