//! Resource limits: the values in the control files, and their effect.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::support::{control_file, test_node, wait_until};
use bellows_runtime::handle::{ContainerExit, Error};
use bellows_runtime::{ContainerSpec, IoLimits, Runtime};
use bellows_testkit::needs;
use bellows_testkit::swap::SwapFile;

const MIB: u64 = 1 << 20;

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display())).trim().to_owned()
}

fn end(runtime: &Runtime, spec: &ContainerSpec) {
    runtime.kill(&spec.id).expect("killed");
    runtime.reap(&spec.id).expect("reaped");
    runtime.forget(&spec.id).expect("forgotten");
}

/// Pins this thread to one CPU, and so the launchers that it starts and their containers.
fn pin_to_one_cpu() {
    // SAFETY: plain call with a local set.
    unsafe {
        let mut one: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(libc::sched_getcpu() as usize, &mut one);
        assert_eq!(libc::sched_setaffinity(0, size_of_val(&one), &one), 0);
    }
}

#[test]
fn cpu_weight_divides_a_busy_cpu() {
    let node = test_node();
    pin_to_one_cpu();
    let runtime = node.start();
    let specs = [("light", 100), ("heavy", 400)].map(|(name, weight)| {
        let mut spec = node.spec(name, &["/bin/payload", "spin"]);
        spec.limits.cpu_milli = 2000;
        spec.limits.cpu_weight = weight;
        spec
    });
    let pids = specs.each_ref().map(|spec| runtime.launch(spec).expect("launched").pid);
    let weights = pids.map(|pid| read(&control_file(pid, "cpu", "cpu.shares", "cpu.weight")));
    assert!(weights == ["1024", "4096"] || weights == ["100", "400"], "{weights:?}");
    let used = || specs.each_ref().map(|spec| runtime.usage(&spec.id).expect("used").cpu_us);
    let before = used();
    let mut got = [0; 2];
    wait_until("both have worked", || {
        let now = used();
        got = [now[0] - before[0], now[1] - before[1]];
        got.iter().sum::<u64>() > 600_000
    });
    println!("of one CPU the light one got {} us, the heavy one {} us", got[0], got[1]);
    assert!((2 * got[0]..8 * got[0]).contains(&got[1]), "a quarter of its weight: {got:?}");
    specs.iter().for_each(|spec| end(&runtime, spec));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// Writes a file and drops it from the page cache.
fn write_uncached(path: &Path, bytes: u64) {
    fs::write(path, vec![b'x'; bytes as usize]).expect("a file");
    let file = File::open(path).expect("the file");
    file.sync_all().expect("on the disk");
    // SAFETY: plain call on an open descriptor.
    assert_eq!(unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) }, 0);
}

/// Ends a test on a machine whose kernel or disk cannot limit I/O.
fn without_io_limits(runtime: Runtime, error: &Error) -> ! {
    runtime.shutdown().expect("shut down");
    needs::ignore(format!("I/O cannot be limited here: {error}: {:?}", std::error::Error::source(error)))
}

