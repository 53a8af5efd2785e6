//! Computes the steps from a specification.

use std::ffi::{CStr, CString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::{
    ChildStep, EnterStep, HIDDEN_DIRECTORIES, HIDDEN_FILES, HOSTNAME, HOSTS, HostStep, LaunchPlan, NodeParameters,
    ProgramStep, READ_ONLY, RESOLV_CONF,
};
use crate::kernel::capability;
use crate::mount_spec::AttachMode;
use crate::spec::ContainerSpec;

const SAFE: u64 = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
/// As in Docker.
const SHM_BYTES_WITH_DISK: u64 = 64 << 20;
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Computes all steps. `spec` has passed [`ContainerSpec::check`].
pub fn plan(spec: &ContainerSpec, node: &NodeParameters) -> LaunchPlan {
    LaunchPlan { host: host(spec, node), child: child(spec, node), program: program(spec, node) }
}

/// Returns the steps that execute another program in a container, with the same limits and privileges as its own program.
pub fn exec_steps(plan: &LaunchPlan, terminal: bool) -> Vec<EnterStep> {
    let bounds = |step: &&ChildStep| {
        matches!(
            step,
            ChildStep::SetLimit { .. }
                | ChildStep::Capabilities(_)
                | ChildStep::NoNewPrivileges
                | ChildStep::InstallFilter
        )
    };
    let mut steps = vec![EnterStep::ConnectStdio, EnterStep::Program(ProgramStep::StartSession)];
    if terminal {
        steps.push(EnterStep::SetTerminal);
    }
    steps.extend(plan.child.iter().filter(bounds).cloned().map(EnterStep::Child));
    // `ConnectStdio` has closed everything but the pipe for the report.
    let program = plan
        .program
        .iter()
        .filter(|step| !matches!(step, ProgramStep::StartSession | ProgramStep::CloseOtherFds | ProgramStep::Child(_)));
    for step in program {
        match step {
            ProgramStep::WorkingDir(dirs) => {
                steps.push(EnterStep::DieWithSupervisor);
                steps.extend(dirs.last().cloned().map(EnterStep::WorkingDir));
            }
            other => steps.push(EnterStep::Program(other.clone())),
        }
    }
    steps
}

/// Returns the steps of a process that copies files: limited as the program is, but as root of the container and without an execution.
pub fn copy_steps(plan: &LaunchPlan) -> Vec<EnterStep> {
    let mut steps = exec_steps(plan, false);
    steps.retain(|step| match step {
        EnterStep::Program(step) => matches!(step, ProgramStep::StartSession | ProgramStep::ResetAffinity),
        EnterStep::WorkingDir(_) | EnterStep::SetTerminal => false,
        EnterStep::ConnectStdio | EnterStep::Child(_) | EnterStep::DieWithSupervisor => true,
    });
    steps
}

fn host(spec: &ContainerSpec, node: &NodeParameters) -> Vec<HostStep> {
    let mut resolv = String::new();
    for server in &node.nameservers {
        resolv.push_str(&format!("nameserver {server}\n"));
    }
    if !node.search_domain.is_empty() {
        resolv.push_str(&format!("search {}\n", node.search_domain));
    }
    let ipv6 = if node.has_ipv6 { "::1\tlocalhost\n" } else { "" };
    let mut hosts = format!("127.0.0.1\tlocalhost\n{ipv6}{}\t{}\n", node.address, spec.hostname);
    for (name, address) in &spec.extra_hosts {
        hosts.push_str(&format!("{}\t{name}\n", address.unwrap_or(node.address.into())));
    }
    let mut steps = vec![
        HostStep::WritableLayer { size_bytes: spec.limits.scratch_bytes },
        HostStep::EtcFile { name: HOSTS, content: hosts.into_bytes() },
        HostStep::EtcFile { name: HOSTNAME, content: format!("{}\n", spec.hostname).into_bytes() },
        HostStep::EtcFile { name: RESOLV_CONF, content: resolv.into_bytes() },
        HostStep::Overlay,
        HostStep::Pipes,
        HostStep::Clone,
        HostStep::MapIds,
    ];
    if !spec.ulimits.is_empty() || !spec.sysctls.is_empty() {
        steps.push(HostStep::ApplySettings);
    }
    steps.push(HostStep::JoinCgroups);
    if node.bare {
        steps.push(HostStep::MountProc);
    }
    steps
}

fn child(spec: &ContainerSpec, node: &NodeParameters) -> Vec<ChildStep> {
    let mount = |kind, target, flags, data: &'static CStr| ChildStep::Mount { kind, target, flags, data: data.into() };
    let default_shm_bytes = if spec.scratch_on_disk { SHM_BYTES_WITH_DISK } else { spec.limits.scratch_bytes };
    let shm_bytes = if spec.shm_bytes == 0 { default_shm_bytes } else { spec.shm_bytes };
    let shared_memory = c_string(format!("mode=1777,size={shm_bytes}").as_bytes());
    let present = |path: &&'static CStr| node.present.contains(path);
    let mut steps = vec![ChildStep::DieWithLauncher];
    if node.bare {
        steps.extend([ChildStep::AwaitLauncher, ChildStep::AttachRoot]);
    } else {
        steps.extend([ChildStep::AttachRoot, mount(c"proc", c"proc", SAFE, c"")]);
    }
    steps.extend([
        ChildStep::AttachSys,
        mount(c"devpts", c"dev/pts", libc::MS_NOSUID | libc::MS_NOEXEC, c"newinstance,ptmxmode=0666,mode=0620,max=256"),
        mount(c"mqueue", c"dev/mqueue", SAFE, c""),
        ChildStep::Mount { kind: c"tmpfs", target: c"dev/shm", flags: SAFE, data: shared_memory.into() },
    ]);
    steps.extend(HIDDEN_FILES.into_iter().filter(present).map(ChildStep::HideFile));
    steps.extend(HIDDEN_DIRECTORIES.into_iter().filter(present).map(ChildStep::HideDirectory));
    steps.extend(READ_ONLY.into_iter().filter(present).map(ChildStep::MakeReadOnly));
    let hostname = ChildStep::Hostname(c_string(spec.hostname.as_bytes()));
    if node.bare {
        steps.extend([ChildStep::ChangeRoot, hostname]);
    } else {
        steps.extend([ChildStep::PivotRoot, ChildStep::UnmountHost, hostname, ChildStep::AwaitLauncher]);
    }
    steps.extend([ChildStep::CgroupNamespace, ChildStep::BecomeRoot, ChildStep::ChownMounts]);
    steps.push(ChildStep::MountCgroups(node.visible_controllers.clone()));
    steps.extend(attach_mounts(node));
    if spec.working_dir != Path::new("/") {
        let path = c_string(spec.working_dir.as_os_str().as_bytes());
        steps.push(ChildStep::CreateWorkingDir { path, owner: [spec.user.uid, spec.user.gid] });
    }
    steps.extend(default_limits(spec, node));
    steps.push(ChildStep::ConnectStdio);
    if spec.read_only {
        steps.push(ChildStep::MakeRootReadOnly);
    }
    if spec.has_init() {
        steps.extend(node.can_expose_outputs.then_some(ChildStep::ExposeOutputs));
        steps.extend(drop_privileges(spec));
        steps.push(if spec.idle { ChildStep::SkipProgram } else { ChildStep::StartProgram });
    } else {
        steps.push(ChildStep::StartProgramAsInit);
        steps.extend(drop_privileges(spec));
    }
    steps.push(ChildStep::BecomeInit);
    steps
}

/// Returns the limits that `spec` does not set itself. Once lowered, a hard limit could not be raised to what it asks for.
fn default_limits(spec: &ContainerSpec, node: &NodeParameters) -> impl Iterator<Item = ChildStep> {
    let open_files = spec.limits.open_files.min(node.max_open_files);
    let defaults = [(libc::RLIMIT_NOFILE, open_files), (libc::RLIMIT_CORE, 0)];
    let is_set = |resource| spec.ulimits.iter().any(|limit| limit.resource == resource);
    defaults
        .into_iter()
        .filter(move |(resource, _)| !is_set(*resource))
        .map(|(resource, value)| ChildStep::SetLimit { resource, value })
}

fn drop_privileges(spec: &ContainerSpec) -> [ChildStep; 3] {
    [
        ChildStep::Capabilities(capability::adjusted_set(&spec.drop_capabilities, &spec.add_capabilities)),
        ChildStep::NoNewPrivileges,
        ChildStep::InstallFilter,
    ]
}

/// Returns the steps by which a program that is its own init prepares its PID namespace: a `/proc` that shows it, with the usual paths hidden,
/// and then fewer privileges.
fn own_pid_namespace(spec: &ContainerSpec, node: &NodeParameters) -> Vec<ProgramStep> {
    let present = |path: &&'static CStr| node.present.contains(path) && path.to_bytes().starts_with(b"proc/");
    let cover = |target| ChildStep::Mount { kind: c"tmpfs", target, flags: libc::MS_RDONLY, data: c"size=0k".into() };
    let mut steps = vec![ChildStep::Mount { kind: c"proc", target: c"proc", flags: SAFE, data: c"".into() }];
    steps.extend(HIDDEN_FILES.into_iter().filter(present).map(ChildStep::HideFile));
    steps.extend(HIDDEN_DIRECTORIES.into_iter().filter(present).map(cover));
    steps.extend(READ_ONLY.into_iter().filter(present).map(ChildStep::MakeReadOnly));
    steps.extend(drop_privileges(spec));
    steps.into_iter().map(ProgramStep::Child).collect()
}

fn program(spec: &ContainerSpec, node: &NodeParameters) -> Vec<ProgramStep> {
    let env = environment(spec);
    let mut steps = if spec.has_init() { Vec::new() } else { own_pid_namespace(spec, node) };
    steps.extend([ProgramStep::StartSession, ProgramStep::CloseOtherFds]);
    steps.extend(spec.ulimits.iter().copied().map(ProgramStep::SetLimit));
    steps.extend([
        ProgramStep::Groups(spec.user.groups.clone()),
        ProgramStep::Group(spec.user.gid),
        ProgramStep::User(spec.user.uid),
        ProgramStep::WorkingDir(prefixes(spec)),
        ProgramStep::ResetAffinity,
        ProgramStep::ResetSignals,
        ProgramStep::Execute {
            candidates: spec.args.first().map(|name| candidates(name, &env)).unwrap_or_default(),
            args: spec.args.iter().map(|a| c_string(a.as_bytes())).collect(),
            env: env.iter().map(|e| c_string(e.as_bytes())).collect(),
        },
    ]);
    steps
}

fn environment(spec: &ContainerSpec) -> Vec<String> {
    let mut env = spec.env.clone();
    for (name, value) in [("PATH", DEFAULT_PATH), ("HOSTNAME", &spec.hostname)] {
        if !env.iter().any(|e| e.strip_prefix(name).is_some_and(|rest| rest.starts_with('='))) {
            env.push(format!("{name}={value}"));
        }
    }
    env
}

/// Returns where a program may be: the name itself when it has a slash, else each directory of PATH with it.
fn candidates(name: &str, env: &[String]) -> Vec<CString> {
    if name.contains('/') {
        return vec![c_string(name.as_bytes())];
    }
    let path = env.iter().find_map(|e| e.strip_prefix("PATH=")).unwrap_or(DEFAULT_PATH);
    let in_dir = |dir: &str| c_string(format!("{}/{name}", if dir.is_empty() { "." } else { dir }).as_bytes());
    path.split(':').map(in_dir).collect()
}

/// Returns `/`, `/a`, `/a/b`, ... up to the working directory.
fn prefixes(spec: &ContainerSpec) -> Vec<CString> {
    let mut all: Vec<CString> = spec.working_dir.ancestors().map(|dir| c_string(dir.as_os_str().as_bytes())).collect();
    all.reverse();
    all
}

fn attach_mounts(node: &NodeParameters) -> Vec<ChildStep> {
    let mut steps = Vec::new();
    let mut last_steps = Vec::new();
    for (tree, (path, mode)) in &node.mounts {
        let path = c_string(path.as_os_str().as_bytes());
        if *mode == AttachMode::ThenReadOnly {
            last_steps.push(ChildStep::MakeTreeReadOnly(*tree, path.clone()));
        }
        steps.push(match mode {
            AttachMode::Whole | AttachMode::ThenReadOnly => ChildStep::AttachTree(*tree, path),
            AttachMode::SingleFile => ChildStep::AttachFile(*tree, path),
        });
    }
    steps.extend(last_steps);
    steps
}

/// The bytes were checked to hold no NUL; anything after one would be cut off.
fn c_string(bytes: &[u8]) -> CString {
    let end = bytes.iter().position(|b| *b == 0).unwrap_or(bytes.len());
    CString::new(&bytes[..end]).unwrap_or_default()
}
