//! Finds qemu, a kernel and busybox for virtual machines.

use std::fs;
use std::path::{Path, PathBuf};

/// `simulations/vm/kernel` unpacks Debian's cloud kernels below this folder. Installing a package would add it to this
/// machine's boot loader.
const OWN: &str = "/var/cache/bellows/vm";

/// `simulations/vm/arm64` unpacks Debian's kernel, libraries and tools for Arm here.
pub(crate) const ARM_ROOT: &str = "/var/cache/bellows/vm/arm64";

/// Environment variable that names a kernel image.
const VARIABLE: &str = "BELLOWS_VM_KERNEL";

/// The kernels that Bellows is tested on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuestKernel {
    /// That of Debian 12, and the oldest that Bellows supports.
    Linux6_1,
    /// That of Debian 13.
    Linux6_12,
    /// That of Debian unstable.
    Newest,
}

impl GuestKernel {
    /// Returns the argument of `simulations/vm/kernel`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Linux6_1 => "6.1",
            Self::Linux6_12 => "6.12",
            Self::Newest => "newest",
        }
    }

    pub fn image(self) -> Result<PathBuf, Missing> {
        newest(&Path::new(OWN).join(self.name()).join("boot")).ok_or(Missing::Kernel(self))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Missing {
    #[error("install qemu-system-x86")]
    Qemu,
    #[error("run `simulations/vm/kernel {}`, which fetches a kernel without installing it", .0.name())]
    Kernel(GuestKernel),
    #[error("install busybox-static")]
    Busybox,
    #[error("virtual machines are supported on x86-64 only")]
    Architecture,
    #[error("install qemu-system-arm, and run `simulations/vm/arm64`")]
    ArmPackages,
}

pub fn qemu() -> Result<PathBuf, Missing> {
    if !cfg!(target_arch = "x86_64") {
        return Err(Missing::Architecture);
    }
    program("qemu-system-x86_64").ok_or(Missing::Qemu)
}

/// Returns qemu and the kernel for an Arm machine.
pub(crate) fn for_arm() -> Result<(PathBuf, PathBuf), Missing> {
    program("qemu-system-aarch64").zip(newest(&Path::new(ARM_ROOT).join("boot"))).ok_or(Missing::ArmPackages)
}

/// Returns a program of the Debian packages for Arm.
pub fn arm_program(name: &str) -> Result<PathBuf, Missing> {
    let mut paths =
        ["bin", "sbin", "usr/bin", "usr/sbin"].into_iter().map(|folder| Path::new(ARM_ROOT).join(folder).join(name));
    paths.find(|path| path.is_file()).ok_or(Missing::ArmPackages)
}

fn program(name: &str) -> Option<PathBuf> {
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/bin:/usr/local/bin";
    path.split(':').map(|folder| Path::new(folder).join(name)).find(|program| program.is_file())
}

/// Returns the kernel image named by `BELLOWS_VM_KERNEL`, or a cloud kernel that is installed or was fetched.
pub fn kernel() -> Result<PathBuf, Missing> {
    if let Some(named) = std::env::var_os(VARIABLE).map(PathBuf::from).filter(|path| path.is_file()) {
        return Ok(named);
    }
    newest(Path::new("/boot")).map_or_else(|| GuestKernel::Linux6_12.image(), Ok)
}

/// Sorting by name works while version numbers have the same number of digits.
fn newest(folder: &Path) -> Option<PathBuf> {
    let entries = fs::read_dir(folder).ok()?;
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let cloud = names.filter(|name| name.starts_with("vmlinuz-") && name.contains("-cloud-"));
    cloud.max().map(|name| folder.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cloud_kernels_are_taken_and_the_newest_of_them() {
        let folder = tempfile::tempdir().expect("a folder");
        assert_eq!(newest(folder.path()), None);
        for name in [
            "vmlinuz-6.1.0-56-amd64",
            "vmlinuz-6.1.0-47-cloud-amd64",
            "vmlinuz-6.1.0-56-cloud-amd64",
            "config-6.9-cloud-amd64",
        ] {
            fs::write(folder.path().join(name), "").expect("written");
        }
        assert_eq!(newest(folder.path()), Some(folder.path().join("vmlinuz-6.1.0-56-cloud-amd64")));
    }
}
