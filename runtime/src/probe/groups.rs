//! Cgroup controllers and features of v2.

use std::path::Path;

use super::{Probed, Row, optional, required};
use crate::kernel::cgroup;
use crate::launch::CGROUP_ROOT;

const REQUIRED: [(&str, &str, &str); 3] = [
    ("cpu", "cgroup controller cpu", "CPU limits and weights"),
    ("memory", "cgroup controller memory", "memory limits and counters"),
    ("pids", "cgroup controller pids", "process limits"),
];
const FIX: &str = "mount cgroup2 at /sys/fs/cgroup with this controller (on Debian's ARM images boot with cgroup_enable=memory); a service needs Delegate=yes";

pub fn rows() -> Vec<Probed> {
    let root = Path::new(CGROUP_ROOT);
    let controller = |name: &str| cgroup::controller(root, name);
    let mut rows: Vec<Probed> =
        REQUIRED.map(|(name, feature, needed_for)| (required(feature, needed_for, FIX), controller(name))).into();
    rows.push((
        required("freezing cgroups", "pausing containers", "cgroup v2, or the v1 controller freezer"),
        cgroup::freezer(root),
    ));
    rows.push((optional("cgroup controller io", "limits of block I/O", "no such limits"), controller("io")));
    rows.push((
        required(
            "device filter (v1 controller, or BPF program)",
            "blocking device nodes contained in images",
            "a kernel built with CONFIG_CGROUP_BPF; with cgroup v1, mount the controller devices; in a container, run it privileged",
        ),
        cgroup::device_list(root),
    ));
    rows.extend(v2(root));
    rows
}

/// All optional, because v1 works without them.
fn v2(root: &Path) -> Vec<Probed> {
    let row = |feature, needed_for, without| -> Row { optional(feature, needed_for, without) };
    vec![
        (
            row(
                "cloning into a cgroup (CLONE_INTO_CGROUP)",
                "limits from the first instruction on",
                "v1: the new process waits until it is moved",
            ),
            cgroup::clone_into(root),
        ),
        (
            row(
                "fast moves between cgroups (favordynmods)",
                "start and exec after idle time",
                "after idle time each takes 5 to 15 ms longer (available since Linux 6.0)",
            ),
            cgroup::favordynmods::is_known(),
        ),
    ]
}
