//! The working directory, process 1, and the limits that a JVM sees.

use std::fs;
use std::os::unix::fs::symlink;

use bellows_runtime::ContainerSpec;
use bellows_runtime::handle::{ContainerExit, Error, ExecStdio};
use bellows_runtime::mount_spec::MountSource;
use bellows_testkit::needs;

use super::{MIB, ShellNode, mount, with_script};
use crate::support::{lines, wait_until};

#[test]
fn a_missing_working_directory_is_created_for_any_user() {
    let shell = ShellNode::start();
    symlink("../opt/next", shell.image.join("bin/link")).expect("a link");
    symlink("/far/away", shell.image.join("opt")).expect("a link");
    let cases = [
        ("/srv/web/app", "/srv/web/app", "1000"),
        ("/bin/link/x", "/far/away/next/x", "1000"),
        ("/tmp/in", "/tmp/in", "1000"),
        ("/bin", "/bin", "0"),
    ];
    for (path, resolved, owner) in cases {
        for read_only in [false, true] {
            let mounts = vec![mount("/tmp", MountSource::Tmpfs { size_bytes: MIB })];
            let spec = ContainerSpec { working_dir: path.into(), read_only, mounts, ..shell.spec("app", 1000) };
            assert_eq!(shell.run(&spec, "pwd -P; stat -c %u ."), [resolved, owner]);
        }
    }
    let file = ContainerSpec { working_dir: "/bin/sh/x".into(), ..shell.spec("app", 0) };
    assert!(shell.refusal(&file).contains("working directory /bin/sh/x"));
}

#[test]
fn the_log_is_reachable_through_process_1() {
    let shell = ShellNode::start();
    for (uid, read_only, init) in [(0, false, true), (1000, false, true), (1000, true, true), (1000, false, false)] {
        let spec = ContainerSpec { read_only, init, ..shell.spec("app", uid) };
        assert_eq!(shell.run(&spec, "echo a; (echo b >/proc/1/fd/1); echo c >/dev/stdout"), ["a", "b", "c"]);
    }
    let spec = shell.spec("quiet", 1000);
    shell.runtime().launch(&with_script(&spec, "exec busybox sleep 1000 >&- 2>&-")).expect("launched");
    let other = ContainerSpec { idle: true, ..shell.spec("other", 0) };
    shell.runtime().launch(&other).expect("launched");
    shell.exec(&shell.spec("quiet", 0), "echo out >/proc/1/fd/1");
    shell.exec(&shell.spec("quiet", 33), "echo err >>/proc/1/fd/2");
    wait_until("both lines are logged", || shell.log(&spec).len() == 2);
    assert!(lines(shell.runtime(), "quiet").iter().all(|line| line.stream == format!("std{}", line.text)));
    assert!(shell.log(&other).is_empty());
}

/// Entry points of images do this before they change to another user.
#[test]
fn the_output_pipes_can_be_given_to_another_user() {
    needs::programs(&["mkfs.ext4"]);
    let shell = ShellNode::start();
    for scratch_on_disk in [false, true, false] {
        let spec = ContainerSpec { scratch_on_disk, ..shell.spec("app", 0) };
        let script =
            "stat -c %u /proc/1/fd/1; busybox chown 33 /proc/1/fd/1; echo a >/proc/1/fd/1; stat -Lc %u /dev/stdout";
        assert_eq!(shell.run(&spec, script), ["0", "a", "33"]);
    }
}

#[test]
fn process_1_shows_only_the_standard_streams() {
    let shell = ShellNode::start();
    let spec = ContainerSpec { read_only: true, ..shell.spec("app", 0) };
    let log = shell.run(&spec, "ls /proc/1/fd; touch /proc/1/fd/3 2>/dev/null || echo read-only");
    assert_eq!(log, ["0", "1", "2", "read-only"]);
}

#[test]
fn a_jvm_sizes_its_heap_by_the_memory_limit() {
    let java = needs::program("java").canonicalize().expect("a path");
    if !java.starts_with("/usr") {
        needs::ignore("Java is installed outside of /usr");
    }
    let shell = ShellNode::start();
    let mut spec = shell.spec("app", 1000);
    let settings = fs::read_dir("/etc").expect("a folder").map(|entry| entry.expect("an entry").path());
    for path in settings.filter(|path| path.to_string_lossy().starts_with("/etc/java")).chain(["/usr".into()]) {
        spec.mounts
            .push(mount(&path.to_string_lossy(), MountSource::HostFolder { path: path.clone(), writable: false }));
    }
    for name in ["lib", "lib64"] {
        symlink(format!("usr/{name}"), shell.image.join(name)).expect("a link");
    }
    spec.env = vec!["PATH=/bin".into()];
    let log = shell.run(&spec, &format!("{} -XX:+PrintFlagsFinal -version 2>&1 | grep ' MaxHeapSize'", java.display()));
    let heap: u64 = log[0].split_whitespace().nth(3).and_then(|bytes| bytes.parse().ok()).expect("a number");
    assert!(heap < spec.limits.memory_bytes, "{log:?}");
}

#[test]
fn an_idle_container_serves_programs_until_its_stop_signal() {
    let mut shell = ShellNode::start();
    let spec = ContainerSpec {
        idle: true,
        init: false,
        stop_signal: libc::SIGQUIT,
        working_dir: "/work".into(),
        ..shell.spec("idle", 1000)
    };
    shell.runtime().launch(&spec).expect("launched");
    assert!(matches!(shell.runtime().execute(&spec, ExecStdio::Pipes), Err(Error::Spec(_))));
    assert_eq!(shell.exec(&spec, "pwd; echo logged >/proc/1/fd/1; true &"), "/work\n");
    wait_until("only the init is left", || shell.runtime().usage(&spec.id).expect("usage").processes == 1);
    shell.runtime().signal(&spec.id, libc::SIGHUP).expect("sent");
    shell.restart();
    assert_eq!(shell.exec(&spec, "id -u"), "1000\n");
    shell.runtime().signal(&spec.id, libc::SIGQUIT).expect("sent");
    assert_eq!(shell.runtime().reap(&spec.id).expect("reaped").exit, ContainerExit::Code(0));
    assert_eq!(shell.log(&spec), ["logged"]);
}

#[test]
fn an_idle_container_needs_no_file_and_can_be_stopped_at_once() {
    let shell = ShellNode::start();
    let spec = ContainerSpec { idle: true, root: shell.image.with_file_name("empty"), ..shell.spec("idle", 0) };
    fs::create_dir(&spec.root).expect("a folder");
    for (signal, exit) in [(libc::SIGTERM, ContainerExit::Code(0)), (libc::SIGKILL, ContainerExit::Signal(9))] {
        shell.runtime().launch(&spec).expect("launched");
        shell.runtime().signal(&spec.id, signal).expect("sent");
        assert_eq!(shell.runtime().reap(&spec.id).expect("reaped").exit, exit);
        shell.runtime().forget(&spec.id).expect("forgotten");
    }
}
