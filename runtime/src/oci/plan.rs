//! Computes the launch steps of a configuration. Pure, so that tests need no kernel.

use std::ffi::CStr;
use std::path::PathBuf;

use oci_spec::runtime::{Hook, Linux, LinuxNamespace, LinuxNamespaceType, Spec};

use super::config::{self, Bundle};
use super::filesystem::{self, BindSource, HostCgroups, OciMountSource};
use super::process::{self, ProcessContext, c_string};
use super::seccomp::{self, CompiledFilter};
use super::{BundleStep, ChildHook, OciError, mounts, names};
use crate::steps::{ChildStep, LaunchPlan, ProgramStep};

/// Stages at which the child and the launching process synchronise.
pub mod stage {
    /// The child exists and waits for its user and group mappings.
    pub const CLONED: u32 = 1;
    /// Everything is mounted except cgroups. The child waits to be moved into them.
    pub const IN_CGROUPS: u32 = 2;
    /// Everything is mounted. Hooks on the host run.
    pub const MOUNTED: u32 = 3;
    /// Only waiting for `start` and executing the program are left.
    pub const READY: u32 = 4;
}

#[derive(Debug, Clone, Default)]
pub struct CreateFlags {
    /// `create`: the program waits for `start`.
    pub awaits_start: bool,
    /// Number of descriptors after standard error that the program inherits.
    pub preserved: u32,
}

#[derive(Debug)]
pub struct BundlePlan {
    pub steps: LaunchPlan,
    pub root: Option<BindSource>,
    /// Mounts to open before the clone.
    pub trees: Vec<OciMountSource>,
    /// Mounts to open after the cgroups were created.
    pub cgroup_mounts: Vec<BindSource>,
    /// Existing namespaces to enter, in order: path and CLONE_NEW*.
    pub namespaces: Vec<(PathBuf, i32)>,
    /// Pidfd of a process whose namespaces are entered first, all at once.
    pub first_process: Option<i32>,
    /// Entered by the launching process before the clone: only children can be in another PID namespace.
    pub pid_namespace: Option<PathBuf>,
    /// CLONE_NEW* for the clone.
    pub new_namespaces: i32,
    /// User and group mappings of a new user namespace.
    pub ids: Option<[String; 2]>,
    pub filter: Option<CompiledFilter>,
    pub oom_score: Option<i32>,
    /// True if hooks on the host run after everything is mounted.
    pub has_host_hooks: bool,
    pub has_child_hooks: bool,
}

pub fn plan(bundle: &Bundle, requested: &CreateFlags, host: &HostCgroups) -> Result<BundlePlan, OciError> {
    let spec = &bundle.spec;
    let (Some(linux), Some(root)) = (spec.linux(), spec.root()) else {
        return Err(OciError::refused("linux", "is missing"));
    };
    let Some(process) = spec.process() else {
        return Err(OciError::refused("process", "is missing: there is nothing to execute"));
    };
    let files = filesystem::files(spec, linux, &bundle.folder, host)?;
    let filter = linux.seccomp().as_ref().map(seccomp::compile).transpose()?;
    let context = ProcessContext {
        ready: stage::READY,
        awaits_start: requested.awaits_start,
        preserved: requested.preserved,
        hooks: child_hooks("startContainer", spec.hooks().as_ref().and_then(|h| h.start_container().as_ref()))?,
        filter: filter.as_ref().map(|compiled| compiled.flags),
    };
    let (namespaces, new_namespaces) = namespaces(linux);
    let path = bundle.folder.join(root.path());
    let paused = has_host_hooks(spec);
    let child = child(spec, linux, Child { root: &path, files: files.steps, paused })?;
    Ok(BundlePlan {
        steps: LaunchPlan { host: Vec::new(), child, program: process::steps(process, context)? },
        root: Some(root_part(path)),
        trees: files.trees,
        cgroup_mounts: files.cgroup_mounts,
        namespaces,
        first_process: None,
        pid_namespace: config::namespace_path(linux, LinuxNamespaceType::Pid).flatten().map(PathBuf::from),
        new_namespaces: if enters_user(linux) { 0 } else { new_namespaces },
        ids: ids(linux),
        filter,
        oom_score: process.oom_score_adj(),
        has_host_hooks: paused,
        has_child_hooks: has_child_hooks(spec),
    })
}

/// True if an existing user namespace is entered. New namespaces are then created inside it, after the clone.
fn enters_user(linux: &Linux) -> bool {
    matches!(config::namespace_path(linux, LinuxNamespaceType::User), Some(Some(_)))
}

/// True for a new network namespace that belongs to the host's user namespace. A thread of the launching process can then create it.
pub fn network_apart(namespaces: &[LinuxNamespace]) -> bool {
    let new = config::path_among(namespaces, LinuxNamespaceType::Network) == Some(None);
    new && config::path_among(namespaces, LinuxNamespaceType::User).is_none()
}

/// Private propagation: the host does not see mounts inside.
fn root_part(source: PathBuf) -> BindSource {
    let propagation = libc::MS_PRIVATE | libc::MS_REC;
    BindSource { source, recursive: true, top: (0, 0), deep: (0, 0), propagation, shifted: None }
}

