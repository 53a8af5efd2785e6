//! The life of a file, its users and its reports.

use bellows_agent::ReplicaShutdown;
use bellows_proto::node::VolumeOperation::{Create, Delete, Grow, Send, SetAside, Unspecified};
use bellows_proto::node::{ReplicaReport, VolumeCall, VolumeFileState, call_reply};
use bellows_proto::types::Fence;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::leader::{MIB, TestLeader, activate, damage, folder, names, volume_call};
use crate::support::real_node::with_node;

#[test]
fn a_file_is_created_set_aside_activated_and_deleted() {
    with_node(async |node| {
        let mut leader = TestLeader::start(&node).await;
        let report = leader.hello.volumes.clone().expect("the hello has volumes");
        assert!(report.files.is_empty() && report.room_bytes > 0 && report.problem.is_empty(), "{report:?}");
        assert_eq!(leader.session.open.name, "n1");
        for _ in 0..3 {
            leader.open(volume_call(Create, 1, 16)).await;
        }
        let mut done = 0;
        while done < 3 {
            match leader.reply().await.1 {
                Some(call_reply::Body::Done(_)) => done += 1,
                Some(call_reply::Body::Failed(text)) => panic!("{text}"),
                _ => {}
            }
        }
        assert_eq!(names(&node), ["default.db.v1.g1.ext4"]);
        std::fs::write(folder(&node).join("default.db.ext4.bak"), "foreign").expect("written");
        leader.must_fail(volume_call(Create, 2, 16), "in its place").await;
        leader.must_fail(VolumeCall { operation: 99, ..volume_call(Create, 1, 16) }, "does not know").await;
        assert_eq!(leader.must(volume_call(Grow, 1, 24)).await.size.map(|size| size.size_bytes), Some(24 * MIB));
        leader.must(volume_call(SetAside, 1, 0)).await;
        let report = leader
            .wait_for_volumes(|report| report.files.iter().any(|file| file.state() == VolumeFileState::SetAside))
            .await;
        assert_eq!(report.files[0].size_bytes, 24 * MIB);
        leader.must(activate(2, 1)).await;
        assert_eq!(leader.run(1, 16, "busybox ls -A").await, "");
        leader.stop(1).await;
        leader.must(VolumeCall { state: VolumeFileState::Active.into(), ..volume_call(Delete, 2, 0) }).await;
        leader.wait_for_volumes(|report| report.files.is_empty()).await;
        assert_eq!(names(&node), ["default.db.ext4.bak"]);
        leader.shut_down(ReplicaShutdown::End).await;
    });
}

#[test]
fn a_file_without_an_id_keeps_its_data_when_it_gets_one() {
    with_node(async |node| {
        let mut leader = TestLeader::start(&node).await;
        leader.must(volume_call(Create, 0, 16)).await;
        assert_eq!(names(&node), ["default.db.ext4"]);
        leader.run(1, 16, "echo kept >note").await;
        leader.stop(1).await;
        leader.must(activate(5, 0)).await;
        assert_eq!(names(&node), ["default.db.v1.g5.ext4"]);
        assert_eq!(leader.run(2, 16, "busybox cat note").await, "kept");
        leader.shut_down(ReplicaShutdown::End).await;
    });
}

#[test]
fn an_adopted_replica_keeps_its_volume_and_a_restored_leader_learns_its_spec() {
    with_node(async |node| {
        let mut leader = TestLeader::start(&node).await;
        leader.must(volume_call(Create, 1, 16)).await;
        leader.run(1, 16, "busybox dd if=/dev/zero of=large bs=1M").await;
        leader.wait_for_volumes(|report| report.files[0].usage.is_some_and(|usage| usage.available_bytes < MIB)).await;
        leader.shut_down(ReplicaShutdown::Leave).await;
        let mut leader = TestLeader::with_fence(&node, Fence { incarnation: 2, term: 1 }).await;
        assert_eq!(leader.hello.specs.len(), 1);
        for call in [volume_call(SetAside, 1, 0), volume_call(Send, 1, 0), activate(2, 1)] {
            leader.must_fail(call, "still uses it").await;
        }
        leader.shut_down(ReplicaShutdown::End).await;
    });
}

#[test]
fn a_volume_grows_before_a_replica_starts() {
    with_node(async |node| {
        let mut leader = TestLeader::start(&node).await;
        leader.must(volume_call(Create, 1, 16)).await;
        leader.run(1, 16, "echo kept >note").await;
        if let Err(text) = leader.call(volume_call(Grow, 1, 20)).await {
            assert!(text.contains("CAP_SYS_RESOURCE"), "{text}");
            assert_eq!(
                leader.must(volume_call(Unspecified, 0, 0)).await.size.map(|size| size.size_bytes),
                Some(16 * MIB)
            );
        }
        leader.stop(1).await;
        let script = "busybox head -c 30000000 /dev/zero >large && busybox ls -A && busybox cat note";
        assert_eq!(leader.run(2, 64, script).await, "large\nnote\nkept");
        leader.stop(2).await;
        assert_eq!(leader.run(3, 1 << 30, "busybox cat note").await, "kept", "it starts without room to grow");
        leader.shut_down(ReplicaShutdown::End).await;
    });
}

