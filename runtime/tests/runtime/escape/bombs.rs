//! Resource exhaustion: each container stays within its own limits, and meanwhile another container and the node work normally.

use std::path::Path;
use std::time::Instant;

use bellows_runtime::handle::{ContainerExit, Error};
use bellows_runtime::launch::{ESCAPE, Protection};
use bellows_runtime::{ContainerId, ContainerSpec, Runtime};
use bellows_testkit::needs;

use crate::support::{self, TestNode, lines};

struct Bomb {
    words: &'static [&'static str],
    bound: fn(&mut ContainerSpec),
    ends: Option<ContainerExit>,
    neighbour: &'static [&'static str],
    /// The exhausted resource, for messages.
    what: &'static str,
}

const PAGE: u64 = 4096;
const MIB: u64 = 1 << 20;

const BOMBS: [Bomb; 10] = [
    Bomb {
        words: &["forks"],
        bound: |spec| spec.limits.processes = 20,
        ends: None,
        neighbour: &["spin_for", "1000"],
        what: "processes",
    },
    Bomb {
        words: &["memory"],
        bound: |spec| spec.limits.memory_bytes = 24 * MIB,
        ends: Some(ContainerExit::OutOfMemory),
        neighbour: &["spin_for", "1000"],
        what: "memory",
    },
    Bomb {
        words: &["shared_memory"],
        bound: |spec| spec.limits.memory_bytes = 24 * MIB,
        ends: Some(ContainerExit::OutOfMemory),
        neighbour: &["spin_for", "1000"],
        what: "shared memory",
    },
    Bomb {
        words: &["disk", "/"],
        bound: |spec| spec.limits.scratch_bytes = 2 * MIB,
        ends: Some(ContainerExit::Code(libc::ENOSPC)),
        neighbour: &["write_word", "/etc/hostname", "x"],
        what: "the writable layer",
    },
    Bomb {
        words: &["disk", "/dev/shm"],
        bound: |spec| spec.limits.scratch_bytes = 2 * MIB,
        ends: Some(ContainerExit::Code(libc::ENOSPC)),
        neighbour: &["write_word", "/etc/hostname", "x"],
        what: "files in memory",
    },
    Bomb {
        words: &["files"],
        bound: |spec| spec.limits.scratch_bytes = MIB,
        ends: Some(ContainerExit::Code(libc::ENOSPC)),
        neighbour: &["write_word", "/etc/hostname", "x"],
        what: "inodes",
    },
    Bomb {
        words: &["log", "4096"],
        bound: |spec| spec.limits.log_bytes = 64 << 10,
        ends: Some(ContainerExit::Code(0)),
        neighbour: &["log", "4"],
        what: "the log",
    },
    Bomb {
        words: &["descriptors"],
        bound: |spec| spec.limits.open_files = 100,
        ends: None,
        neighbour: &["open", "/dev/null"],
        what: "open files",
    },
    Bomb { words: &["terminals"], bound: |_| {}, ends: None, neighbour: &["one_terminal"], what: "terminals" },
    Bomb { words: &["watchers"], bound: |_| {}, ends: None, neighbour: &["one_watcher"], what: "watchers of files" },
];

fn spec(test_node: &TestNode, name: &str, words: &[&str]) -> ContainerSpec {
    test_node.spec(name, &[&["/bin/escape"], words].concat())
}

fn id(name: &str) -> ContainerId {
    ContainerId::new(name).expect("an id")
}

fn run(test_node: &TestNode, runtime: &Runtime, name: &str, words: &[&str]) -> ContainerExit {
    runtime.launch(&spec(test_node, name, words)).expect("the neighbour starts");
    let exit = runtime.reap(&id(name)).expect("reaped").exit;
    runtime.forget(&id(name)).expect("forgotten");
    exit
}

