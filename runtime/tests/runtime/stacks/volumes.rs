//! An empty volume gets the image's files.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use bellows_runtime::ContainerSpec;
use bellows_runtime::mount_spec::{MountSource, VolumeMountOptions};
use bellows_runtime::volume::{self, UnmountedVolume};
use bellows_testkit::needs;

use super::{MIB, ShellNode, mount};
use crate::support::put;

const COPY: VolumeMountOptions = VolumeMountOptions { read_only: false, no_copy: false, shared: false, owner: None };
const NO_COPY: VolumeMountOptions = VolumeMountOptions { no_copy: true, ..COPY };
const READ_ONLY: VolumeMountOptions = VolumeMountOptions { read_only: true, ..COPY };
const SHARED: VolumeMountOptions = VolumeMountOptions { shared: true, ..COPY };

fn new_volume(shell: &ShellNode, name: &str) -> PathBuf {
    needs::programs(&["mkfs.ext4"]);
    let path = shell.node.config().state.join(name);
    volume::allocate(&File::create(&path).expect("a file"), 16 * MIB).expect("there is room");
    volume::format(&path).expect("formatted");
    path
}

/// Mounts the volume, and makes it the working directory.
fn inside(spec: ContainerSpec, volume: &Path, target: &str, options: VolumeMountOptions) -> ContainerSpec {
    let mounts = vec![mount(target, MountSource::Volume(volume.into(), options))];
    ContainerSpec { mounts, working_dir: target.into(), ..spec }
}

fn set_owner(path: &Path, id: u32, mode: u32) {
    lchown(path, Some(id), Some(id)).expect("an owner");
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("a mode");
}

#[test]
fn a_new_volume_looks_like_the_folder_of_the_image() {
    let shell = ShellNode::start();
    let site = shell.image.join("site");
    put(&site.join("sub/page"), b"hello\n");
    set_owner(&site.join("sub/page"), 33, 0o4750);
    set_owner(&site.join("sub"), 34, 0o500);
    set_owner(&site, 35, 0o2775);
    fs::hard_link(site.join("sub/page"), site.join("same")).expect("a link");
    symlink("/bin", site.join("link")).expect("a link");
    lchown(site.join("link"), Some(36), None).expect("an owner");
    nix::unistd::mkfifo(&site.join("pipe"), nix::sys::stat::Mode::S_IRWXU).expect("a pipe");
    for name in [".", "same"] {
        rustix::fs::setxattr(site.join(name), "user.note", b"x", rustix::fs::XattrFlags::empty()).expect("set");
    }
    let look = "cd /site; stat -c '%N %f %u %g %h %y' . * sub/*; cat same; ls -A";
    let expected = shell.run(&shell.spec("plain", 0), look);
    let mounts = vec![mount("/site", MountSource::Volume(new_volume(&shell, "site"), VolumeMountOptions::default()))];
    let spec = ContainerSpec { mounts, idle: true, ..shell.spec("app", 0) };
    let pid = shell.runtime().launch(&spec).expect("launched").pid;
    assert_eq!(shell.exec(&spec, look).lines().collect::<Vec<_>>(), expected);
    for name in [".", "same"] {
        assert_eq!(rustix::fs::getxattr_query(format!("/proc/{pid}/root/site/{name}"), "user.note"), Ok(1));
    }
}

#[test]
fn only_an_empty_volume_gets_files() {
    let shell = ShellNode::start();
    put(&shell.image.join("site/page"), b"");
    let volume = new_volume(&shell, "site");
    let run = |uid, options, script| shell.run(&inside(shell.spec("app", uid), &volume, "/site", options), script);
    assert_eq!(run(33, NO_COPY, "touch .data; ls -A"), [".data"]);
    assert_eq!(run(0, COPY, "ls -A; stat -c %u .; rm .data"), [".data", "33"]);
    assert_eq!(run(0, READ_ONLY, "ls -A; ! touch x 2>&1"), ["page", "touch: x: Read-only file system"]);
    assert_eq!(run(0, COPY, "touch x; ls -A"), ["page", "x"]);
}

