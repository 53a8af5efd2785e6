//! What the administrator allows apps beyond the defaults.

use bellows_types::AppSpec;
use bellows_types::app::mounts::is_within;
use serde::{Deserialize, Serialize};

/// Capabilities and system calls that apps may add to the default set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermittedOptions {
    pub capabilities: Vec<PermittedOption>,
    pub calls: Vec<PermittedOption>,
    /// Folders of the nodes that apps may mount read-only, with everything below them.
    pub host_folders: Vec<PermittedOption>,
    pub writable_host_folders: Vec<PermittedOption>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermittedOption {
    /// Absent: every tenant.
    pub tenant: Option<String>,
    /// Name of a capability or system call, or path of a folder.
    pub name: String,
}

/// An option of an app that its tenant may not use.
pub struct ForbiddenOption {
    /// Field in `security`.
    pub field: &'static str,
    /// The controller's flag that permits it.
    pub flag: &'static str,
    pub name: String,
}

impl PermittedOptions {
    pub fn update(&mut self, mut add: Self, mut remove: Self) {
        for ((list, add), remove) in self.lists().into_iter().zip(add.lists()).zip(remove.lists()) {
            list.retain(|option| !add.contains(option) && !remove.contains(option));
            list.append(add);
        }
    }

    fn lists(&mut self) -> [&mut Vec<PermittedOption>; 4] {
        [&mut self.capabilities, &mut self.calls, &mut self.host_folders, &mut self.writable_host_folders]
    }

    pub fn find_forbidden(&self, spec: &AppSpec) -> Option<ForbiddenOption> {
        let folders = |writable| {
            spec.template
                .main
                .mounts
                .host_folders
                .iter()
                .filter(|folder| folder.writable == writable)
                .map(|folder| folder.source.clone())
                .collect()
        };
        let readable = [&self.host_folders[..], &self.writable_host_folders].concat();
        let lists = [
            (
                "security.add_capabilities",
                "--allow-capability",
                &self.capabilities,
                &spec.template.main.security.add_capabilities,
            ),
            ("security.add_calls", "--allow-call", &self.calls, &spec.template.main.security.add_calls),
            ("host_folders", "--allow-host-folder", &readable, &folders(false)),
            ("host_folders", "--allow-writable-host-folder", &self.writable_host_folders, &folders(true)),
        ];
        lists.into_iter().find_map(|(field, flag, permitted, requested)| {
            let applies = |option: &PermittedOption| option.tenant.as_ref().is_none_or(|tenant| *tenant == spec.tenant);
            let is_permitted =
                |name: &String| permitted.iter().any(|option| is_within(name, &option.name) && applies(option));
            let name = requested.iter().find(|name| !is_permitted(name))?.clone();
            Some(ForbiddenOption { field, flag, name })
        })
    }
}
