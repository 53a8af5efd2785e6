//! Servers that cannot start: used ports and folders, missing permissions or kernel features, damaged, newer or read-only folders, invalid
//! tokens. The error names the cause and the remedy, the folder stays unchanged, and the server starts after the repair.

use std::fs;
use std::net::TcpListener;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use bellows_local::loopback::{controller_arguments, set_flag};
use bellows_testkit::isolation;

use crate::executable::{Outcome, command, outcome};
use crate::servers::{self, Disk, ServerProcess, check, controller, dev_command};

/// Returns the outcome of a start that must fail.
fn failed(started: Result<ServerProcess, Outcome>) -> Outcome {
    match started {
        Ok(up) => panic!("it started: {}", up.ready),
        Err(outcome) => outcome,
    }
}

/// Returns all files below a folder with their contents.
fn content(folder: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder of ours") {
        let path = entry.expect("its entries are readable").path();
        match path.is_dir() {
            true => files.extend(content(&path)),
            false => files.push((path.clone(), fs::read(&path).expect("a file of ours"))),
        }
    }
    files.sort();
    files
}

/// Its cgroup, addresses and ids differ from those of other tests.
fn agent_command(state: &Path, controller: &str, more: &[&str]) -> Command {
    let mut agent = command(Path::new("/nonexistent"), &["agent", "-o", "json", "--name", "bad-start", "--state"]);
    agent.arg(state).args(["--controller", controller, "--subnet", "10.199.0.0/24", "--uid-base", "1879048192"]);
    agent.args(more).env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    agent
}

fn address(controller: &ServerProcess) -> String {
    controller.field("controller").trim_start_matches("https://").to_owned()
}

#[test]
fn a_port_in_use() {
    let home = tempfile::tempdir().expect("a temporary folder");
    let state = home.path().join("state");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = taken.local_addr().expect("a bound socket").to_string();
    for flag in ["--listen", "--dashboard"] {
        let mut arguments = controller_arguments(&state);
        set_flag(&mut arguments, flag, &address);
        let mut words = command(Path::new("/nonexistent"), &[]);
        words.args(arguments);
        let error = failed(servers::start(words));
        check(
            &error,
            1,
            &[&format!("cannot listen on {address}"), "Address already in use", "stop the process that uses it", flag],
        );
    }
    drop(taken);
    controller(&state, &[]).expect("the same folder still works other ports").stop();
}

#[test]
fn two_controllers_in_one_folder() {
    let home = tempfile::tempdir().expect("a temporary folder");
    let first = controller(home.path(), &[]).expect("it starts");
    let second = failed(controller(home.path(), &[]));
    check(&second, 1, &["another controller (process ", "uses the state directory", "stop it", "--state"]);
    assert_eq!(first.run(&["status"]).code, 0, "the first one still works");
    first.stop();
    controller(home.path(), &[]).expect("it is free again").stop();
}

#[test]
fn not_root() {
    isolation::own_network();
    let home = tempfile::tempdir().expect("a temporary folder");
    let state = home.path().join("state");
    let text = state.to_str().expect("a temporary path is UTF-8");
    for words in [
        &["dev", "--state", text][..],
        &["agent", "--controller", "127.0.0.1:1", "--token", "x", "--state", text],
        &["bench", "launch", "--count", "10"],
    ] {
        let outcome = as_unprivileged_user(words);
        check(&outcome, 1, &["must run as root", "hint: run it with sudo"]);
        assert!(!state.exists(), "nothing was made");
    }
    fs::create_dir(&state).expect("a temporary folder");
    let outcome =
        as_unprivileged_user(&["controller", "--state", text, "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"]);
    check(&outcome, 1, &["Permission denied", text]);
    assert!(content(&state).is_empty(), "nothing was made");
    let outcome = as_unprivileged_user(&["controller", "--state", "/var/lib/bellows-nobody"]);
    check(&outcome, 1, &["/var/lib/bellows-nobody", "Permission denied", "--state"]);
}