fn ids(linux: &Linux) -> Option<[String; 2]> {
    match config::namespace_path(linux, LinuxNamespaceType::User) {
        Some(None) => {
            let of = |maps: &Option<Vec<_>>| filesystem::lines(maps.as_deref().unwrap_or_default());
            Some([of(linux.uid_mappings()), of(linux.gid_mappings())])
        }
        _ => None,
    }
}

/// Returns the existing namespaces to enter, the user namespace first because it gives the right to enter the others, and the flags of the new ones. The
/// cgroup namespace is created later, and a separate network namespace by [`super::network`].
fn namespaces(linux: &Linux) -> (Vec<(PathBuf, i32)>, i32) {
    let (mut entered, mut new) = (Vec::new(), 0);
    let named = linux.namespaces().as_deref().unwrap_or_default();
    for namespace in named {
        let (kind, _) = names::namespace(namespace.typ());
        match (namespace.typ(), config::path_among(named, namespace.typ()).flatten()) {
            (LinuxNamespaceType::Pid, Some(_)) => {}
            (LinuxNamespaceType::User, Some(path)) => entered.insert(0, (path.to_owned(), kind)),
            (_, Some(path)) => entered.push((path.to_owned(), kind)),
            (LinuxNamespaceType::Cgroup, None) => {}
            (LinuxNamespaceType::Network, None) if network_apart(named) => {}
            (_, None) => new |= kind,
        }
    }
    (entered, new)
}

fn has_host_hooks(spec: &Spec) -> bool {
    let some = |hooks: &Option<Vec<Hook>>| hooks.as_ref().is_some_and(|hooks| !hooks.is_empty());
    spec.hooks().as_ref().is_some_and(|hooks| some(hooks.prestart()) || some(hooks.create_runtime()))
}

fn has_child_hooks(spec: &Spec) -> bool {
    let some = |hooks: &Option<Vec<Hook>>| hooks.as_ref().is_some_and(|hooks| !hooks.is_empty());
    spec.hooks().as_ref().is_some_and(|hooks| some(hooks.create_container()) || some(hooks.start_container()))
}

struct Child<'a> {
    root: &'a std::path::Path,
    files: Vec<BundleStep>,
    paused: bool,
}

/// Returns the steps of the first process. It waits for its id mappings before it mounts anything, and for its cgroups only when a step needs them.
fn child(spec: &Spec, linux: &Linux, with: Child<'_>) -> Result<Vec<ChildStep>, OciError> {
    let bundle = ChildStep::Bundle;
    let mut steps = vec![ChildStep::DieWithLauncher];
    let (entered, new) = namespaces(linux);
    let enter =
        |(place, (_, kind)): (usize, &(PathBuf, i32))| bundle(BundleStep::Enter { namespace: place, kind: *kind });
    steps.extend(entered.iter().enumerate().map(enter));
    let user = config::namespace_path(linux, LinuxNamespaceType::User);
    if enters_user(linux) {
        steps.push(bundle(BundleStep::Unshare(new)));
    }
    if user == Some(None) {
        steps.push(bundle(BundleStep::Wait(stage::CLONED)));
    }
    steps.push(bundle(BundleStep::Propagation(outer_propagation(linux)?)));
    steps.push(bundle(BundleStep::AttachRoot(c_string(with.root.as_os_str().as_encoded_bytes()))));
    if user.is_some() {
        // The kernel resets the parent-death signal when the user changes.
        steps.extend([ChildStep::BecomeRoot, ChildStep::DieWithLauncher]);
    }
    steps.push(bundle(BundleStep::Umask(0o022)));
    let mut files = with.files;
    if network_apart(linux.namespaces().as_deref().unwrap_or_default()) {
        let place = files.iter().position(shows_network).unwrap_or(files.len());
        files.insert(place, BundleStep::EnterNetwork);
    }
    let grouped = files.iter().position(shows_cgroups).unwrap_or(files.len());
    let after = files.split_off(grouped);
    steps.extend(files.into_iter().map(bundle));
    steps.push(bundle(BundleStep::Wait(stage::IN_CGROUPS)));
    if config::namespace_path(linux, LinuxNamespaceType::Cgroup) == Some(None) {
        steps.push(ChildStep::CgroupNamespace);
    }
    steps.extend(after.into_iter().map(bundle));
    steps.extend(sysctls(linux).map(bundle));
    if with.paused {
        steps.push(bundle(BundleStep::Wait(stage::MOUNTED)));
    }
    let hooks = child_hooks("createContainer", spec.hooks().as_ref().and_then(|h| h.create_container().as_ref()))?;
    steps.extend(hooks.into_iter().map(|hook| bundle(BundleStep::Hook { hook, created: false })));
    steps.extend([ChildStep::PivotRoot, ChildStep::UnmountHost]);
    steps.extend(inside(spec, linux)?);
    steps.push(ChildStep::BecomeProgram);
    Ok(steps)
}

