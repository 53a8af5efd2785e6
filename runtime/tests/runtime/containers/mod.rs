//! Runs real containers, as root on this machine. Each test has its own runtime and checks that nothing is left behind.

mod isolation;
mod resources;

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::support::{TestNode, launch_in_its_turn, lines, test_node, wait_until};
use bellows_runtime::handle::{AdoptedContainer, ContainerExit, Error};
use bellows_runtime::spec::SpecError;
use bellows_runtime::{ContainerId, ContainerSpec, Runtime, User};
use bellows_testkit::needs;

fn run(node: &TestNode, runtime: &Runtime, name: &str, args: &[&str]) -> ContainerExit {
    let spec = node.spec(name, args);
    runtime.launch(&spec).expect("launched");
    runtime.reap(&spec.id).expect("reaped").exit
}

#[test]
fn exit_codes_and_signals_are_reported() {
    let node = test_node();
    let runtime = node.start();
    for code in [0, 7, 255] {
        assert_eq!(
            run(&node, &runtime, &format!("code-{code}"), &["/bin/payload", "exit", &code.to_string()]),
            ContainerExit::Code(code)
        );
    }
    assert_eq!(run(&node, &runtime, "abort", &["/bin/payload", "abort"]), ContainerExit::Signal(6));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// The pool holds as many slots as configured, or as many as the subnet has addresses.
#[test]
fn await_pool_returns_when_the_pool_is_full() {
    let mut node = test_node();
    for (ready, made) in [(5, 5), (1000, 30)] {
        node.pool(ready);
        let runtime = node.start();
        runtime.await_pool(Duration::from_secs(60));
        assert_eq!(node.links().len(), made, "of {ready}");
        runtime.shutdown().expect("shut down");
        node.assert_clean();
    }
}

/// An image that was deleted and unpacked again is another file tree at the same path.
#[test]
fn a_replaced_image_is_mounted_anew() {
    let node = test_node();
    let runtime = node.start();
    for code in [3, 4, 5] {
        let name = format!("code-{code}");
        assert_eq!(
            run(&node, &runtime, &name, &["/bin/payload", "exit", &code.to_string()]),
            ContainerExit::Code(code)
        );
        fs::remove_dir_all(node.image()).expect("removed");
        crate::support::put(&node.image().join("bin/payload"), bellows_runtime::launch::PAYLOAD);
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// Short-lived programs may end before their init is executed. Exit codes, output and left processes are handled all the same.
#[test]
fn short_lived_programs_lose_no_output_and_no_exit_code() {
    let node = test_node();
    let runtime = node.start();
    let lives: [(&[&str], ContainerExit, &[&str]); 4] = [
        (&["/bin/payload", "exit", "7"], ContainerExit::Code(7), &[]),
        (&["/bin/payload", "fork", "3"], ContainerExit::Code(3), &[]),
        (&["/bin/payload", "print", "0"], ContainerExit::Code(0), &["last words"]),
        (&["/bin/payload", "abort"], ContainerExit::Signal(6), &[]),
    ];
    for (number, (program, exit, message)) in lives.into_iter().cycle().take(100).enumerate() {
        let spec = node.spec(&format!("short-{number}"), program);
        let started = runtime.launch(&spec).expect("launched").started_unix_ms;
        let ended = runtime.reap(&spec.id).expect("reaped");
        assert_eq!(ended.exit, exit, "{program:?}");
        assert!((started..started + 60_000).contains(&ended.ended_unix_ms), "{started} {ended:?}");
        let lines: Vec<String> = lines(&runtime, spec.id.as_str()).into_iter().map(|line| line.text).collect();
        assert_eq!(lines, message, "{program:?}");
        runtime.forget(&spec.id).expect("forgotten");
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn a_program_with_default_handlers_ends_at_once_on_sigterm() {
    let node = test_node();
    let runtime = node.start();
    let spec = node.spec("sleeper", &["/bin/payload", "sleep"]);
    runtime.launch(&spec).expect("launched");
    let began = Instant::now();
    runtime.signal(&spec.id, 15).expect("sent");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Signal(15));
    assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn a_signal_reaches_the_program_but_not_its_children() {
    let node = test_node();
    let image = node.busybox();
    let runtime = node.start();
    let script = "(until [ -e /stopping ]; do busybox sleep 0.1; done; echo worker finished) & \
                  trap '>/stopping; wait; exit 3' TERM; echo started; while :; do busybox sleep 0.1; done";
    let mut spec = node.spec("parent", &["sh", "-c", script]);
    spec.root = image;
    runtime.launch(&spec).expect("launched");
    wait_until("it has started", || !lines(&runtime, "parent").is_empty());
    runtime.signal(&spec.id, 15).expect("sent");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(3));
    assert!(lines(&runtime, "parent").iter().any(|line| line.text == "worker finished"));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn the_state_of_the_program_is_reported_and_not_that_of_its_children() {
    use bellows_runtime::handle::MainThreadState::{Running, Sleeping, WaitingForChild};
    let node = test_node();
    let image = node.busybox();
    let runtime = node.start();
    for (name, script, expected) in [
        ("parent", "(while :; do :; done); exit", WaitingForChild),
        ("asleep", "exec busybox sleep 600", Sleeping),
        ("busy", "while :; do :; done", Running),
    ] {
        let mut spec = node.spec(name, &["sh", "-c", script]);
        spec.root = image.clone();
        runtime.launch(&spec).expect("launched");
        wait_until(name, || runtime.main_thread_state(&spec.id).expect("it runs") == expected);
        runtime.kill(&spec.id).expect("killed");
        runtime.reap(&spec.id).expect("reaped");
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn the_busy_mark_is_reported_while_it_is_held() {
    let node = test_node();
    let runtime = node.start();
    let busy = node.spec("busy", &["/bin/payload", "mark", "1"]);
    let other = node.spec("other", &["/bin/payload", "sleep"]);
    runtime.launch(&other).expect("launched");
    runtime.launch(&busy).expect("launched");
    let held = |spec: &bellows_runtime::ContainerSpec| runtime.usage(&spec.id).expect("read").busy_mark;
    wait_until("it is busy", || held(&busy));
    assert!(!held(&other), "the other container is not busy");
    assert!(runtime.held_busy_mark(&other.id).expect("read").is_none());
    if let Some(mark) = runtime.held_busy_mark(&busy.id).expect("read") {
        let mut polls = [rustix::event::PollFd::new(&mark, rustix::event::PollFlags::empty())];
        rustix::event::poll(&mut polls, None).expect("a hang-up");
    }
    assert!(!held(&busy), "it has let go of it");
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn a_missing_program_is_reported_and_leaves_nothing() {
    let node = test_node();
    let runtime = node.start();
    let spec = node.spec("none", &["/bin/nothing"]);
    let error = runtime.launch(&spec).expect_err("there is no such program");
    let Error::Step { failure, .. } = &error else { panic!("{error:?}") };
    assert_eq!((failure.errno, failure.undo.clone()), (Some(2), None));
    assert!(error.to_string().contains("execute /bin/nothing"), "{error}");
    assert!(matches!(runtime.log(&spec.id), Err(Error::NoSuchContainer(_))));
    // The id and all resources are free again.
    assert_eq!(run(&node, &runtime, "none", &["/bin/payload", "exit", "3"]), ContainerExit::Code(3));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn a_deleted_state_directory_is_reported_and_leaves_nothing() {
    let node = test_node();
    let runtime = node.start();
    let folder = runtime.config().state.join("containers");
    // The runtime creates directories in the background at the same time.
    wait_until("the folder is gone", || fs::remove_dir_all(&folder).is_ok() || !folder.exists());
    // Prepared directories can still be used, then the error appears.
    let refused = (0..100).find_map(|n| {
        let spec = node.spec(&format!("n{n}"), &["/bin/payload", "exit", "0"]);
        let launched = runtime.launch(&spec);
        launched.and_then(|_| runtime.reap(&spec.id)).and_then(|_| runtime.forget(&spec.id)).err()
    });
    match refused {
        Some(Error::State { path, .. }) => assert!(path.starts_with(&folder), "{}", path.display()),
        other => panic!("{other:?}"),
    }
    fs::create_dir_all(&folder).expect("mended");
    assert_eq!(run(&node, &runtime, "after", &["/bin/payload", "exit", "4"]), ContainerExit::Code(4));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn ids_are_unique_until_forgotten() {
    let node = test_node();
    let runtime = node.start();
    let spec = node.spec("once", &["/bin/payload", "exit", "0"]);
    runtime.launch(&spec).expect("launched");
    runtime.reap(&spec.id).expect("reaped");
    assert!(matches!(runtime.launch(&spec), Err(Error::Exists(_))));
    assert_eq!(runtime.reap(&spec.id).expect("reaped twice says the same").exit, ContainerExit::Code(0));
    runtime.forget(&spec.id).expect("forgotten");
    assert!(matches!(runtime.forget(&spec.id), Err(Error::NoSuchContainer(_))));
    runtime.launch(&spec).expect("launched anew");
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// The init must handle signals although the output never ends.
#[test]
fn a_container_with_endless_output_can_be_stopped_and_killed() {
    let node = test_node();
    let runtime = node.start();
    for (name, signal) in [("stopped", 15), ("killed", 9)] {
        let mut spec = node.spec(name, &["/bin/payload", "flood"]);
        spec.limits.log_bytes = 64 << 10;
        runtime.launch(&spec).expect("launched");
        wait_until("its log has gone round", || runtime.log(&spec.id).is_ok_and(|log| log.rotations > 3));
        runtime.signal(&spec.id, signal).expect("told");
        assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Signal(signal), "{name}");
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn a_killed_container_whose_init_does_not_respond_has_ended_by_signal_9() {
    let node = test_node();
    let runtime = node.start();
    let spec = node.spec("app", &["/bin/payload", "sleep"]);
    let init = runtime.launch(&spec).expect("launched");
    rustix::process::pidfd_send_signal(&init.pidfd, rustix::process::Signal::STOP).expect("sent");
    let status = format!("/proc/{}/status", init.pid);
    wait_until("the init is stopped", || std::fs::read_to_string(&status).is_ok_and(|text| text.contains("(stopped)")));
    runtime.kill(&spec.id).expect("killed");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Signal(9));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn output_is_timestamped_and_rotated() {
    let node = test_node();
    let runtime = node.start();
    assert_eq!(run(&node, &runtime, "few", &["/bin/payload", "print", "3"]), ContainerExit::Code(0));
    let message = lines(&runtime, "few");
    let texts: Vec<(&str, &str, &str)> =
        message.iter().map(|line| (line.stream.as_str(), line.tag.as_str(), &line.text[..8])).collect();
    assert_eq!(texts[..3], [("stdout", "F", "00000000"), ("stdout", "F", "00000001"), ("stdout", "F", "00000002")]);
    assert_eq!((message[3].stream.as_str(), message[3].text.as_str()), ("stderr", "last words"));
    assert!(message.windows(2).all(|pair| pair[0].unix_ms <= pair[1].unix_ms));

    let mut spec = node.spec("many", &["/bin/payload", "print", "20000"]);
    spec.limits.log_bytes = 64 << 10;
    runtime.launch(&spec).expect("launched");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(0));
    let files = runtime.log(&spec.id).expect("a log");
    let size = |path: &std::path::Path| fs::metadata(path).expect("a file").len();
    assert!(size(&files.older) + size(&files.newer) <= 64 << 10);
    assert!(files.rotations > 10 && files.lost_bytes == 0, "{files:?}");
    let numbers: Vec<u32> = lines(&runtime, "many").iter().filter_map(|line| line.text[..8].parse().ok()).collect();
    assert_eq!(numbers.last(), Some(&19_999), "the last line is there");
    assert!(
        numbers.windows(2).all(|pair| pair[0] + 1 == pair[1]),
        "no line is missing between the first kept and the last"
    );
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn containers_outlive_launcher_and_runtime_and_are_adopted() {
    let node = test_node();
    let first = node.start();
    let stays = node.spec("stays", &["/bin/payload", "sleep"]);
    let ends = node.spec("ends", &["/bin/payload", "sleep"]);
    let stays_pid = first.launch(&stays).expect("launched").pid;
    let ends_pid = first.launch(&ends).expect("launched").pid;
    for number in first.launcher_pids() {
        let pid = rustix::process::Pid::from_raw(number as i32).expect("a pid");
        rustix::process::kill_process(pid, rustix::process::Signal::KILL).expect("killed the launcher");
        // A launcher that is exiting may still read a request, which is then lost and not repeated.
        wait_until("it is gone", || !crate::support::is_running(number));
    }
    // The runtime replaces the dead launcher.
    assert_eq!(run(&node, &first, "after", &["/bin/payload", "exit", "5"]), ContainerExit::Code(5));
    drop(first);
    let program = crate::support::child_of(ends_pid).expect("the program's process");
    rustix::process::kill_process(program, rustix::process::Signal::TERM).expect("ended while no runtime runs");
    wait_until("it has ended", || !crate::support::is_running(ends_pid));

    let second = node.start();
    let mut found = BTreeSet::new();
    for adopted in second.adopt().expect("adopted") {
        found.insert(match adopted {
            AdoptedContainer::Running(running) => (running.id.to_string(), format!("alive {}", running.pid)),
            AdoptedContainer::Ended(ended) => (ended.id.to_string(), format!("{:?}", ended.exit)),
            AdoptedContainer::Unmanaged(unmanaged) => panic!("{unmanaged:?}"),
        });
    }
    let expected =
        [("after", "Code(5)".to_owned()), ("ends", "Signal(15)".to_owned()), ("stays", format!("alive {stays_pid}"))];
    assert_eq!(found, expected.map(|(id, what)| (id.to_owned(), what)).into());
    assert_eq!(second.usage(&stays.id).expect("usage").processes, 2);
    second.signal(&stays.id, 15).expect("sent");
    assert_eq!(second.reap(&stays.id).expect("reaped").exit, ContainerExit::Signal(15));
    second.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn three_hundred_containers_leave_no_descriptors() {
    let node = test_node();
    let runtime = node.start();
    let live = |numbers: std::ops::Range<u32>| {
        for n in numbers {
            let spec = node.spec(&format!("n{n}"), &["/bin/payload", "exit", "1"]);
            runtime.launch(&spec).expect("launched");
            assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(1));
            runtime.forget(&spec.id).expect("forgotten");
        }
        runtime.settle();
        crate::support::descriptors()
    };
    // Pools grow with use, but only up to a limit.
    let before = live(0..100);
    let after = live(100..400);
    assert!(after <= before + 30, "{after} descriptors, {before} before three hundred lives");
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn launches_from_several_threads_are_independent() {
    let node = test_node();
    let runtime = node.start();
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let (node, runtime) = (&node, &runtime);
            scope.spawn(move || {
                for n in 0..10 {
                    let code = thread * 10 + n;
                    let exit = run(node, runtime, &format!("t{code}"), &["/bin/payload", "exit", &code.to_string()]);
                    assert_eq!(exit, ContainerExit::Code(code));
                }
            });
        }
    });
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn the_kernels_features_are_probed() {
    let _node = test_node();
    let table = Runtime::check(&std::env::temp_dir());
    for row in &table {
        println!("{:45} {:?}", row.feature, row.found);
    }
    let missing: Vec<_> = table.iter().filter(|row| row.required && row.found.is_err()).collect();
    assert!(missing.is_empty(), "{missing:?}");
    assert!(table.iter().all(|row| !row.without.is_empty() && !row.needed_for.is_empty()));
    assert!(table.iter().all(|row| !row.required || !row.mend.is_empty()), "required features have advice");
    let names: BTreeSet<&str> = table.iter().map(|row| row.feature.as_str()).collect();
    assert_eq!(names.len(), table.len(), "each once");
    let tried = fs::read_dir("/sys/fs/cgroup").expect("cgroups").map(|entry| entry.expect("an entry").file_name());
    let own = format!("bellows-check-{}-", std::process::id());
    assert!(!tried.into_iter().any(|name| name.to_string_lossy().starts_with(&own)), "probing leaves nothing");
}
