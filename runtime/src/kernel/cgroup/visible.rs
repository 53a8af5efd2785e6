//! What containers see of their own cgroups below `/sys/fs/cgroup`. Programs look there for their limits.

use std::ffi::CString;

/// Controllers of cgroup v1 that contain a container's limits and usage.
const CONTROLLERS: [&str; 3] = ["cpu", "cpuacct", "memory"];
/// A JVM ignores all limits unless this controller is in the table of mounts. Containers have no cgroup of their own in it, so its files would
/// show other cgroups of the host.
const LISTED_ONLY: &str = "cpuset";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VisibleController {
    /// Relative to the container's root. `None` for a mount that is covered, so that it only shows in the table of mounts.
    pub directory: Option<CString>,
    /// All controllers of its hierarchy, as the mount option.
    pub hierarchy: CString,
}

/// Returns the controllers to mount for containers. Empty with cgroup v2, where one mount has them all. `own_cgroups` is the text of `/proc/self/cgroup`.
pub fn visible_controllers(own_cgroups: &str) -> Vec<VisibleController> {
    // Lines such as `4:cpu,cpuacct:/system`. The line of cgroup v2 names no controller.
    let hierarchies: Vec<&str> = own_cgroups.lines().filter_map(|line| line.split(':').nth(1)).collect();
    let visible = |controller: &str| {
        let hierarchy = hierarchies.iter().find(|names| names.split(',').any(|name| name == controller))?;
        let directory = CString::new(format!("sys/fs/cgroup/{controller}")).ok()?;
        Some(VisibleController { directory: Some(directory), hierarchy: CString::new(*hierarchy).ok()? })
    };
    let mut all: Vec<_> = CONTROLLERS.into_iter().filter_map(visible).collect();
    if let Some(listed) = visible(LISTED_ONLY)
        && !all.is_empty()
        && all.iter().all(|other| other.hierarchy != listed.hierarchy)
    {
        all.push(VisibleController { directory: None, ..listed });
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_of_v1_are_found_in_their_hierarchies() {
        let found = visible_controllers("5:cpuset:/\n4:memory:/a\n3:cpu,cpuacct:/b\n2:name=systemd:/\n0::/\n");
        let shown: Vec<_> = found.iter().map(|one| (one.directory.as_deref(), one.hierarchy.as_c_str())).collect();
        assert_eq!(
            shown,
            [
                (Some(c"sys/fs/cgroup/cpu"), c"cpu,cpuacct"),
                (Some(c"sys/fs/cgroup/cpuacct"), c"cpu,cpuacct"),
                (Some(c"sys/fs/cgroup/memory"), c"memory"),
                (None, c"cpuset"),
            ]
        );
        assert_eq!(visible_controllers("1:cpuset:/\n0::/\n"), []);
        assert_eq!(visible_controllers("0::/user.slice\n"), []);
    }
}
