//! Read-only root, shared memory, ulimits and sysctls of a container.

use std::path::Path;

use crate::support::{TestNode, lines, test_node};
use bellows_runtime::handle::{ContainerExit, Error, ExecStdio, ExecStreams};
use bellows_runtime::{ContainerLimits, ContainerSpec, ResourceLimit, Runtime};
use bellows_testkit::needs;
use rustix::process::{Resource, Rlimit, setrlimit};

fn spec_with(node: &TestNode, image: &Path, script: &str) -> ContainerSpec {
    ContainerSpec { root: image.to_owned(), ..node.spec("app", &["sh", "-c", script]) }
}

/// Runs a container to its end and returns its output.
fn output(runtime: &Runtime, spec: &ContainerSpec) -> Vec<String> {
    runtime.launch(spec).expect("launched");
    let exit = runtime.reap(&spec.id).expect("reaped").exit;
    let output = lines(runtime, spec.id.as_str()).into_iter().map(|line| line.text).collect();
    assert_eq!(exit, ContainerExit::Code(0), "{output:?}");
    runtime.forget(&spec.id).expect("forgotten");
    output
}

#[test]
fn a_read_only_root_keeps_shared_memory_writable() {
    let node = test_node();
    let image = node.busybox();
    let runtime = node.start();
    let script = "(>/etc/new) 2>/dev/null || echo refused; >/dev/shm/new && busybox df -k /dev/shm | busybox tail -n 1";
    let mut spec = spec_with(&node, &image, script);
    (spec.read_only, spec.shm_bytes) = (true, 3 << 20);
    let read_only = output(&runtime, &spec);
    assert_eq!(read_only.len(), 2, "{read_only:?}");
    assert_eq!(read_only[0], "refused");
    assert_eq!(read_only[1].split_whitespace().nth(1), Some("3072"), "{read_only:?}");
    // The next container may use the same root file system again.
    spec.read_only = false;
    assert_eq!(output(&runtime, &spec).len(), 1);
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn ulimits_replace_the_default_limits() {
    let node = test_node();
    if setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(512) }).is_err() {
        needs::ignore("the hard limit for core files is 0, as under sudo, and root lacks CAP_SYS_RESOURCE");
    }
    let image = node.busybox();
    let runtime = node.start();
    let look = "ulimit -Sn; ulimit -Hn; ulimit -Hc; ulimit -Hl";
    let mut spec = spec_with(&node, &image, &format!("{look}; cat"));
    let limit = |resource, soft, hard| ResourceLimit { resource, soft, hard };
    spec.ulimits = vec![
        limit(libc::RLIMIT_NOFILE, 100, 200),
        limit(libc::RLIMIT_CORE, 0, 512),
        limit(libc::RLIMIT_MEMLOCK, 4096, 8192),
    ];
    let expected = ["100", "200", "1", "8"];
    assert_eq!(output(&runtime, &spec), expected);
    spec.args[2] = "busybox sleep 1000".to_owned();
    runtime.launch(&spec).expect("launched");
    spec.args[2] = look.to_owned();
    let mut execution = runtime.execute(&spec, ExecStdio::Pipes).expect("executed");
    let ExecStreams::Pipes { output, .. } = &mut execution.streams else { panic!("pipes") };
    let text = std::io::read_to_string(std::fs::File::from(output.try_clone().expect("a descriptor"))).expect("text");
    assert_eq!(text.lines().collect::<Vec<_>>(), expected);
    assert_eq!(execution.wait().expect("ended"), ContainerExit::Code(0));
    runtime.kill(&spec.id).expect("killed");
    runtime.reap(&spec.id).expect("reaped");
    runtime.shutdown().expect("shut down");
    // Reaps the program's supervisor, if the launcher ended before it could.
    drop(execution);
    node.assert_clean();
}

#[test]
fn sysctls_end_with_their_container() {
    let mut node = test_node();
    let image = node.busybox();
    node.with_two_addresses();
    let runtime = node.start();
    let script = "cat /proc/sys/net/core/somaxconn /proc/sys/kernel/shmmni";
    let plain = spec_with(&node, &image, script);
    let defaults = output(&runtime, &plain);
    let sysctls =
        [("net.core.somaxconn", "77"), ("kernel.shmmni", "55")].map(|(name, value)| (name.into(), value.into()));
    let changed = ContainerSpec { sysctls: sysctls.into(), ..plain.clone() };
    for _ in 0..3 {
        assert_eq!(output(&runtime, &changed), ["77", "55"]);
        assert_eq!(output(&runtime, &plain), defaults);
    }
    let unknown = ContainerSpec { sysctls: vec![("net.core.missing".into(), "1".into())], ..plain };
    match runtime.launch(&unknown) {
        Err(Error::Step { failure, .. }) => assert_eq!(failure.step, "set the sysctl net.core.missing to \"1\""),
        other => panic!("{other:?}"),
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// Reads a CPU setting of a process's cgroup by its name in version 1 or 2.
fn cpu_setting(pid: u32, v1: &str, v2: &str) -> String {
    let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).expect("cgroups");
    let in_v1 = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':')).find_map(|(names, path)| {
        names.split(',').any(|name| name == "cpu").then(|| format!("/sys/fs/cgroup/{names}{path}/{v1}"))
    });
    let in_v2 = || groups.lines().find_map(|line| Some(format!("/sys/fs/cgroup{}/{v2}", line.strip_prefix("0::")?)));
    std::fs::read_to_string(in_v1.or_else(in_v2).expect("a CPU cgroup")).expect("a setting").trim().to_owned()
}

#[test]
fn the_cpu_limit_and_weight_of_a_running_container_can_change() {
    let node = test_node();
    let image = node.busybox();
    let runtime = node.start();
    let mut spec = spec_with(&node, &image, "exec busybox sleep 1000");
    (spec.limits.cpu_milli, spec.limits.cpu_weight) = (2000, 10);
    let pid = runtime.launch(&spec).expect("launched").pid;
    let settings = || {
        let quota = cpu_setting(pid, "cpu.cfs_quota_us", "cpu.max");
        (quota.split(' ').next().unwrap_or_default().to_owned(), cpu_setting(pid, "cpu.shares", "cpu.weight"))
    };
    let before = settings();
    assert_eq!(before.0, "200000");
    let slower = ContainerLimits { cpu_milli: 50, ..spec.limits.clone() };
    runtime.set_limits(&spec.id, &slower).expect("set");
    assert_eq!(settings(), ("5000".to_owned(), before.1.clone()));
    runtime.set_limits(&spec.id, &ContainerLimits { cpu_weight: 100, ..slower }).expect("set");
    assert_ne!(settings().1, before.1);
    let refused = runtime.set_limits(&spec.id, &ContainerLimits { cpu_milli: 1, ..spec.limits.clone() });
    assert!(refused.expect_err("too small").to_string().contains("cpu_milli"));
    runtime.kill(&spec.id).expect("killed");
    runtime.reap(&spec.id).expect("reaped");
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}