#[test]
fn a_volume_that_stays_empty_is_writable_for_its_first_user() {
    let shell = ShellNode::start();
    fs::create_dir(shell.image.join("db")).expect("a folder");
    set_owner(&shell.image.join("db"), 999, 0o700);
    let volume = new_volume(&shell, "data");
    for (uid, target, options, expected) in [
        (5, "/missing", READ_ONLY, "0 755"),
        (0, "/missing", SHARED, "0 755"),
        (33, "/missing", SHARED, "33 755"),
        (0, "/db", SHARED, "33 755"),
        (0, "/db", COPY, "999 700"),
        (44, "/db", COPY, "44 700"),
    ] {
        let spec = inside(shell.spec("app", uid), &volume, target, options);
        assert_eq!(shell.run(&spec, "stat -c '%u %a' ."), [expected], "{uid} {target} {options:?}");
    }
}

#[test]
fn links_in_the_mount_path_are_resolved_in_the_image() {
    let shell = ShellNode::start();
    put(&shell.image.join("real/page"), b"");
    symlink("../../../real", shell.image.join("inner")).expect("a link");
    // This folder exists on the host, and not in the image.
    symlink(shell.image.join("real"), shell.image.join("outer")).expect("a link");
    let volume = new_volume(&shell, "data");
    assert!(shell.run(&inside(shell.spec("app", 0), &volume, "/outer", COPY), "ls -A").is_empty());
    assert_eq!(shell.run(&inside(shell.spec("app", 0), &volume, "/inner", COPY), "ls -A"), ["page"]);
}

#[test]
fn a_volume_that_is_too_small_stays_empty() {
    let shell = ShellNode::start();
    put(&shell.image.join("site/small"), b"x");
    put(&shell.image.join("site/sub/big"), &vec![1; 17 << 20]);
    let volume = new_volume(&shell, "site");
    let error = shell.refusal(&inside(shell.spec("app", 0), &volume, "/site", COPY));
    assert!(error.contains("/site") && error.contains("too small"), "{error}");
    assert!(shell.run(&inside(shell.spec("app", 0), &volume, "/site", NO_COPY), "ls -A").is_empty());
}

#[test]
fn an_interrupted_copy_is_repeated_or_finished() {
    let debugfs = needs::program("mkfs.ext4").with_file_name("debugfs");
    let shell = ShellNode::start();
    put(&shell.image.join("site/page"), b"");
    let cases = [
        (".bellows-copy", 0, "page"),
        (".bellows-copy/partial/half", u32::MAX - 1, "page"),
        (".bellows-copy/complete/rest moved", u32::MAX - 1, "moved rest"),
        (".bellows-copy/complete/of-an-app", 0, ".bellows-copy"),
    ];
    for (number, (folders, owner, expected)) in cases.into_iter().enumerate() {
        let volume = new_volume(&shell, &number.to_string());
        shell.run(&inside(shell.spec("app", 0), &volume, "/site", NO_COPY), &format!("mkdir -p {folders}"));
        let unmounted = UnmountedVolume::lock(&volume).expect("unmounted");
        let change = format!("set_inode_field .bellows-copy uid {owner}");
        assert!(
            Command::new(&debugfs).args(["-w", "-R", &change]).arg(&volume).output().expect("it runs").status.success()
        );
        drop(unmounted);
        assert_eq!(shell.run(&inside(shell.spec("app", 0), &volume, "/site", COPY), "ls -A").join(" "), expected);
    }
}

#[test]
fn containers_that_start_at_once_see_the_files_of_one_image() {
    let shell = ShellNode::start();
    let volume = new_volume(&shell, "site");
    let specs = [33, 44].map(|uid| {
        let root = shell.image.with_file_name(format!("image-{uid}"));
        assert!(Command::new("cp").arg("-a").arg(&shell.image).arg(&root).status().expect("cp runs").success());
        (0..200).for_each(|number| put(&root.join(format!("site/{uid}-{number}")), b"x"));
        set_owner(&root.join("site"), uid, 0o755);
        inside(ContainerSpec { root, ..shell.spec(&format!("app-{uid}"), uid) }, &volume, "/site", SHARED)
    });
    std::thread::scope(|scope| {
        for spec in &specs {
            scope.spawn(|| assert_eq!(shell.run(spec, "ls -A | wc -l; ls $(stat -c %u .)-* | wc -l"), ["200", "200"]));
        }
    });
}
