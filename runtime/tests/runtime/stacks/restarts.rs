//! A container that restarts another one has its files.

use bellows_runtime::handle::{ContainerExit, Error};
use bellows_runtime::mount_spec::MountSource;
use bellows_runtime::{ContainerId, ContainerSpec};
use bellows_testkit::needs;

use super::{MIB, ShellNode, mount, with_script};

const KEY: &str = "replica";

/// Runs a script with the kept files, keeps them again, and returns the log.
fn attempt(shell: &ShellNode, spec: &ContainerSpec, script: &str) -> Vec<String> {
    shell.runtime().launch_or_restart(&with_script(spec, script), KEY).expect("launched");
    let exit = shell.runtime().reap_and_keep_files(&spec.id, KEY).expect("reaped").exit;
    let log = shell.log(spec);
    assert_eq!(exit, ContainerExit::Code(0), "{log:?}");
    shell.runtime().forget(&spec.id).expect("forgotten");
    log
}

#[test]
fn files_and_their_owners_last_until_they_are_deleted() {
    needs::programs(&["mkfs.ext4"]);
    let shell = ShellNode::start();
    // The second round gets a prepared root.
    for scratch_on_disk in [false, false, true] {
        let spec = ContainerSpec { scratch_on_disk, working_dir: "/data".into(), ..shell.spec("app", 1000) };
        for count in 1..=3 {
            assert_eq!(attempt(&shell, &spec, "echo >>runs; stat -c '%s %u' runs"), [format!("{count} 1000")]);
            let other = ContainerSpec { id: ContainerId::new("other").expect("an id"), ..spec.clone() };
            shell.run(&other, "test ! -e runs");
        }
        shell.runtime().delete_files(KEY);
        shell.await_no_loop_devices();
    }
}

#[test]
fn other_mounts_are_new_and_the_address_stays() {
    let shell = ShellNode::start();
    for read_only in [false, true] {
        let mounts = vec![mount("/cache", MountSource::Tmpfs { size_bytes: MIB })];
        let spec = ContainerSpec { mounts, read_only, ..shell.spec("app", 0) };
        let script = "mkdir /cache/new /dev/shm/new; cat /etc/hosts; ip address show eth0 | grep inet";
        shell.runtime().delete_files(KEY);
        assert_eq!(attempt(&shell, &spec, script), attempt(&shell, &spec, script));
    }
}

#[test]
fn an_adopted_container_keeps_its_files() {
    let mut shell = ShellNode::start();
    let first = ContainerSpec { idle: true, ..shell.spec("first", 0) };
    shell.runtime().launch(&first).expect("launched");
    shell.exec(&first, "echo saved >/row; rm /bin/tail");
    shell.restart();
    shell.runtime().kill(&first.id).expect("killed");
    shell.runtime().reap_and_keep_files(&first.id, KEY).expect("reaped");
    assert_eq!(attempt(&shell, &shell.spec("second", 0), "test ! -e /bin/tail; cat /row"), ["saved"]);
}

#[test]
fn files_outlast_a_restart_that_lacks_a_mount() {
    let shell = ShellNode::start();
    let spec = shell.spec("app", 0);
    attempt(&shell, &spec, "echo saved >/row");
    let missing = MountSource::HostFolder { path: shell.image.join("missing"), writable: false };
    let failing = ContainerSpec { mounts: vec![mount("/share", missing)], ..with_script(&spec, ":") };
    assert!(matches!(shell.runtime().launch_or_restart(&failing, KEY), Err(Error::Mount { .. })));
    assert_eq!(attempt(&shell, &spec, "cat /row"), ["saved"]);
}

#[test]
fn a_root_in_which_no_container_can_start_is_reported_and_deleted() {
    let shell = ShellNode::start();
    let spec = shell.spec("app", 0);
    for (damage, cause) in [
        ("ln -sf /etc/hosts /dev/bellows/fd/1", "/dev/bellows/fd/1 was removed or replaced"),
        ("mv /dev /moved; ln -s moved /dev", "/dev was removed or replaced"),
        ("mv /dev/zero /dev/null", "/dev/null was removed or replaced"),
        ("rm /bin/sh", "execute sh"),
    ] {
        attempt(&shell, &spec, damage);
        match shell.runtime().launch_or_restart(&with_script(&spec, ":"), KEY) {
            Err(Error::Restart(error)) => assert!(error.to_string().contains(cause), "{error}"),
            other => panic!("{damage}: {other:?}"),
        }
    }
}

#[test]
fn held_files_outlast_the_runtime() {
    needs::programs(&["mkfs.ext4"]);
    let mut shell = ShellNode::start();
    for scratch_on_disk in [false, true] {
        attempt(&shell, &ContainerSpec { scratch_on_disk, ..shell.spec("app", 0) }, "mkdir /new; echo saved >/new/row");
        shell.runtime().hold_files(KEY).expect("held");
        shell.restart();
        assert_eq!(shell.runtime().held_keys().expect("readable"), [KEY]);
        let root = || shell.runtime().stopped_root(KEY).expect("readable");
        assert!(root().expect("it is held").folder("/new".as_ref()).expect("readable").is_some());

        shell.runtime().delete_files(KEY);
        assert!(root().is_none());
        shell.await_no_loop_devices();
    }
}
