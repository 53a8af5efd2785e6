//! The check of a server, which starts containers of its own.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::AsFd;
use std::path::Path;

use bellows_runtime::check::{self, CheckConfig};
use bellows_runtime::handle::{ContainerExit, Feature};
use bellows_runtime::{Runtime, RuntimeConfig};
use bellows_testkit::needs;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::mount::{MountFlags, MountPropagationFlags, mount_bind, mount_change, mount_remount};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};

use crate::support::{TestNode, test_node};

const START: &str = "starting a container";
const CALLS: &str = "redirecting connections (BPF sk_lookup)";
const VOLUMES: &str = "ext4 on loop devices";
const STANDBY: &str = "reclaiming and prefetching memory";

/// Names folders that do not exist, in an empty one.
fn config(node: &TestNode, folder: &Path) -> CheckConfig {
    let RuntimeConfig { uid_base, launcher, .. } = node.config().clone();
    CheckConfig { state: folder.join("agent"), images: folder.join("agent/images"), uid_base, launcher }
}

/// Returns the features that only a container can prove, which come last.
fn tried(features: Vec<Feature>) -> BTreeMap<String, Feature> {
    features.into_iter().skip_while(|one| one.feature != START).map(|one| (one.feature.clone(), one)).collect()
}

fn assert_nothing_is_left(folder: &Path, prefix: &str) {
    assert_eq!(fs::read_dir(folder).expect("the test's folder").count(), 0);
    let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let cgroups = entries(Path::new("/sys/fs/cgroup")).flat_map(|top| entries(&top).chain([top]));
    let left: Vec<_> = cgroups.filter(|path| path.to_string_lossy().contains(prefix)).collect();
    assert!(left.is_empty(), "{left:?}");
}

fn own_prefix() -> String {
    format!("bellows-check-{}-", std::process::id())
}

#[test]
fn the_check_tries_everything_beside_a_running_node_and_leaves_nothing() {
    needs::programs(&["mkfs.ext4"]);
    let (node, folder) = (test_node(), tempfile::tempdir().expect("a folder"));
    let runtime = node.start();
    let spec = node.spec("neighbour", &["/bin/payload", "listen", "80"]);
    runtime.launch(&spec).expect("launched");

    let features = tried(check::run(&config(&node, folder.path())));
    assert!([START, CALLS, VOLUMES, STANDBY].iter().all(|name| features.contains_key(*name)), "{features:#?}");
    assert!(features.values().all(|one| one.found.is_ok() || one.feature == "swap"), "{features:#?}");
    assert_nothing_is_left(folder.path(), &own_prefix());

    runtime.kill(&spec.id).expect("it still runs");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Signal(9));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// Runs the check on a thread for which a system call fails with `errno`: always, or if one of the `rules` matches.
fn check_with_error(call: libc::c_long, rules: Vec<SeccompRule>, errno: i32, config: &CheckConfig) -> Vec<Feature> {
    let architecture = std::env::consts::ARCH.try_into().expect("seccompiler knows this architecture");
    let refused = SeccompAction::Errno(errno.cast_unsigned());
    let filter = SeccompFilter::new([(call, rules)].into(), SeccompAction::Allow, refused, architecture);
    let program = BpfProgram::try_from(filter.expect("a valid filter")).expect("it compiles");
    let run = || {
        seccompiler::apply_filter(&program).expect("installed");
        check::run(config)
    };
    std::thread::scope(|scope| scope.spawn(run).join()).expect("the check ends")
}

/// Runs the check as on a kernel without this system call.
fn check_without(call: libc::c_long, config: &CheckConfig) -> Vec<Feature> {
    check_with_error(call, Vec::new(), libc::ENOSYS, config)
}

fn argument_is(index: u8, value: u64) -> Vec<SeccompRule> {
    let condition = SeccompCondition::new(index, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, value).expect("valid");
    vec![SeccompRule::new(vec![condition]).expect("valid")]
}

fn missing_and_required(features: &[Feature]) -> Vec<&Feature> {
    features.iter().filter(|one| one.required && one.found.is_err()).collect()
}

/// Linux 6.1 answers EOPNOTSUPP, and 6.12 EBADF. Security modules and system call filters give other errors.
#[test]
fn containers_start_whatever_error_an_optional_feature_gives() {
    const FSCONFIG_SET_FD: u64 = 5;
    let (node, folder) = (test_node(), tempfile::tempdir().expect("a folder"));
    for errno in [libc::EBADF, libc::EOPNOTSUPP, libc::EACCES, libc::ENOMEM] {
        let by_descriptor = argument_is(1, FSCONFIG_SET_FD);
        let features = check_with_error(libc::SYS_fsconfig, by_descriptor, errno, &config(&node, folder.path()));
        assert!(features.iter().any(|one| one.feature.contains("lowerdir+") && one.found.is_err()), "{features:#?}");
        assert_eq!(missing_and_required(&features), [] as [&Feature; 0], "with error {errno}");
        assert_eq!(tried(features)[START].found, Ok("yes".to_owned()));
    }
}