/// Runs the executable through a descriptor, because the user cannot read its folder.
fn as_unprivileged_user(words: &[&str]) -> Outcome {
    let executable = fs::File::open(env!("CARGO_BIN_EXE_bellows")).expect("it was built");
    let kept = nix::unistd::dup(executable.as_fd()).expect("a descriptor that is not closed on exec");
    let mut command = Command::new(format!("/proc/self/fd/{}", kept.as_raw_fd()));
    command.args(words).env_clear().env("HOME", "/nonexistent").current_dir("/").stdin(Stdio::null());
    outcome({
        command.uid(65_534).gid(65_534);
        command
    })
}

/// Hides the cgroup file systems.
#[test]
fn missing_kernel_features() {
    isolation::own_network();
    let home = tempfile::tempdir().expect("a temporary folder");
    let state = home.path().join("state");
    let text = state.to_str().expect("a temporary path is UTF-8");
    let hidden = |words: &[&str]| {
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "sh", "-c", "mount -t tmpfs none /sys/fs/cgroup && exec \"$0\" \"$@\""]);
        unshare.arg(env!("CARGO_BIN_EXE_bellows")).args(words).stdin(Stdio::null());
        outcome(unshare)
    };
    let lacks =
        ["cgroup controller memory (not mounted below /sys/fs/cgroup", "hint: cgroup controller pids: mount cgroup2"];
    check(&hidden(&["dev", "--state", text]), 1, &lacks);
    check(&hidden(&["agent", "--controller", "127.0.0.1:1", "--token", "x", "--state", text]), 1, &lacks);
    assert!(!state.exists(), "nothing was made");
    let table = hidden(&["agent", "--check"]);
    check(&table, 1, &["cannot run replicas", "cgroup controller cpu", "hint: "]);
    assert!(table.out.contains("no container starts"), "{table:?}");
}

/// Gives the command an empty `/etc`, `/usr/local` and `/var/lib`, and a systemd that never gets a call.
#[test]
fn an_agent_is_not_installed_where_no_container_starts() {
    isolation::own_network();
    let script = "for folder in /run /etc /usr/local /var/lib; do mount -t tmpfs none $folder || exit; done
        mkdir -p /run/systemd/system && echo 'BELLOWS_FLAGS=--uid-base 4294967295' > /etc/bellows-agent.env
        PATH=/nonexistent /proc/self/fd/3 install agent --controller 127.0.0.1:1 --token x; code=$?
        find /etc /usr/local /var/lib -mindepth 1; cat /etc/bellows-agent.env; exit $code";
    let mut unshare = Command::new("unshare");
    unshare.args(["--mount", "sh", "-c", &format!("exec 3< \"$0\"\n{script}"), env!("CARGO_BIN_EXE_bellows")]);
    unshare.stdin(Stdio::null());
    let refused = outcome(unshare);
    check(&refused, 1, &["nothing was installed: this server cannot run replicas"]);
    assert_eq!(refused.out, "/etc/bellows-agent.env\nBELLOWS_FLAGS=--uid-base 4294967295\n");
}

#[test]
fn two_devs_in_one_folder() {
    isolation::own_network();
    let home = tempfile::tempdir().expect("a temporary folder");
    let first = servers::start(dev_command(home.path(), "10.198.0.0/16")).expect("it starts");
    let second = failed(servers::start(dev_command(home.path(), "10.197.0.0/16")));
    check(&second, 1, &["another `bellows dev` (process ", "hint: stop that one with Ctrl-C", "--state"]);
    let nodes = first.run(&["nodes", "-o", "json"]);
    assert_eq!((nodes.code, nodes.json().as_array().map(Vec::len)), (0, Some(1)), "the first one still works");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let other = home.path().join("other");
    let mut third =
        command(Path::new("/nonexistent"), &["dev", "--nodes", "1", "--dashboard", "127.0.0.1:0", "--listen"]);
    third.arg(taken.local_addr().expect("a bound socket").to_string()).args(["--range", "10.197.0.0/16", "--state"]);
    check(
        &failed(servers::start({
            third.arg(&other);
            third
        })),
        1,
        &["cannot listen on", "--listen"],
    );
    assert_eq!(first.stop().code, 0);
}

