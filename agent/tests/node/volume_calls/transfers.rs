//! Moves, backups and restores.

use bellows_agent::ReplicaShutdown;
use bellows_proto::node::VolumeOperation::{Create, Export, Receive, Send, SetAside, Stage};
use bellows_proto::node::{Cancel, call, call_reply};
use bellows_proto::types::{Input, input::Part};

use super::leader::{MIB, TestLeader, activate, names, volume_call};
use crate::support::real_node::with_node;

const WRITE_AND_DELETE: &str =
    "busybox head -c 8000000 /dev/urandom >large; echo kept >note; busybox sync; busybox rm large";

#[test]
fn a_move_and_a_backup_carry_the_used_blocks_only() {
    with_node(async |node| {
        let mut leader = TestLeader::start(&node).await;
        leader.must(volume_call(Create, 1, 32)).await;
        leader.run(1, 32, WRITE_AND_DELETE).await;
        leader.must_fail(volume_call(Export, 7, 0), "uses generation 1").await;
        let backup = leader.must(volume_call(Export, 1, 0)).await.data;
        assert_eq!(zstd::zstd_safe::get_frame_content_size(&backup).ok(), Some(Some(32 * MIB)));
        leader.stop(1).await;
        let moved = leader.must(volume_call(Send, 1, 0)).await.data;
        for (generation, operation, data) in [(2, Receive, moved), (3, Stage, backup)] {
            assert!(data.len() < 100_000, "{} bytes", data.len());
            let (call, before) = (volume_call(operation, generation, 48), names(&node));
            let error = leader.call_with(call.clone(), &data[..data.len() - 1]).await.expect_err("it is truncated");
            assert!(error.contains("damaged") && names(&node) == before, "{error}");
            let answer = leader.call_with(call.clone(), &data).await.expect("it is staged");
            assert_eq!(answer.size.map(|size| size.size_bytes), Some(48 * MIB));
            assert!(leader.must(call).await.size.is_some(), "a repetition needs no input");
            leader.must(volume_call(SetAside, generation - 1, 0)).await;
            leader.must(activate(generation, generation)).await;
            assert_eq!(leader.run(generation, 32, "busybox ls -A; busybox cat note").await, "note\nkept");
            leader.stop(generation).await;
        }
        leader.shut_down(ReplicaShutdown::End).await;
    });
}

#[test]
fn a_backup_is_staged_only_if_it_is_complete_and_sound() {
    with_node(async |node| {
        let mut leader = TestLeader::start(&node).await;
        let no_file_system = zstd::bulk::compress(&[7; 1 << 20], 1).expect("compressed");
        let error = leader.call_with(volume_call(Stage, 1, 0), &no_file_system).await.expect_err("it is refused");
        assert!(error.contains("no ext4 file system"), "{error}");
        let backup = include_bytes!("../../../../deploy/bellows/tests/released/5684883/data/volume.ext4.zst");
        let cancelled = leader.open(volume_call(Stage, 1, 0)).await;
        leader.send(cancelled, call::Body::Input(Input { part: Some(Part::Data(backup[..1_000].to_vec())) })).await;
        assert!(matches!(leader.reply().await, (_, Some(call_reply::Body::Taken(_)))));
        leader.send(cancelled, call::Body::Cancel(Cancel {})).await;
        leader.call_with(volume_call(Stage, 1, 0), backup).await.expect("a released backup is staged");
        assert_eq!(names(&node), ["default.db.v1.g1.staged"]);
        leader.shut_down(ReplicaShutdown::End).await;
    });
}
