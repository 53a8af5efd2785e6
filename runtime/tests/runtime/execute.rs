//! Executes programs in running containers: they have the app's limits, end with their caller, and the app cannot reach them while they enter.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;

use crate::support::{TestNode, is_running, lines, test_node, wait_until};
use bellows_runtime::handle::{ContainerExit, Error, ExecProcess, ExecStdio, ExecStreams, FileCopy, TerminalSize};
use bellows_runtime::{ContainerSpec, Runtime, User};

/// Starts a runtime with a busybox container that runs `script`. Returns `None`, with a message, where that is not possible.
fn shell(script: &str) -> (TestNode, Runtime, ContainerSpec) {
    let node = test_node();
    let image = node.busybox();
    let runtime = node.start();
    let mut spec = node.spec("app", &["sh", "-c", script]);
    spec.root = image;
    runtime.launch(&spec).expect("launched");
    (node, runtime, spec)
}

/// Waits until the init, its shell and the shell's sleep run.
fn settled(runtime: &Runtime, spec: &ContainerSpec) -> u64 {
    wait_until("the app sleeps", || runtime.usage(&spec.id).expect("usage").processes == 3);
    3
}

const WAIT: &str = "trap 'exit 0' TERM; while :; do busybox sleep 1000 & wait; done";

fn with_args(spec: &ContainerSpec, args: &[&str]) -> ContainerSpec {
    ContainerSpec { args: args.iter().map(|arg| (*arg).to_owned()).collect(), ..spec.clone() }
}

struct ExecOutput {
    output: String,
    errors: String,
    exit: ContainerExit,
}

fn finish(mut execution: ExecProcess, input: &[u8]) -> ExecOutput {
    let ExecStreams::Pipes { input: to, output, errors } = &mut execution.streams else { panic!("pipes") };
    let mut writer = File::from(to.take().expect("not yet taken"));
    let read = |fd: &OwnedFd| {
        let mut file = File::from(fd.try_clone().expect("descriptors are left"));
        std::thread::spawn(move || {
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes).expect("readable");
            String::from_utf8_lossy(&bytes).into_owned()
        })
    };
    let (output, errors) = (read(output), read(errors));
    // The program may exit without reading all of its input.
    let unread = writer.write_all(input).err().map(|error| error.kind());
    assert!(matches!(unread, None | Some(std::io::ErrorKind::BrokenPipe)), "{unread:?}");
    drop(writer);
    let exit = execution.wait().expect("it ends");
    ExecOutput { output: output.join().expect("read"), errors: errors.join().expect("read"), exit }
}

fn run(runtime: &Runtime, spec: &ContainerSpec, args: &[&str], input: &[u8]) -> ExecOutput {
    let execution = runtime.execute(&with_args(spec, args), ExecStdio::Pipes).expect("executed");
    finish(execution, input)
}

