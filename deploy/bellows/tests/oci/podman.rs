//! podman with this runtime: run, terminals, exec, ps, pause, stop, kill, rm, exit codes. Images come from a tar of busybox, no registry is asked.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use bellows_testkit::needs;

use crate::fixture::{self, CommandOutput, Fixture, run};

/// Private podman directories, configured with this runtime.
struct Podman<'a> {
    fixture: &'a Fixture,
    runtime: PathBuf,
}

/// Podman's default limits exceed what root may set on a restricted machine.
const LIMITS: [&str; 4] = ["--ulimit", "nofile=512:512", "--ulimit", "nproc=512:512"];

impl Podman<'_> {
    fn command(&self, words: &[&str]) -> Command {
        let dir = self.fixture.dir.path();
        let mut command = Command::new("podman");
        command
            .arg("--root")
            .arg(dir.join("root"))
            .arg("--runroot")
            .arg(dir.join("run"))
            .arg("--tmpdir")
            .arg(dir.join("tmp"));
        command.args(["--storage-driver", "vfs", "--cgroup-manager", "cgroupfs", "--events-backend", "file"]);
        command.arg("--runtime").arg(&self.runtime).args(words).stdin(Stdio::null());
        command
    }

    fn execute(&self, words: &[&str]) -> CommandOutput {
        run(&mut self.command(words))
    }

    fn launch(&self, words: &[&str]) -> CommandOutput {
        let all: Vec<&str> = ["run", "--network", "none"].iter().chain(&LIMITS).chain(words).copied().collect();
        self.execute(&all)
    }
}

impl Drop for Podman<'_> {
    fn drop(&mut self) {
        self.execute(&["rm", "--all", "--force", "--time", "0"]);
    }
}

fn podman(fixture: &Fixture) -> Podman<'_> {
    needs::programs(&["podman", "tar"]);
    let runtime = fixture.dir.path().join("bellows-oci");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_bellows"), &runtime).expect("a link");
    let archive = fixture.dir.path().join("image.tar");
    let made = Command::new("tar")
        .arg("-C")
        .arg(fixture.rootfs())
        .arg("-cf")
        .arg(&archive)
        .args(["bin", "etc", "tmp"])
        .status();
    assert!(made.expect("tar runs").success());
    let podman = Podman { fixture, runtime };
    let imported = podman.execute(&["import", archive.to_str().expect("a path"), "busybox"]);
    assert_eq!(imported.code, 0, "{imported:?}");
    podman
}

#[test]
fn podman_runs_containers_with_it() {
    let fixture = fixture::fixture();
    let podman = podman(&fixture);
    let output = podman.launch(&["--rm", "busybox", "sh", "-c", "echo out; echo err >&2; exit 3"]);
    assert_eq!((output.code, output.out.as_str()), (3, "out\n"), "{output:?}");
    assert!(output.err.contains("err"), "{output:?}");
    assert_eq!(podman.launch(&["--rm", "busybox", "no-such"]).code, 127);
    assert_eq!(podman.launch(&["--rm", "busybox", "/etc"]).code, 126);
    let output = podman.launch(&["--rm", "-t", "busybox", "sh", "-c", "tty; exit 4"]);
    assert_eq!((output.code, output.out.trim()), (4, "/dev/pts/0"), "{output:?}");
    let volume = format!("{}:/v:ro", fixture.bundle().display());
    let options = [
        "--rm",
        "--read-only",
        "--memory",
        "64m",
        "--pids-limit",
        "20",
        "-v",
        &volume,
        "-u",
        "5:6",
        "-w",
        "/tmp",
        "--hostname",
        "inside",
        "--cap-drop",
        "all",
        "busybox",
        "sh",
        "-c",
        "id -u; id -g; hostname; pwd; ls /v/rootfs | grep bin; touch /v/x || touch /x || echo no",
    ];
    let output = podman.launch(&options);
    assert_eq!((output.code, output.out.as_str()), (0, "5\n6\ninside\n/tmp\nbin\nno\n"), "{output:?}");
}

#[test]
fn podman_manages_a_running_container() {
    let fixture = fixture::fixture();
    let podman = podman(&fixture);
    let name = fixture.id();
    let output = podman.launch(&[
        "-d",
        "--name",
        name,
        "busybox",
        "sh",
        "-c",
        "trap 'exit 9' TERM; while true; do sleep 1000 & wait; done",
    ]);
    assert_eq!(output.code, 0, "{output:?}");
    let output = podman.execute(&["ps", "--format", "{{.Names}} {{.Status}}"]);
    assert!(output.out.starts_with(&format!("{name} Up ")), "{output:?}");
    let output = podman.execute(&["exec", name, "sh", "-c", "echo inside; exit 8"]);
    assert_eq!((output.code, output.out.as_str()), (8, "inside\n"), "{output:?}");
    let output = podman.execute(&["exec", "-t", name, "tty"]);
    assert!(output.code == 0 && output.out.starts_with("/dev/pts/"), "{output:?}");
    for verb in ["pause", "unpause"] {
        let output = podman.execute(&[verb, name]);
        assert_eq!(output.code, 0, "{verb}: {output:?}");
    }
    let output = podman.execute(&["stop", "--time", "20", name]);
    assert_eq!(output.code, 0, "{output:?}");
    let output = podman.execute(&["inspect", "--format", "{{.State.Status}} {{.State.ExitCode}}", name]);
    assert_eq!(output.out.trim(), "exited 9", "{output:?}");
    assert_eq!(podman.execute(&["start", name]).code, 0);
    assert_eq!(podman.execute(&["kill", name]).code, 0);
    let output = podman.execute(&["wait", name]);
    assert_eq!(output.out.trim(), "137", "{output:?}");
    assert_eq!(podman.execute(&["rm", name]).code, 0);
    assert_eq!(podman.execute(&["ps", "--all", "--quiet"]).out, "");
}
