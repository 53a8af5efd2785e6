//! Lists everything of one cluster on this machine: processes, mounts, cgroups, links, folders. Other clusters are
//! ignored.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bellows_testkit::isolation::link_names;

/// Listed by name, so that a failed test shows what is left.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct MachineState {
    /// `pid command` of each process in the cluster's cgroups, with its folder in the command line, or with a file in
    /// it open.
    pub processes: BTreeSet<String>,
    /// Mount points below its folder, in all mount namespaces.
    pub mounts: BTreeSet<String>,
    pub cgroups: BTreeSet<PathBuf>,
    /// Links to its replicas.
    pub links: BTreeSet<String>,
    /// The folder of a local cluster. A `bellows dev` cluster keeps its own.
    pub folder: Option<PathBuf>,
}

impl MachineState {
    pub fn of(state: &Path, range: &str) -> Self {
        let tag = tag(state);
        let state = state.display().to_string();
        Self {
            processes: processes(&tag, &state),
            mounts: mounts(&state),
            cgroups: cgroups(&tag),
            links: links(range),
            folder: None,
        }
    }

    /// Everything of a local cluster has its name.
    pub fn of_local(name: &str) -> Self {
        let folder = PathBuf::from("/var/lib/bellows/local").join(name);
        let uplink = format!("bl-{name}");
        Self {
            processes: processes(name, name),
            mounts: mounts(&folder.display().to_string()),
            cgroups: cgroups(&format!("bellows-local-{name}")),
            links: link_names().into_iter().filter(|link| *link == uplink).collect(),
            folder: folder.exists().then_some(folder),
        }
    }

    /// Repeats until nothing is left or the time is over. The kernel deletes network namespaces in the background
    /// without any notification.
    pub fn when_empty(state: &Path, range: &str, timeout: Duration) -> Self {
        let end = Instant::now() + timeout;
        loop {
            let machine_state = Self::of(state, range);
            if machine_state.is_empty() || Instant::now() >= end {
                return machine_state;
            }
            std::thread::park_timeout(Duration::from_millis(20));
        }
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Returns the part of the names that `bellows dev` gives to cgroups.
pub fn tag(state: &Path) -> String {
    use sha2::Digest;
    hex::encode(&sha2::Sha256::digest(state.as_os_str().as_encoded_bytes())[..4])
}

fn entries(folder: impl AsRef<Path>) -> Vec<PathBuf> {
    // Skips entries that disappear meanwhile.
    fs::read_dir(folder).map(|all| all.flatten().map(|entry| entry.path()).collect()).unwrap_or_default()
}

fn processes(tag: &str, state: &str) -> BTreeSet<String> {
    let own = std::process::id().to_string();
    let pids = entries("/proc")
        .into_iter()
        .filter(|p| p.file_name().is_some_and(|n| n.to_string_lossy().parse::<u32>().is_ok()));
    let others = pids.filter(|p| !p.ends_with(&own));
    others.filter(|process| belongs(process, tag, state)).map(|process| describe(&process)).collect()
}

fn belongs(process: &Path, tag: &str, state: &str) -> bool {
    // Zombies and kernel threads have no command line.
    if fs::read(process.join("cmdline")).is_ok_and(|words| words.is_empty()) {
        return false;
    }
    let says = |file: &str, word: &str| {
        fs::read(process.join(file)).is_ok_and(|text| String::from_utf8_lossy(&text).contains(word))
    };
    says("cgroup", tag)
        || says("cmdline", state)
        || entries(process.join("fd")).iter().any(|fd| fs::read_link(fd).is_ok_and(|to| to.starts_with(state)))
}

fn describe(process: &Path) -> String {
    let command = fs::read(process.join("cmdline")).unwrap_or_default();
    let pid = process.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    format!("{pid} {}", String::from_utf8_lossy(&command).replace('\0', " "))
}

fn mounts(state: &str) -> BTreeSet<String> {
    let tables = entries("/proc").into_iter().filter_map(|process| fs::read_to_string(process.join("mountinfo")).ok());
    let points = tables.flat_map(|table| {
        table.lines().filter_map(|line| line.split(' ').nth(4).map(str::to_owned)).collect::<Vec<_>>()
    });
    points.filter(|point| point.starts_with(state)).collect()
}

fn cgroups(tag: &str) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    let mut folders = vec![PathBuf::from("/sys/fs/cgroup")];
    while let Some(folder) = folders.pop() {
        // The listing has the types. A `stat` of each file would make the kernel create an inode for it.
        let below = fs::read_dir(&folder).into_iter().flatten().flatten();
        folders.extend(below.filter(|one| one.file_type().is_ok_and(|kind| kind.is_dir())).map(|one| one.path()));
        if folder.to_string_lossy().contains(tag) {
            found.insert(folder);
        }
    }
    found
}

/// A link has the replica's address in hexadecimal in its name. `range` is a /16.
fn links(range: &str) -> BTreeSet<String> {
    let octets: Vec<u8> = range.split('.').take(2).filter_map(|octet| octet.parse().ok()).collect();
    let prefix = format!("bw{:02x}{:02x}", octets[0], octets[1]);
    link_names().into_iter().filter(|name| name.starts_with(&prefix)).collect()
}