/// True if a step must run in the container's network namespace, because the file system shows it, as sysfs does.
fn shows_network(step: &BundleStep) -> bool {
    const BLIND: [&CStr; 6] = [c"proc", c"tmpfs", c"devpts", c"mqueue", c"cgroup", c"cgroup2"];
    matches!(step, BundleStep::Mount { kind, .. } if !BLIND.contains(&kind.as_c_str()))
}

/// True if a step must run in the container's cgroups.
fn shows_cgroups(step: &BundleStep) -> bool {
    match step {
        BundleStep::AttachSent(_) => true,
        BundleStep::Mount { kind, .. } => matches!(kind.to_bytes(), b"cgroup" | b"cgroup2"),
        _ => false,
    }
}

/// Returns the steps after the host's tree is unmounted.
fn inside(spec: &Spec, linux: &Linux) -> Result<Vec<ChildStep>, OciError> {
    let mut steps = Vec::new();
    if let Some(name) = spec.hostname().as_ref().filter(|name| !name.is_empty()) {
        steps.push(ChildStep::Hostname(c_string(name.as_bytes())));
    }
    if let Some(name) = spec.domainname().as_ref().filter(|name| !name.is_empty()) {
        steps.push(ChildStep::Bundle(BundleStep::Domainname(c_string(name.as_bytes()))));
    }
    let path = |text: &String| c_string(text.as_bytes());
    steps
        .extend(linux.readonly_paths().iter().flatten().map(|text| ChildStep::Bundle(BundleStep::Protect(path(text)))));
    steps.extend(linux.masked_paths().iter().flatten().map(|text| ChildStep::Bundle(BundleStep::Mask(path(text)))));
    if let Some(flags) = named_propagation(linux)? {
        steps.push(ChildStep::Bundle(BundleStep::RootPropagation(flags)));
    }
    if spec.root().as_ref().and_then(|root| root.readonly()).unwrap_or(false) {
        steps.push(ChildStep::Bundle(BundleStep::RootReadOnly));
    }
    if let Some(personality) = linux.personality() {
        use oci_spec::runtime::LinuxPersonalityDomain::{PerLinux, PerLinux32};
        let persona = match personality.domain() {
            PerLinux => 0,
            PerLinux32 => PER_LINUX_32,
        };
        steps.push(ChildStep::Bundle(BundleStep::Personality(persona)));
    }
    Ok(steps)
}

/// `PER_LINUX32` of the kernel.
const PER_LINUX_32: u32 = 8;

fn named_propagation(linux: &Linux) -> Result<Option<u64>, OciError> {
    let Some(name) = linux.rootfs_propagation().as_ref().filter(|name| !name.is_empty()) else { return Ok(None) };
    match mounts::propagation(name) {
        Some(flags) => Ok(Some(flags)),
        None => Err(OciError::refused("linux.rootfsPropagation", format!("{name:?} is not a mount propagation"))),
    }
}

/// Returns the propagation for the host's tree, which is unmounted later: new mounts of the host may appear, none propagate out.
fn outer_propagation(linux: &Linux) -> Result<u64, OciError> {
    let private = named_propagation(linux)?.is_some_and(|flags| flags & libc::MS_PRIVATE != 0);
    Ok(libc::MS_REC | if private { libc::MS_PRIVATE } else { libc::MS_SLAVE })
}

/// Sorted by name, because a JSON object has no order.
fn sysctls(linux: &Linux) -> impl Iterator<Item = BundleStep> {
    let mut all: Vec<(&String, &String)> = linux.sysctl().iter().flatten().collect();
    all.sort();
    all.into_iter().map(|(name, value)| {
        let path = if name.contains('/') { name.clone() } else { name.replace('.', "/") };
        let file = c_string(format!("/proc/sys/{path}").as_bytes());
        BundleStep::Sysctl { file, value: c_string(value.as_bytes()) }
    })
}

fn child_hooks(phase: &str, hooks: Option<&Vec<Hook>>) -> Result<Vec<ChildHook>, OciError> {
    let hooks = hooks.into_iter().flatten().enumerate();
    hooks
        .map(|(number, hook)| {
            let args = hook.args().iter().flatten();
            let mut args = process::strings(args);
            let path = c_string(hook.path().as_os_str().as_encoded_bytes());
            if args.is_empty() {
                args.push(path.clone());
            }
            let env = process::strings(hook.env().iter().flatten());
            let name = format!("{phase} hook {} ({})", number + 1, hook.path().display());
            let most = crate::launch::bundle::MOST_WORDS;
            if args.len() >= most || env.len() >= most {
                return Err(OciError::refused(format!("hooks.{phase}"), format!("more than {} words", most - 1)));
            }
            let timeout_s = hook.timeout().and_then(|s| u64::try_from(s).ok());
            Ok(ChildHook { name, path, args, env, timeout_s })
        })
        .collect()
}

/// Returns arguments and environment of the program.
pub fn execution(plan: &LaunchPlan) -> (&[std::ffi::CString], &[std::ffi::CString]) {
    match plan.program.last() {
        Some(ProgramStep::Execute { args, env, .. }) => (args, env),
        _ => (&[], &[]),
    }
}