/// Linux 6.15 to 6.17 have detached layers, and no `/proc` for another PID namespace.
#[test]
fn containers_start_with_only_one_of_the_two_faster_ways() {
    const PIDFD_GET_PID_NAMESPACE: u64 = 0xff05;
    let (node, folder) = (test_node(), tempfile::tempdir().expect("a folder"));
    let of_pidfd = argument_is(1, PIDFD_GET_PID_NAMESPACE);
    let features = check_with_error(libc::SYS_ioctl, of_pidfd, libc::ENOTTY, &config(&node, folder.path()));
    assert!(features.iter().any(|one| one.feature.contains("pidns=") && one.found.is_err()), "{features:#?}");
    assert_eq!(missing_and_required(&features), [] as [&Feature; 0]);
    assert_eq!(tried(features)[START].found, Ok("yes".to_owned()));
}

#[test]
fn the_kernels_version_is_the_remedy_only_if_the_plain_overlay_fails() {
    let (node, folder) = (test_node(), tempfile::tempdir().expect("a folder"));
    let features = check_without(libc::SYS_move_mount, &config(&node, folder.path()));
    let missing = missing_and_required(&features);
    assert!(matches!(missing[..], [one] if one.feature == "overlay on id-mapped layers"), "{missing:#?}");
    assert!(missing[0].mend.contains("Linux 5.19"), "{missing:#?}");
    assert!(tried(features).is_empty());
}

#[test]
fn images_on_a_file_system_with_noexec_are_named() {
    let (node, folder) = (test_node(), tempfile::tempdir().expect("a folder"));
    let run = || {
        // SAFETY: changes only this thread's mount namespace.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.expect("a mount namespace");
        mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).expect("private mounts");
        mount_bind(folder.path(), folder.path()).expect("mounted");
        mount_remount(folder.path(), MountFlags::BIND | MountFlags::NOEXEC, "").expect("remounted");
        check::run(&config(&node, folder.path()))
    };
    let features = std::thread::scope(|scope| scope.spawn(run).join()).expect("the check ends");
    let missing = missing_and_required(&features);
    assert!(matches!(missing[..], [one] if one.mend.contains("without noexec")), "{missing:#?}");
}

/// No probe uses these calls for a required feature, so only a container shows that they are missing.
#[test]
fn a_missing_system_call_fails_the_feature_that_needs_it() {
    let (node, folder) = (test_node(), tempfile::tempdir().expect("a folder"));
    const BPF_LINK_CREATE: u64 = 28;
    let cases = [
        (libc::SYS_bpf, argument_is(0, BPF_LINK_CREATE), CALLS, true, "CONFIG_BPF_SYSCALL"),
        (libc::SYS_sethostname, Vec::new(), START, true, "no probed feature is missing"),
        (libc::SYS_process_madvise, Vec::new(), STANDBY, false, "process_madvise"),
    ];
    for (call, rules, name, is_required, remedy) in cases {
        let features = tried(check_with_error(call, rules, libc::ENOSYS, &config(&node, folder.path())));
        let one = features.get(name).unwrap_or_else(|| panic!("{name} was not tried: {features:#?}"));
        assert!(one.found.as_ref().is_err_and(|cause| cause.contains("Function not implemented")), "{one:?}");
        assert!(one.required == is_required && one.mend.contains(remedy), "{one:?}");
        let others = features.values().filter(|other| other.required && other.feature != name);
        assert_eq!(others.filter(|other| other.found.is_err()).count(), 0, "{features:#?}");
        assert_nothing_is_left(folder.path(), &own_prefix());
    }
}

#[test]
fn a_state_folder_that_cannot_be_written_is_named() {
    let (node, folder) = (test_node(), tempfile::tempdir().expect("a folder"));
    let config = CheckConfig { state: "/proc/sys/agent".into(), ..config(&node, folder.path()) };
    let features = tried(check::run(&config));
    let cause = features[START].found.as_ref().expect_err("nothing can be created there");
    assert!(cause.contains("cannot create /proc/sys/bellows-check-"), "{cause}");
    assert_nothing_is_left(folder.path(), &own_prefix());
}

#[test]
fn the_check_removes_what_a_killed_one_has_left() {
    let (node, folder) = (test_node(), tempfile::tempdir().expect("a folder"));
    // No process has such an id.
    let name = format!("bellows-check-{}-{}", u32::MAX, std::process::id());
    let state = folder.path().join(&name).join("runtime");
    let subnet = "198.18.0.0/24".parse().expect("a subnet");
    let killed = RuntimeConfig { state, cgroup_parent: name.clone(), subnet, ..node.config().clone() };
    let runtime = Runtime::start(killed).expect("started");
    let container = runtime.launch(&node.spec("server", &["/bin/payload", "sleep"])).expect("launched");
    drop(runtime);

    let features = tried(check::run(&config(&node, folder.path())));
    assert_eq!(features[START].found, Ok("yes".to_owned()));
    let mut exit = [PollFd::from_borrowed_fd(container.pidfd.as_fd(), PollFlags::IN)];
    assert_eq!(poll(&mut exit, Some(&Timespec::default())), Ok(1), "the container has exited");
    assert_nothing_is_left(folder.path(), &name);
}
