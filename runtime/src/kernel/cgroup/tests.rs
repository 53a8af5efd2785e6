//! Both versions against directories that look like cgroups.

use std::fs;
use std::path::Path;

use tempfile::TempDir;

use super::*;
use crate::spec::ContainerLimits;

struct FakeCgroupFs(TempDir);

impl FakeCgroupFs {
    fn new(name: &str) -> Self {
        let prefix = format!("bellows-cgroup-{name}-");
        Self(tempfile::Builder::new().prefix(&prefix).tempdir().expect("a temporary directory"))
    }

    fn root(&self) -> &Path {
        self.0.path()
    }

    fn write(&self, file: &str, text: &str) {
        let path = self.root().join(file);
        fs::create_dir_all(path.parent().expect("a file in a directory")).expect("directories");
        fs::write(path, text).expect("a file");
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.root().join(file)).expect(file)
    }
}

fn v2() -> FakeCgroupFs {
    let fake = FakeCgroupFs::new("v2");
    fake.write("cgroup.controllers", "cpuset cpu io memory pids\n");
    for dir in ["", "bellows/", "bellows/n1/"] {
        fake.write(&format!("{dir}cgroup.controllers"), "cpuset cpu io memory pids\n");
        fake.write(&format!("{dir}cgroup.subtree_control"), "");
    }
    for file in ["pids.max", "cpu.max", "cpu.weight", "memory.max", "cgroup.freeze"] {
        fake.write(&format!("bellows/n1/s3/{file}"), "");
        fake.write(&format!("bellows/n1/{file}"), "");
    }
    fake.write("bellows/n1/memory.current", "10000\n");
    fake.write("bellows/n1/memory.stat", "anon 5000\ninactive_file 2500\nactive_file 1000\nslab_reclaimable 500\n");
    fake.write("bellows/n1/s3/memory.current", "4096\n");
    fake.write("bellows/n1/s3/memory.events", "low 0\nhigh 0\nmax 7\noom 3\noom_kill 2\noom_group_kill 0\n");
    fake.write("bellows/n1/s3/memory.reclaim", "");
    fake.write("bellows/n1/s3/memory.peak", "9000\n");
    fake.write("bellows/n1/s3/pids.current", "5\n");
    fake.write("bellows/n1/s3/cpu.stat", "usage_usec 123\nuser_usec 100\n");
    fake.write("bellows/n1/s3/cgroup.events", "populated 1\nfrozen 0\n");
    fake.write("bellows/n1/s3/cgroup.procs", "10\n0\n11\n");
    fake
}

#[test]
fn v2_writes_and_reads_its_files() {
    let fake = v2();
    let capacity = Capacity { cpu_milli: 2000, memory_bytes: 1 << 30 };
    let cgroups = NodeCgroup::prepare(fake.root(), "bellows/n1", Some(capacity), None).expect("prepared");
    assert_eq!(controller(fake.root(), "io").expect("found"), "v2");
    assert!(controller(fake.root(), "rdma").expect_err("not among them").to_string().contains("cpuset"));
    assert_eq!(fake.read("bellows/cgroup.subtree_control"), "+cpu +memory +pids +io");
    assert_eq!(fake.read("bellows/n1/cpu.max"), "200000 100000");
    assert_eq!(fake.read("bellows/n1/memory.max"), "1073741824");
    assert_eq!(cgroups.names().expect("names"), ["s3"]);
    assert_eq!(cgroups.memory_bytes().expect("memory"), 6000, "without caches");
    let mut group = cgroups.group("s3").expect("a group");
    let limits = ContainerLimits { cpu_milli: 250, memory_bytes: 65_536, processes: 9, ..ContainerLimits::default() };
    group.set_limits(&limits).expect("limits");
    assert_eq!(fake.read("bellows/n1/s3/cpu.max"), "25000 100000");
    assert_eq!(fake.read("bellows/n1/s3/cpu.weight"), "25");
    fake.write("bellows/n1/s3/memory.max", "");
    group.set_startup_limits(&limits).expect("limits");
    assert_eq!(fake.read("bellows/n1/s3/cpu.max"), "100000 100000", "at least one CPU during start-up");
    fake.write("bellows/n1/s3/cpu.max", "");
    group.set_limits(&limits).expect("limits");
    assert_eq!(fake.read("bellows/n1/s3/cpu.max"), "25000 100000");
    assert_eq!(fake.read("bellows/n1/s3/memory.max"), "", "unchanged limits are not written again");
    group.reset_cpu_throttling().expect("written again");
    assert_eq!(fake.read("bellows/n1/s3/cpu.max"), "25000 100000");
    fake.write("bellows/n1/s3/cpu.max", "");
    group.remove_cpu_limit().expect("written");
    assert_eq!(fake.read("bellows/n1/s3/cpu.max"), "max");
    fake.write("bellows/n1/s3/cpu.max", "");
    group.set_limits(&limits).expect("limits");
    assert_eq!(fake.read("bellows/n1/s3/cpu.max"), "25000 100000", "written again, although equal");
    fake.write("bellows/n1/s3/cpu.max", "");
    group.set_limits(&limits).expect("limits");
    assert_eq!(fake.read("bellows/n1/s3/cpu.max"), "", "not written again");
    assert_eq!(fake.read("bellows/n1/s3/memory.max"), "", "other limits were not touched");
    assert_eq!(fake.read("bellows/n1/s3/pids.max"), "9");
    let read = (group.cpu_us(), group.memory_bytes(), group.processes(), group.oom_kills());
    assert!(matches!(read, (Ok(123), Ok(4096), Ok(5), Ok(2))), "{read:?}");
    assert_eq!(group.pids().expect("pids"), [10, 11]);
    fake.write("bellows/n1/s3/cgroup.events", "populated 1\nfrozen 1\n");
    group.freeze(true).expect("frozen");
    assert_eq!(fake.read("bellows/n1/s3/cgroup.freeze"), "1");
    assert!(group.is_frozen().expect("readable"));
    group.memory_controller().reclaim_step().expect("written");
    assert_eq!(fake.read("bellows/n1/s3/memory.reclaim"), "2097152 swappiness=100");
    assert_eq!(group.memory_peak_bytes(), Some(9000));
    group.reset_memory_peak();
    assert!(fake.read("bellows/n1/s3/memory.peak").starts_with('0'));
    group.close_idle_files();
    assert!(matches!(group.join_method(), Ok(JoinMethod::CloneInto(_))), "reopened");
}