#[test]
fn joining_a_cluster() {
    isolation::own_network();
    let home = tempfile::tempdir().expect("a temporary folder");
    let controller = controller(&home.path().join("controller"), &[]).expect("it starts");
    let (address, good) = (address(&controller), controller.field("token"));
    let state = home.path().join("agent");
    let join = |address: &str, more: &[&str]| failed(servers::start(agent_command(&state, address, more)));

    check(&join(&address, &[]), 1, &["needs a token", "print one with `bellows token`", "--token"]);
    check(
        &join(&address, &["--token", "nonsense"]),
        1,
        &["invalid join token: it does not start with bellows1", "Copy the whole line"],
    );
    let (head, fingerprint) = good.rsplit_once('.').expect("a token has three parts");
    // Another last digit, whichever it is.
    let wrong = format!("{}{}.{fingerprint}", &head[..head.len() - 1], if head.ends_with('0') { '1' } else { '0' });
    check(
        &join(&address, &["--token", &wrong]),
        1,
        &["rejected the join", "wrong or has expired", "`bellows token`", &address],
    );
    let elsewhere = format!("{head}.{}", "0".repeat(64));
    check(
        &join(&address, &["--token", &elsewhere]),
        1,
        &["belongs to another cluster than the token", "use an address of the token's cluster", &address],
    );

    let expired = controller.run(&["token", "--valid", "1s", "-o", "json"]).json();
    let expires = expired["expires_unix_ms"].as_u64().expect("a time");
    let now = || std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64);
    while now() <= expires {
        std::thread::park_timeout(std::time::Duration::from_millis(expires.saturating_sub(now()) + 1));
    }
    let token = expired["token"].as_str().expect("a token");
    check(&join(&address, &["--token", token]), 1, &["wrong or has expired", "`bellows token`"]);

    let (_socket, refusing) = crate::connection::refusing_address();
    let refusing = refusing.to_string();
    let unreachable = join(&refusing, &["--token", &good, "--join-timeout", "1s"]);
    check(
        &unreachable,
        1,
        &[
            "no controller was reachable within 1s",
            &refusing,
            "Connection refused",
            "Check that a controller runs there",
        ],
    );
    let nodes = controller.run(&["nodes", "-o", "json"]).json();
    assert_eq!(nodes.as_array().map(Vec::len), Some(0), "no node has joined: {nodes}");

    let agent =
        servers::start(agent_command(&state, &address, &["--token", &good])).expect("with the right token it joins");
    unknown_nodes(&controller);
    second_agent(&state, &address);
    wrong_cluster(agent, &controller, &home.path().join("stranger"), &state);
}

/// Errors about unknown nodes suggest the closest name.
fn unknown_nodes(controller: &ServerProcess) {
    for verb in [
        &["drain", "bad-strat"][..],
        &["cordon", "bad-strat"],
        &["uncordon", "bad-strat"],
        &["node", "rm", "bad-strat"],
    ] {
        check(
            &controller.run(verb),
            5,
            &["there is no node \"bad-strat\"", "did you mean \"bad-start\"?", "`bellows nodes`"],
        );
    }
}

fn second_agent(state: &Path, address: &str) {
    let second = failed(servers::start(agent_command(state, address, &[])));
    check(&second, 1, &["is in use by process", "stop that agent", "--state"]);
}

fn damaged_journal(state: &Path) {
    let journal = state.join("journal");
    let kept = fs::read(&journal).expect("it is there");
    let mut bent = kept.clone();
    bent.splice(..0, *b"0000000000000000 0 {}\n");
    fs::write(&journal, &bent).expect("a file of ours");
    let error = failed(servers::start(agent_command(state, "127.0.0.1:1", &[])));
    let words =
        ["is damaged at line 1", journal.to_str().expect("UTF-8"), "restore it from a backup", "move the file away"];
    check(&error, 1, &words);
    assert_eq!(fs::read(&journal).expect("it is there"), bent, "it is left as it was found");
    fs::write(&journal, kept).expect("a file of ours");
}

/// Starts an agent with the address of another cluster's controller. It reports that and keeps trying.
fn wrong_cluster(agent: ServerProcess, own: &ServerProcess, folder: &Path, state: &Path) {
    agent.stop();
    damaged_journal(state);
    let other = controller(folder, &[]).expect("it starts");
    let lost = servers::start(agent_command(state, &address(&other), &[]))
        .expect("a node that has joined starts without a controller");
    lost.wait_for_stderr("belongs to another cluster than this node");
    let log = lost.stderr();
    assert!(log.contains(&address(&other)) && log.contains("--controller") && log.contains("--state"), "{log}");
    assert_eq!(lost.stop().code, 0);
    let back = servers::start(agent_command(state, &address(own), &[])).expect("it starts");
    back.wait_for_stderr("session with the leader");
    assert_eq!(back.stop().code, 0);
}

