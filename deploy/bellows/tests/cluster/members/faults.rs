//! Members with old data, with one identity, and with bad disks.

use super::*;
use crate::support::machine;

#[test]
fn copies_of_a_member_are_refused() {
    machine(&["busybox"]);
    let mut group = Controllers::three();
    group.kill(3);
    run("cp", &["-a", path(&group.state(3)), path(&group.state(4))]);
    group.start(3, &[]);
    group.leader(&[1, 2, 3]);
    group.refuses(4, &[], "is a copy of the state of controller m3");
    // In the image of a whole disk, nothing shows that it is a copy.
    std::fs::remove_file(group.state(4).join("origin")).expect("it exists");
    group.cli.json(&["scale", "app", "2"]);
    group.refuses(4, &[], "m3 already runs at");
    group.leader(&[1, 2, 3]);
    group.kill(3);
    group.refuses(4, &[], "has old data");
    assert_eq!(group.wanted(), 2);
}

/// A file system of its own for one member.
struct MemberDisk(PathBuf);

impl MemberDisk {
    fn mount(state: PathBuf) -> Self {
        let file = state.with_extension("img");
        std::fs::create_dir(&state).expect("writable");
        run("mkfs.ext4", &[path(&file), "256M"]);
        run("mount", &["-oloop", path(&file), path(&state)]);
        Self(state)
    }
}

impl Drop for MemberDisk {
    fn drop(&mut self) {
        run("sh", &["-c", "fsfreeze --unfreeze \"$0\"; umount --lazy \"$0\"", path(&self.0)]);
    }
}

#[test]
fn a_leader_with_a_full_or_stalled_disk_hands_over() {
    machine(&["busybox", "mkfs.ext4", "fsfreeze"]);
    for (fault, problem) in
        [("fallocate -l 150M \"$0/fill\"", "128 MiB free"), ("fsfreeze --freeze \"$0\"", "for a write")]
    {
        let mut group = Controllers::new();
        let disk = MemberDisk::mount(group.state(1));
        group = group.with_three(&[]);
        run("sh", &["-c", fault, path(&disk.0)]);
        eventually(|| {
            let scaled = group.cli.run(&["scale", "app", "2"]).status.success();
            let first = group.cli.rows(&["member", "list"]).remove(0);
            (scaled && first["role"] == "follower" && field(&first, "problems").contains(problem))
                .then_some(())
                .ok_or(first.to_string())
        });
        assert_eq!(group.wanted(), 2);
    }
}
