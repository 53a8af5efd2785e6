//! The client-only build against a cluster of the full executable. These are slow tests, because they need a second build.

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use bellows_testkit::needs;

use super::builds::BuildProject;
use super::support::cli::{BELLOWS, BackgroundProcess, text};
use super::support::dev_cluster::first_line;
use super::support::{http, machine};
use super::*;

/// Returns the path of the client, which `deploy/test --slow` builds.
pub fn executable() -> PathBuf {
    let Some(path) = std::env::var_os("BELLOWS_CLIENT") else {
        needs::missing("$BELLOWS_CLIENT does not name a build with --no-default-features")
    };
    path.into()
}

/// Runs the client in a project's folder, with a context for the project's cluster.
struct Laptop {
    project: BuildProject,
}

impl Laptop {
    fn new() -> Self {
        let laptop = Self { project: BuildProject::new() };
        laptop.succeeds(&format!("context add work {}", field(&laptop.project.cluster.dev.ready, "credential")));
        laptop.succeeds("context use work");
        laptop
    }

    /// Splits `line` at spaces.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(executable());
        command.args(line.split(' ')).current_dir(self.project.path("")).envs(self.project.builder_environment());
        command.env("XDG_CONFIG_HOME", self.project.path("config")).env_remove("BELLOWS_CREDENTIAL");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    #[track_caller]
    fn succeeds(&self, line: &str) -> String {
        stdout_of(&self.command(line).output().expect("the client was built"))
    }

    #[track_caller]
    fn succeeds_with_input(&self, line: &str, input: &str) -> String {
        let mut child = self.command(line).spawn().expect("the client was built");
        child.stdin.take().expect("it is piped").write_all(input.as_bytes()).expect("it reads");
        stdout_of(&child.wait_with_output().expect("it is our child"))
    }
}