fn done(node: TestNode, runtime: Runtime) {
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn streams_are_separate_and_the_exit_code_is_reported() {
    let (node, runtime, spec) = shell(WAIT);
    let message = run(&runtime, &spec, &["sh", "-c", "cat; echo wrong >&2; exit 7"], b"from outside");
    assert_eq!(
        (&message.output[..], &message.errors[..], message.exit),
        ("from outside", "wrong\n", ContainerExit::Code(7))
    );
    let message = run(&runtime, &spec, &["sh", "-c", "kill -TERM $$"], b"");
    assert_eq!(message.exit, ContainerExit::Signal(15));
    // More than a pipe holds, in both directions.
    let much = vec![b'x'; 1 << 20];
    assert_eq!(run(&runtime, &spec, &["cat"], &much).output.len(), much.len());
    done(node, runtime);
}

#[test]
fn a_program_has_the_apps_environment_and_limits() {
    let (node, runtime, mut spec) = shell(WAIT);
    spec.user = User { uid: 33, gid: 44, groups: vec![5] };
    spec.working_dir = "/bin".into();
    spec.env = vec!["COLOUR=blue".into()];
    let look = "pwd; id -u; id -G; echo $COLOUR; echo /proc/self/fd/*; \
                cat /proc/self/cgroup /proc/self/uid_map | busybox sort -u; busybox readlink /dev/stdout; echo hi > /dev/stderr";
    let message = run(&runtime, &spec, &["sh", "-c", look], b"");
    let lines: Vec<&str> = message.output.lines().collect();
    // The fourth descriptor is the shell's own, for the directory that it lists.
    assert_eq!(
        lines[..5],
        ["/bin", "33", "44 5", "blue", "/proc/self/fd/0 /proc/self/fd/1 /proc/self/fd/2 /proc/self/fd/3"]
    );
    assert!(message.output.contains(":/\n") && !message.output.contains("/bellows"), "{}", message.output);
    assert_eq!(message.errors, "hi\n", "its own /dev/stderr can be opened");
    let bounds = "grep -E '^(Cap|Seccomp:|NoNewPrivs)' /proc/$0/status; for n in cgroup ipc mnt net pid user uts; do busybox readlink /proc/$0/ns/$n; done; \
                  grep -E 'open files|core file' /proc/$0/limits";
    spec.user = User::default();
    let of = |process: &str| run(&runtime, &spec, &["sh", "-c", bounds, process], b"").output;
    let (own, app) = (of("self"), of("2"));
    assert_eq!(own, app);
    assert!(
        own.contains("Seccomp:\t2") && own.contains("NoNewPrivs:\t1") && own.contains("CapEff:\t00000000a80425fb"),
        "{own}"
    );
    assert_eq!(own.lines().count(), 16, "{own}");
    settled(&runtime, &spec);
    let execution = runtime.execute(&with_args(&spec, &["cat"]), ExecStdio::Pipes).expect("executed");
    assert_eq!(runtime.usage(&spec.id).expect("usage").processes, 4);
    finish(execution, b"");
    done(node, runtime);
}

#[test]
fn missing_programs_and_other_files_have_different_errors() {
    let (node, runtime, spec) = shell(WAIT);
    let refused = |args: &[&str]| match runtime.execute(&with_args(&spec, args), ExecStdio::Pipes) {
        Err(Error::Enter { failure, .. }) => (failure.step, failure.errno),
        other => panic!("{other:?}"),
    };
    assert_eq!(refused(&["nothing"]), ("execute nothing".to_owned(), Some(libc::ENOENT)));
    assert_eq!(refused(&["/etc/hosts"]), ("execute /etc/hosts".to_owned(), Some(libc::EACCES)));
    assert_eq!(refused(&["/etc"]), ("execute /etc".to_owned(), Some(libc::EACCES)));
    let elsewhere = ContainerSpec { working_dir: "/etc/hosts".into(), ..with_args(&spec, &["cat"]) };
    match runtime.execute(&elsewhere, ExecStdio::Pipes) {
        Err(error) => assert!(error.to_string().contains("change to the working directory /etc/hosts"), "{error}"),
        Ok(_) => panic!("a file is not a directory"),
    }
    let missing = ContainerSpec { working_dir: "/missing".into(), ..with_args(&spec, &["cat"]) };
    match runtime.execute(&missing, ExecStdio::Pipes) {
        Err(Error::Enter { failure, .. }) => assert_eq!(failure.errno, Some(libc::ENOENT), "{failure:?}"),
        other => panic!("{other:?}"),
    }
    done(node, runtime);
}

#[test]
fn a_working_directory_cannot_be_reached_through_a_descriptor() {
    let (node, runtime, spec) = shell(WAIT);
    for number in 0..64 {
        let spec =
            ContainerSpec { working_dir: format!("/proc/self/fd/{number}").into(), ..with_args(&spec, &["cat"]) };
        match runtime.execute(&spec, ExecStdio::Pipes) {
            Err(Error::Enter { failure, .. }) => assert!(failure.step.contains("working directory"), "{failure:?}"),
            other => panic!("descriptor {number}: {other:?}"),
        }
    }
    done(node, runtime);
}

#[test]
fn dropping_the_handle_kills_the_program_and_its_group() {
    let (node, runtime, spec) = shell(WAIT);
    let before = settled(&runtime, &spec);
    let execution =
        runtime.execute(&with_args(&spec, &["sh", "-c", "trap '' TERM HUP; busybox sleep 1000; :"]), ExecStdio::Pipes);
    let execution = execution.expect("executed");
    wait_until("both run", || runtime.usage(&spec.id).expect("usage").processes == before + 2);
    drop(execution);
    wait_until("both are gone", || runtime.usage(&spec.id).expect("usage").processes == before);
    done(node, runtime);
}

#[test]
fn a_program_ends_with_its_container() {
    let (node, runtime, spec) = shell(WAIT);
    let execution = runtime.execute(&with_args(&spec, &["cat"]), ExecStdio::Pipes).expect("executed");
    runtime.kill(&spec.id).expect("killed");
    assert_eq!(execution.wait().expect("it ends"), ContainerExit::Signal(9));
    runtime.reap(&spec.id).expect("reaped");
    let late = runtime.execute(&with_args(&spec, &["cat"]), ExecStdio::Pipes);
    assert!(matches!(late, Err(Error::HasEnded(_))), "{late:?}");
    // If its launcher ends first, the supervisor is a zombie until the handle is dropped.
    drop(execution);
    done(node, runtime);
}

#[test]
fn a_frozen_container_cannot_be_entered() {
    let (node, runtime, spec) = shell(WAIT);
    runtime.freeze(&spec.id).expect("frozen");
    let refused = runtime.execute(&with_args(&spec, &["cat"]), ExecStdio::Pipes);
    assert!(matches!(refused, Err(Error::Frozen(_))), "{refused:?}");
    runtime.thaw(&spec.id).expect("thawed");
    assert_eq!(run(&runtime, &spec, &["cat"], b"x").output, "x");
    done(node, runtime);
}

fn read_until(terminal: &mut File, wanted: &str) -> String {
    let mut seen = Vec::new();
    let mut piece = [0; 4096];
    while !String::from_utf8_lossy(&seen).contains(wanted) {
        let n = terminal.read(&mut piece).unwrap_or_else(|e| panic!("{e}: {}", String::from_utf8_lossy(&seen)));
        seen.extend_from_slice(&piece[..n]);
    }
    String::from_utf8_lossy(&seen).into_owned()
}

fn on_terminal(runtime: &Runtime, spec: &ContainerSpec, args: &[&str]) -> (ExecProcess, File) {
    let window = TerminalSize { columns: 81, rows: 25 };
    let execution = runtime.execute(&with_args(spec, args), ExecStdio::Terminal(window)).expect("executed");
    let ExecStreams::Terminal(terminal) = &execution.streams else { panic!("a terminal") };
    rustix::fs::fcntl_setfl(terminal, rustix::fs::OFlags::RDWR).expect("it may wait");
    let file = File::from(terminal.try_clone().expect("descriptors are left"));
    (execution, file)
}

#[test]
fn a_terminal_has_a_name_a_size_and_signals() {
    let (node, runtime, mut spec) = shell(WAIT);
    spec.user.uid = 33;
    let script = "busybox tty; busybox stty size; trap 'busybox stty size; exit 5' WINCH; busybox stty -echo; echo ready; while :; do read x; done";
    let (execution, mut terminal) = on_terminal(&runtime, &spec, &["sh", "-c", script]);
    let seen = read_until(&mut terminal, "ready");
    assert!(seen.contains("/dev/pts/0") && seen.contains("25 81"), "{seen}");
    execution.streams.resize(TerminalSize { columns: 132, rows: 50 }).expect("resized");
    terminal.write_all(b"\n").expect("a line");
    read_until(&mut terminal, "50 132");
    assert_eq!(execution.wait().expect("it ends"), ContainerExit::Code(5));
    drop(execution);
    // The session gets SIGHUP when the terminal is closed.
    let (execution, mut terminal) = on_terminal(&runtime, &spec, &["sh", "-c", "echo ready; cat"]);
    read_until(&mut terminal, "ready");
    let before = runtime.usage(&spec.id).expect("usage").processes;
    drop((execution, terminal));
    wait_until("it is gone", || runtime.usage(&spec.id).expect("usage").processes < before);
    done(node, runtime);
}

/// The app replaces /dev/pts/ptmx by a file of its own, which must not be used as a terminal.
#[test]
fn a_terminal_is_not_opened_from_a_replaced_path() {
    let (node, runtime, spec) = shell(
        "busybox mv /dev /was && busybox mkdir -p /dev/pts && busybox mkfifo /dev/pts/ptmx && echo moved; busybox sleep 1000",
    );
    let moved = || lines(&runtime, "app").iter().any(|line| line.text == "moved" || line.stream == "stderr");
    wait_until("the app has tried", moved);
    let refused = runtime.execute(&with_args(&spec, &["/bin/cat"]), ExecStdio::Terminal(TerminalSize::default()));
    match refused {
        // Some kernels do not rename directories with mounts in them, so the terminals stay where they were.
        Ok(execution) => assert!(lines(&runtime, "app").iter().any(|line| line.stream == "stderr"), "{execution:?}"),
        Err(error) => assert!(error.to_string().contains("open a terminal in the container"), "{error}"),
    }
    done(node, runtime);
}

/// Returns an archive with one file.
fn archive(name: &str, content: &[u8]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(0o640);
    archive.append_data(&mut header, name, content).expect("added");
    archive.into_inner().expect("written")
}

#[test]
fn copied_files_belong_to_the_apps_user_and_count_towards_its_limits() {
    let (node, runtime, mut spec) = shell(WAIT);
    spec.user = User { uid: 33, gid: 44, groups: Vec::new() };
    let into = |path: &str, content: &[u8]| {
        let what = FileCopy::In { path: path.into(), must_be_directory: false };
        finish(runtime.copy(&spec, what).expect("somebody is sent in"), &archive("file", content))
    };
    let before = runtime.usage(&spec.id).expect("usage").memory_bytes;
    let half = spec.limits.scratch_bytes as usize / 2;
    let message = into("/here", &vec![1; half]);
    assert_eq!((&message.errors[..], message.exit), ("", ContainerExit::Code(0)));
    assert!(
        runtime.usage(&spec.id).expect("usage").memory_bytes >= before + half as u64 / 2,
        "the copied data is charged to the app"
    );
    let look = ["busybox", "stat", "-c", "%u %g %a %s", "/here"];
    assert_eq!(run(&runtime, &spec, &look, b"").output, format!("33 44 640 {half}\n"));
    let message = into("/more", &vec![1; half + (1 << 20)]);
    assert!(message.exit == ContainerExit::Code(1) && message.errors.contains("does not fit"), "{}", message.errors);
    let out = finish(runtime.copy(&spec, FileCopy::Out { path: "/here".into() }).expect("somebody is sent in"), b"");
    assert_eq!(out.exit, ContainerExit::Code(0));
    // A copy that is killed leaves nothing.
    let unfinished =
        runtime.copy(&spec, FileCopy::In { path: "/late".into(), must_be_directory: false }).expect("sent in");
    let files = || run(&runtime, &spec, &["sh", "-c", "echo /.bellows* /late*"], b"").output;
    wait_until("it has begun", || files().contains("/.bellows-cp-"));
    drop(unfinished);
    wait_until("it has cleaned up", || files() == "/.bellows* /late*\n");
    done(node, runtime);
}

/// While programs enter, the app inspects every visible process. Everything that it can read must belong to its own image.
#[test]
fn the_app_cannot_inspect_entering_processes() {
    let spy = "while :; do for p in /proc/[0-9]*; do \
               x=$(busybox readlink $p/exe) && case $x in /bin/busybox) ;; *) echo \"exe $x\";; esac; \
               for f in $p/fd/*; do l=$(busybox readlink $f) && case $l in pipe:*|/dev/bellows/fd/[12]|/dev/null|/proc/*|/bin/*) ;; *) echo \"fd $l\";; esac; done; \
               r=$(busybox readlink $p/root) && case $r in /) ;; *) echo \"root $r\";; esac; \
               done 2>/dev/null; echo round; done";
    let (node, runtime, spec) = shell(spy);
    let rounds = || lines(&runtime, "app").iter().filter(|line| line.text == "round").count();
    wait_until("the app looks", || rounds() > 0);
    for _ in 0..60 {
        assert_eq!(run(&runtime, &spec, &["cat"], b"").exit, ContainerExit::Code(0));
    }
    let at = rounds();
    wait_until("it has looked after the last", || rounds() > at);
    let found: Vec<String> =
        lines(&runtime, "app").into_iter().map(|line| line.text).filter(|text| text != "round").collect();
    assert!(found.is_empty(), "{found:?}");
    done(node, runtime);
}

#[test]
fn a_supervisor_is_reaped_when_its_launcher_has_died() {
    let (node, runtime, spec) = shell(WAIT);
    let execution = runtime.execute(&with_args(&spec, &["cat"]), ExecStdio::Pipes).expect("executed");
    let launcher = runtime.launcher_pids()[0];
    let children = std::fs::read_to_string(format!("/proc/{launcher}/task/{launcher}/children")).expect("it lives");
    let supervisor = children.split_whitespace().last().expect("the init and the supervisor");
    rustix::process::kill_process(
        rustix::process::Pid::from_raw(launcher.cast_signed()).expect("a number"),
        rustix::process::Signal::KILL,
    )
    .expect("killed");
    wait_until("the launcher is gone", || !is_running(launcher));
    assert_eq!(finish(execution, b"on").output, "on");
    let left = std::fs::exists(format!("/proc/{supervisor}")).expect("/proc is there");
    assert!(!left, "a zombie is left");
    done(node, runtime);
}

#[test]
fn a_program_can_be_its_own_init() {
    let node = test_node();
    let image = node.busybox();
    let runtime = node.start();
    let script = "trap 'echo signalled; exit 5' USR1; echo process $$; cat /proc/1/comm; cat /proc/keys | wc -c; \
                  grep -E 'CapEff|NoNewPrivs|Seccomp:' /proc/self/status; while :; do busybox sleep 0.1; done";
    let mut spec = node.spec("app", &["sh", "-c", script]);
    (spec.root, spec.init) = (image, false);
    runtime.launch(&spec).expect("launched");
    let output = || lines(&runtime, "app").into_iter().map(|line| line.text).collect::<Vec<_>>();
    wait_until("the app has written its status", || output().len() == 6);
    let expected =
        ["process 1", "sh", "0", "CapEff:\t00000000a80425fb", "NoNewPrivs:\t1", "Seccomp:\t2"].map(str::to_owned);
    assert_eq!(output(), expected);
    let seen = run(&runtime, &spec, &["sh", "-c", "cat /proc/1/comm; cat /proc/self/comm; exit"], b"");
    assert_eq!((&seen.output[..], &seen.errors[..], seen.exit), ("sh\ncat\n", "", ContainerExit::Code(0)));
    // When process 1 exits first, the kernel kills this command.
    let sender = run(&runtime, &spec, &["sh", "-c", "kill -USR1 1"], b"").exit;
    assert!(matches!(sender, ContainerExit::Code(0) | ContainerExit::Signal(9)), "{sender:?}");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(5));
    assert_eq!(output().last().map(String::as_str), Some("signalled"));
    done(node, runtime);
}
