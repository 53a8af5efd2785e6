//! Real cgroup v2: where cgroups are created and which limits they get. Ignored on machines with v1.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{TestNode, test_node, wait_until};
use bellows_runtime::handle::ContainerExit;
use bellows_runtime::{Runtime, RuntimeConfig};
use bellows_testkit::needs;
use rustix::fs::XattrFlags;

const ROOT: &str = "/sys/fs/cgroup";

fn v2_place() -> TestNode {
    if !Path::new(ROOT).join("cgroup.controllers").exists() {
        needs::ignore(format!("{ROOT} is cgroup v1; the virtual machine runs this test"));
    }
    test_node()
}

/// These tests change cgroups at the root of the hierarchy, which belong to the machine's service manager.
fn needs_virtual_machine() {
    if std::env::var_os("BELLOWS_IN_VM").is_none() {
        needs::ignore("changes the machine's own cgroups; the virtual machine runs this test");
    }
}

fn read(path: PathBuf) -> String {
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display())).trim().to_owned()
}

/// Returns the cgroup directory of a process.
fn group_of(pid: u32) -> PathBuf {
    let text = read(format!("/proc/{pid}/cgroup").into());
    let line = text.lines().find_map(|line| line.strip_prefix("0::/")).expect("a line of v2");
    Path::new(ROOT).join(line)
}

/// Runs a container and returns its cgroup directory.
fn group_of_a_container(node: &TestNode, runtime: &Runtime) -> PathBuf {
    let spec = node.spec("asleep", &["/bin/payload", "sleep"]);
    let group = group_of(runtime.launch(&spec).expect("launched").pid);
    runtime.kill(&spec.id).expect("killed");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Signal(9));
    runtime.forget(&spec.id).expect("forgotten");
    group
}