#[test]
fn exhausting_resources_affects_no_other_container() {
    let test_node = support::test_node();
    support::put(&test_node.image().join("bin/escape"), ESCAPE);
    let runtime = test_node.start();
    let mut wrong = Vec::new();
    for bomb in &BOMBS {
        let began = Instant::now();
        if let Err(what) = explode(&test_node, &runtime, bomb) {
            wrong.push(format!("{}: {what}", bomb.what));
        }
        println!("bomb of {:<24} {:>5} ms", bomb.what, began.elapsed().as_millis());
    }
    runtime.shutdown().expect("shut down");
    test_node.assert_clean();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn explode(test_node: &TestNode, runtime: &Runtime, bomb: &Bomb) -> Result<(), String> {
    let mut bounded = spec(test_node, "bomb", bomb.words);
    (bomb.bound)(&mut bounded);
    runtime.launch(&bounded).map_err(|error| format!("{error:?}"))?;
    let own_end = match bomb.ends {
        Some(_) => Some(runtime.reap(&bounded.id).map_err(|error| format!("{error:?}"))?.exit),
        None => {
            support::wait_until("the bomb has all it gets", || lines(runtime, "bomb").iter().any(|l| l.text == "full"));
            None
        }
    };
    let neighbour = run(test_node, runtime, "neighbour", bomb.neighbour);
    let node = node_is_well(test_node.image().as_path());
    if own_end.is_none() {
        runtime.kill(&bounded.id).map_err(|error: Error| format!("{error:?}"))?;
        runtime.reap(&bounded.id).map_err(|error| format!("{error:?}"))?;
    }
    let log = runtime.log(&bounded.id).map_err(|error| format!("{error:?}"))?;
    let size = |path: &Path| std::fs::metadata(path).map_or(0, |file| file.len());
    let kept = size(&log.older) + size(&log.newer);
    runtime.forget(&bounded.id).map_err(|error| format!("{error:?}"))?;
    match (own_end == bomb.ends, neighbour, node, kept <= bounded.limits.log_bytes) {
        (true, ContainerExit::Code(0), Ok(()), true) => Ok(()),
        found => Err(format!("ended {own_end:?}, then {found:?}")),
    }
}

/// Checks that the node can still start a process, write a file, open a terminal and create an inotify instance.
fn node_is_well(image: &Path) -> Result<(), String> {
    for words in [&["one_terminal"][..], &["one_watcher"], &["spin_for", "100"]] {
        let done = std::process::Command::new(image.join("bin/escape")).args(words).status();
        match done {
            Ok(status) if status.success() => {}
            other => return Err(format!("the node cannot {words:?}: {other:?}")),
        }
    }
    let file = image.join("the-node-writes");
    std::fs::write(&file, "well").and_then(|()| std::fs::remove_file(file)).map_err(|error| error.to_string())
}

/// Kills and removes a container. Returns the number that it printed before.
fn stop(runtime: &Runtime, id: &ContainerId) -> Option<u64> {
    if runtime.kill(id).is_ok() {
        runtime.reap(id).expect("reaped");
    }
    let reported = lines(runtime, id.as_str()).iter().find_map(|line| line.text.trim_start_matches('0').parse().ok());
    runtime.forget(id).expect("forgotten");
    reported
}

/// A limit with two values, and a function that measures what the program got under each.
struct Bound {
    words: &'static [&'static str],
    set: fn(&mut ContainerSpec, u64),
    taken: fn(&Runtime, &ContainerId) -> u64,
    bounds: [u64; 2],
    /// The limit's unit divided by the unit of the measurement.
    unit: u64,
}

/// Returns the number that the program prints.
fn reported(runtime: &Runtime, id: &ContainerId) -> u64 {
    let mut found = None;
    support::wait_until("it tells how much it got", || {
        found = lines(runtime, id.as_str()).iter().find_map(|line| line.text.trim_start_matches('0').parse().ok());
        found.is_some()
    });
    found.expect("just looked at")
}

/// Returns the peak memory in pages of a program that is killed for exceeding its limit. A refused page counts for a moment.
fn peak(runtime: &Runtime, id: &ContainerId) -> u64 {
    let mut most = 0;
    std::thread::scope(|scope| {
        let ended = scope.spawn(|| runtime.await_end(id).expect("it ends"));
        while !ended.is_finished() {
            most = runtime.usage(id).map_or(most, |usage| usage.memory_bytes.max(most));
        }
    });
    // On a busy machine the program may end between two samples. v1 reports the peak of this container; with v2 it may be an earlier one's.
    if !Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        most = runtime.stats(id).expect("it is not reaped").memory_peak_bytes.map_or(most, |peak| peak.max(most));
    }
    assert_eq!(runtime.reap(id).expect("reaped").exit, ContainerExit::OutOfMemory);
    most / PAGE
}

/// Returns the size of the kept log.
fn kept(runtime: &Runtime, id: &ContainerId) -> u64 {
    runtime.reap(id).expect("reaped");
    let log = runtime.log(id).expect("a log");
    [&log.older, &log.newer].map(|path| std::fs::metadata(path).map_or(0, |file| file.len())).iter().sum()
}

fn processes(runtime: &Runtime, id: &ContainerId) -> u64 {
    support::wait_until("there are no more to be had", || lines(runtime, id.as_str()).iter().any(|l| l.text == "full"));
    runtime.usage(id).expect("used").processes
}

