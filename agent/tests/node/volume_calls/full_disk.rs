//! Volumes on a disk that something else has filled.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use bellows_agent::ReplicaShutdown;
use bellows_proto::node::VolumeOperation::{Create, Export, Send, SetAside};
use bellows_proto::node::{Cancel, call, call_reply, from_agent};
use bellows_proto::types::{Check, ExecCheck, Health, check::How};
use bellows_testkit::needs;
use rustix::fs::FallocateFlags;

use super::leader::{MIB, TestLeader, folder, volume_call};
use crate::support::real_node::{TestNode, with_node};

/// An ext4 file system at the volumes' folder, unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(node: &TestNode) -> Self {
        let (image, folder) = (node.dir.path().join("disk"), folder(node));
        fs::create_dir_all(&folder).expect("a folder");
        File::create(&image).and_then(|file| file.set_len(400 * MIB)).expect("a file");
        let run = |command: &mut Command| assert!(command.status().expect("it runs").success());
        run(Command::new(needs::program("mkfs.ext4")).args(["-q", "-m0", "-b4096"]).arg(&image));
        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&folder));
        Self(folder)
    }

    fn fill(&self) {
        let mut filler = File::options().create(true).append(true).open(self.0.join("other")).expect("a file");
        for step in [16 * MIB, MIB, 4096] {
            while bellows_runtime::volume::allocate(&filler, filler.metadata().expect("a file").len() + step).is_ok() {}
        }
        while filler.write_all(&[1; 4096]).is_ok() {}
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if let Err(errno) = nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH) {
            eprintln!("{} stays mounted: {errno}", self.0.display());
        }
    }
}

#[test]
fn a_volume_works_is_backed_up_and_leaves() {
    with_node(async |node| {
        let disk = SmallDisk::mount(&node);
        let mut leader = TestLeader::start(&node).await;
        leader.must(volume_call(Create, 1, 64)).await;
        disk.fill();
        let script = "for n in $(busybox seq 2000); do echo x >$n; done; busybox head -c 9000000 /dev/urandom >large; busybox sync";
        assert_eq!(leader.run(1, 64, script).await, "");

        // The first backup gets no credits, so the volume stays frozen until its call is cancelled.
        let stalled = leader.open(volume_call(Export, 0, 0)).await;
        assert!(matches!(leader.reply().await, (_, Some(call_reply::Body::Data(_)))));
        let file = folder(&node).join("default.db.v1.g1.ext4");
        let second_freeze = bellows_runtime::volume::OpenVolume::open(&file).and_then(|volume| volume.freeze());
        assert!(second_freeze.is_err(), "it is frozen already");
        leader.stop(1).await;
        leader.send(stalled, call::Body::Cancel(Cancel {})).await;
        assert_eq!(leader.run(2, 64, "echo y >1; busybox sync; busybox cat 1 2000").await, "y\nx");
        assert!(leader.must(volume_call(Export, 0, 0)).await.data.len() > 9_000_000);
        leader.stop(2).await;

        assert!(leader.must(volume_call(Send, 1, 0)).await.data.len() > 9_000_000);
        leader.must(volume_call(SetAside, 1, 0)).await;
        let report = leader.wait_for_volumes(|report| report.files[0].state != 1).await;
        assert_eq!((report.room_bytes, report.files[0].problem.as_str()), (0, ""));
        leader.shut_down(ReplicaShutdown::End).await;
    });
}

#[test]
fn holes_are_reported_and_allocated_again() {
    with_node(async |node| {
        let disk = SmallDisk::mount(&node);
        let mut leader = TestLeader::start(&node).await;
        leader.must(volume_call(Create, 0, 64)).await;
        leader.shut_down(ReplicaShutdown::End).await;
        let file = File::options().write(true).open(folder(&node).join("default.db.ext4")).expect("a file");
        rustix::fs::fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 60 * MIB, MIB)
            .expect("a hole");
        rustix::fs::syncfs(&file).expect("synced");
        disk.fill();
        let mut leader = TestLeader::start(&node).await;
        let report = leader.hello.volumes.clone().expect("the hello has volumes");
        assert!(report.files[0].problem.contains("no longer reserved"), "{report:?}");
        fs::remove_file(disk.0.join("other")).expect("removed");
        leader.wait_for_volumes(|report| report.files[0].problem.is_empty()).await;
        assert!(file.metadata().expect("a file").blocks() * 512 >= 64 * MIB);
        leader.shut_down(ReplicaShutdown::End).await;
    });
}

/// Starts a replica, and a backup that keeps its volume frozen because it gets no credits.
async fn stall_backup(leader: &mut TestLeader<'_>, disk: &SmallDisk) -> u64 {
    leader.must(volume_call(Create, 1, 64)).await;
    disk.fill();
    leader.run(1, 64, "busybox head -c 9000000 /dev/urandom >large; busybox sync").await;
    let stalled = leader.open(volume_call(Export, 0, 0)).await;
    assert!(matches!(leader.reply().await, (_, Some(call_reply::Body::Data(_)))));
    stalled
}

#[test(alone)]
fn a_liveness_check_that_writes_does_not_end_a_replica_during_a_backup() {
    with_node(async |node| {
        let disk = SmallDisk::mount(&node);
        let mut leader = TestLeader::start(&node).await;
        let how = Some(How::Exec(ExecCheck { command: ["sh", "-c", "echo x >/data/live"].map(String::from).into() }));
        let check = Check { how, period_ms: 500, timeout_ms: 500, failure_threshold: 2, ..Check::default() };
        leader.health = Some(Health { liveness: Some(check), ..Health::default() });
        let stalled = stall_backup(&mut leader, &disk).await;
        for (until_ms, is_frozen) in [(5_000, true), (7_000, false)] {
            let replica =
                leader.session.wait_for_replica(1, |replica| replica.running_ms > until_ms || !replica.ready).await;
            assert!(replica.ready && replica.attempt == 1, "{replica:?}");
            if is_frozen {
                leader.send(stalled, call::Body::Cancel(Cancel {})).await;
            }
        }
        leader.shut_down(ReplicaShutdown::End).await;
    });
}

#[test(slow)]
fn a_volume_is_thawed_when_the_reader_of_its_backup_takes_nothing() {
    with_node(async |node| {
        let disk = SmallDisk::mount(&node);
        let mut leader = TestLeader::start(&node).await;
        stall_backup(&mut leader, &disk).await;
        let begun = Instant::now();
        leader.stop(1).await;
        leader.order_start(2, 64, "echo x >note").await;
        loop {
            match leader.session.next().await.body {
                Some(from_agent::Body::Report(report)) if report.replicas.iter().any(|replica| replica.ready) => break,
                _ => assert!(begun.elapsed() < Duration::from_secs(90), "it is still frozen"),
            }
        }
        assert!(begun.elapsed() > Duration::from_secs(50), "the write has waited");
        leader.shut_down(ReplicaShutdown::End).await;
    });
}
