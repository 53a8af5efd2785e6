//! Follows the guides in `docs/` as a reader would. [`page`] says which of their code blocks are run.

mod canaries;
mod compose;
mod official_images;
pub mod page;
mod queues;
mod servers;
mod terminal;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use bellows_testkit::needs;
use nix::sched::{CloneFlags, unshare};

use self::official_images::OfficialImage;
use self::page::{block, steps};
use self::terminal::Terminal;
use crate::builds::BuildProject;
use crate::support::cli::{BELLOWS, field, text};
use crate::support::dev_cluster::DevCluster;
use crate::support::machine;

const PROGRAMS: [&str; 5] = ["busybox", "curl", "nginx", "pg_createcluster", "umoci"];

fn docs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs")
}

pub fn guide(name: &str) -> String {
    fs::read_to_string(docs().join(format!("{name}.md"))).expect("the manual has this guide")
}

pub fn succeed(command: &mut Command) {
    let output = command.output().expect("it is installed");
    assert!(output.status.success(), "{command:?}: {}{}", text(&output.stdout), text(&output.stderr));
}

/// Returns a cluster like the quickstart's, with the images `busybox` and `nginx:1.27`.
fn cluster() -> BuildProject {
    machine(&PROGRAMS);
    let project = BuildProject::new();
    official_images::nginx().load(&project.cluster.dev.cli);
    project
}

/// Gives the builder an image for `FROM`, so that it does not ask Docker Hub.
fn add_base_image(project: &BuildProject, image: &OfficialImage) {
    needs::programs(&["buildah", "skopeo"]);
    succeed(image.copy_to("containers-storage:docker.io/library").envs(project.builder_environment()));
}

fn follow(name: &str, project: BuildProject) {
    let ready = &project.cluster.dev.ready;
    let mut terminal = Terminal::with_bellows();
    terminal.use_credential(Path::new(&field(ready, "credential")));
    terminal.environment.extend(project.builder_environment().map(|(variable, path)| (variable, path.into())));

    let dashboard = field(ready, "dashboard");
    let steps = steps(&guide(name).replace("http://127.0.0.1:7480", dashboard.trim_end_matches('/')));
    assert!(!steps.is_empty(), "{name}.md has no example");
    steps.iter().for_each(|step| terminal.perform(step));
    project.cluster.end();
}

#[test]
fn every_guide_has_a_test() {
    // `compose.rs` and `data/recovery_page.rs` test the first two. The others are no guides.
    const OTHER_PAGES: [&str; 5] = ["compose", "backup", "alternatives", "benchmarks", "known-issues"];
    let sources = concat!(
        include_str!("mod.rs"),
        include_str!("servers.rs"),
        include_str!("canaries.rs"),
        include_str!("../cloud/mod.rs")
    );
    for entry in fs::read_dir(docs()).expect("the manual is there").flatten() {
        let file = entry.file_name().to_string_lossy().into_owned();
        let Some(name) = file.strip_suffix(".md") else { continue };
        let is_followed = ["follow", "guide"].iter().any(|call| sources.contains(&format!("{call}({name:?}")));
        assert!(is_followed || OTHER_PAGES.contains(&name), "no test runs the examples of {file}");
    }
}

/// Uses the default state folder and credential, in a mount namespace of its own.
#[test]
fn quickstart_and_a_restore_of_its_cluster() {
    machine(&PROGRAMS);
    let default_state = Path::new("/var/lib/bellows/dev");
    // Control groups are named after the state folder, and there is no namespace that would separate them.
    if File::open(default_state.join("lock")).is_ok_and(|lock| lock.try_lock().is_err()) {
        needs::ignore("a `bellows dev` is running on this machine");
    }
    let state = tempfile::tempdir().expect("a temporary folder");
    unshare(CloneFlags::CLONE_NEWNS).expect("root can create a mount namespace");
    succeed(Command::new("mount").args(["--make-rprivate", "/"]));
    succeed(Command::new("mount").args(["--mkdir", "--bind"]).arg(state.path()).arg("/var/lib/bellows"));

    let mut demo = DevCluster::start(default_state, &["--demo"]);
    official_images::nginx().load(&demo.cli);
    let terminal = Terminal::new();
    terminal.link("work/target/try/bellows", Path::new(BELLOWS));
    steps(&guide("quickstart")).iter().for_each(|step| terminal.perform(step));

    terminal.must_run("echo a long passphrase | bellows backup cluster.backup --passphrase-stdin");
    demo.cli.json(&["rm", "demo"]);
    assert!(demo.interrupt().success());
    let practice = block(&guide("backup"), "Practise a restore", "sh");
    let with_passphrase =
        practice.replace("bellows restore", "echo a long passphrase | bellows restore --passphrase-stdin");
    with_passphrase.lines().for_each(|line| terminal.must_run(line));
    let mut restored = DevCluster::start_again(&demo, default_state, &[]);
    assert_eq!(field(&restored.cli.rows(&["apps"])[0], "app"), "demo");
    terminal.must_run("bellows nodes && curl --fail http://127.0.0.1:8080/");
    assert!(restored.interrupt().success());
}

#[test]
fn concepts() {
    follow("concepts", cluster());
}

#[test]
fn deploy_and_roll_back() {
    let project = cluster();
    needs::programs(&["mkfs.ext4", "pip", "gunicorn"]);
    if !Path::new(official_images::PYTHON_PACKAGES).join("psycopg2").exists() {
        needs::missing("not installed: python3-psycopg2");
    }
    official_images::postgres().load(&project.cluster.dev.cli);
    add_base_image(&project, &official_images::python(|package| ["pip", "psycopg2"].contains(&package)));
    follow("deploy", project);
}

#[test]
fn deploy_from_ci() {
    follow("ci", cluster());
}

#[test]
fn images() {
    let project = cluster();
    add_base_image(&project, &official_images::busybox());
    follow("images", project);
}

#[test]
fn configuration_secrets_and_volumes() {
    needs::programs(&["mkfs.ext4"]);
    follow("data", cluster());
}

#[test]
fn networking() {
    follow("networking", cluster());
}

#[test]
fn autoscaling() {
    follow("scaling", cluster());
}

#[test]
fn a_pushed_metric() {
    follow("queues", cluster());
}

#[test]
fn standby() {
    follow("standby", cluster());
}

#[test]
fn jobs_and_migrations() {
    follow("jobs", cluster());
}

#[test]
fn logs_and_troubleshooting() {
    follow("logs", cluster());
}

#[test]
fn production_checklist() {
    follow("production", cluster());
}

#[test]
fn teams() {
    follow("teams", cluster());
}

#[test]
fn capacity() {
    follow("capacity", cluster());
}

#[test]
fn monitoring() {
    follow("monitoring", cluster());
}