/// The original is what a power failure would leave at any moment before the rename.
#[test]
fn growth_without_a_journal_leaves_the_original_as_it_is() {
    with_node(async |node| {
        let mut leader = TestLeader::start(&node).await;
        leader.must(volume_call(Create, 1, 16)).await;
        leader.run(1, 16, "echo kept >note").await;
        leader.stop(1).await;
        // The kernel does not grow a file system with errors, whatever the agent's capabilities.
        damage(&node, "default.db.v1.g1.ext4", &["ssv state 3"]);
        let (path, original) = (folder(&node).join("default.db.v1.g1.ext4"), node.dir.path().join("original"));
        std::fs::hard_link(&path, &original).expect("it is on the same disk");

        assert_eq!(leader.must(volume_call(Grow, 1, 200)).await.size.map(|size| size.size_bytes), Some(200 * MIB));
        assert_eq!(bellows_runtime::volume::inspect(&original).expect("it is sound").size_bytes, 16 * MIB);
        let reserved = std::os::unix::fs::MetadataExt::blocks(&path.metadata().expect("it exists")) * 512;
        assert!(reserved >= 200 * MIB && names(&node) == ["default.db.v1.g1.ext4"], "{reserved} bytes");
        assert_eq!(leader.run(2, 200, "busybox ls -A; busybox cat note").await, "note\nkept");
        leader.shut_down(ReplicaShutdown::End).await;
    });
}

#[test]
fn a_file_system_with_errors_is_checked_before_use() {
    with_node(async |node| {
        let mut leader = TestLeader::start(&node).await;
        leader.must(volume_call(Create, 0, 16)).await;
        damage(&node, "default.db.ext4", &["ssv state 3"]);
        leader.wait_for_volumes(|report| report.files.iter().any(|file| file.problem.contains("has errors"))).await;
        assert_eq!(leader.run(1, 16, "busybox ls -A; busybox mkdir -p a/b").await, "", "lost+found is removed");
        assert_eq!(leader.must(volume_call(Unspecified, 0, 0)).await.size.map(|size| size.size_bytes), Some(16 * MIB));
        leader.stop(1).await;
        damage(&node, "default.db.ext4", &["unlink a", "ssv state 3"]);
        leader.order_start(2, 16, "true").await;
        leader.wait_for_volumes(|report| report.files[0].problem.contains("run `flock ")).await;
        leader.stop(2).await;
        // An operator's e2fsck may run now, so nothing else may write to the file.
        let path = folder(&node).join("default.db.ext4");
        let before = std::fs::read(&path).expect("it is readable");
        leader.must_fail(volume_call(Grow, 0, 32), "cannot be repaired automatically").await;
        assert!(std::fs::read(&path).expect("it is readable") == before, "the repair was repeated");
        let mut advice = std::process::Command::new("flock");
        let repaired = advice.arg(&path).arg(bellows_testkit::needs::program("e2fsck")).arg("-fy").arg(&path).output();
        assert_eq!(repaired.expect("it runs").status.code(), Some(1));
        assert!(leader.run(3, 16, "busybox find").await.contains("/b"));
        leader.stop(3).await;
        // The failed launch has released its claim.
        leader.must(volume_call(SetAside, 0, 0)).await;
        leader.shut_down(ReplicaShutdown::End).await;
    });
}

#[test]
fn the_volume_of_a_container_that_cannot_be_adopted_gets_no_second_writer() {
    with_node(async |node| {
        let mut leader = TestLeader::start(&node).await;
        leader.must(volume_call(Create, 0, 16)).await;
        leader.run(1, 16, "echo kept >note").await;
        leader.shut_down(ReplicaShutdown::Leave).await;
        let folders = std::fs::read_dir(node.dir.path().join("state/runtime/containers")).expect("folders");
        let mut records = folders.map(|folder| folder.expect("a folder").path().join("record"));
        let record = records.find(|path| std::fs::read(path).is_ok_and(|bytes| bytes.starts_with(b"bellows")));
        let record = record.expect("the replica's record");
        let pid = std::fs::read(&record).expect("readable")[8..12].try_into().expect("four bytes");
        std::fs::write(record, "damaged").expect("written");

        let mut leader = TestLeader::start(&node).await;
        let is_refused = |replica: &ReplicaReport| format!("{replica:?}").contains("could not adopt");
        if !leader.hello.inventory.iter().any(is_refused) {
            leader.session.wait_for_replica(1, is_refused).await;
        }
        kill(Pid::from_raw(i32::from_ne_bytes(pid)), Signal::SIGKILL).expect("it still runs");
        // The agent notices the end a moment later.
        for counter in 2.. {
            leader.order_start(counter, 16, "busybox cat note").await;
            let report = leader.session.wait_for_replica(counter, |one| one.ready || one.ended.is_some()).await;
            if report.ready {
                break;
            }
            assert!(is_refused(&report) && counter < 200, "{report:?}");
        }
        leader.shut_down(ReplicaShutdown::End).await;
        node.assert_removed();
    });
}
