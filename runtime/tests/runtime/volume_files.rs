//! Volumes as real files on loop devices.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use bellows_runtime::volume::{self, OpenVolume, UnmountedVolume};
use bellows_testkit::needs;
use nix::mount::{MntFlags, MsFlags};

const MIB: u64 = 1 << 20;
const CAP_SYS_RESOURCE: u32 = 24;

struct TestVolume {
    dir: tempfile::TempDir,
    path: PathBuf,
}

/// Shows a volume's files to the test, as a container sees them.
struct TestMount {
    folder: PathBuf,
    device: String,
    volume: OpenVolume,
}

impl TestVolume {
    fn allocated(bytes: u64) -> Self {
        needs::root();
        needs::programs(&["mkfs.ext4"]);
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("volume");
        volume::allocate(&File::create(&path).expect("a file"), bytes).expect("there is room");
        Self { dir, path }
    }

    fn formatted(bytes: u64) -> Self {
        let test = Self::allocated(bytes);
        volume::format(&test.path).expect("it is formatted");
        test
    }

    fn mount(&self) -> TestMount {
        let volume = OpenVolume::open(&self.path).expect("it is mounted");
        let is_own = |device: &fs::DirEntry| {
            fs::read_to_string(device.path().join("loop/backing_file"))
                .is_ok_and(|file| Path::new(file.trim()) == self.path)
        };
        let device = fs::read_dir("/sys/block").expect("sysfs").flatten().find(is_own).expect("a loop device");
        let (device, folder) = (device.file_name().to_string_lossy().into_owned(), self.dir.path().join("mount"));
        fs::create_dir_all(&folder).expect("a folder");
        let source = format!("/dev/{device}");
        nix::mount::mount(Some(source.as_str()), &folder, Some("ext4"), MsFlags::empty(), None::<&str>)
            .expect("a mount");
        TestMount { folder, device, volume }
    }

    fn size(&self) -> u64 {
        volume::inspect(&self.path).expect("it is readable").size_bytes
    }

    /// Returns the number of copied bytes that are not zero.
    fn copy_from(&self, source: &File, ranges: Vec<Range<u64>>) -> usize {
        let (target, mut copied) = (File::options().write(true).open(&self.path).expect("a file"), 0);
        for range in ranges {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            source.read_exact_at(&mut bytes, range.start).expect("read");
            target.write_all_at(&bytes, range.start).expect("written");
            copied += bytes.iter().filter(|byte| **byte != 0).count();
        }
        copied
    }

    /// Checks it without a repair.
    fn assert_sound(&self) {
        let _lock = UnmountedVolume::lock(&self.path).expect("it is unmounted");
        let check = Command::new(needs::program("e2fsck")).arg("-fn").arg(&self.path).output().expect("it runs");
        assert!(check.status.success(), "{}", String::from_utf8_lossy(&check.stdout));
    }

    fn assert_allocated(&self) {
        let file = self.path.metadata().expect("it exists");
        assert!(file.blocks() * 512 >= file.len(), "{} of {} bytes", file.blocks() * 512, file.len());
    }
}

impl Drop for TestMount {
    fn drop(&mut self) {
        if let Err(errno) = nix::mount::umount2(&self.folder, MntFlags::MNT_DETACH) {
            eprintln!("{} stays mounted: {errno}", self.folder.display());
        }
    }
}

fn may_grow_online() -> bool {
    let status = fs::read_to_string("/proc/self/status").expect("procfs");
    let mask = status.lines().find_map(|line| line.strip_prefix("CapEff:")).expect("capabilities");
    u64::from_str_radix(mask.trim(), 16).expect("a number") >> CAP_SYS_RESOURCE & 1 == 1
}

#[test(alone)]
fn a_mounted_volume_grows_or_stays_as_it_is() {
    let test = TestVolume::formatted(32 * MIB);
    let mount = test.mount();
    let grown = mount.volume.grow(300 * MIB).map_err(|error| error.kind());
    if may_grow_online() {
        assert_eq!((grown, test.size()), (Ok(()), 300 * MIB));
        fs::write(mount.folder.join("large"), vec![1; 48 << 20]).expect("the new room is usable");
    } else {
        assert!(std::env::var_os("BELLOWS_IN_VM").is_none(), "the guest's root has every capability");
        assert_eq!(grown, Err(ErrorKind::PermissionDenied));
        assert_eq!(test.path.metadata().expect("it exists").len(), 32 * MIB);
    }
    drop(mount);
    test.assert_sound();
    test.assert_allocated();
}

