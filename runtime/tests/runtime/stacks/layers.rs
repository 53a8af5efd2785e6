//! Writable layers on disk, and the usage of both kinds.

use std::fs;

use bellows_runtime::ContainerSpec;
use bellows_runtime::handle::{ContainerExit, Error};
use bellows_testkit::needs;
use nix::mount::{MntFlags, MsFlags};
use rustix::process::{Pid, Signal, kill_process};

use super::{MIB, ShellNode, with_script};
use crate::support::wait_until;

fn on_disk(shell: &ShellNode, bytes: u64) -> ContainerSpec {
    needs::programs(&["mkfs.ext4"]);
    let mut spec = ContainerSpec { scratch_on_disk: true, ..shell.spec("app", 0) };
    spec.limits.scratch_bytes = bytes;
    spec
}

#[test]
fn a_layer_on_disk_exceeds_the_memory_limit_and_outlives_its_runtime() {
    let mut shell = ShellNode::start();
    let mut spec = ContainerSpec { idle: true, ..on_disk(&shell, 10 << 30) };
    spec.limits.memory_bytes = 32 * MIB;
    shell.runtime().launch(&spec).expect("launched");
    shell.exec(&spec, "dd if=/dev/zero of=/upload bs=1M count=100; rm /bin/tail");
    shell.restart();
    assert_eq!(
        shell.exec(&spec, "stat -c %s /upload; echo $(($(stat -fc '%b*%S' /dev/shm) >> 20))"),
        "104857600\n64\n"
    );
    let usage = shell.runtime().layer_usage(&spec.id).expect("measured");
    assert!(usage.used_bytes / MIB == 100 && usage.total_bytes > 9 << 30 && !usage.is_full(), "{usage:?}");
    assert_eq!(shell.loop_devices().len(), 1);
    shell.runtime().kill(&spec.id).expect("killed");
    shell.runtime().reap(&spec.id).expect("reaped");
    shell.await_no_loop_devices();
}

#[test]
fn a_layer_on_disk_disappears_after_a_failed_launch_and_without_a_runtime() {
    let mut shell = ShellNode::start();
    let spec = on_disk(&shell, ContainerSpec::MIN_DISK_SCRATCH_BYTES);
    assert!(shell.refusal(&on_disk(&shell, MIB / 2)).contains("must be at least"));
    assert!(shell.refusal(&ContainerSpec { env: vec!["PATH=/none".into()], ..spec.clone() }).contains("execute sh"));
    shell.await_no_loop_devices();
    let pid = shell.runtime().launch(&ContainerSpec { idle: true, ..spec }).expect("launched").pid;
    shell.runtime = None;
    kill_process(Pid::from_raw(pid.cast_signed()).expect("a pid"), Signal::KILL).expect("killed");
    shell.await_no_loop_devices();
    shell.restart();
}

/// It runs alone because other tests count the machine's mounts.
#[test(alone)]
fn a_layer_on_disk_takes_only_the_space_of_its_files() {
    let mut shell = ShellNode::start();
    let spec = ContainerSpec { idle: true, ..on_disk(&shell, 10 << 30) };
    let state = shell.node.config().state.clone();
    shell.runtime = None;
    nix::mount::mount(Some("tmpfs"), &state, Some("tmpfs"), MsFlags::empty(), Some("size=64m")).expect("a disk");
    let disk = fs::File::open(&state).expect("a folder");
    let used_mib = || {
        rustix::fs::fstatvfs(&disk).map(|disk| (disk.f_blocks - disk.f_bfree) * disk.f_frsize / MIB).expect("measured")
    };
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        shell.restart();
        shell.runtime().launch(&spec).expect("launched");
        assert_eq!(used_mib(), 0);
        shell.exec(&spec, "dd if=/dev/zero of=/upload bs=1M count=20 conv=fsync");
        assert_eq!(used_mib(), 20);
        shell.exec(&spec, "rm /upload");
        wait_until("the space is returned", || used_mib() == 0);
        // The disk is full before the layer is.
        shell.exec(&spec, "! dd if=/dev/zero of=/upload bs=1M count=80 conv=fsync");
    }));
    let ended = shell.runtime.take().map(bellows_runtime::Runtime::shutdown).transpose();
    nix::mount::umount2(&state, MntFlags::MNT_DETACH).expect("unmounted");
    assert!(result.is_ok() && ended.is_ok(), "{ended:?}");
    wait_until("the file is gone", || used_mib() == 0);
}

#[test]
fn a_full_layer_shows_while_the_app_runs_and_after_it_failed() {
    let shell = ShellNode::start();
    let runtime = shell.runtime();
    for fill in ["dd if=/dev/zero of=/big bs=1M count=9", "for n in $(busybox seq 3000); do : >/$n; done"] {
        for scratch_on_disk in [false, true] {
            let spec = ContainerSpec { scratch_on_disk, ..on_disk(&shell, 8 * MIB) };
            runtime.launch(&with_script(&spec, &format!("exec 2>/dev/null; {fill}"))).expect("launched");
            assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(1));
            let usage = runtime.layer_usage_at_exit(&spec.id).expect("read").expect("recorded");
            assert!(usage.is_full(), "{usage:?}");
            assert!(matches!(runtime.layer_usage(&spec.id), Err(Error::HasEnded(_))));
            runtime.forget(&spec.id).expect("forgotten");
            runtime.settle();

            runtime.launch(&ContainerSpec { idle: true, ..spec.clone() }).expect("launched");
            assert_eq!(runtime.layer_usage_at_exit(&spec.id).expect("read"), None);
            assert!(runtime.layer_usage(&spec.id).expect("measured").used_percent() < 10);
            assert!(shell.exec(&spec, &format!("! ({fill})")).contains("No space left"));
            assert!(runtime.layer_usage(&spec.id).expect("measured").is_full());
            runtime.kill(&spec.id).expect("killed");
            runtime.reap(&spec.id).expect("reaped");
            runtime.forget(&spec.id).expect("forgotten");
        }
    }
}