#[track_caller]
fn stdout_of(output: &Output) -> String {
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

const COMPOSE: &str = "\
name: shop
services:
  web:
    build: web
    command: [/bin/busybox, sh, -c, 'echo started; exec /bin/busybox httpd -f -p 8080 -h /site']
    volumes: ['./site:/site:ro']
    stop_grace_period: 1s
";

#[test(slow)]
fn a_project_is_built_deployed_and_inspected() {
    machine(&["busybox", "buildah"]);
    let laptop = Laptop::new();
    let project = &laptop.project;
    project.write("compose.yaml", COMPOSE);
    project.write("web/Dockerfile", "FROM scratch\nCOPY busybox /bin/\nSTOPSIGNAL SIGPWR\n");
    project.write("site/index.html", "hello");
    project.write("site/.DS_Store", "view settings");

    laptop.succeeds("apply -f compose.yaml --build --wait");
    assert_eq!(laptop.succeeds("exec shop-web -- /bin/busybox ls -A /site"), "index.html\n");
    eventually(|| Some(laptop.succeeds("logs shop-web")).filter(|log| log.contains("started")).ok_or("no log".into()));

    project.write("note", "there and back");
    laptop.succeeds("cp note shop-web:/note");
    laptop.succeeds("cp shop-web:/note copy");
    assert_eq!(fs::read_to_string(project.path("copy")).expect("it was copied"), "there and back");

    let mut forward = BackgroundProcess::start(&mut laptop.command("port-forward shop-web :8080 --output json"));
    let listen = field(&first_line(&mut forward.0).expect("it prints its address"), "listen");
    eventually(|| http::get(listen.parse().expect("an address"), "/").map_err(|error| error.to_string()));
    assert_eq!(http::body(listen.parse().expect("an address"), "/"), "hello");
}

#[test(slow)]
fn images_volumes_and_backups_are_managed() {
    machine(&["busybox", "mkfs.ext4"]);
    let laptop = Laptop::new();
    let project = &laptop.project;
    fs::create_dir(project.path("images")).expect("writable");
    laptop.succeeds(&format!("image load {} --name own", images::busybox(&project.path("images")).display()));
    project.write("data/note", "kept");
    laptop.succeeds("volume fill data data --size 32Mi");
    let store = sleeper("store", 1).replace("busybox", "own") + "volumes: [{name: data, path: /data, size: 32Mi}]";
    laptop.succeeds_with_input("apply -f - --wait", &store);
    assert_eq!(laptop.succeeds("exec store -- cat /data/note"), "kept");

    assert!(laptop.succeeds("settings add --allow-capability ops:sys_ptrace").contains("sys_ptrace"));
    let checks = laptop.succeeds("doctor");
    assert!(checks.contains("version") && !checks.contains("kernel"), "{checks}");

    // The full executable accepts the client's backup.
    project.write("passphrase", "a passphrase for the test");
    laptop.succeeds_with_input("backup --all backups --passphrase-stdin", "a passphrase for the test");
    let mut check = project.command("restore --dry-run --passphrase-stdin backups");
    check.stdin(fs::File::open(project.path("passphrase")).expect("it was written"));
    assert!(stdout_of(&check.output().expect("the executable was built")).contains("\"apps\""));
    let restored =
        laptop.succeeds_with_input("restore --volumes backups --passphrase-stdin", "a passphrase for the test");
    assert!(restored.contains("0 volumes restored"));
}

/// On macOS, podman is always the client of such a service.
#[test(slow)]
fn an_image_is_built_by_a_podman_service() {
    machine(&["busybox", "podman"]);
    let laptop = Laptop::new();
    let project = &laptop.project;
    let socket = project.path("podman.sock");
    let address = format!("unix://{}", socket.display());
    let mut service = Command::new("podman");
    service.args(["system", "service", "--time=0", &address]).envs(project.builder_environment());
    let _service = BackgroundProcess::start(&mut service);
    eventually(|| std::os::unix::net::UnixStream::connect(&socket).map_err(|error| error.to_string()));

    project.write("web/Dockerfile", "FROM scratch\nCOPY busybox /bin/\n");
    let mut build = laptop.command("image build -t web:1 web --builder podman");
    stdout_of(&build.env("CONTAINER_HOST", &address).output().expect("the client was built"));
    assert!(laptop.succeeds("image ls").contains("web:1"));
}

#[test(slow)]
fn each_server_command_names_the_full_executable() {
    let client = executable();
    let run = |program: &std::path::Path, line: &str| {
        Command::new(program).args(line.split(' ')).stdin(Stdio::null()).output().expect("it was built")
    };
    let commands = |program: &std::path::Path| -> BTreeSet<String> {
        let script = stdout_of(&run(program, "completions fish"));
        let top_level = script.lines().filter(|line| line.contains("needs_command\" -f -a"));
        top_level.filter_map(|line| Some(line.split('"').nth(3)?.to_owned())).collect()
    };
    let help = stdout_of(&run(BELLOWS.as_ref(), "--help"));
    let is_listed = |name: &String| help.contains(&format!("\n  {name} "));
    let lacking: Vec<String> =
        (&commands(BELLOWS.as_ref()) - &commands(&client)).into_iter().filter(is_listed).collect();
    assert!(
        ["agent", "controller", "dev", "install"].iter().all(|name| lacking.iter().any(|one| one == name)),
        "{lacking:?}"
    );

    let others = ["agent --check", "help agent", "-o json dev --demo", "member recover", "restore cluster.backup"];
    for line in lacking.iter().map(String::as_str).chain(others) {
        let output = run(&client, line);
        let message = text(&output.stderr);
        assert!(message.contains("client-only build") && message.contains("full executable"), "{line}: {message}");
        assert_eq!(output.status.code(), Some(2), "{line}");
    }
    assert!(stdout_of(&run(&client, "--version")).ends_with("(client only)\n"));
    assert!(!stdout_of(&run(&client, "--help")).contains("bellows dev"));
}
