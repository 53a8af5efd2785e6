//! Runs the same Compose projects under Docker and under Bellows, and compares what programs and clients observe.
//!
//! Docker's observations are recorded in the cases, so only the slow test needs Docker. With `BELLOWS_UPDATE=1` it writes them.

mod bind_mounts;
mod case;
mod data;
mod folder_conflicts;
mod folder_rollbacks;
mod folder_updates;
mod full_disk;
mod nested_folders;

use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use self::case::{CASE_FILES, IntendedDifference, build_base, read_cases, run_all, suite_path, write_cases};
use super::builds::BuildProject;
use super::eventually;
use super::support::cli::BELLOWS;
use super::support::machine;

const TOOLS: [&str; 5] = ["bash", "busybox", "curl", "jq", "tar"];

fn describe_difference(name: &str, expected: &str, found: &str) -> Option<String> {
    let only_in = |one: &str, other: &str, sign| {
        let lines = one.lines().filter(|line| other.lines().all(|same| same != *line));
        lines.map(|line| format!("  {sign} {line}\n")).collect::<String>()
    };
    (expected != found).then(|| format!("{name}:\n{}{}", only_in(expected, found, '-'), only_in(found, expected, '+')))
}

/// Returns Bash with a client of the project's cluster.
fn bellows_shell(project: &BuildProject) -> Command {
    let mut shell = Command::new("bash");
    let client = project.cluster.dev.cli.command(&[]);
    shell.envs(client.get_envs().filter_map(|(name, value)| Some((name, value?)))).envs(project.builder_environment());
    shell.env("BELLOWS", BELLOWS).env("BELLOWS_BUILDER", "buildah").stdin(Stdio::null());
    shell
}

fn compare(file: &str) {
    machine(&[&TOOLS[..], &["buildah", "mkfs.ext4"]].concat());
    let project = BuildProject::new();
    let cases = read_cases(file);
    build_base("bellows", &project.path("box"), &|| bellows_shell(&project));
    let outcomes = run_all(&cases, "bellows", &project.path("cases"), &|| bellows_shell(&project));

    let mut failures = Vec::new();
    for (case, outcome) in cases.iter().zip(outcomes) {
        let difference = describe_difference(&case.name, &case.expected_of_bellows(), &outcome.observations);
        failures.extend(difference.map(|difference| format!("{difference}{}", outcome.errors)));
        for IntendedDifference { note, .. } in case.intended_differences() {
            if !outcome.notes.contains(note) {
                failures.push(format!("{}: apply does not say {note:?}:\n{}", case.name, outcome.notes));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    project.cluster.end();
}

#[test]
fn processes_are_as_under_docker() {
    compare("process");
}

#[test]
fn variables_are_as_under_docker() {
    compare("variables");
}

#[test]
fn files_are_as_under_docker() {
    compare("files");
}

#[test]
fn names_and_ports_are_as_under_docker() {
    compare("network");
}

#[test]
fn checks_and_restarts_are_as_under_docker() {
    compare("lifecycle");
}

#[test]
fn builds_are_as_under_docker() {
    compare("dockerfile");
}

#[test]
fn each_intended_difference_is_in_the_manual() {
    let page = std::fs::read_to_string(suite_path("../../../../../docs/reference/compose.md")).expect("readable");
    for case in CASE_FILES.into_iter().flat_map(read_cases) {
        for IntendedDifference { topic, .. } in case.intended_differences() {
            assert!(page.contains(&format!("\n| {topic} |")), "{}: the table has no row {topic:?}", case.name);
        }
    }
}

#[test]
fn each_translated_key_has_a_case() {
    let cases = Vec::from_iter(CASE_FILES.into_iter().flat_map(read_cases));
    let files = cases.iter().flat_map(|case| case.files()).filter(|(name, _)| name.ends_with(".yaml"));
    let words: Vec<Vec<&str>> = files.map(|(_, text)| text.split([' ', '{', '\n']).collect()).collect();
    let is_used = |key: &str| words.iter().any(|file| key.split('.').all(|part| file.contains(&&*format!("{part}:"))));
    let missing: Vec<&str> = bellows_appfile::compose::translated_keys().filter(|key| !is_used(key)).collect();
    // Docker takes the first only on XFS, and the other two only in later versions than that of Debian 12.
    assert_eq!(missing, ["storage_opt.size", "healthcheck.start_interval", "build.additional_contexts"]);
}

struct DockerEngine(Child);

impl Drop for DockerEngine {
    fn drop(&mut self) {
        kill(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGTERM).expect("it is our child");
        self.0.wait().expect("it is our child");
    }
}

#[test(slow)]
fn docker_does_what_is_recorded() {
    machine(&[&TOOLS[..], &["dockerd", "docker-init", "docker-compose", "docker-buildx"]].concat());
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = |name: &str| folder.path().join(name);
    let mut engine = Command::new("unshare");
    engine.args(["--mount", "bash"]).arg(suite_path("engine.sh")).arg(folder.path()).stderr(Stdio::null());
    let _engine = DockerEngine(engine.spawn().expect("unshare is installed"));
    let shell = || {
        let mut shell = Command::new("bash");
        shell.env("DOCKER_HOST", format!("unix://{}", path("socket").display())).env("DOCKER_CONFIG", path("client"));
        shell.stdin(Stdio::null());
        shell
    };
    eventually(|| match shell().args(["-c", "docker info"]).output().expect("bash is installed") {
        output if output.status.success() => Ok(()),
        output => Err(format!("{output:?}")),
    });
    build_base("docker", &path("box"), &shell);

    let mut failures = Vec::new();
    for file in CASE_FILES {
        let mut cases = read_cases(file);
        for (outcome, case) in run_all(&cases, "docker", &path("cases"), &shell).into_iter().zip(&mut cases) {
            let difference = describe_difference(&case.name, case.section("docker"), &outcome.observations);
            failures.extend(difference.map(|difference| format!("{difference}{}", outcome.errors)));
            case.record(outcome.observations);
        }
        if std::env::var_os("BELLOWS_UPDATE").is_some() {
            write_cases(file, &cases);
            failures.clear();
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