#[test]
fn io_limit_slows_reads() {
    let node = test_node();
    let image = node.busybox();
    let file = image.join("data");
    let runtime = node.start();
    let took = |io: IoLimits| {
        write_uncached(&file, 6 * MIB);
        let mut spec = node.spec("reader", &["cat", "/data", "/dev/stdin"]);
        spec.args = ["sh", "-c", "cat /data | wc -c"].map(str::to_owned).to_vec();
        spec.root.clone_from(&image);
        spec.limits.io = io;
        let began = Instant::now();
        runtime.launch(&spec)?;
        assert_eq!(runtime.reap(&spec.id)?.exit, ContainerExit::Code(0));
        let took = began.elapsed();
        assert_eq!(crate::support::lines(&runtime, "reader")[0].text, (6 * MIB).to_string());
        runtime.forget(&spec.id)?;
        Ok::<Duration, Error>(took)
    };
    let bounded = IoLimits { read_bytes: 2 * MIB, ..IoLimits::default() };
    match (took(bounded), took(IoLimits::default())) {
        (Ok(slow), Ok(fast)) => {
            println!("6 MiB at 2 MiB/s: {} ms; without a limit {} ms", slow.as_millis(), fast.as_millis());
            assert!(slow > Duration::from_millis(2000) && fast < slow / 2, "{slow:?}, {fast:?}");
        }
        (Err(error), Ok(_)) => without_io_limits(runtime, &error),
        other => panic!("{other:?}"),
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn io_limits_end_with_their_container() {
    let node = test_node();
    let runtime = node.start();
    let mut spec = node.spec("bounded", &["/bin/payload", "sleep"]);
    let io = IoLimits { read_bytes: 3 * MIB, write_bytes: MIB, read_operations: 300, write_operations: 100 };
    // The second container reuses the cgroup of the first and has no limits.
    for (io, expected) in
        [(io, [3 * MIB, MIB, 300, 100].map(|n| n.to_string())), (IoLimits::default(), Default::default())]
    {
        spec.limits.io = io;
        let pid = match runtime.launch(&spec) {
            Ok(running) => running.pid,
            Err(error) => without_io_limits(runtime, &error),
        };
        let kinds = [("read_bps", "rbps="), ("write_bps", "wbps="), ("read_iops", "riops="), ("write_iops", "wiops=")];
        let found = kinds.map(|(v1, v2)| {
            let path = control_file(pid, "blkio", &format!("blkio.throttle.{v1}_device"), "io.max");
            let text = read(&path);
            let value = text.split(' ').find_map(|word| word.strip_prefix(v2)).or_else(|| text.split(' ').nth(1));
            value.unwrap_or_default().to_owned()
        });
        assert_eq!(found, expected);
        end(&runtime, &spec);
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// What common programs expect: runtimes look for their memory limit, databases use shared memory, and web servers open their outputs by name.
#[test]
fn programs_find_their_limit_shared_memory_and_outputs() {
    let node = test_node();
    let image = node.busybox();
    let runtime = node.start();
    let script = "cat /sys/fs/cgroup/memory.max 2>/dev/null || cat /sys/fs/cgroup/memory/memory.limit_in_bytes
        echo x >/dev/shm/x && grep -q ' /dev/shm tmpfs ' /proc/mounts && echo shared
        echo output >/dev/stdout
        echo error >/dev/stderr
        [ ! -e /proc/net/if_inet6 ] || grep -q '^0*1 .* lo$' /proc/net/if_inet6 || echo no IPv6 loopback";
    for user in [0, 1000] {
        let mut spec = node.spec("finder", &["sh", "-c", script]);
        spec.root.clone_from(&image);
        spec.user.uid = user;
        spec.limits.memory_bytes = 48 * MIB;
        runtime.launch(&spec).expect("launched");
        assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(0), "user {user}");
        let mut lines: Vec<String> =
            crate::support::lines(&runtime, "finder").into_iter().map(|line| line.text).collect();
        lines.sort();
        assert_eq!(lines, [(48 * MIB).to_string().as_str(), "error", "output", "shared"], "user {user}");
        runtime.forget(&spec.id).expect("forgotten");
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn containers_do_not_swap() {
    let node = test_node();
    let runtime = node.start();
    let spec = node.spec("swapper", &["/bin/payload", "sleep"]);
    let pid = runtime.launch(&spec).expect("launched").pid;
    let own = control_file(pid, "memory", "memory.swappiness", "memory.swap.max");
    let setting = own.exists().then(|| read(&own));
    end(&runtime, &spec);
    runtime.shutdown().expect("shut down");
    node.assert_clean();
    assert_eq!(setting.unwrap_or_else(|| needs::ignore("this kernel does not account for swap")), "0");
}

#[test]
fn a_container_is_killed_instead_of_swapped() {
    if std::env::var_os("BELLOWS_IN_VM").is_none() {
        needs::ignore("turns on swap for the whole machine; the virtual machine runs this test");
    }
    let node = test_node();
    let runtime = node.start();
    let mut spec = node.spec("swapper", &["/bin/payload", "sleep"]);
    let pid = runtime.launch(&spec).expect("launched").pid;
    let own = control_file(pid, "memory", "memory.swappiness", "memory.swap.max");
    // Only a restart is sure to get the same cgroup.
    let reap = |spec: &ContainerSpec| {
        let exit = runtime.reap_and_keep_files(&spec.id, "swapper").expect("reaped").exit;
        runtime.forget(&spec.id).expect("forgotten");
        exit
    };
    runtime.kill(&spec.id).expect("killed");
    reap(&spec);
    let _swap = SwapFile::add(64);
    let exit = |spec: &ContainerSpec| {
        runtime.launch_or_restart(spec, "swapper").expect("launched");
        reap(spec)
    };
    spec.args = ["/bin/payload", "memory", "48"].map(str::to_owned).to_vec();
    spec.limits.memory_bytes = 24 * MIB;
    assert_eq!(exit(&spec), ContainerExit::OutOfMemory);
    // With swap allowed, the same program succeeds.
    fs::write(&own, "max").expect("allowed");
    assert_eq!(exit(&spec), ContainerExit::Code(0));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}