#[test(alone)]
fn an_interrupted_growth_does_not_count_and_is_completed() {
    let test = TestVolume::formatted(32 * MIB);
    // ext4 cannot use the last megabyte of the second size.
    for (before, size) in [(32 * MIB, 33 * MIB + 1), (33 * MIB, 257 * MIB), (256 * MIB, 300 * MIB)] {
        volume::allocate(&File::options().write(true).open(&test.path).expect("a file"), size).expect("room");
        assert_eq!(test.size(), before);
        let volume = UnmountedVolume::lock(&test.path).expect("it is unmounted");
        volume.check().and_then(|()| volume.grow(size)).expect("it grows");
        drop(volume);
        assert_eq!(test.size(), size);
        test.assert_allocated();
    }
    test.assert_sound();
}

#[test(alone)]
fn a_volume_without_a_free_inode_is_repaired_and_grows() {
    let test = TestVolume::formatted(8 * MIB);
    let mount = test.mount();
    let full = (0..).find_map(|number| File::create(mount.folder.join(number.to_string())).err());
    assert_eq!(full.map(|error| error.kind()), Some(ErrorKind::StorageFull));
    drop(mount);
    let volume = UnmountedVolume::lock(&test.path).expect("it is unmounted");
    let mark = Command::new(needs::program("debugfs")).args(["-w", "-R", "ssv state 3"]).arg(&test.path).output();
    assert!(mark.expect("it runs").status.success() && volume::inspect(&test.path).expect("it is readable").has_errors);
    volume.repair().expect("nothing is damaged");
    volume.check().and_then(|()| volume.grow(200 * MIB)).expect("it grows");
}

#[test(alone)]
fn the_used_blocks_of_a_frozen_volume_are_a_sound_copy() {
    let (test, copy) = (TestVolume::formatted(400 * MIB), TestVolume::allocated(400 * MIB));
    let mount = test.mount();
    fs::write(mount.folder.join("deleted"), vec![1; 20 << 20]).expect("written");
    File::open(mount.folder.join("deleted")).and_then(|file| file.sync_all()).expect("synced");
    for number in 0..40_u8 {
        fs::create_dir(mount.folder.join(number.to_string())).expect("a folder");
        fs::write(mount.folder.join(format!("{number}/kept")), vec![number; 5_000]).expect("written");
    }
    fs::remove_file(mount.folder.join("deleted")).expect("deleted");
    let frozen = OpenVolume::open(&test.path).and_then(OpenVolume::freeze).expect("it is frozen");
    let live = volume::inspect(&test.path).expect("a measurement does not wait").usage;
    let copied = copy.copy_from(frozen.file(), frozen.used_ranges().expect("it is readable"));
    drop((frozen, mount));
    assert!(copied < 1 << 20, "{copied} bytes");
    copy.assert_sound();
    assert_eq!(fs::read(copy.mount().folder.join("39/kept")).expect("it was copied"), [39; 5_000]);
    test.assert_sound();
    assert_eq!(volume::inspect(&test.path).expect("it is readable").usage, live, "the same without a mount");
}

#[test(alone)]
fn the_kernel_does_not_initialise_the_inode_tables_of_a_lazily_formatted_volume() {
    let test = TestVolume::allocated(64 * MIB);
    let mut mkfs = Command::new(needs::program("mkfs.ext4"));
    assert!(mkfs.args(["-qF", "-m0", "-b4096", "-Enodiscard"]).arg(&test.path).status().expect("it runs").success());
    volume::reserve(&test.path).expect("there is room");
    let mount = test.mount();
    let options = fs::read_to_string(format!("/proc/fs/ext4/{}/options", mount.device)).expect("its options");
    assert!(options.contains("noinit_itable") && options.contains("nodiscard"), "{options}");
    // ext4 would zero the small gaps between these writes.
    let file = File::create(mount.folder.join("gaps")).expect("a file");
    volume::allocate(&file, 4 * MIB).expect("there is room");
    for offset in (0..4 * MIB).step_by(32 << 10) {
        file.write_all_at(b"x", offset).and_then(|()| file.sync_data()).expect("written");
    }
    drop((file, mount));
    test.assert_sound();
    test.assert_allocated();
}

