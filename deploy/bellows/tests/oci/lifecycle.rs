//! The operations of the specification (runtime.md), on one container each.

use std::fs;
use std::io::Read;
use std::process::Stdio;

use rustix::mount::{MoveMountFlags, move_mount};
use serde_json::{Value, json};

use crate::fixture::{self, Fixture, bellows, captured, run};

fn sleeper(fixture: &Fixture) -> Value {
    fixture.config("trap 'exit 9' TERM; echo ready > /dev/shm/ready; while true; do sleep 1000 & wait; done")
}

fn wait_for(what: &str, mut check: impl FnMut() -> bool) {
    let began = std::time::Instant::now();
    while !check() {
        assert!(began.elapsed() < std::time::Duration::from_secs(30), "{what} does not come");
        std::thread::yield_now();
    }
}

fn stopped(fixture: &Fixture) {
    wait_for("the end", || fixture.state()["status"] == "stopped");
}

#[test]
fn a_container_goes_from_created_over_running_to_stopped_and_away() {
    let fixture = fixture::fixture();
    let mut config = sleeper(&fixture);
    config["annotations"] = json!({"org.example": "a value"});
    assert_eq!(fixture.create(&config).code, 0);
    let state = fixture.state();
    assert_eq!(state["status"], "created");
    assert_eq!(state["id"], fixture.id());
    assert_eq!(state["bundle"], json!(fixture.bundle()));
    assert_eq!(state["annotations"]["org.example"], "a value");
    assert!(state["ociVersion"].is_string() && state["pid"].as_u64().is_some_and(|pid| pid > 0), "{state}");
    assert_ne!(fixture.oci(&["delete", fixture.id()]).code, 0, "only a stopped one is deleted");
    assert_ne!(fixture.create(&config).code, 0, "an id is used once");
    assert_eq!(fixture.state()["status"], "created", "what is refused changes nothing");
    assert_eq!(fixture.oci(&["start", fixture.id()]).code, 0);
    assert_eq!(fixture.state()["status"], "running");
    assert_ne!(fixture.oci(&["start", fixture.id()]).code, 0, "it is started once");
    assert_ne!(fixture.oci(&["delete", fixture.id()]).code, 0, "only a stopped one is deleted");
    assert_eq!(fixture.oci(&["kill", fixture.id(), "KILL"]).code, 0);
    stopped(&fixture);
    for refused in [&["kill", fixture.id(), "KILL"][..], &["start", fixture.id()], &["exec", fixture.id(), "true"]] {
        assert_ne!(fixture.oci(refused).code, 0, "{refused:?} of a stopped one");
    }
    assert_eq!(fixture.oci(&["delete", fixture.id()]).code, 0);
    assert_ne!(fixture.oci(&["state", fixture.id()]).code, 0);
    fixture.check_nothing_left();
}

#[test]
fn unknown_and_invalid_ids_are_rejected() {
    let fixture = fixture::fixture();
    for verb in ["state", "start", "kill", "delete", "pause", "resume", "ps"] {
        let printed = fixture.oci(&[verb, "none-such"]);
        assert!(printed.code == 1 && printed.err.contains("does not exist"), "{verb}: {printed:?}");
    }
    assert_eq!(fixture.oci(&["delete", "--force", "none-such"]).code, 0, "as callers expect");
    fixture.write(&fixture.config("true"));
    let printed = fixture.oci(&["create", "-b", fixture.bundle().to_str().expect("a path"), "../x"]);
    assert!(printed.code == 1 && printed.err.contains("container id"), "{printed:?}");
    assert_eq!(fixture.oci(&["no-such-verb"]).code, 2);
}

#[test]
fn exit_codes_and_signals_are_passed_on() {
    let fixture = fixture::fixture();
    for (script, code) in
        [("exit 0", 0), ("exit 7", 7), ("kill -9 $$ ; echo survived; exit 5", 5), ("sh -c 'kill -9 $$'; exit $?", 137)]
    {
        assert_eq!(fixture.run(&fixture.config(script)).code, code, "{script}");
    }
    fixture.check_nothing_left();
}

