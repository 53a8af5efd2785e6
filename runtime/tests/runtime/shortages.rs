//! Launches without something they need: full or read-only disks, deleted images, exhausted addresses or descriptors, kernels without a system
//! call. Each time the error names the step and the path, nothing is left behind, and the next launch works when the resource is back.
//!
//! The runtime runs in its own process (`support/command_server.rs`). Mounts are made by the test's thread, which has its own mount namespace and
//! passes it on.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use crate::remote_runtime::{Answer, RemoteRuntime};
use crate::support::{TestNode, test_node, wait_until};
use bellows_testkit::needs;
use rustix::fs::{IFlags, ioctl_getflags};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_change, mount_remount, unmount,
};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use rustix::thread::{UnshareFlags, unshare_unsafe};

const LAUNCH: &str = "launch one /bin/payload sleep";

/// Gives this thread, and what it starts, a mount namespace.
fn own_mounts() {
    // SAFETY: affects only this thread, which ends with its test.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS | UnshareFlags::FS) }.expect("a mount namespace");
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).expect("private mounts");
}

/// A mount that is removed when this is dropped.
struct Mounted<'a>(&'a Path);

impl<'a> Mounted<'a> {
    fn read_only(path: &'a Path) -> Self {
        mount_bind(path, path).expect("bound");
        mount_remount(path, MountFlags::BIND | MountFlags::RDONLY, "").expect("read-only");
        Self(path)
    }

    fn small_disk(path: &'a Path) -> Self {
        mount("disk", path, "tmpfs", MountFlags::empty(), Some(c"size=1m")).expect("a small disk");
        Self(path)
    }
}

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        unmount(self.0, UnmountFlags::DETACH).expect("unmounted");
    }
}

/// Sends a command that must fail with this kind of error and error number, and with these parts in its message.
fn fails(runtime: &mut RemoteRuntime, order: &str, wanted: (&str, i32), parts: &[&str]) {
    runtime.tell(order);
    match runtime.answer() {
        Answer::Failed { kind, errno, text } => {
            println!("{order}: {kind} {errno} {text}");
            assert_eq!((kind.as_str(), errno), wanted, "{text}");
            parts.iter().for_each(|part| assert!(text.contains(part), "{part} is not in: {text}"));
        }
        done => panic!("{order}: {done:?}"),
    }
}

/// Starts and ends one more container and checks that nothing is left.
fn works_and_leaves_nothing(mut runtime: RemoteRuntime, node: &TestNode) {
    assert!(node.processes().is_empty(), "{:?} are left", node.processes());
    runtime.ask(LAUNCH);
    runtime.ask("end one");
    runtime.ask("shutdown");
    runtime.end();
    node.assert_clean();
}

/// Checks that a runtime that could not start has left nothing.
fn left_nothing(mut runtime: RemoteRuntime, node: &TestNode) {
    runtime.end();
    node.assert_clean();
}

#[test]
fn a_full_disk_is_reported_and_launches_continue_when_it_has_space() {
    let node = test_node();
    own_mounts();
    let state = &node.config().state;
    fs::create_dir_all(state).expect("a folder");
    let disk = Mounted::small_disk(state);
    let full = || {
        let written = fs::write(state.join("full"), vec![b'x'; 2 << 20]);
        assert_eq!(written.map_err(|error| error.kind()), Err(std::io::ErrorKind::StorageFull));
    };
    full();
    let mut runtime = RemoteRuntime::start(&node);
    runtime.ask("start");
    let path = state.join("containers");
    fails(&mut runtime, LAUNCH, ("State", libc::ENOSPC), &[path.to_str().expect("text"), "free space on that disk"]);
    fs::remove_file(state.join("full")).expect("room");
    works_and_leaves_nothing(runtime, &node);
    drop(disk);
}

/// The directories that are prepared for launches have empty records, and so has that of a launch that failed.
#[test]
fn a_runtime_adopts_its_containers_on_a_full_disk() {
    let node = test_node();
    own_mounts();
    let state = &node.config().state;
    fs::create_dir_all(state).expect("a folder");
    let disk = Mounted::small_disk(state);
    let mut first = RemoteRuntime::start(&node);
    first.ask("start");
    first.ask(LAUNCH);
    let written = fs::write(state.join("full"), vec![b'x'; 2 << 20]);
    assert_eq!(written.map_err(|error| error.kind()), Err(std::io::ErrorKind::StorageFull));
    fails(&mut first, "launch two /bin/payload sleep", ("State", libc::ENOSPC), &["free space on that disk"]);
    first.end();

    let mut second = RemoteRuntime::start(&node);
    second.ask("start");
    second.ask("end one");
    wait_until("the orphaned init is reaped", || node.processes().is_empty());
    fs::remove_file(state.join("full")).expect("room");
    works_and_leaves_nothing(second, &node);
    drop(disk);
}