/// The kernel changes to this layout when a volume grows a thousandfold.
#[test(alone)]
fn the_used_blocks_are_found_with_descriptors_in_meta_groups() {
    let (test, copy) = (TestVolume::allocated(MIB), TestVolume::allocated(MIB));
    for sparse in [&test, &copy] {
        File::create(&sparse.path).and_then(|file| file.set_len(20 << 30)).expect("a file");
    }
    let mut mkfs = Command::new(needs::program("mkfs.ext4"));
    let options = ["-qF", "-b4096", "-N4096", "-Jsize=4", "-Ometa_bg,^resize_inode"];
    assert!(mkfs.args(options).arg(&test.path).status().expect("it runs").success());
    let mount = test.mount();
    // ext4 spreads the folders at the top over its groups.
    for number in 0..100_u8 {
        fs::create_dir(mount.folder.join(number.to_string())).expect("a folder");
        fs::write(mount.folder.join(format!("{number}/kept")), [number; 10]).expect("written");
    }
    drop(mount);
    let source = UnmountedVolume::lock(&test.path).expect("it is unmounted");
    copy.copy_from(source.file(), source.used_ranges().expect("it is readable"));
    copy.assert_sound();
    let mount = copy.mount();
    for number in 0..100_u8 {
        assert_eq!(fs::read(mount.folder.join(format!("{number}/kept"))).expect("it was copied"), [number; 10]);
    }
}

#[test(alone)]
fn an_error_of_a_mounted_volume_is_seen_and_repaired() {
    let test = TestVolume::allocated(16 * MIB);
    let mut mkfs = Command::new(needs::program("mkfs.ext4"));
    assert!(mkfs.args(["-qF", "-b4096", "-eremount-ro"]).arg(&test.path).status().expect("it runs").success());
    let mount = test.mount();
    fs::write(format!("/sys/fs/ext4/{}/trigger_fs_error", mount.device), "a test").expect("the kernel records it");
    assert!(fs::write(mount.folder.join("note"), "x").is_err(), "it is read-only");
    assert!(volume::inspect(&test.path).expect("it is readable").has_errors);
    drop(mount);
    UnmountedVolume::lock(&test.path).and_then(|volume| volume.repair()).expect("it is repaired");
    assert!(!volume::inspect(&test.path).expect("it is readable").has_errors);
    fs::write(test.mount().folder.join("note"), "x").expect("it is writable again");
}

#[test]
fn an_archive_writes_nothing_outside_of_its_volume() {
    let outside = tempfile::tempdir().expect("a directory");
    let entry = |archive: &mut tar::Builder<Vec<u8>>, kind, name: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&outside.path().metadata().expect("it exists"));
        header.set_entry_type(kind);
        header.set_size(0);
        header.set_link_name(outside.path()).expect("it is short");
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_cksum();
        archive.append(&header, std::io::empty()).expect("it is in memory");
    };
    for (kind, name) in [
        (tar::EntryType::Regular, "top/link/file"),
        (tar::EntryType::Regular, "top/link"),
        (tar::EntryType::Directory, "top/link"),
        (tar::EntryType::Regular, "top/../file"),
        (tar::EntryType::Link, "top/hard"),
        (tar::EntryType::Char, "top/device"),
    ] {
        let mut archive = tar::Builder::new(Vec::new());
        entry(&mut archive, tar::EntryType::Directory, "top");
        entry(&mut archive, tar::EntryType::Symlink, "top/link");
        entry(&mut archive, kind, name);
        let test = TestVolume::formatted(16 * MIB);
        let filled =
            OpenVolume::open(&test.path).expect("it is mounted").fill(&archive.into_inner().expect("complete")[..]);
        assert!(filled.expect_err(name).to_string().contains(name.rsplit('/').next().expect("a name")));
        assert_eq!(outside.path().read_dir().expect("readable").count(), 0);
    }
}