#[test]
fn folders_of_a_newer_version() {
    let home = tempfile::tempdir().expect("a temporary folder");
    let state = home.path().join("controller");
    controller(&state, &[]).expect("it starts").stop();
    let newer = ["newer", "version"];

    let version = state.join("version");
    let kept = fs::read(&version).expect("it is there");
    fs::write(&version, "9\n").expect("a file of ours");
    let before = content(&state);
    check(&failed(controller(&state, &[])), 1, &[&newer[..], &["layout 9", "supports", "--state"]].concat());
    assert_eq!(content(&state), before);
    fs::write(&version, "one\n").expect("a file of ours");
    check(&failed(controller(&state, &[])), 1, &["is not a controller's", "`version` has no number", "--state"]);
    fs::write(&version, kept).expect("a file of ours");

    let version = state.join("images/version");
    fs::write(&version, "2\n").expect("a file of ours");
    let before = content(&state.join("images"));
    check(&failed(controller(&state, &[])), 1, &["image store", "version 2", "newer version", "--store"]);
    assert_eq!(content(&state.join("images")), before);
    fs::write(&version, "1\n").expect("a file of ours");
    controller(&state, &[]).expect("it starts after the repair").stop();

    fs::create_dir(home.path().join("else")).expect("a temporary folder");
    fs::write(home.path().join("else/notes.txt"), "mine").expect("a temporary file");
    check(&failed(controller(&home.path().join("else"), &[])), 1, &["is not a controller's", "notes.txt", "--state"]);
    check(&failed(controller(&home.path().join("else/notes.txt"), &[])), 1, &["notes.txt", "--state"]);
}

#[test]
fn a_nodes_folder_of_a_newer_version() {
    isolation::own_network();
    let home = tempfile::tempdir().expect("a temporary folder");
    let state = home.path().join("agent");
    let store = state.join("images");
    fs::create_dir_all(&store).expect("a temporary folder");
    fs::write(state.join("version"), "3\n").expect("a temporary file");
    let before = content(&state);
    let start = || failed(servers::start(agent_command(&state, "127.0.0.1:1", &["--token", "x"])));
    check(
        &start(),
        1,
        &["has version \"3\"", "this program supports 1 and 2", "run the version of Bellows that wrote it", "--state"],
    );
    assert_eq!(content(&state), before);

    let dev = home.path().join("dev");
    servers::start(dev_command(&dev, "10.196.0.0/16")).expect("it starts").stop();
    let at = [dev.join("controller/version"), dev.join("images/version"), dev.join("nodes/node-1/version")];
    for version in at {
        let kept = fs::read(&version).unwrap_or_else(|error| panic!("{}: {error}", version.display()));
        fs::write(&version, "9\n").expect("a file of ours");
        let error = failed(servers::start(dev_command(&dev, "10.196.0.0/16")));
        check(&error, 1, &["version", "9", version.parent().and_then(Path::to_str).expect("UTF-8")]);
        fs::write(&version, kept).expect("a file of ours");
    }
    assert_eq!(servers::start(dev_command(&dev, "10.196.0.0/16")).expect("it starts after the repair").stop().code, 0);
}

#[test]
fn a_read_only_disk() {
    isolation::own_network();
    let home = tempfile::tempdir().expect("a temporary folder");
    let disk = Disk::mount(home.path().join("disk"), 64 << 20);
    let state = disk.0.join("controller");
    controller(&state, &[]).expect("it starts").stop();
    let before = content(&disk.0);
    disk.read_only();
    let path = disk.0.to_str().expect("a temporary path is UTF-8").to_owned();
    for folder in [state.clone(), disk.0.join("new")] {
        check(&failed(controller(&folder, &[])), 1, &[&path, "Read-only file system", "--state"]);
    }
    let agent = failed(servers::start(agent_command(&disk.0.join("agent"), "127.0.0.1:1", &["--token", "x"])));
    check(&agent, 1, &[&path, "Read-only file system", "make that file system writable", "--state"]);
    check(
        &failed(servers::start(dev_command(&disk.0.join("dev"), "10.195.0.0/16"))),
        1,
        &[&path, "Read-only file system", "--state"],
    );
    assert_eq!(content(&disk.0), before);
    disk.writable();
    controller(&state, &[]).expect("it starts after the repair").stop();
}

