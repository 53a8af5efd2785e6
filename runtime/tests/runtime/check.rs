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
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

use crate::support::{TestNode, test_node};

const START: &str = "starting a container (overlay on id-mapped layers)";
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

/// Runs the check on a thread for which one system call fails, as on a kernel without it.
fn check_without(call: libc::c_long, config: &CheckConfig) -> Vec<Feature> {
    let architecture = std::env::consts::ARCH.try_into().expect("seccompiler knows this architecture");
    let missing = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    let filter = SeccompFilter::new([(call, Vec::new())].into(), SeccompAction::Allow, missing, architecture);
    let program = BpfProgram::try_from(filter.expect("a valid filter")).expect("it compiles");
    let run = || {
        seccompiler::apply_filter(&program).expect("installed");
        check::run(config)
    };
    std::thread::scope(|scope| scope.spawn(run).join()).expect("the check ends")
}

/// No probe uses these calls for a required feature, so only a container shows that they are missing.
#[test]
fn a_missing_system_call_fails_the_feature_that_needs_it() {
    let (node, folder) = (test_node(), tempfile::tempdir().expect("a folder"));
    let cases = [
        (libc::SYS_move_mount, START, true, "Linux 5.19"),
        (libc::SYS_bpf, CALLS, true, "CONFIG_BPF_SYSCALL"),
        (libc::SYS_process_madvise, STANDBY, false, "Linux 5.19"),
    ];
    for (call, name, is_required, remedy) in cases {
        let features = tried(check_without(call, &config(&node, folder.path())));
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