#[test]
fn all_levels_enable_controllers_and_the_container_has_its_limits() {
    let node = v2_place();
    let runtime = node.start();
    let mut spec = node.spec("bounded", &["/bin/payload", "sleep"]);
    spec.limits.cpu_milli = 250;
    spec.limits.memory_bytes = 32 << 20;
    spec.limits.processes = 20;
    let pid = runtime.launch(&spec).expect("launched").pid;
    let group = group_of(pid);
    assert!(group.starts_with(Path::new(ROOT).join(&runtime.config().cgroup_parent)), "{}", group.display());
    for (file, value) in
        [("cpu.max", "25000 100000"), ("memory.max", "33554432"), ("pids.max", "20"), ("cpu.weight", "25")]
    {
        assert_eq!(read(group.join(file)), value, "{file}");
    }
    for above in group.ancestors().skip(1).take_while(|above| above.starts_with(ROOT)) {
        let enabled = read(above.join("cgroup.subtree_control"));
        assert!(
            ["cpu", "memory", "pids", "io"].iter().all(|name| enabled.contains(name)),
            "{}: {enabled}",
            above.display()
        );
        // Except for the root, a cgroup cannot contain both processes and cgroups with controllers.
        assert!(above == Path::new(ROOT) || read(above.join("cgroup.procs")).is_empty(), "{}", above.display());
    }
    let child = crate::support::child_of(pid).expect("the program").as_raw_nonzero().get();
    assert_eq!(
        read(group.join("cgroup.procs")),
        format!("{pid}\n{child}"),
        "init and program are cloned into the cgroup"
    );
    runtime.kill(&spec.id).expect("killed");
    runtime.reap(&spec.id).expect("reaped");
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// Moves this process to another cgroup until dropped.
struct ProcessMove {
    from: PathBuf,
    made: Vec<PathBuf>,
}

impl ProcessMove {
    /// Creates the cgroups and moves this process to the last.
    fn to(groups: &[&str]) -> Self {
        // The virtual machine has no systemd, which enables these for its units.
        fs::write(Path::new(ROOT).join("cgroup.subtree_control"), "+cpu +memory +pids +io").expect("enabled");
        let from = group_of(std::process::id());
        let made: Vec<PathBuf> = groups.iter().map(|group| Path::new(ROOT).join(group)).collect();
        made.iter().for_each(|group| fs::create_dir(group).expect("a group"));
        let moved = Self { from, made };
        fs::write(moved.made.last().expect("some").join("cgroup.procs"), "0").expect("moved");
        moved
    }
}

impl Drop for ProcessMove {
    fn drop(&mut self) {
        fs::write(self.from.join("cgroup.procs"), "0").expect("moved back");
        // A thread that is exiting is not moved and can stay for another moment.
        for group in self.made.iter().rev() {
            wait_until("the cgroup is empty", || fs::remove_dir(group).is_ok());
        }
    }
}

#[test]
fn agent_in_a_delegated_leaf_creates_cgroups_beside_it() {
    let node = v2_place();
    needs_virtual_machine();
    let moved = ProcessMove::to(&["unit.service", "unit.service/agent"]);
    rustix::fs::setxattr(&moved.made[0], "trusted.delegate", b"1", XattrFlags::empty()).expect("marked");
    let runtime = node.start();
    let group = group_of_a_container(&node, &runtime);
    assert!(group.starts_with(moved.made[0].join(&runtime.config().cgroup_parent)), "{}", group.display());
    runtime.shutdown().expect("shut down");
    node.assert_clean();
    // An agent in the delegated cgroup itself would prevent child cgroups. So the tree starts at the root.
    rustix::fs::removexattr(&moved.made[0], "trusted.delegate").expect("unmarked");
    rustix::fs::setxattr(&moved.made[1], "trusted.delegate", b"1", XattrFlags::empty()).expect("marked");
    let runtime = node.start();
    let group = group_of_a_container(&node, &runtime);
    assert!(group.starts_with(Path::new(ROOT).join(&runtime.config().cgroup_parent)), "{}", group.display());
    runtime.shutdown().expect("shut down");
    drop(moved);
    node.assert_clean();
}

#[test]
fn delegated_agent_continues_in_the_tree_of_an_undelegated_one() {
    let node = v2_place();
    needs_virtual_machine();
    let by_hand = node.start();
    let spec = node.spec("stays", &["/bin/payload", "sleep"]);
    let group = group_of(by_hand.launch(&spec).expect("launched").pid);
    drop(by_hand);
    let moved = ProcessMove::to(&["unit.service", "unit.service/agent"]);
    rustix::fs::setxattr(&moved.made[0], "trusted.delegate", b"1", XattrFlags::empty()).expect("marked");
    let service = node.start();
    assert_eq!(service.usage(&spec.id).expect("its own group was found").processes, 2);
    assert_eq!(group_of_a_container(&node, &service).parent(), group.parent(), "new containers share the tree");
    service.kill(&spec.id).expect("killed");
    service.reap(&spec.id).expect("reaped");
    service.forget(&spec.id).expect("forgotten");
    drop(service);
    // Without containers in the old tree, the delegated one is used.
    let service = node.start();
    assert!(group_of_a_container(&node, &service).starts_with(&moved.made[0]));
    service.shutdown().expect("shut down");
    drop(moved);
    node.assert_clean();
}

#[test]
fn occupied_cgroup_error_lists_its_processes() {
    let node = v2_place();
    needs_virtual_machine();
    let moved = ProcessMove::to(&["occupied"]);
    let config = RuntimeConfig { cgroup_parent: "occupied/node".into(), ..node.config().clone() };
    let message = Runtime::start(config).expect_err("the cgroup contains this process").to_string();
    let own = std::process::id().to_string();
    assert!(
        message.contains("/occupied contains processes") && message.contains(&own) && message.contains("mkdir"),
        "{message}"
    );
    drop(moved);
    node.assert_clean();
}

/// Set in the inner process of the next test.
const INNER: &str = "BELLOWS_TEST_INNER";

fn run_at_a_namespace_root(node: &TestNode) {
    let runtime = node.start();
    let group = group_of_a_container(node, &runtime);
    assert!(group.starts_with(Path::new(ROOT).join(&runtime.config().cgroup_parent)), "{}", group.display());
    assert_eq!(group_of(std::process::id()), Path::new(ROOT).join("system"));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// As in a privileged container, whose processes are at the root of its cgroup namespace.
#[test]
fn processes_at_a_namespace_root_are_moved_to_a_leaf() {
    let node = v2_place();
    if std::env::var_os(INNER).is_some() {
        return run_at_a_namespace_root(&node);
    }
    needs_virtual_machine();
    let group = Path::new(ROOT).join("namespace");
    fs::create_dir(&group).expect("a group");
    let procs = fs::OpenOptions::new().write(true).open(group.join("cgroup.procs")).expect("its members");
    let mut inner = Command::new(std::env::current_exe().expect("this test"));
    inner.args(["--exact", "hierarchy::processes_at_a_namespace_root_are_moved_to_a_leaf"]).env(INNER, "1");
    // SAFETY: plain calls with valid C strings, in a child with one thread.
    unsafe {
        inner.pre_exec(move || {
            let checked = |result| if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) };
            rustix::io::write(&procs, b"0")?;
            checked(libc::unshare(libc::CLONE_NEWNS | libc::CLONE_NEWCGROUP))?;
            let (none, node, kind) = (std::ptr::null(), c"/sys/fs/cgroup".as_ptr(), c"cgroup2".as_ptr());
            checked(libc::umount2(node, libc::MNT_DETACH))?;
            checked(libc::mount(kind, node, kind, 0, none))
        });
    }
    assert!(inner.status().expect("started").success());
    wait_until("its processes have exited", || fs::remove_dir(group.join("system")).is_ok());
    fs::remove_dir(group).expect("nothing is below it");
}