const BOUNDS: [Bound; 8] = [
    Bound {
        words: &["forks"],
        set: |spec, bound| spec.limits.processes = bound,
        taken: processes,
        bounds: [10, 30],
        unit: 1,
    },
    Bound {
        words: &["memory"],
        set: |spec, bound| spec.limits.memory_bytes = bound,
        taken: peak,
        bounds: [24 * MIB, 72 * MIB],
        unit: PAGE,
    },
    Bound {
        words: &["shared_memory"],
        set: |spec, bound| spec.limits.memory_bytes = bound,
        taken: peak,
        bounds: [24 * MIB, 72 * MIB],
        unit: PAGE,
    },
    Bound {
        words: &["disk", "/"],
        set: |spec, bound| spec.limits.scratch_bytes = bound,
        taken: reported,
        bounds: [2 * MIB, 8 * MIB],
        unit: 1,
    },
    Bound {
        words: &["disk", "/dev/shm"],
        set: |spec, bound| spec.limits.scratch_bytes = bound,
        taken: reported,
        bounds: [2 * MIB, 8 * MIB],
        unit: 1,
    },
    Bound {
        words: &["files"],
        set: |spec, bound| spec.limits.scratch_bytes = bound,
        taken: reported,
        bounds: [2 * MIB, 8 * MIB],
        unit: PAGE,
    },
    Bound {
        words: &["log", "1024"],
        set: |spec, bound| spec.limits.log_bytes = bound,
        taken: kept,
        bounds: [64 << 10, 512 << 10],
        unit: 1,
    },
    Bound {
        words: &["descriptors"],
        set: |spec, bound| spec.limits.open_files = bound,
        taken: reported,
        bounds: [100, 400],
        unit: 1,
    },
];

/// With a higher limit the same program gets more than the lower limit, and no more than the higher one.
#[test]
fn limits_bound_what_a_container_gets() {
    let test_node = support::test_node();
    support::put(&test_node.image().join("bin/escape"), ESCAPE);
    let runtime = test_node.start();
    for Bound { words, set, taken, bounds, unit } in BOUNDS {
        let took = bounds.map(|bound| {
            let mut bounded = spec(&test_node, "bomb", words);
            set(&mut bounded, bound);
            runtime.launch(&bounded).expect("launched");
            let took = taken(&runtime, &bounded.id);
            stop(&runtime, &bounded.id);
            took
        });
        println!("{words:?}: {took:?} of {bounds:?}");
        let near = |(took, bound): (u64, u64)| (bound / unit / 2..=bound / unit + 64).contains(&took);
        assert!(took.into_iter().zip(bounds).all(near), "{words:?}: {took:?}, where {bounds:?} are the bounds");
        assert!(took[1] > bounds[0] / unit, "{words:?}: {took:?}");
    }
    runtime.shutdown().expect("shut down");
    test_node.assert_clean();
}

/// Returns how much a program gets without some protections, limited only by the machine, and whether the node still works.
fn without(protections: &[Protection], words: &[&str]) -> (u64, Result<(), String>) {
    let test_node = support::test_node();
    support::put(&test_node.image().join("bin/escape"), ESCAPE);
    let names: Vec<&str> = protections.iter().map(|protection| protection.name()).collect();
    let args = if names.is_empty() { Vec::new() } else { [&["weakened"], &names[..]].concat() };
    let runtime = test_node.start_with_launcher(&args);
    let mut bomb = spec(&test_node, "bomb", words);
    bomb.limits.open_files = 600;
    runtime.launch(&bomb).expect("launched");
    support::wait_until("it has all it gets", || lines(&runtime, "bomb").iter().any(|line| line.text == "full"));
    let got = reported(&runtime, &bomb.id);
    let node = node_is_well(test_node.image().as_path());
    stop(&runtime, &bomb.id);
    runtime.shutdown().expect("shut down");
    test_node.assert_clean();
    (got, node)
}

/// Terminals are limited by the container's own devpts, inotify instances by the user namespace. Without these, the machine's limits apply.
#[test]
fn terminals_and_inotify_instances_are_limited() {
    assert_eq!(without(&[], &["terminals"]), (256, Ok(())));
    let (more, _) = without(&[Protection::Terminals], &["terminals"]);
    assert!(more > 256, "{more} terminals without a bound");
    assert!(matches!(without(&[], &["watchers"]), (1.., Ok(()))), "the node's own are its own");
}

#[test]
fn inotify_instances_are_unlimited_without_a_user_namespace() {
    if !super::world::in_machine() {
        needs::ignore("takes all inotify instances of the machine; the virtual machine runs this test");
    }
    let harmed = without(&[Protection::UserNamespace], &["watchers"]);
    assert!(matches!(harmed, (1.., Err(_))), "{harmed:?}");
}