#[test]
fn inodes_are_spread_only_on_a_disk_without_a_journal() {
    needs::programs(&["mkfs.ext4", "mount"]);
    let node = test_node();
    own_mounts();
    let state = &node.config().state;
    fs::create_dir_all(state).expect("a folder");
    for (journal, spread) in [("^has_journal", true), ("has_journal", false)] {
        let image = state.with_extension(journal.trim_start_matches('^'));
        File::create(&image).and_then(|file| file.set_len(16 << 20)).expect("a file");
        let make = format!("mkfs.ext4 -q -O {journal} {0} && mount -o loop {0} {1}", image.display(), state.display());
        let made = Command::new("sh").args(["-ec", &make]).output().expect("a shell");
        assert!(made.status.success(), "{make}: {}", String::from_utf8_lossy(&made.stderr));
        let mounted = Mounted(state);
        let mut runtime = RemoteRuntime::start(&node);
        runtime.ask("start");
        let folders = File::open(state.join("containers")).expect("a folder");
        let flags = ioctl_getflags(&folders).expect("flags");
        assert_eq!(flags.contains(IFlags::TOPDIR), spread, "{journal}: {flags:?}");
        drop(folders);
        works_and_leaves_nothing(runtime, &node);
        drop(mounted);
    }
}

#[test]
fn a_read_only_state_directory_is_reported() {
    let node = test_node();
    own_mounts();
    let state = &node.config().state;
    fs::create_dir_all(state).expect("a folder");
    let sealed = Mounted::read_only(state);
    let mut runtime = RemoteRuntime::start(&node);
    let parts = [state.to_str().expect("text"), "remount that file system writable"];
    fails(&mut runtime, "start", ("State", libc::EROFS), &parts);
    drop(sealed);
    left_nothing(runtime, &node);
    let mut runtime = RemoteRuntime::start(&node);
    runtime.ask("start");
    let sealed = Mounted::read_only(state);
    // One more container can use a prepared directory, but its record cannot be blanked.
    runtime.ask(LAUNCH);
    let parts = [state.to_str().expect("text"), "/record", "remount that file system writable"];
    fails(&mut runtime, "end one", ("State", libc::EROFS), &parts);
    drop(sealed);
    runtime.ask("end one");
    works_and_leaves_nothing(runtime, &node);
}

#[test]
fn read_only_cgroups_are_reported() {
    let node = test_node();
    own_mounts();
    let (v2, v1) = (Path::new("/sys/fs/cgroup"), Path::new("/sys/fs/cgroup/memory"));
    let tree = if v2.join("cgroup.controllers").exists() { v2 } else { v1 };
    let message = tree.to_str().expect("text");
    let sealed = Mounted::read_only(tree);
    let mut runtime = RemoteRuntime::start(&node);
    fails(&mut runtime, "start", ("Cgroup", libc::EROFS), &[message]);
    drop(sealed);
    left_nothing(runtime, &node);
    let mut runtime = RemoteRuntime::start(&node);
    runtime.ask("start");
    let sealed = Mounted::read_only(tree);
    fails(&mut runtime, LAUNCH, ("Slot", libc::EROFS), &["create cgroup", message]);
    drop(sealed);
    works_and_leaves_nothing(runtime, &node);
}

#[test]
fn a_missing_image_is_reported_with_its_path() {
    let node = test_node();
    let mut runtime = RemoteRuntime::start(&node);
    runtime.ask("start");
    let elsewhere = node.image().with_file_name("elsewhere");
    fs::rename(node.image(), &elsewhere).expect("moved");
    fails(&mut runtime, LAUNCH, ("Image", libc::ENOENT), &[node.image().to_str().expect("text")]);
    fs::rename(&elsewhere, node.image()).expect("moved back");
    works_and_leaves_nothing(runtime, &node);
}

#[test]
fn exhausted_addresses_are_reported_with_their_number() {
    let mut node = test_node();
    node.with_two_addresses();
    let mut runtime = RemoteRuntime::start(&node);
    runtime.ask("start");
    runtime.ask("launch a /bin/payload sleep");
    runtime.ask("launch b /bin/payload sleep");
    fails(&mut runtime, LAUNCH, ("Slot", 0), &["all 2 addresses of", "larger subnet"]);
    runtime.ask("end a");
    runtime.ask("end b");
    works_and_leaves_nothing(runtime, &node);
}

#[test]
fn exhausted_ids_are_reported() {
    let mut node = test_node();
    node.with_the_last_ids();
    let mut runtime = RemoteRuntime::start(&node);
    runtime.ask("start");
    runtime.ask("launch a /bin/payload sleep");
    fails(&mut runtime, LAUNCH, ("Slot", 0), &["no host user ids are left for slot 1", "uid_base"]);
    runtime.ask("end a");
    works_and_leaves_nothing(runtime, &node);
}