#[test]
fn a_peak_that_cannot_be_reset_is_not_shown_for_the_next_container() {
    let fake = v2();
    // A number that even root cannot write.
    let peak = fake.root().join("bellows/n1/s3/memory.peak");
    fs::remove_file(&peak).expect("removed");
    std::os::unix::fs::symlink("/proc/sys/kernel/cap_last_cap", peak).expect("linked");
    let cgroups = NodeCgroup::prepare(fake.root(), "bellows/n1", None, None).expect("prepared");
    let mut group = cgroups.group("s3").expect("a group");
    assert!(group.memory_peak_bytes().is_some());
    group.reset_memory_peak();
    assert_eq!(group.memory_peak_bytes(), None);
}

#[test]
fn a_failed_freeze_is_undone_and_the_next_container_starts_thawed() {
    let fake = v2();
    let cgroups = NodeCgroup::prepare(fake.root(), "bellows/n1", None, None).expect("prepared");
    let group = cgroups.group("s3").expect("a group");
    let error = group.freeze(true).expect_err("the state never changes");
    assert!(matches!(&error, CgroupError::FreezeTimeout { path, .. } if path.ends_with("cgroup.events")), "{error}");
    assert_eq!(fake.read("bellows/n1/s3/cgroup.freeze"), "0");

    fake.write("bellows/n1/s3/cgroup.events", "populated 1\nfrozen 1\n");
    group.freeze(true).expect("frozen");
    fake.write("bellows/n1/s3/cgroup.events", "populated 0\nfrozen 0\n");
    group.set_startup_limits(&ContainerLimits::default()).expect("limits");
    assert_eq!(fake.read("bellows/n1/s3/cgroup.freeze"), "0");
    fake.write("bellows/n1/s3/cgroup.freeze", "");
    group.set_startup_limits(&ContainerLimits::default()).expect("limits");
    assert_eq!(fake.read("bellows/n1/s3/cgroup.freeze"), "", "known to be thawed");
}

#[test]
fn the_ban_on_swap_is_written_once_for_a_container() {
    let fake = v2();
    let limit = || fake.read("bellows/n1/s3/memory.swap.max");
    fake.write("bellows/n1/s3/memory.swap.max", "8");
    let cgroups = NodeCgroup::prepare(fake.root(), "bellows/n1", None, None).expect("prepared");
    let group = cgroups.group("s3").expect("a group");
    assert_eq!(limit(), "8", "a container in standby keeps its swap");
    group.set_startup_limits(&ContainerLimits::default()).expect("limits");
    assert_eq!(limit(), "0");
    fake.write("bellows/n1/s3/memory.swap.max", "");
    group.set_startup_limits(&ContainerLimits::default()).expect("limits");
    assert_eq!(limit(), "", "known to be forbidden");
}

#[test]
fn start_without_cpu_limit_writes_nothing() {
    let fake = v2();
    let cgroups = NodeCgroup::prepare(fake.root(), "bellows/n1", None, None).expect("prepared");
    let group = cgroups.group("s3").expect("a group");
    let limits = ContainerLimits { cpu_milli: 250, memory_bytes: 65_536, processes: 9, ..ContainerLimits::default() };
    group.set_limits(&limits).expect("written");
    fake.write("bellows/n1/s3/cpu.max", "");
    group.remove_cpu_limit().expect("written");
    group.set_startup_limits(&limits).expect("nothing to do");
    assert_eq!(fake.read("bellows/n1/s3/cpu.max"), "max");
    let next = ContainerLimits { processes: 7, cpu_weight: 300, ..limits };
    group.set_startup_limits(&next).expect("written");
    assert_eq!((fake.read("bellows/n1/s3/cpu.max"), fake.read("bellows/n1/s3/pids.max")), ("max".into(), "7".into()));
    group.set_limits(&next).expect("written");
    let cpu = (fake.read("bellows/n1/s3/cpu.max"), fake.read("bellows/n1/s3/cpu.weight"));
    assert_eq!(cpu, ("25000 100000".into(), "300".into()));
}