#[test]
fn programs_are_executed_beside_the_first() {
    let fixture = fixture::fixture();
    assert_eq!(fixture.create(&sleeper(&fixture)).code, 0);
    assert_eq!(fixture.oci(&["start", fixture.id()]).code, 0);
    let printed = fixture.oci(&[
        "exec",
        "-e",
        "A=b",
        "--cwd",
        "/etc",
        "-u",
        "5:6",
        fixture.id(),
        "sh",
        "-c",
        "echo $A; pwd; id -u; id -g; exit 8",
    ]);
    assert_eq!((printed.code, printed.out.as_str()), (8, "b\n/etc\n5\n6\n"), "{printed:?}");
    for kind in ["mnt", "pid", "net", "ipc", "uts", "cgroup"] {
        let script = format!("test $(readlink /proc/self/ns/{kind}) = $(readlink /proc/1/ns/{kind})");
        assert_eq!(
            fixture.oci(&["exec", "--cap", "CAP_SYS_PTRACE", fixture.id(), "sh", "-c", &script]).code,
            0,
            "{kind}"
        );
    }
    let printed = fixture.oci(&["exec", fixture.id(), "no-such"]);
    assert!(printed.code != 0 && printed.err.contains("executable file not found"), "{printed:?}");
    let printed = fixture.oci(&["exec", "-t", fixture.id(), "tty"]);
    assert!(printed.code == 0 && printed.out.starts_with("/dev/pts/"), "{printed:?}");
    let file = fixture.dir.path().join("pid");
    let detached = fixture
        .command(&["exec", "-d", "--pid-file", file.to_str().expect("a path"), fixture.id(), "sleep", "1000"])
        .stdout(Stdio::null())
        .status();
    assert!(detached.expect("the runtime runs").success());
    let pids: Vec<u32> = serde_json::from_str(&fixture.oci(&["ps", "-f", "json", fixture.id()]).out).expect("JSON");
    let pid = fs::read_to_string(&file).expect("a file").parse().expect("a number");
    assert!(pids.contains(&pid), "{pids:?} has {pid}");
    assert_eq!(fixture.oci(&["delete", "--force", fixture.id()]).code, 0);
    fixture.check_nothing_left();
}

#[test]
fn all_processes_are_killed_without_a_pid_namespace() {
    let fixture = fixture::fixture();
    let mut config = fixture.config("sleep 1000 & sleep 1000 & wait");
    config["linux"]["namespaces"].as_array_mut().expect("a list").retain(|named| named["type"] != "pid");
    assert_eq!(fixture.create(&config).code, 0);
    assert_eq!(fixture.oci(&["start", fixture.id()]).code, 0);
    let pids =
        || -> Vec<u32> { serde_json::from_str(&fixture.oci(&["ps", "-f", "json", fixture.id()]).out).expect("JSON") };
    wait_for("three processes", || pids().len() == 3);
    assert_eq!(fixture.oci(&["kill", "--all", fixture.id(), "KILL"]).code, 0);
    wait_for("their end", || pids().is_empty());
    assert_eq!(fixture.oci(&["delete", fixture.id()]).code, 0);
    fixture.check_nothing_left();
}

#[test]
fn a_paused_container_does_nothing_until_it_is_resumed() {
    let fixture = fixture::fixture();
    assert_eq!(fixture.create(&sleeper(&fixture)).code, 0);
    assert_ne!(fixture.oci(&["pause", fixture.id()]).code, 0, "only a running one is paused");
    assert_eq!(fixture.oci(&["start", fixture.id()]).code, 0);
    assert_eq!(fixture.oci(&["pause", fixture.id()]).code, 0);
    assert_eq!(fixture.state()["status"], "paused");
    assert_ne!(fixture.oci(&["exec", fixture.id(), "true"]).code, 0);
    assert_eq!(fixture.oci(&["resume", fixture.id()]).code, 0);
    assert_eq!(fixture.oci(&["exec", fixture.id(), "true"]).code, 0);
    assert_eq!(fixture.oci(&["pause", fixture.id()]).code, 0);
    assert_eq!(fixture.oci(&["delete", "--force", fixture.id()]).code, 0, "also a paused one is deleted");
    fixture.check_nothing_left();
}

