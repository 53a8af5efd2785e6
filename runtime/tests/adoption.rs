//! Containers that a later runtime must not or cannot adopt: it reports them, and they keep running.

#[macro_use]
extern crate bellows_testkit;

#[path = "support/mod.rs"]
mod support;

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use bellows_runtime::handle::{AdoptedContainer, ContainerExit};
use bellows_runtime::{Runtime, RuntimeConfig};
use support::{TestNode, is_running, test_node};

bellows_testkit::main!();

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

#[test]
fn a_record_of_another_version_is_rejected_and_its_container_keeps_running() {
    let node = test_node();
    let pid = orphan(&node);
    let record = record(&node);
    let file = fs::File::options().write(true).open(&record).expect("writable");
    let groups = node.groups();
    for version in ["4", "2"] {
        file.write_all_at(version.as_bytes(), 7).expect("written");
        let before = fs::read(&record).expect("readable");
        let output = Runtime::start(node.config().clone()).expect_err("it is of another version").to_string();
        let path = record.display().to_string();
        assert!(
            output.contains(&path)
                && output.contains(&format!("version {version}, but this version of Bellows only reads 3")),
            "{output}"
        );
        assert!(is_running(pid), "it keeps running");
        assert_eq!((fs::read(&record).expect("readable"), node.groups()), (before, groups.clone()), "nothing changed");
    }
    file.write_all_at(b"3", 7).expect("written");
    end(&node, pid);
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
