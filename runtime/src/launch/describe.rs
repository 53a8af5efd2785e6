//! Describes set-up steps for error messages: phrases that follow "cannot".

use std::ffi::CStr;

use crate::oci::{BundleStep, Target};
use crate::steps::{ChildStep, HostStep, ProgramStep};

pub fn host(step: &HostStep) -> String {
    match step {
        HostStep::WritableLayer { size_bytes } => format!("create the writable layer of {size_bytes} bytes"),
        HostStep::EtcFile { name, .. } => format!("write /etc/{}", name.to_string_lossy()),
        HostStep::Overlay => "mount the writable layer over the image".to_owned(),
        HostStep::Pipes => "create the output pipes".to_owned(),
        HostStep::Clone => "create the container's first process".to_owned(),
        HostStep::MapIds => "map the container's user and group ids".to_owned(),
        HostStep::ApplySettings => "apply ulimits and sysctls".to_owned(),
        HostStep::JoinCgroups => "add the container to its cgroups".to_owned(),
        HostStep::MountProc => "mount proc on /proc".to_owned(),
    }
}

/// Paths are those inside the container.
pub fn child(step: &ChildStep) -> String {
    let inside = |path: &CStr| format!("/{}", path.to_string_lossy());
    match step {
        ChildStep::DieWithLauncher => "monitor the launcher".to_owned(),
        ChildStep::AttachRoot => "attach the root file system".to_owned(),
        ChildStep::Mount { kind, target, .. } => format!("mount {} on {}", kind.to_string_lossy(), inside(target)),
        ChildStep::AttachSys => "attach /sys".to_owned(),
        ChildStep::HideFile(path) | ChildStep::HideDirectory(path) => format!("hide {}", inside(path)),
        ChildStep::MakeReadOnly(path) => format!("make {} read-only", inside(path)),
        ChildStep::PivotRoot => "change the root directory".to_owned(),
        ChildStep::UnmountHost => "unmount the host's file systems".to_owned(),
        ChildStep::ChangeRoot => "change the root directory".to_owned(),
        ChildStep::Hostname(name) => format!("set the host name {}", name.to_string_lossy()),
        ChildStep::AwaitLauncher => "wait for the launcher".to_owned(),
        ChildStep::CgroupNamespace => "create a cgroup namespace".to_owned(),
        ChildStep::MountCgroups(_) => "mount the container's cgroups on /sys/fs/cgroup".to_owned(),
        ChildStep::BecomeRoot => "become root of the user namespace".to_owned(),
        ChildStep::MakeTreeReadOnly(_, path) => format!("make {} read-only", path.to_string_lossy()),
        ChildStep::AttachTree(_, path) | ChildStep::AttachFile(_, path) => {
            format!(
                "mount {} (a file cannot replace a folder of the image, nor a folder a file)",
                path.to_string_lossy()
            )
        }
        ChildStep::CreateWorkingDir { path, .. } => format!("create the working directory {}", path.to_string_lossy()),
        ChildStep::ExposeOutputs => "mount the output pipes on /proc/1/fd".to_owned(),
        ChildStep::ChownMounts => "change the owner of /dev/pts and /dev/shm".to_owned(),
        ChildStep::SetLimit { resource, value } => format!("set the resource limit {} to {value}", limit(*resource)),
        ChildStep::MakeRootReadOnly => "make the root file system read-only".to_owned(),
        ChildStep::ConnectStdio => "connect the standard streams".to_owned(),
        ChildStep::Capabilities(mask) => format!("drop all capabilities but {mask:#x}"),
        ChildStep::NoNewPrivileges => "set no_new_privs".to_owned(),
        ChildStep::InstallFilter => "install the system call filter".to_owned(),
        ChildStep::StartProgram | ChildStep::StartProgramAsInit => "create the program's process".to_owned(),
        ChildStep::SkipProgram => "report the start".to_owned(),
        ChildStep::BecomeInit => "execute the init".to_owned(),
        ChildStep::Bundle(step) => bundle(step),
        ChildStep::BecomeProgram => "prepare the program".to_owned(),
    }
}

pub fn program(step: &ProgramStep) -> String {
    let last =
        |all: &[std::ffi::CString]| all.last().map_or_else(String::new, |one| one.to_string_lossy().into_owned());
    match step {
        ProgramStep::StartSession => "start a session".to_owned(),
        ProgramStep::CloseOtherFds => "close all other files".to_owned(),
        ProgramStep::LeakFd(descriptor) => format!("leave descriptor {descriptor} open"),
        ProgramStep::SetLimit(limit) => format!("set the ulimit {} to {}:{}", limit.name(), limit.soft, limit.hard),
        ProgramStep::Groups(groups) => format!("set the supplementary groups {groups:?}"),
        ProgramStep::Group(id) => format!("change to group {id}"),
        ProgramStep::User(id) => format!("change to user {id}"),
        ProgramStep::WorkingDir(dirs) => format!("change to the working directory {}", last(dirs)),
        ProgramStep::ResetAffinity => "reset the CPU affinity".to_owned(),
        ProgramStep::ResetSignals => "reset the signals".to_owned(),
        ProgramStep::Execute { args, .. } => {
            format!("execute {}", args.first().map_or_else(String::new, |name| name.to_string_lossy().into_owned()))
        }
        ProgramStep::Child(step) => child(step),
        ProgramStep::Bundle(step) => bundle(step),
    }
}

fn bundle(step: &BundleStep) -> String {
    let place = |target: &Target| format!("/{}", target.path.to_string_lossy().trim_start_matches('.'));
    match step {
        BundleStep::Enter { kind, .. } => format!("enter a namespace given by path (CLONE_NEW {kind:#x})"),
        BundleStep::EnterNetwork => "enter the container's network namespace".to_owned(),
        BundleStep::AttachRoot(path) => format!("attach the root file system {}", path.to_string_lossy()),
        BundleStep::Mount { kind, target, .. } => format!("mount {} on {}", kind.to_string_lossy(), place(target)),
        BundleStep::Attach { target, .. } | BundleStep::AttachSent(target) => {
            format!("bind a mount on {}", place(target))
        }
        BundleStep::Node { target, .. } => format!("create the device {}", place(target)),
        BundleStep::Link { target, .. } => format!("create the link {}", place(target)),
        BundleStep::Sysctl { file, value } => {
            format!("write {:?} to {}", value.to_string_lossy(), file.to_string_lossy())
        }
        BundleStep::Mask(path) => format!("mask {}", path.to_string_lossy()),
        BundleStep::Protect(path) => format!("make {} read-only", path.to_string_lossy()),
        BundleStep::Console { .. } => "set up the terminal from /dev/pts".to_owned(),
        BundleStep::Hook { hook, .. } => format!("run {}", hook.name),
        BundleStep::Limit { resource, soft, hard } => format!("set resource limit {resource} to {soft} (hard {hard})"),
        BundleStep::WorkingDir(dirs) => {
            format!("enter the working directory {}", dirs.last().map(|d| d.to_string_lossy()).unwrap_or_default())
        }
        BundleStep::Find(candidates) => {
            format!("find the program {}", candidates.first().map(|c| c.to_string_lossy()).unwrap_or_default())
        }
        BundleStep::Filter(_) => "load the system call filter".to_owned(),
        other => format!("perform {other:?}"),
    }
}

/// Names a resource limit like `man setrlimit`.
fn limit(resource: u32) -> String {
    match resource {
        libc::RLIMIT_NOFILE => "RLIMIT_NOFILE".to_owned(),
        libc::RLIMIT_CORE => "RLIMIT_CORE".to_owned(),
        other => format!("number {other}"),
    }
}
