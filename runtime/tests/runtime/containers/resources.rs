//! Limits, measurements and freezing.

use super::*;

/// Root file systems are prepared with the size that the slot's last container had.
#[test]
fn a_writable_layer_has_its_own_containers_size() {
    let node = test_node();
    let busybox = node.busybox();
    let runtime = node.start();
    for (number, mib) in [1, 1, 4, 1, 4, 4].into_iter().enumerate() {
        let mut spec = node.spec(&format!("df-{number}"), &["/bin/busybox", "df", "-m", "/"]);
        (spec.root, spec.limits.scratch_bytes) = (busybox.clone(), mib << 20);
        runtime.launch(&spec).expect("launched");
        assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(0));
        let message = lines(&runtime, spec.id.as_str()).pop().expect("a line").text;
        assert_eq!(message.split_whitespace().nth(1), Some(mib.to_string().as_str()), "{message}");
        runtime.forget(&spec.id).expect("forgotten");
        runtime.settle();
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn exceeding_the_memory_limit_is_reported_as_out_of_memory() {
    let node = test_node();
    let runtime = node.start();
    let mut spec = node.spec("bomb", &["/bin/payload", "memory", "64"]);
    spec.limits.memory_bytes = 16 << 20;
    runtime.launch(&spec).expect("launched");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::OutOfMemory);
    spec.id = ContainerId::new("roomy").expect("an id");
    spec.limits.memory_bytes = 128 << 20;
    runtime.launch(&spec).expect("launched");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(0));
    // A container killed by a signal is not out of memory, although the reused cgroup may have seen such a kill.
    spec.id = ContainerId::new("killed").expect("an id");
    spec.args = vec!["/bin/payload".into(), "sleep".into()];
    runtime.launch(&spec).expect("launched");
    runtime.kill(&spec.id).expect("killed");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Signal(9));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn the_number_of_processes_is_limited() {
    let node = test_node();
    let runtime = node.start();
    let mut spec = node.spec("forks", &["/bin/payload", "fork", "100"]);
    spec.limits.processes = 12;
    runtime.launch(&spec).expect("launched");
    // Init and the program itself count.
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(10));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn usage_is_measured_and_a_frozen_container_can_be_killed() {
    let node = test_node();
    let runtime = node.start();
    let spec = node.spec("spin", &["/bin/payload", "spin"]);
    runtime.launch(&spec).expect("launched");
    wait_until("CPU time is counted", || runtime.usage(&spec.id).is_ok_and(|usage| usage.cpu_us > 20_000));
    let usage = runtime.usage(&spec.id).expect("usage");
    assert_eq!((usage.processes, usage.connections), (2, 0), "{usage:?}");
    assert!((1..16 << 20).contains(&usage.memory_bytes), "{usage:?}");
    runtime.freeze(&spec.id).expect("frozen");
    let cpu_us = || runtime.usage(&spec.id).expect("usage").cpu_us;
    // CPU time from just before the freeze may be counted a little later.
    let mut lives = 0u32..;
    let mut first = 0;
    wait_until("frozen time does not pass while another container lives", || {
        first = cpu_us();
        let name = format!("meanwhile-{}", lives.next().expect("endless"));
        run(&node, &runtime, &name, &["/bin/payload", "exit", "0"]);
        cpu_us() == first
    });
    runtime.thaw(&spec.id).expect("thawed");
    wait_until("it goes on", || runtime.usage(&spec.id).is_ok_and(|usage| usage.cpu_us > first));
    runtime.freeze(&spec.id).expect("frozen");
    runtime.kill(&spec.id).expect("killed");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Signal(9));
    let machine = runtime.node_usage().expect("node usage");
    assert!(machine.capacity_cpu_milli >= 1000 && machine.memory_bytes > 0, "{machine:?}");
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// The init may not be executed yet, and until it is, the launcher waits for it.
#[test]
fn a_container_frozen_right_after_its_start_blocks_no_other() {
    let node = test_node();
    let runtime = node.start();
    for turn in 0..40 {
        let spec = node.spec(&format!("frozen-{turn}"), &["/bin/payload", "spin"]);
        runtime.launch(&spec).expect("launched");
        runtime.freeze(&spec.id).expect("frozen");
        std::thread::scope(|scope| {
            let (tell, reported) = std::sync::mpsc::sync_channel(1);
            let (node, runtime) = (&node, &runtime);
            scope.spawn(move || tell.send(run(node, runtime, &format!("next-{turn}"), &["/bin/payload", "exit", "3"])));
            let ended = reported.recv_timeout(crate::support::test_timeout());
            runtime.kill(&spec.id).expect("killed");
            assert_eq!(
                ended,
                Ok(ContainerExit::Code(3)),
                "of the container that was launched beside a frozen one, turn {turn}"
            );
        });
        assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Signal(9));
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// Its cgroup is empty and will be used by another container.
#[test]
fn an_ended_or_killed_container_cannot_be_frozen() {
    let node = test_node();
    let runtime = node.start();
    for turn in 0..3 {
        let spec = node.spec(&format!("ended-{turn}"), &["/bin/payload", "exit", "0"]);
        runtime.launch(&spec).expect("launched");
        runtime.await_end(&spec.id).expect("awaited");
        assert!(matches!(runtime.freeze(&spec.id), Err(Error::HasEnded(_))));
        runtime.reap(&spec.id).expect("reaped");
    }
    let spec = node.spec("killed", &["/bin/payload", "spin"]);
    runtime.launch(&spec).expect("launched");
    assert!(matches!(runtime.freeze_if(&spec.id, || false), Err(Error::FreezeSuperseded(_))));
    assert!(!runtime.stats(&spec.id).expect("stats").frozen);
    runtime.kill(&spec.id).expect("killed");
    assert!(matches!(runtime.freeze(&spec.id), Err(Error::HasEnded(_))));
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Signal(9));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn the_smallest_limit_of_open_files_is_sufficient() {
    let node = test_node();
    let runtime = node.start();
    let mut spec = node.spec("few", &["/bin/payload", "print", "3"]);
    spec.limits.open_files = 1;
    let Err(Error::Spec(SpecError::TooSmall { least, .. })) = runtime.launch(&spec) else { panic!("it is refused") };
    spec.limits.open_files = least;
    runtime.launch(&spec).expect("launched");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(0));
    let spec = ContainerSpec { args: node.spec("few", &["/bin/payload", "spin"]).args, ..spec };
    let spec = ContainerSpec { id: ContainerId::new("few-that-stay").expect("an id"), ..spec };
    runtime.launch(&spec).expect("launched");
    runtime.signal(&spec.id, 15).expect("told");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Signal(15));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn program_and_init_may_use_all_cpus() {
    let node = test_node();
    let image = node.busybox();
    let runtime = node.start();
    let ours = fs::read_to_string("/proc/self/status").expect("our status");
    let ours = ours.lines().find(|line| line.starts_with("Cpus_allowed:")).expect("our CPUs");
    let ours = ours.split_whitespace().last().expect("a mask");
    // The program may run before its init is executed, so it retries some thousand times.
    let script = format!(
        "grep -q 'Cpus_allowed:.*{ours}$' /proc/self/status || {{ cat /proc/self/status; exit 1; }}; i=0
        until grep -q 'Cpus_allowed:.*{ours}$' /proc/1/status; do i=$((i+1)); [ $i = 5000 ] && exit 2; done; exit 0"
    );
    let mut spec = node.spec("cpus", &["sh", "-c", &script]);
    spec.root = image;
    runtime.launch(&spec).expect("launched");
    let exit = runtime.reap(&spec.id).expect("reaped").exit;
    let output: Vec<String> = lines(&runtime, "cpus").into_iter().map(|line| line.text).collect();
    assert_eq!(exit, ContainerExit::Code(0), "{ours} expected: {output:#?}");
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}
