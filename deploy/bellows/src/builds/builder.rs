//! The command lines of buildah, podman and Docker.

use std::env;
use std::ffi::OsString;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::{Args, ValueEnum};
use nix::unistd::{AccessFlags, access};
use rustix::process::{Resource, getrlimit};

use super::dockerfile::BuildkitFeature;
use super::inputs::{self, BuildFiles, flag};
use super::registries::RegistriesConfig;
use super::{BuildTarget, NamedBuild, file_error};
use crate::failure::Failure;

/// The builders' default.
const MAX_OPEN_FILES: u64 = 1 << 20;
/// Builders lower their own limit to `kernel.pid_max`. This is its lowest default.
const MAX_PROCESSES: u64 = 32_768;

const BUILDKIT_VARIABLE: &str = "DOCKER_BUILDKIT";

#[derive(Args, Clone, Copy, Debug, Default)]
pub struct BuilderFlag {
    /// Program that builds images [default: the first that is installed, or Docker for a Dockerfile that needs BuildKit]
    #[arg(long, env = "BELLOWS_BUILDER", value_name = "PROGRAM")]
    builder: Option<BuilderKind>,
}

/// In the order of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum BuilderKind {
    Buildah,
    Podman,
    Docker,
}

impl BuilderKind {
    fn program(self) -> &'static str {
        match self {
            Self::Buildah => "buildah",
            Self::Podman => "podman",
            Self::Docker => "docker",
        }
    }

    fn is_installed(self) -> bool {
        let folders = env::var_os("PATH").unwrap_or_default();
        let mut paths = env::split_paths(&folders).map(|folder| folder.join(self.program()));
        paths.any(|path| path.is_file() && access(&path, AccessFlags::X_OK).is_ok())
    }

    /// Returns the first two numbers, or `None` if it does not tell them.
    fn version(self) -> Option<(u32, u32)> {
        let output = Command::new(self.program()).arg("--version").output().ok()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let mut numbers = text.split_once("version ")?.1.split('.').map(str::parse);
        Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
    }

    /// Returns whether the program only sends the build to a service. On macOS, podman's runs in a virtual machine.
    fn is_remote(self) -> bool {
        let names_service = ["CONTAINER_HOST", "CONTAINER_CONNECTION"].iter().any(|name| env::var_os(name).is_some());
        self == Self::Docker || (self == Self::Podman && (names_service || !cfg!(target_os = "linux")))
    }

    /// Those of Ubuntu 22.04 lack some flags.
    fn is_old(self) -> bool {
        let first_current = match self {
            Self::Buildah => (1, 25),
            Self::Podman => (4, 0),
            Self::Docker => return false,
        };
        self.version().is_some_and(|version| version < first_current)
    }
}

/// Before version 23, Docker has BuildKit built in. Since then it needs a plugin, which Ubuntu packages separately.
fn docker_has_buildkit() -> bool {
    let has_plugin =
        || Command::new("docker").args(["buildx", "version"]).output().is_ok_and(|output| output.status.success());
    env::var_os(BUILDKIT_VARIABLE).is_none_or(|value| value != "0")
        && (BuilderKind::Docker.version().is_some_and(|version| version < (23, 0)) || has_plugin())
}

fn docker_is_usable() -> bool {
    Command::new("docker").arg("version").output().is_ok_and(|output| output.status.success())
}

pub struct Builder {
    kind: BuilderKind,
    is_old: bool,
    has_buildkit: bool,
    /// `None` for Docker.
    registries: Option<RegistriesConfig>,
    /// This executable as the OCI runtime for `RUN`. `None` leaves the choice to the builder.
    runtime: Option<PathBuf>,
}

impl Builder {
    /// Chooses the program, and writes its settings into `folder`.
    pub fn find(choice: BuilderFlag, needed: Option<&BuildkitFeature>, folder: &Path) -> Result<Self, Failure> {
        let candidates = choice.builder.as_ref().map_or(BuilderKind::value_variants(), std::slice::from_ref);
        let kind = *candidates.iter().find(|kind| kind.is_installed()).ok_or_else(|| not_installed(choice.builder))?;
        let is_old = kind.is_old();
        let wants_buildkit = choice.builder.is_none() && needed.is_some_and(|feature| is_old || !feature.is_common);
        let is_docker = kind == BuilderKind::Docker;
        let has_buildkit = (is_docker || (wants_buildkit && docker_is_usable())) && docker_has_buildkit();
        if is_docker || has_buildkit {
            return Ok(Self {
                kind: BuilderKind::Docker,
                is_old: false,
                has_buildkit,
                registries: None,
                runtime: None,
            });
        }
        let runtime = (!kind.is_remote() && can_use_own_runtime()).then(|| folder.join(crate::OCI_RUNTIME_NAME));
        if let Some(link) = &runtime {
            env::current_exe().and_then(|own| symlink(own, link)).map_err(file_error("create", link))?;
        }
        Ok(Self { kind, is_old, has_buildkit: false, registries: Some(RegistriesConfig::write(folder)?), runtime })
    }

