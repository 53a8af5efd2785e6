//! Protections of test launchers, some of which are switched off.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::str::FromStr;

use super::Protection;
use crate::kernel::{capability, cgroup};
use crate::launch::{CGROUP_ROOT, server};
use crate::steps::{ChildStep, LaunchPlan, ProgramStep};

const NAMES: [(&str, Protection); 16] = [
    ("filter", Protection::Filter),
    ("no_new_privileges", Protection::NoNewPrivileges),
    ("capabilities", Protection::Capabilities),
    ("user_namespace", Protection::UserNamespace),
    ("network_namespace", Protection::NetworkNamespace),
    ("ipc_namespace", Protection::IpcNamespace),
    ("cgroup_namespace", Protection::CgroupNamespace),
    ("hidden_paths", Protection::HiddenPaths),
    ("read_only_paths", Protection::ReadOnlyPaths),
    ("pivot", Protection::Pivot),
    ("closed_descriptors", Protection::ClosedDescriptors),
    ("limits", Protection::Limits),
    ("devices", Protection::Devices),
    ("terminals", Protection::Terminals),
    ("inherited_settings", Protection::InheritedSettings),
    ("mount_points", Protection::MountPoints),
];

impl Protection {
    /// Returns the name that [`Protection::from_str`] parses.
    pub fn name(self) -> &'static str {
        NAMES.into_iter().find(|(_, protection)| *protection == self).map_or("", |(name, _)| name)
    }
}

impl FromStr for Protection {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let found = NAMES.into_iter().find(|(name, _)| *name == text);
        found.map(|(_, protection)| protection).ok_or_else(|| format!("unknown protection {text:?}"))
    }
}

/// Runs a launcher like [`crate::launch::launcher_main`], whose containers lack the given protections.
pub fn weakened_launcher_main(disabled: Vec<Protection>) -> i32 {
    server::run(WeakenedProtections { disabled, device_group: None })
}

#[derive(Debug, Default)]
pub struct WeakenedProtections {
    disabled: Vec<Protection>,
    /// A cgroup whose members may use every device, if [`Protection::Devices`] is off.
    device_group: Option<OwnedFd>,
}

impl WeakenedProtections {
    pub fn has(&self, protection: Protection) -> bool {
        !self.disabled.contains(&protection)
    }

    pub fn are_complete(&self) -> bool {
        self.disabled.is_empty()
    }

    /// Called while the host's cgroup tree can still be reached.
    pub fn open_device_group(&mut self) -> io::Result<()> {
        if self.has(Protection::Devices) {
            return Ok(());
        }
        let root = Path::new(CGROUP_ROOT);
        let group = cgroup::hierarchy_of(root, "devices").ok().flatten().unwrap_or_else(|| root.to_owned());
        self.device_group = Some(OpenOptions::new().write(true).open(group.join("cgroup.procs"))?.into());
        Ok(())
    }

    pub fn device_group(&self) -> Option<&OwnedFd> {
        self.device_group.as_ref()
    }

    /// Removes the steps of the disabled protections. `leaked` is a descriptor of the launcher to leave open. Namespaces are chosen by the
    /// code that clones the process.
    pub fn adapt(&self, plan: &mut LaunchPlan, leaked: i32) {
        for protection in &self.disabled {
            match protection {
                Protection::Filter => plan.child.retain(|step| *step != ChildStep::InstallFilter),
                Protection::NoNewPrivileges => allow_new_privileges(&mut plan.child),
                Protection::Capabilities => keep_capabilities(&mut plan.child, !self.has(Protection::UserNamespace)),
                Protection::CgroupNamespace => {
                    // Containers may mount cgroups only in a namespace of their own.
                    plan.child.retain(|step| !matches!(step, ChildStep::CgroupNamespace | ChildStep::MountCgroups(_)));
                }
                Protection::HiddenPaths => {
                    plan.child.retain(|step| !matches!(step, ChildStep::HideFile(_) | ChildStep::HideDirectory(_)));
                }
                Protection::ReadOnlyPaths => plan.child.retain(|step| !matches!(step, ChildStep::MakeReadOnly(_))),
                Protection::Pivot => use_chroot(&mut plan.child),
                Protection::ClosedDescriptors => {
                    plan.program.retain(|step| *step != ProgramStep::CloseOtherFds);
                    plan.program.insert(0, ProgramStep::LeakFd(leaked));
                }
                Protection::Limits => plan.child.retain(|step| !matches!(step, ChildStep::SetLimit { .. })),
                Protection::Terminals => allow_any_number_of_terminals(&mut plan.child),
                Protection::UserNamespace | Protection::NetworkNamespace | Protection::IpcNamespace => {}
                Protection::Devices | Protection::InheritedSettings => {}
                Protection::MountPoints => plan.child.retain(|step| *step != ChildStep::ExposeOutputs),
            }
        }
    }
}

/// Without no_new_privs the filter needs a capability, so it is installed before these are dropped.
fn allow_new_privileges(steps: &mut Vec<ChildStep>) {
    steps.retain(|step| *step != ChildStep::NoNewPrivileges);
    let filter = steps.iter().position(|step| *step == ChildStep::InstallFilter).map(|at| steps.remove(at));
    let capabilities = steps.iter().position(|step| matches!(step, ChildStep::Capabilities(_)));
    if let (Some(filter), Some(at)) = (filter, capabilities) {
        steps.insert(at, filter);
    }
}

/// Keeps all capabilities in a user namespace, else all that this process has itself.
fn keep_capabilities(steps: &mut [ChildStep], of_the_host: bool) {
    let all = (1 << (capability::LAST + 1)) - 1;
    let own =
        if of_the_host { rustix::thread::capabilities(None).map_or(0, |sets| sets.permitted.bits()) } else { all };
    for step in steps {
        if let ChildStep::Capabilities(mask) = step {
            *mask = own;
        }
    }
}

fn allow_any_number_of_terminals(steps: &mut [ChildStep]) {
    for step in steps {
        if let ChildStep::Mount { kind, data, .. } = step
            && *kind == c"devpts"
        {
            *data = c"newinstance,ptmxmode=0666,mode=0620".into();
        }
    }
}

fn use_chroot(steps: &mut Vec<ChildStep>) {
    steps.retain(|step| *step != ChildStep::UnmountHost);
    for step in steps {
        if *step == ChildStep::PivotRoot {
            *step = ChildStep::ChangeRoot;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_protection_has_a_name() {
        for (name, protection) in NAMES {
            assert_eq!((name.parse(), protection.name()), (Ok(protection), name));
        }
        assert!("everything".parse::<Protection>().is_err());
    }
}
