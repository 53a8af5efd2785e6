//! Volumes on nodes with another file system or other e2fsprogs.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use bellows_runtime::volume::{self, UnmountedVolume};
use bellows_testkit::needs;

const MIB: u64 = 1 << 20;

/// Unmounted on drop.
struct BtrfsDisk(PathBuf);

impl BtrfsDisk {
    fn mount(dir: &Path) -> Self {
        let (image, folder) = (dir.join("disk"), dir.join("mount"));
        File::create(&image).and_then(|file| file.set_len(256 * MIB)).expect("a file");
        fs::create_dir(&folder).expect("a folder");
        run(Command::new(needs::program("mkfs.btrfs")).arg("-q").arg(&image));
        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&folder));
        Self(folder)
    }
}

impl Drop for BtrfsDisk {
    fn drop(&mut self) {
        if let Err(errno) = nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH) {
            eprintln!("{} stays mounted: {errno}", self.0.display());
        }
    }
}

fn run(command: &mut Command) -> String {
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn formatted(dir: &Path) -> PathBuf {
    needs::root();
    needs::programs(&["mkfs.ext4"]);
    let path = dir.join("volume");
    volume::allocate(&File::create(&path).expect("a file"), 16 * MIB).expect("there is room");
    volume::format(&path).expect("it is formatted");
    path
}

#[test(alone)]
fn a_full_btrfs_disk_takes_a_second_write_of_each_block() {
    needs::root();
    if !fs::read_to_string("/proc/filesystems").expect("procfs").contains("btrfs") {
        needs::ignore("the kernel has not loaded Btrfs");
    }
    let dir = tempfile::tempdir().expect("a directory");
    let disk = BtrfsDisk::mount(dir.path());
    let file = File::create(disk.0.join("volume")).expect("a file");
    volume::allocate(&file, 64 * MIB).expect("there is room");
    let write_all = |byte| file.write_all_at(&vec![byte; 64 * MIB as usize], 0).and_then(|()| file.sync_all());
    write_all(1).expect("the first write fits");
    let mut filler = File::create(disk.0.join("other")).expect("a file");
    while filler.write_all(&vec![1; MIB as usize]).and_then(|()| filler.sync_all()).is_ok() {}
    write_all(2).expect("the second write fits");
}

#[test(alone)]
fn a_new_volume_has_only_features_that_old_programs_know() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = formatted(dir.path());
    let header = run(Command::new(needs::program("dumpe2fs")).arg("-h").arg(&path));
    let features = header.lines().find(|line| line.starts_with("Filesystem features:")).expect("a list of features");
    assert!(features.contains("has_journal") && features.contains("metadata_csum"), "{features}");
    assert!(!features.contains("orphan_file") && !features.contains("metadata_csum_seed"), "{features}");
}

#[test(alone)]
fn an_unknown_feature_is_not_reported_as_damage() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = formatted(dir.path());
    let volume = UnmountedVolume::lock(&path).expect("it is not mounted");
    run(Command::new(needs::program("debugfs")).args(["-w", "-R", "feature FEATURE_C30"]).arg(&path));
    assert_eq!(volume.check().expect_err("e2fsck refuses it").kind(), ErrorKind::Unsupported);
}