/// The console socket receives the program's terminal, with the configured size.
#[test]
fn the_console_socket_receives_the_terminal() {
    let fixture = fixture::fixture();
    let mut config = fixture.config("tty; stty size; test -t 0 && stat -c %t /dev/console > /dev/null && echo console");
    config["process"]["terminal"] = json!(true);
    config["process"]["consoleSize"] = json!({"height": 33, "width": 77});
    fixture.write(&config);
    let socket = fixture.dir.path().join("console");
    let listener = std::os::unix::net::UnixListener::bind(&socket).expect("a socket");
    let bundle = fixture.bundle();
    let words = [
        "create",
        "-b",
        bundle.to_str().expect("a path"),
        "--console-socket",
        socket.to_str().expect("a path"),
        fixture.id(),
    ];
    let printed = fixture.oci(&words);
    assert_eq!(printed.code, 0, "{printed:?}");
    let (stream, _) = listener.accept().expect("a connection");
    let mut terminal = receive(&stream);
    assert_eq!(fixture.oci(&["start", fixture.id()]).code, 0);
    let mut text = Vec::new();
    let mut buffer = [0_u8; 512];
    // It ends with an error when the last program has closed it.
    while let Ok(count @ 1..) = terminal.read(&mut buffer) {
        text.extend_from_slice(&buffer[..count]);
    }
    assert_eq!(String::from_utf8_lossy(&text), "/dev/pts/0\r\n33 77\r\nconsole\r\n");
    stopped(&fixture);
    let without = fixture.oci(&["create", "-b", bundle.to_str().expect("a path"), "second"]);
    assert!(without.code == 1 && without.err.contains("--console-socket"), "{without:?}");
}

fn receive(stream: &std::os::unix::net::UnixStream) -> fs::File {
    use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
    let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut beside = RecvAncillaryBuffer::new(&mut space);
    let mut name = [0_u8; 64];
    recvmsg(stream, &mut [std::io::IoSliceMut::new(&mut name)], &mut beside, RecvFlags::CMSG_CLOEXEC)
        .expect("a packet");
    let found = beside.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
        _ => None,
    });
    found.expect("a terminal").into()
}

/// A container can write neither to the runtime's executable nor to its descriptors.
#[test]
fn nothing_of_the_runtime_can_be_written_from_inside() {
    let fixture = fixture::fixture();
    let mut config = fixture.config("ls /proc/self/fd | tr '\\n' ' '");
    config["process"]["cwd"] = json!("/proc/self/fd/3");
    let printed = fixture.run(&config);
    assert!(printed.code == 1 && printed.err.contains("working directory"), "{printed:?}");
    config["process"]["cwd"] = json!("/");
    let printed = fixture.run(&config);
    // Three streams, and the directory that ls itself reads.
    assert_eq!(printed.out.trim(), "0 1 2 3", "{printed:?}");
    // A container that executes the runtime's own file gets it from a read-only mount.
    config["process"]["args"] = json!(["/proc/self/exe", "oci", "features"]);
    config["root"]["readonly"] = json!(false);
    fixture.run(&config);
    // Until `start`, the first process runs the runtime's executable. A descriptor opened then stays read-only.
    assert_eq!(fixture.create(&sleeper(&fixture)).code, 0);
    let kept = format!("/proc/{}/exe", fixture.state()["pid"]);
    let kept = rustix::fs::open(&kept, rustix::fs::OFlags::PATH, rustix::fs::Mode::empty()).expect("it exists");
    // No descriptor refers to the mount itself: the owner of a mount namespace could move and change it.
    let target = fixture.dir.path().join("target");
    fs::write(&target, "").expect("a file");
    let moved = move_mount(&kept, "", rustix::fs::CWD, &target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH);
    assert_eq!(moved, Err(rustix::io::Errno::INVAL));
    assert_eq!(fixture.oci(&["delete", "--force", fixture.id()]).code, 0);
    let mount = rustix::fs::fstatvfs(&kept).expect("it is kept").f_flag;
    assert!(mount.contains(rustix::fs::StatVfsMountFlags::RDONLY), "{mount:?}");
    assert_eq!(fixture.run(&fixture.config("sleep 0; true")).code, 0);
    fixture.check_nothing_left();
}

