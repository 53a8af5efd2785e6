//! Builds images with the real buildah and podman, and with a mock of Docker.

mod apps;
#[cfg(target_arch = "x86_64")]
mod architectures;
mod docker;

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Output};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use super::support::cli::text;
use super::support::machine;
use super::support::registry::{TOOLS, TestRegistry};
use super::*;

/// The start of a Dockerfile that needs no registry.
const BASE: &str = "FROM scratch\nCOPY busybox /bin/\nRUN [\"/bin/busybox\", \"--install\", \"-s\", \"/bin\"]\n";

/// A cluster, and a folder with the build context `web` and all that the builders store.
pub struct BuildProject {
    pub cluster: BusyboxCluster,
    folder: tempfile::TempDir,
}

impl BuildProject {
    pub fn new() -> Self {
        let project = Self { cluster: with_busybox(&[]), folder: tempfile::tempdir().expect("a temporary folder") };
        let root = project.folder.path().display();
        let storage = format!(
            "[storage]\ndriver = 'overlay'\ngraphroot = '{root}/storage'\nrunroot = '{root}/run'\n\
             [storage.options.overlay]\nskip_mount_home = 'true'\n"
        );
        project.write("storage.conf", &storage);
        let engine = format!("[engine]\ntmp_dir = '{root}/podman'\nevents_logger = 'none'\nlock_type = 'file'\n");
        project.write("containers.conf", &engine);
        project.write("registries.conf", "");
        for name in ["web", "tmp"] {
            fs::create_dir(project.path(name)).expect("writable");
        }
        fs::copy("/bin/busybox", project.path("web/busybox")).expect("busybox is installed");
        project
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn write(&self, name: &str, content: &str) {
        fs::create_dir_all(self.path(name).parent().expect("it is in the folder")).expect("writable");
        fs::write(self.path(name), content).expect("writable");
    }

    /// Splits `line` at spaces.
    pub fn command(&self, line: &str) -> Command {
        let mut command = self.cluster.dev.cli.command(&Vec::from_iter(line.split(' ')));
        command.current_dir(&self.folder).env_remove("BELLOWS_BUILDER").envs(self.builder_environment());
        command
    }

    /// Returns the variables that keep the builders' files in the project's folder.
    pub fn builder_environment(&self) -> [(&'static str, PathBuf); 5] {
        [
            ("CONTAINERS_STORAGE_CONF", "storage.conf"),
            ("CONTAINERS_CONF", "containers.conf"),
            ("CONTAINERS_REGISTRIES_CONF", "registries.conf"),
            ("XDG_CACHE_HOME", "cache"),
            ("TMPDIR", "tmp"),
        ]
        .map(|(variable, name)| (variable, self.path(name)))
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().expect("the executable was built")
    }

    #[track_caller]
    pub fn must(&self, line: &str) {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {output:?}");
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        json_of(&self.run(line))
    }

    fn shell(&self, app: &str, script: &str) -> String {
        text(&self.cluster.dev.cli.exec(app, &["sh", "-c", script]).stdout)
    }

    fn end(self) {
        let left: Vec<_> = self.path("tmp").read_dir().expect("readable").collect();
        assert!(left.is_empty(), "temporary files: {left:?}");
        self.cluster.end();
    }
}

#[track_caller]
fn json_of(output: &Output) -> Value {
    assert!(output.status.success(), "{}", text(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("standard output has only JSON")
}

#[track_caller]
fn assert_fails(output: &Output, message: &str) {
    assert!(!output.status.success() && text(&output.stderr).contains(message), "{message}: {output:?}");
}

#[test]
fn buildah_reads_a_dockerfile_as_docker_does() {
    check_dockerfile("buildah");
}

#[test]
fn podman_reads_a_dockerfile_as_docker_does() {
    check_dockerfile("podman");
}

fn check_dockerfile(builder: &str) {
    machine(&[&TOOLS[..], &[builder]].concat());
    let registry = TestRegistry::plain();
    let base = registry.push("base:1", "loopback\n", &[]);
    registry.push("library/short:1", "hub\n", &[]);
    let project = BuildProject::new();
    let hub = format!(
        "[[registry]]\nprefix = 'docker.io'\nlocation = '{}'\ninsecure = true\n",
        registry.host.replace("127.0.0.1", "localhost")
    );
    project.write("registries.conf", &hub);
    let steps = r#"
        ARG WORD
        SHELL ["/bin/busybox", "env", "OWN=shell", "sh", "-c"]
        COPY --from=hub /version /hub
        COPY --from=more file /more
        COPY . /src
        RUN --mount=type=secret,id=key echo "$OWN $WORD $(cat /run/secrets/key)" > /result
        HEALTHCHECK CMD ["true"]
        FROM wanted
        RUN false"#;
    project.write("a,b.in", &format!("FROM short:1 AS hub\nFROM {base} AS wanted{steps}\n"));
    for (name, content) in
        [("web/.dockerignore", "busybox\n"), ("web/kept", ""), ("lib/file", "more\n"), ("key", "secret")]
    {
        project.write(name, content);
    }
    let build = format!(
        "image build --builder {builder} -t web:1 -t other -f a,b.in --target wanted --build-arg WORD=--a,b \
         --label a=b --label c=d --build-context more=lib --secret id=key,src=key web"
    );
    let built = project.json(&build);
    assert_eq!(built["names"], json!(["web:1", "other"]));
    drop(registry);
    assert_eq!(project.json(&build)["digest"], built["digest"]);
    let config = &project.json("image inspect other")["config"]["config"];
    assert_eq!(config["Healthcheck"]["Test"], json!(["CMD", "true"]));
    assert_eq!(config["Labels"]["a"], "b");
    project.cluster.dev.cli.apply(&sleeper("web", 1).replace("busybox", "web:1"), &["--wait"]);
    assert_eq!(
        project.shell("web", "cat /version /hub /more /result; ls /src"),
        "loopback\nhub\nmore\nshell --a,b secret\nkept\n"
    );
    project.end();
}

#[test]
fn only_changed_layers_are_sent_and_lost_caches_change_no_digest() {
    machine(&["buildah", "busybox"]);
    let mut project = BuildProject::new();
    let build = "image build -t web web";
    project.write("web/Dockerfile", &format!("{BASE}COPY version /\n"));
    project.write("web/version", "one");
    project.json(build);
    project.write("web/version", "two");
    let changed = project.json(build);
    assert_eq!(changed["sent_blobs"], 3, "manifest, config and one layer");
    for cache in ["cache/bellows/layers", "cache/bellows/exported-layers"] {
        fs::remove_dir_all(project.path(cache)).expect("the build has created it");
        assert_eq!(project.json(build)["digest"], changed["digest"]);
    }
    project.cluster.end();
    project.cluster = with_busybox(&[]);
    let in_new_cluster = project.json(build);
    assert_eq!(in_new_cluster["digest"], changed["digest"]);
    assert_eq!(in_new_cluster["sent_blobs"], 5);
    project.end();
}

#[test]
fn an_interrupted_build_leaves_no_files_and_no_processes() {
    machine(&["buildah", "busybox"]);
    let project = BuildProject::new();
    project.write("web/Dockerfile", &format!("{BASE}RUN echo started; sleep 600\n"));
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        let mut child = project.command("image build -t web web").process_group(0).spawn().expect("it was built");
        let mut lines = BufReader::new(child.stderr.take().expect("it is piped")).lines().map_while(Result::ok);
        assert!(lines.any(|line| line == "started"));
        // A terminal sends Ctrl-C to the whole process group.
        let pid = child.id().cast_signed();
        kill(Pid::from_raw(if signal == Signal::SIGINT { -pid } else { pid }), signal).expect("it runs");
        // The pipe ends when all processes of the build have exited.
        let rest: String = lines.collect();
        assert_eq!(child.wait().expect("it is our child").code(), Some(130), "{rest}");
    }
    project.end();
}