/// Returns the folder of a killed controller whose log has some entries.
fn controller_folder(home: &Path) -> PathBuf {
    let state = home.join("state");
    let controller = controller(&state, &[]).expect("it starts");
    for _ in 0..5 {
        assert_eq!(controller.run(&["token"]).code, 0);
    }
    controller.kill();
    state
}

fn log_file(state: &Path) -> PathBuf {
    let entries = fs::read_dir(state.join("raft/log")).expect("a log").map(|entry| entry.expect("an entry").path());
    entries.filter(|path| path.extension().is_some_and(|end| end == "raftlog")).max().expect("a log has a file")
}

/// Damages a controller's folder. It must not start until the backup is restored.
fn check_damaged(title: &str, words: &[&str], damage: impl FnOnce(&Path)) {
    let home = tempfile::tempdir().expect("a temporary folder");
    let state = controller_folder(home.path());
    let backup = home.path().join("backup");
    copy(&state, &backup);
    damage(&state);
    let before = fs::read(state.join("credential.json")).expect("it is there");
    for _ in 0..2 {
        let error = failed(controller(&state, &[]));
        check(&error, 1, &["the controller's log cannot be used", state.to_str().expect("UTF-8"), "from a backup"]);
        check(&error, 1, words);
    }
    assert_eq!(fs::read(state.join("credential.json")).expect("it is there"), before, "{title}");
    fs::remove_dir_all(&state).expect("a folder of ours");
    copy(&backup, &state);
    controller(&state, &[]).unwrap_or_else(|error| panic!("{title}: {error:?}")).stop();
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a temporary folder");
    for entry in fs::read_dir(from).expect("a folder of ours") {
        let path = entry.expect("its entries are readable").path();
        let target = to.join(path.file_name().expect("entries have names"));
        match path.is_dir() {
            true => copy(&path, &target),
            false => drop(fs::copy(&path, &target).expect("a file of ours")),
        }
    }
}

#[test]
fn a_damaged_log() {
    check_damaged("a bent byte", &["Raft log"], |state| {
        let path = log_file(state);
        let mut bytes = fs::read(&path).expect("a log");
        let end = bytes.iter().rposition(|byte| *byte != 0).expect("something was written");
        bytes[end - 200] ^= 0x55;
        fs::write(&path, bytes).expect("a file of ours");
    });
    check_damaged("cut off", &["its end is lost or damaged"], |state| {
        let path = log_file(state);
        let file = fs::File::options().write(true).open(&path).expect("a log");
        let bytes = fs::read(&path).expect("a log");
        let end = bytes.iter().rposition(|byte| *byte != 0).expect("something was written");
        file.set_len(end as u64 - 300).expect("a file of ours");
    });
    check_damaged("no mark", &["raft/mark is missing or damaged"], |state| {
        fs::remove_file(state.join("raft/mark")).expect("a file of ours");
    });
    check_damaged("no log", &["its end is lost or damaged"], |state| {
        fs::remove_dir_all(state.join("raft/log")).expect("a folder of ours");
    });
}

#[test]
fn a_damaged_certificate_authority() {
    let home = tempfile::tempdir().expect("a temporary folder");
    let state = home.path().join("state");
    controller(&state, &[]).expect("it starts").stop();
    let authority = state.join("member.json");
    let kept = fs::read(&authority).expect("it is there");
    fs::write(&authority, &kept[..kept.len() / 2]).expect("a file of ours");
    let before = content(&state);
    let error = failed(controller(&state, &[]));
    check(&error, 1, &["member.json", "backup"]);
    assert_eq!(content(&state).len(), before.len());
    fs::write(&authority, kept).expect("a file of ours");
    controller(&state, &[]).expect("it starts after the repair").stop();
}
