//! Containers that a later runtime must not or cannot adopt: it reports them, and they keep running.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::support::{TestNode, is_running, test_node};
use bellows_runtime::handle::{AdoptedContainer, ContainerExit};
use bellows_runtime::{Runtime, RuntimeConfig};
use rustix::process::{Pid, WaitOptions, waitpid};

/// Starts a container, drops its runtime, and returns the pid of its init.
fn orphan(node: &TestNode) -> u32 {
    let runtime = node.start();
    runtime.launch(&node.spec("stays", &["/bin/payload", "sleep"])).expect("launched").pid
}

/// Adopts the container, kills it, and checks that nothing is left.
fn end(node: &TestNode, pid: u32) {
    let runtime = node.start();
    match &runtime.adopt().expect("adopted")[..] {
        [AdoptedContainer::Running(running)] => assert_eq!(running.pid, pid),
        other => panic!("{other:?}"),
    }
    let id = node.spec("stays", &[]).id;
    assert_eq!(runtime.usage(&id).expect("measured").processes, 2);
    runtime.kill(&id).expect("killed");
    assert_eq!(runtime.reap(&id).expect("reaped").exit, ContainerExit::Signal(9));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// Returns the path of the only record that is in use.
fn record(node: &TestNode) -> PathBuf {
    let folders = fs::read_dir(node.config().state.join("containers")).expect("folders");
    let mut records = folders.map(|folder| folder.expect("a folder").path().join("record"));
    records.find(|record| fs::read(record).is_ok_and(|bytes| bytes.starts_with(b"bellows"))).expect("a record")
}

/// Waits for the end of an init that no runtime knows. It is a child of the test, whose first runtime has started it.
fn reap(pid: u32) {
    crate::support::wait_until("it has ended", || !is_running(pid));
    waitpid(Pid::from_raw(pid.cast_signed()), WaitOptions::empty()).expect("a child");
}

fn overwrite(record: &Path, offset: u64, bytes: &[u8]) {
    fs::File::options().write(true).open(record).and_then(|file| file.write_all_at(bytes, offset)).expect("written");
}

fn truncate(record: &Path, length: u64) {
    fs::File::options().write(true).open(record).and_then(|file| file.set_len(length)).expect("truncated");
}

type Damage = (&'static str, fn(&Path));

const DAMAGES: [Damage; 14] = [
    ("a later version", |record| overwrite(record, 7, b"4")),
    ("an earlier version", |record| overwrite(record, 7, b"2")),
    ("garbage", |record| overwrite(record, 0, &[0xa5; 160])),
    ("zeros", |record| overwrite(record, 0, &[0; 160])),
    ("empty", |record| truncate(record, 0)),
    ("truncated", |record| truncate(record, 50)),
    ("missing", |record| fs::remove_file(record).expect("removed")),
    ("unreadable", |record| fs::remove_file(record).and_then(|()| fs::create_dir(record)).expect("replaced")),
    ("an impossible pid", |record| overwrite(record, 8, &[0xff; 4])),
    ("another process", |record| overwrite(record, 16, &[1; 4])),
    ("another slot", |record| overwrite(record, 12, &9_u32.to_ne_bytes())),
    ("another boot", |record| overwrite(record, 64, &[1; 16])),
    ("ended", |record| overwrite(record, 88, &1_u32.to_ne_bytes())),
    ("an invalid id", |record| overwrite(record, 96, b"/\xff")),
];

/// Returns what the kernel shows of a container's user ids and cgroups.
fn ids_and_cgroups(pid: u32) -> [String; 2] {
    ["uid_map", "cgroup"].map(|file| fs::read_to_string(format!("/proc/{pid}/{file}")).expect("it runs"))
}

#[test]
fn a_container_with_an_unusable_record_keeps_its_slot_and_its_files() {
    for (name, damage) in DAMAGES {
        let node = test_node();
        let sleeper = |id: &str| node.spec(id, &["/bin/payload", "sleep"]);
        let first = node.start();
        let damaged = first.launch(&sleeper("damaged")).expect("launched");
        let record = record(&node);
        let sound = first.launch(&sleeper("sound")).expect("launched");
        drop(first);
        damage(&record);
        let before = fs::read(&record).ok();

        let runtime = node.start();
        match &runtime.adopt().expect("adopted")[..] {
            [AdoptedContainer::Running(running), AdoptedContainer::Unmanaged(unmanaged)] => {
                assert_eq!([running.pid, unmanaged.pid], [sound.pid, damaged.pid], "{name}");
            }
            other => panic!("{name}: {other:?}"),
        }
        for id in ["a", "b", "c"] {
            let new = runtime.launch(&sleeper(id)).expect("launched");
            let [[ids, cgroups], [kept_ids, kept_cgroups]] = [new.pid, damaged.pid].map(ids_and_cgroups);
            assert!(new.address != damaged.address && ids != kept_ids && cgroups != kept_cgroups, "{name}");
        }
        runtime.settle();
        assert!(is_running(damaged.pid) && record.with_file_name("out.0").exists(), "{name}");
        assert_eq!(fs::read(&record).ok(), before, "{name}");
        runtime.shutdown().expect("shut down");
        reap(damaged.pid);
        node.assert_clean();
    }
}

#[test]
fn the_version_that_wrote_a_record_adopts_its_container_later() {
    let node = test_node();
    let pid = orphan(&node);
    let record = record(&node);
    overwrite(&record, 7, b"4");
    assert!(matches!(node.start().adopt().expect("adopted")[..], [AdoptedContainer::Unmanaged(_)]));
    overwrite(&record, 7, b"3");
    end(&node, pid);
}

#[test]
fn unknown_files_and_a_second_record_are_kept() {
    let node = test_node();
    let pid = orphan(&node);
    let containers = node.config().state.join("containers");
    let sound = fs::read(record(&node)).expect("readable");
    let files = [("900", &b"a file"[..]), ("901/record", b"bellows3, torn"), ("902/record", &sound)];
    files.iter().for_each(|(name, bytes)| crate::support::put(&containers.join(name), bytes));
    end(&node, pid);
    for (name, bytes) in files {
        assert_eq!(fs::read(containers.join(name)).expect(name), bytes);
    }
}

#[test]
fn the_container_of_an_unfinished_launch_is_killed() {
    let node = test_node();
    let pid = orphan(&node);
    overwrite(&record(&node), 8, &[0; 4]);
    let runtime = node.start();
    assert!(matches!(runtime.adopt().expect("adopted")[..], [AdoptedContainer::Ended(_)]));
    reap(pid);
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn a_container_in_another_cgroup_is_rejected_and_keeps_running() {
    let node = test_node();
    let pid = orphan(&node);
    let other = node.config().cgroup_parent.replace("/node", "/other");
    let config = RuntimeConfig { cgroup_parent: other.clone(), ..node.config().clone() };
    let output = Runtime::start(config).expect_err("it runs in another cgroup").to_string();
    let found = format!("{}/s", node.config().cgroup_parent);
    for part in ["container stays", &found, &other, "--cgroup", &pid.to_string()] {
        assert!(output.contains(part), "{part}: {output}");
    }
    assert!(is_running(pid), "it keeps running");
    end(&node, pid);
}
