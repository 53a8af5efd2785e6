//! Runs the commands of `docs/getting-started.md` as they are written, in a network and mount namespace of their own: the page uses default ports and
//! folders, which may be in use on this machine.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use bellows_testkit::needs;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::{read, root};

/// What the commands of the second terminal print, in this order.
const EXPECTED: [&str; 5] = ["busybox", "hello", "20", "hello", "it runs as process"];

#[test]
fn the_commands_of_getting_started_work() {
    check_requirements();
    let dir = tempfile::tempdir().expect("a temporary folder");
    prepare(dir.path());
    let page = read(&root().join("docs/getting-started.md"));
    let blocks = shell_blocks(&page);
    let (first, rest) = blocks.split_first().expect("the page has commands");
    let cluster = Cluster::start(dir.path(), first);
    let (output, succeeded) = cluster.run(dir.path(), &rest.concat());
    assert!(succeeded, "a command of docs/getting-started.md failed:\n{output}");
    let mut after = output.as_str();
    for expected in EXPECTED {
        let found = after.find(expected).unwrap_or_else(|| panic!("{expected:?} is missing in:\n{output}"));
        after = &after[found + expected.len()..];
    }
}

fn check_requirements() {
    needs::root();
    needs::programs(&["umoci", "busybox", "curl", "unshare", "nsenter", "ip"]);
    // Control groups are named after the state folder, and there is no namespace that would separate them.
    if File::open("/var/lib/bellows/dev/lock").is_ok_and(|lock| lock.try_lock().is_err()) {
        needs::ignore("a `bellows dev` is running on this machine");
    }
}

/// The page begins in a checkout: `target/release/bellows` is the tested executable.
fn prepare(dir: &Path) {
    let release = dir.join("checkout/target/release");
    std::fs::create_dir_all(&release).expect("a temporary folder is writable");
    std::fs::create_dir(dir.join("state")).expect("a temporary folder is writable");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_bellows"), release.join("bellows")).expect("links can be made");
}

fn shell_blocks(page: &str) -> Vec<String> {
    let blocks = page.split("```sh\n").skip(1);
    blocks.map(|rest| rest.split("```").next().unwrap_or_default().to_owned()).collect()
}

/// The first terminal, with `bellows dev` running in it.
struct Cluster {
    shell: Child,
}

impl Cluster {
    fn start(dir: &Path, commands: &str) -> Self {
        let setup = format!(
            "ip link set lo up; mkdir -p /var/lib/bellows; mount --bind '{}/state' /var/lib/bellows; cargo() {{ :; }}",
            dir.display()
        );
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "bash", "-ec", &format!("{setup}\n{commands}")]);
        let shell = terminal(&mut command, dir).process_group(0).stdout(Stdio::piped()).spawn();
        let mut cluster = Self { shell: shell.expect("unshare runs") };
        let output = cluster.shell.stdout.take().expect("standard output is a pipe");
        let mut lines = BufReader::new(output).lines().map_while(Result::ok);
        assert!(lines.any(|line| line.contains("Ctrl-C")), "`bellows dev` ended before it was ready");
        // Read to the end, or the cluster would wait for a reader.
        std::thread::spawn(move || lines.for_each(drop));
        cluster
    }

    /// Runs commands in the second terminal. Returns what they printed, and whether all succeeded.
    fn run(&self, dir: &Path, commands: &str) -> (String, bool) {
        let process = self.shell.id().to_string();
        let mut command = Command::new("timeout");
        command.args(["300", "nsenter", "--target", &process, "--net", "--mount", "bash", "-c"]);
        command.arg(format!("cd '{}/checkout'; exec 2>&1; set -ex\n{commands}", dir.display()));
        let output = terminal(&mut command, dir).output().expect("nsenter runs");
        (String::from_utf8_lossy(&output.stdout).into_owned(), output.status.success())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let group = Pid::from_raw(self.shell.id().cast_signed());
        killpg(group, Signal::SIGINT).expect("the cluster's process group is there until it is waited for");
        self.shell.wait().expect("the shell is a child");
    }
}

/// Home and credentials of the user who runs the tests stay out of it.
fn terminal<'a>(command: &'a mut Command, dir: &Path) -> &'a mut Command {
    command.current_dir(dir.join("checkout")).env("HOME", dir).env_remove("BELLOWS_CREDENTIAL").stdin(Stdio::null())
}