/// Each launch may open one descriptor more than the last one, until that is enough. So every call that makes descriptors fails once, including
/// the receipt of the launcher's reply when the program runs already.
#[test]
fn exhausted_descriptors_are_reported_at_every_step() {
    const MOST: u64 = 256;
    let node = test_node();
    let mut runtime = RemoteRuntime::start(&node);
    // A slot that is not kept is removed in the background when descriptors are short, and the launch would get its descriptors.
    for order in ["keep 1", "start", LAUNCH, "end one", "settle"] {
        runtime.ask(order);
    }
    // Otherwise the runtime raises its limit as far as root may.
    let limit = Rlimit { current: Some(MOST), maximum: Some(MOST) };
    prlimit(Pid::from_raw(runtime.pid().cast_signed()), Resource::Nofile, limit).expect("root may limit others");
    let mut reported = BTreeSet::new();
    let enough = (0..MOST).find(|spared| {
        runtime.ask(&format!("spare {spared}"));
        runtime.tell(LAUNCH);
        let answer = runtime.answer();
        runtime.ask("spare all");
        if let Answer::Failed { kind, errno, text } = &answer {
            assert_eq!(*errno, libc::EMFILE, "{spared} descriptors: {kind} {text}");
            reported.insert(format!("{kind}: {text}"));
            wait_until(&format!("{spared} descriptors: nothing runs"), || node.processes().is_empty());
            runtime.ask(LAUNCH);
        }
        runtime.ask("end one");
        runtime.ask("settle");
        matches!(answer, Answer::Ok(_))
    });
    println!("with {enough:?} it starts; before: {reported:#?}");
    assert!(enough.is_some(), "{reported:#?}");
    let answer = "communicate with the launcher: Too many open files";
    assert!(reported.iter().any(|text| text.starts_with("Launcher") && text.contains(answer)), "{reported:#?}");
    works_and_leaves_nothing(runtime, &node);
}

#[test]
fn a_container_uses_fewer_descriptors_when_half_of_them_are_open() {
    let node = test_node();
    let mut runtime = RemoteRuntime::start(&node);
    runtime.ask("start");
    let open = |runtime: &RemoteRuntime| runtime.descriptors().values().sum::<usize>() as u64;
    let mut before = 0;
    wait_until("all that is opened at the start is open", || {
        let looks: Vec<u64> = (0..20).map(|_| open(&runtime)).collect();
        before = looks[0];
        looks.iter().all(|count| *count == before)
    });
    runtime.ask("launch one /bin/payload sleep");
    let with_one = open(&runtime);
    let limit = Rlimit { current: Some(with_one * 2), maximum: Some(with_one * 2) };
    prlimit(Pid::from_raw(runtime.pid().cast_signed()), Resource::Nofile, limit).expect("root may limit others");
    runtime.ask("launch two /bin/payload sleep");
    let (first, second) = (with_one - before, open(&runtime) - with_one);
    println!("{first} for the first, {second} for the second");
    assert!(second < first, "{first} for the first, {second} for the second");
    for name in ["one", "two"] {
        assert_eq!(runtime.ask(&format!("execute {name} /bin/payload exit 7")), "Code(7)", "{name}");
        runtime.ask(&format!("end {name}"));
    }
    works_and_leaves_nothing(runtime, &node);
}

/// Starts a runtime for which this system call does not exist: a seccomp filter answers ENOSYS.
fn without_call(node: &TestNode, call: libc::c_long) -> RemoteRuntime {
    let mut command = Command::new(env!("CARGO_BIN_EXE_bellows-launcher"));
    let step = |code: u16, skip: u8, value: u32| libc::sock_filter { code, jt: 0, jf: skip, k: value };
    let filter = [
        step(0x20, 0, 0),
        step(0x15, 1, call as u32),
        step(0x06, 0, 0x0005_0000 | libc::ENOSYS as u32),
        step(0x06, 0, 0x7fff_0000),
    ];
    // SAFETY: plain calls on memory of ours, in a child with one thread.
    unsafe {
        command.pre_exec(move || {
            let mut filter = filter;
            let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
            match libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const program) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            }
        });
    }
    RemoteRuntime::spawn(command, node)
}

/// Calls that some kernels lack or a service manager's filter denies.
const CALLS: [(&str, libc::c_long); 8] = [
    ("clone3", libc::SYS_clone3),
    ("fsopen", libc::SYS_fsopen),
    ("fsmount", libc::SYS_fsmount),
    ("open_tree", libc::SYS_open_tree),
    ("move_mount", libc::SYS_move_mount),
    ("mount_setattr", libc::SYS_mount_setattr),
    ("openat2", libc::SYS_openat2),
    ("pidfd_open", libc::SYS_pidfd_open),
];

#[test]
fn missing_system_calls_are_replaced_or_reported() {
    let mut reported = 0;
    for (name, number) in CALLS {
        let node = test_node();
        let mut runtime = without_call(&node, number);
        for order in ["start", LAUNCH, "end one", "shutdown"] {
            runtime.tell(order);
            if let Answer::Failed { kind, errno, text } = runtime.answer() {
                println!("without {name}: {order}: {kind} {errno} {text}");
                let is_told = errno == libc::ENOSYS || text.contains("(os error 38)");
                assert!(is_told, "without {name}: {order}: {kind} {errno} {text}");
                reported += 1;
                if order != "start" {
                    runtime.ask("shutdown");
                }
                break;
            }
        }
        runtime.end();
        node.assert_clean();
    }
    assert!(reported > 4, "only {reported} of them were needed");
}
