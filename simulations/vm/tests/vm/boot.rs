//! Boots a real machine in which busybox reports what it finds.

use std::time::Duration;

use bellows_testkit::needs;
use bellows_vm::{Acceleration, Error, Hardware, Initramfs, Machine, kernel, qemu};

/// Emulation takes 3 s on an idle machine and up to a minute under load.
const LIMIT: Duration = Duration::from_secs(300);

const INIT: &str = "#!/bin/busybox sh
/bin/busybox mount -t proc proc /proc
/bin/busybox mount -t cgroup2 cgroup2 /cgroup
echo kernel: $(/bin/busybox uname -r)
echo link: $(/bin/busybox readlink /etc/alias) mode: $(/bin/busybox stat -c %a /etc/deep/secret)
echo hierarchy: $(/bin/busybox stat -f -c %T /cgroup) $(/bin/busybox cat /cgroup/cgroup.controllers)
echo words: $(/bin/busybox cat /proc/cmdline)
echo that is all
/bin/busybox poweroff -f
";

fn machine(init: &str) -> Machine {
    let busybox = std::fs::read(needs::static_busybox()).expect("it was found");
    let qemu = qemu().unwrap_or_else(|missing| needs::missing(missing));
    let kernel = kernel().unwrap_or_else(|missing| needs::missing(missing));
    let initramfs = Initramfs::new().file("bin/busybox", 0o755, &busybox).file("init", 0o755, init.as_bytes());
    let initramfs = initramfs.folder("proc", 0o555).folder("cgroup", 0o755).link("etc/alias", "deep/secret");
    let initramfs = initramfs.file("etc/deep/secret", 0o640, b"hush").finish();
    let command_line = "bellows.word=7".to_owned();
    let acceleration = Acceleration::Software;
    Machine { hardware: Hardware::X86, qemu, kernel, initramfs, acceleration, memory_mib: 256, cpus: 1, command_line }
}

#[test]
fn busybox_boots_and_finds_what_was_packed() {
    let machine = machine(INIT);
    let printed = machine.run("that is all", LIMIT).unwrap_or_else(|error| panic!("{error}"));
    let console = printed.console.join("\n");
    assert!(console.contains("kernel: ") && console.contains("cloud"), "{console}");
    assert!(console.contains("link: deep/secret mode: 640"), "{console}");
    assert!(console.contains("hierarchy: ") && console.contains("memory"), "all of cgroup v2: {console}");
    assert!(console.contains("bellows.word=7"), "{console}");
}

#[test]
fn a_machine_that_ends_early_says_what_it_said() {
    let machine = machine("#!/bin/busybox sh\necho not this\n/bin/busybox poweroff -f\n");
    let error = machine.run("that is all", LIMIT).expect_err("it never says so");
    assert!(matches!(&error, Error::Ended { last, .. } if last.contains("not this")), "{error}");
}
