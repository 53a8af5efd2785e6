//! Another process swaps a shared directory with a symbolic link that leads out of the root, while the runtime mounts
//! (CVE-2021-30465).

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{AtFlags, CWD, RenameFlags, renameat_with, unlinkat};
use serde_json::json;

use super::fixture;

/// Enough rounds to hit both the link and the directory. The location of the mount point shows which one was hit.
const ROUNDS: usize = 60;

#[test]
fn a_mount_lands_inside_whatever_is_exchanged_meanwhile() {
    let fixture = fixture::fixture();
    let shared = fixture.dir.path().join("shared");
    let outside = fixture.dir.path().join("outside");
    for folder in [&shared.join("target"), &outside] {
        fs::create_dir_all(folder).expect("a folder");
    }
    symlink(&outside, shared.join("link")).expect("a link");
    let mut config = fixture.config("grep -c ^inner /proc/mounts");
    config["root"]["readonly"] = json!(false);
    let mounts = config["mounts"].as_array_mut().expect("a list");
    mounts.push(json!({"destination": "/vol", "type": "bind", "source": shared, "options": ["rbind", "rw"]}));
    mounts.push(json!({"destination": "/vol/target/inner", "type": "tmpfs", "source": "inner", "options": []}));
    // The link's target inside the container.
    let followed = fixture.rootfs().join(outside.strip_prefix("/").expect("absolute"));
    fs::create_dir_all(&followed).expect("a folder");
    // The directory may have either name now.
    let folder = fs::File::open(shared.join("target")).expect("a folder");
    let stop = AtomicBool::new(false);
    let (mut through_link, mut through_folder) = (0, 0);
    std::thread::scope(|scope| {
        scope.spawn(|| exchange(&shared, &stop));
        for _ in 0..ROUNDS {
            let output = fixture.run(&config);
            // The runtime resolves a changed path again, or reports what it found.
            assert!(output.out.trim() == "1" || output.err.contains("/vol/target/inner"), "{output:?}");
            through_link += usize::from(fs::remove_dir(followed.join("inner")).is_ok());
            through_folder += usize::from(unlinkat(&folder, "inner", AtFlags::REMOVEDIR).is_ok());
        }
        stop.store(true, Ordering::Relaxed);
    });
    println!("{ROUNDS} times: through the link {through_link}, through the folder {through_folder}");
    assert_eq!(names(&outside), Vec::<std::ffi::OsString>::new(), "made outside");
    assert!(through_link > 0 && through_folder > 0, "met both: {through_link}, {through_folder}");
    // Control: creating the same path without protection lands outside the root.
    if fs::symlink_metadata(shared.join("target")).expect("one of both").is_dir() {
        swap(&shared).expect("exchanged");
    }
    fs::create_dir(shared.join("target/inner")).expect("by its path");
    assert_eq!(names(&outside), ["inner"]);
    fixture.check_nothing_left();
}

fn swap(shared: &Path) -> rustix::io::Result<()> {
    renameat_with(CWD, shared.join("target"), CWD, shared.join("link"), RenameFlags::EXCHANGE)
}

fn exchange(shared: &Path, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        swap(shared).expect("exchanged");
    }
}

fn names(folder: &Path) -> Vec<std::ffi::OsString> {
    fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry").file_name()).collect()
}