    pub fn name(&self) -> &'static str {
        self.kind.program()
    }

    /// Adds a hint to a failed build, if the builder may lack a feature that it uses.
    pub fn with_hint(&self, failure: Failure, used: Option<BuildkitFeature>) -> Failure {
        let is_limited = self.is_old || self.kind == BuilderKind::Docker;
        match used.filter(|feature| !self.has_buildkit && (is_limited || !feature.is_common)) {
            Some(BuildkitFeature { name, .. }) => failure.hint(format!(
                "the build uses {name}, which this {} may lack. Docker has it with BuildKit: \
                 {}, and pass --builder docker",
                self.name(),
                if cfg!(target_os = "macos") {
                    "install Docker Desktop"
                } else {
                    "run `apt install docker.io docker-buildx`"
                }
            )),
            None => failure,
        }
    }

    /// Checks the inputs. A Dockerfile that has to be written goes to `dockerfile`. The command writes the image's id to `id_file`.
    pub fn build_command(
        &self,
        named: &NamedBuild,
        target: &BuildTarget,
        dockerfile: &Path,
        id_file: &Path,
    ) -> Result<Command, Failure> {
        let files = BuildFiles::find(&named.build, dockerfile)?;
        let mut command = Command::new(self.name());
        command.arg("build");
        if self.kind == BuilderKind::Docker {
            // Attestations contain the time of the build, so each build would have another digest.
            command.env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1");
            command.envs(self.has_buildkit.then_some((BUILDKIT_VARIABLE, "1")));
            command.args(named.build.pull.then_some("--pull"));
            command.args(files.dockerfile.as_ref().map(|path| flag("file", path)));
        } else {
            // The OCI format has neither HEALTHCHECK nor SHELL.
            command.args(["--format=docker", "--layers", "--force-rm"]);
            command.arg(match (self.is_old, named.build.pull) {
                (false, true) => "--pull=always",
                (false, false) => "--pull=missing",
                (true, true) => "--pull=true",
                // In later versions this means never.
                (true, false) => "--pull=false",
            });
            command.args(files.plain_dockerfile(dockerfile, target.architecture)?.map(|path| flag("file", path)));
            command.args(files.ignore_file().map(|path| flag("ignorefile", path)));
            self.add_settings(&mut command);
        }
        command.args(target.platform.as_ref().map(|platform| flag("platform", platform)));
        command.arg(flag("iidfile", id_file));
        // With a name in the builder's own storage, later builds can use the image in `FROM`.
        command.args(named.names.iter().chain(&named.build.tags).map(|name| flag("tag", local_name(name))));
        command.args(inputs::common_flags(&named.build)?).args(&named.flags).arg("--").arg(files.context);
        Ok(command)
    }

    fn add_settings(&self, command: &mut Command) {
        if let Some(registries) = &self.registries {
            command.env(RegistriesConfig::VARIABLE, &registries.file);
            if self.kind == BuilderKind::Buildah {
                command.arg(flag("registries-conf-dir", &registries.drop_ins));
            }
        }
        if let Some(runtime) = &self.runtime {
            command.arg(flag("runtime", runtime));
            // An old buildah has no other.
            command.args((!self.is_old || self.kind == BuilderKind::Podman).then_some("--cgroup-manager=cgroupfs"));
            command.arg(ulimit("nofile", Resource::Nofile, MAX_OPEN_FILES));
            command.arg(ulimit("nproc", Resource::Nproc, MAX_PROCESSES));
        }
    }

    /// Returns whether the export is an OCI layout in a folder. Otherwise it is an archive: a service cannot push into a local folder.
    pub fn exports_layout(&self) -> bool {
        !self.kind.is_remote()
    }

    pub fn export_command(&self, id: &str, path: &Path) -> Command {
        let mut command = Command::new(self.name());
        if self.exports_layout() {
            let mut destination = OsString::from("oci:");
            destination.push(path);
            command.args(["push", "--quiet", "--format=v2s2", "--remove-signatures"]);
            command.args((!self.is_old).then_some("--compression-format=gzip")).arg("--");
            command.arg(id.trim_start_matches("sha256:")).arg(destination);
        } else {
            command.arg("save").arg(flag("output", path)).args(["--", id]);
        }
        command
    }
}

fn not_installed(chosen: Option<BuilderKind>) -> Failure {
    let message = match chosen {
        Some(kind) => format!("{} is not installed", kind.program()),
        None => "building an image needs buildah, podman or Docker, and none is installed".to_owned(),
    };
    if cfg!(target_os = "macos") {
        return Failure::failed(message).hint("install Docker Desktop or podman; buildah does not run on macOS");
    }
    let package = match chosen.unwrap_or(BuilderKind::Buildah) {
        BuilderKind::Docker => "docker.io",
        kind => kind.program(),
    };
    Failure::failed(message).hint(format!("install it, for example with `apt install {package}`"))
}

/// The builders' default, crun, fails on hosts with both versions of cgroups. `bellows oci` needs root, and supports no security modules.
#[cfg(feature = "server")]
fn can_use_own_runtime() -> bool {
    let user_has_chosen = ["BUILDAH_RUNTIME", "BUILDAH_ISOLATION"].iter().any(|name| env::var_os(name).is_some());
    nix::unistd::geteuid().is_root() && !user_has_chosen && !bellows_runtime::oci::host_has_security_module()
}

#[cfg(not(feature = "server"))]
fn can_use_own_runtime() -> bool {
    false
}

/// Passes this process's hard limit on. The builders' default is higher than root may set without `CAP_SYS_RESOURCE`.
fn ulimit(name: &str, resource: Resource, max: u64) -> String {
    let limit = getrlimit(resource).maximum.map_or(max, |hard| hard.min(max));
    format!("--ulimit={name}={limit}:{limit}")
}

/// Builders refuse the `_` at the start of an app's default image name.
fn local_name(name: &str) -> String {
    name.strip_prefix('_').map_or_else(|| name.to_owned(), |rest| format!("localhost/bellows-{rest}"))
}
