//! A runtime in network and mount namespaces of its own, with an image of one small program.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::folders::CheckFolders;
use super::{CheckConfig, CheckResult};
use crate::bench::tiny_image;
use crate::handle::{Ipv4Subnet, PoolSizes};
use crate::net::BPF_ROOT;
use crate::{ContainerId, ContainerSpec, Runtime, RuntimeConfig};

/// Any addresses would do, because the check's network is connected to no other.
const REPLICAS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
const APPS: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 0);

pub(super) struct IsolatedRuntime {
    pub runtime: Runtime,
    pub folders: CheckFolders,
    image: PathBuf,
}

impl IsolatedRuntime {
    /// Moves the calling thread into new namespaces, which it never leaves.
    pub fn start(config: &CheckConfig) -> CheckResult<Self> {
        enter_namespaces().map_err(|error| format!("cannot create the namespaces of the check: {error}"))?;

        // A runtime adopts the containers of an earlier one with the same folder and cgroup.
        for earlier in CheckFolders::abandoned(config)? {
            start_runtime(config, &earlier)?.shutdown()?;
            earlier.remove()?;
        }

        let folders = CheckFolders::create(config)?;
        let start = || -> CheckResult<_> {
            let image = tiny_image(&folders.images)
                .map_err(|error| format!("cannot write an image to {}: {error}", folders.images.display()))?;
            Ok((start_runtime(config, &folders)?, image))
        };
        match start() {
            Ok((runtime, image)) => Ok(Self { runtime, folders, image }),
            Err(error) => folders.remove().and(Err(error)),
        }
    }

    /// Returns the spec of a container that runs the program of `init/payload.rs` with these arguments.
    pub fn spec(&self, id: &str, arguments: &[&str]) -> CheckResult<ContainerSpec> {
        let command = [&["/bin/payload"], arguments].concat();
        let spec = ContainerSpec::new(ContainerId::new(id)?, &self.image, &command);
        Ok(ContainerSpec { tenant: "check".to_owned(), ..spec })
    }

    /// Keeps the folders if a container or a cgroup is left, so that the next check finds it.
    pub fn remove(self) -> CheckResult {
        self.runtime.shutdown()?;
        self.folders.remove()
    }
}

/// Links, firewall rules and pinned BPF programs disappear with the namespaces, also if the process is killed.
fn enter_namespaces() -> Result<(), Errno> {
    // SAFETY: changes only this thread's namespaces, root and working directory. Descriptors stay shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET | UnshareFlags::NEWNS) }?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    // Hides the pins of running agents. The runtime then mounts a new BPF file system there.
    match mount("tmpfs", BPF_ROOT, "tmpfs", MountFlags::empty(), None) {
        Err(Errno::NOENT) => Ok(()),
        mounted => mounted,
    }
}

fn start_runtime(config: &CheckConfig, folders: &CheckFolders) -> CheckResult<Runtime> {
    let subnet = Ipv4Subnet::new(REPLICAS, 24)?;
    Ok(Runtime::start(RuntimeConfig {
        uid_base: config.uid_base,
        launchers: 1,
        pool: PoolSizes { ready: 0, ..PoolSizes::default() },
        app_range: Some(Ipv4Subnet::new(APPS, 24)?),
        ..RuntimeConfig::new(folders.state.join("runtime"), folders.name.clone(), subnet, config.launcher.clone())
    })?)
}
