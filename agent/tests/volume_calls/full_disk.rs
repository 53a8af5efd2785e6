//! Volumes on a disk that something else has filled.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;

use bellows_agent::ReplicaShutdown;
use bellows_proto::node::VolumeOperation::{Create, Export, Send, SetAside};
use bellows_proto::node::{Cancel, call, call_reply};
use bellows_testkit::needs;
use rustix::fs::FallocateFlags;

use crate::leader::{MIB, TestLeader, folder, volume_call};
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