#[test]
fn v1_finds_controllers_mounted_together() {
    let fake = FakeCgroupFs::new("v1");
    for (tree, files) in [
        ("cpu,cpuacct", &["cpu.cfs_quota_us", "cpu.shares", "cpuacct.usage"][..]),
        (
            "memory",
            &[
                "memory.limit_in_bytes",
                "memory.usage_in_bytes",
                "memory.oom_control",
                "memory.force_empty",
                "memory.max_usage_in_bytes",
            ],
        ),
        ("pids", &["pids.max", "pids.current"]),
        ("freezer", &["freezer.state"]),
    ] {
        fake.write(&format!("{tree}/cgroup.procs"), "");
        for file in files.iter().chain(&["cgroup.procs"]) {
            fake.write(&format!("{tree}/n/s1/{file}"), "");
        }
    }
    fake.write("memory/n/s1/memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 4\n");
    fake.write("cpu,cpuacct/n/s1/cpuacct.usage", "5000000\n");
    fake.write("memory/n/memory.usage_in_bytes", "10000\n");
    fake.write("memory/n/memory.stat", "active_anon 1\ntotal_inactive_anon 3000\ntotal_active_anon 2000\ntotal_active_file 3000\ntotal_unevictable 1000\n");
    assert!(device_list(fake.root()).is_err());
    let unfiltered = NodeCgroup::prepare(fake.root(), "n", None, None);
    assert!(matches!(unfiltered, Err(CgroupError::NotMounted(_))), "containers could use the host's devices");
    for file in ["cgroup.procs", "n/devices.deny", "n/devices.allow"] {
        fake.write(&format!("devices/{file}"), "");
    }
    let cgroups = NodeCgroup::prepare(fake.root(), "n", None, None).expect("prepared");
    assert_eq!(fake.read("devices/n/devices.deny"), "a");
    fake.write("freezer/n/s7/freezer.state", "");
    assert_eq!(cgroups.names().expect("names"), ["s1", "s7"], "also those in one hierarchy only");
    assert_eq!(cgroups.memory_bytes().expect("memory"), 6000, "without caches, own and of children");
    assert_eq!(freezer(fake.root()).expect("found"), "v1");
    assert!(device_list(fake.root()).is_ok() && controller(fake.root(), "io").is_err());
    let mut group = cgroups.group("s1").expect("a group");
    group.set_limits(&ContainerLimits { cpu_milli: 500, ..ContainerLimits::default() }).expect("limits");
    assert_eq!(fake.read("cpu,cpuacct/n/s1/cpu.cfs_quota_us"), "50000");
    assert_eq!(fake.read("cpu,cpuacct/n/s1/cpu.shares"), "512");
    assert!(matches!(group.oom_kills(), Ok(4)));
    assert!(matches!(group.cpu_us(), Ok(5000)));
    group.memory_controller().reclaim_step().expect("written");
    group.reset_memory_peak();
    assert_eq!(
        [fake.read("memory/n/s1/memory.force_empty"), fake.read("memory/n/s1/memory.max_usage_in_bytes")],
        ["0", "0"]
    );
    let join_files = |group: &ContainerCgroup| match group.join_method()? {
        JoinMethod::WriteProcs(files) => Ok::<_, CgroupError>(files.len()),
        JoinMethod::CloneInto(_) => panic!("v1 has no CLONE_INTO_CGROUP"),
    };
    assert!(matches!(join_files(&group), Ok(4)), "one per hierarchy, not per controller");
    fs::remove_file(fake.root().join("pids/n/s1/cgroup.procs")).expect("there");
    assert!(matches!(join_files(&group), Ok(4)), "still open");
    group.close_idle_files();
    let message = join_files(&group).expect_err("the file is missing").to_string();
    assert!(message.contains("pids/n/s1/cgroup.procs"), "{message}");
    fake.write("pids/n/s1/cgroup.procs", "");
    assert!(matches!(join_files(&group), Ok(4)), "reopened");
}

#[test]
fn missing_controllers_are_an_error_with_the_path() {
    let fake = FakeCgroupFs::new("none");
    let message = NodeCgroup::prepare(fake.root(), "n", None, None).expect_err("no controllers").to_string();
    assert!(message.contains(&fake.root().display().to_string()), "{message}");
    assert!(fake.root().exists());
}

/// An agent with the umask 077 made private directories, which containers could not mount.
#[test]
fn directories_are_readable_for_containers() {
    use std::os::unix::fs::PermissionsExt;
    let fake = FakeCgroupFs::new("mode");
    let group = fake.root().join("group");
    assert!(tree::create(&group).expect("created"));
    fs::set_permissions(&group, fs::Permissions::from_mode(0o700)).expect("private");
    assert!(!tree::create(&group).expect("it exists"));
    assert_eq!(fs::metadata(&group).expect("a directory").permissions().mode() & 0o777, 0o755);
}