/// The runtime's own descriptors must not be passed instead.
#[test]
fn a_descriptor_to_be_passed_on_that_is_not_there_is_refused() {
    let fixture = fixture::fixture();
    fixture.write(&fixture.config("true"));
    let bundle = fixture.bundle();
    let bundle = bundle.to_str().expect("a path");
    let printed = fixture.oci(&["run", "--preserve-fds", "1", "-b", bundle, fixture.id()]);
    assert!(printed.code == 1 && printed.err.contains("pass descriptor 3"), "{printed:?}");
    fixture.check_nothing_left();
}

#[test]
fn errors_are_written_to_the_log_file() {
    let fixture = fixture::fixture();
    let log = fixture.dir.path().join("log");
    let file = log.to_str().expect("a path");
    assert_eq!(fixture.oci(&["--log", file, "--log-format", "json", "start", "none-such"]).code, 1);
    let line: Value = serde_json::from_str(&fs::read_to_string(&log).expect("a log")).expect("JSON");
    assert_eq!(line["level"], "error");
    assert!(line["msg"].as_str().is_some_and(|text| text.contains("does not exist")), "{line}");
    let printed = fixture.oci(&["--systemd-cgroup", "state", "x"]);
    assert!(printed.code == 1 && printed.err.contains("cgroupfs"), "{printed:?}");
}

#[test]
fn the_executable_is_the_runtime_under_its_name() {
    let fixture = fixture::fixture();
    let link = fixture.dir.path().join("bellows-oci");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_bellows"), &link).expect("a link");
    let version = run(std::process::Command::new(&link).arg("--version"));
    assert!(version.out.contains("spec: 1."), "{version:?}");
    let features = captured(bellows().args(["oci", "features"]).output().expect("the program runs"));
    let features: Value = serde_json::from_str(&features.out).expect("JSON");
    assert_eq!(features["linux"]["seccomp"]["enabled"], true);
    let list = run(std::process::Command::new(&link)
        .arg("--root")
        .arg(fixture.dir.path().join("state"))
        .args(["list", "-f", "json"]));
    assert_eq!((list.code, list.out.trim()), (0, "[]"), "{list:?}");
}

#[test]
fn limits_are_changed_while_it_runs() {
    let fixture = fixture::fixture();
    assert_eq!(fixture.create(&sleeper(&fixture)).code, 0);
    assert_eq!(fixture.oci(&["start", fixture.id()]).code, 0);
    let file = fixture.dir.path().join("limits");
    fs::write(&file, json!({"pids": {"limit": 99}}).to_string()).expect("a file");
    assert_eq!(fixture.oci(&["update", "-r", file.to_str().expect("a path"), fixture.id()]).code, 0);
    let printed = fixture.oci(&[
        "exec",
        fixture.id(),
        "sh",
        "-c",
        "cat /sys/fs/cgroup/pids/pids.max 2>/dev/null || cat /sys/fs/cgroup/pids.max",
    ]);
    assert_eq!(printed.out.trim(), "99", "{printed:?}");
    assert_eq!(fixture.oci(&["delete", "--force", fixture.id()]).code, 0);
    fixture.check_nothing_left();
}
