//! Sysctls of the calling thread's network namespace.
//!
//! They are accessed through a detached `/proc` that is replaced regularly. For each mounted `/proc`, the kernel caches names below `/proc/sys/net` in one
//! hash chain for all namespaces. With a thousand namespaces, every lookup would pass a thousand entries.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::{CWD, Dir, Mode, OFlags, openat};
use rustix::mount::MountAttrFlags;

use crate::kernel::mount;

/// Enough for about 60 namespaces.
const LOOKUPS_PER_MOUNT: u32 = 300;

const MAX_VALUE_BYTES: u64 = 4096;

/// Sysctls that a new namespace copies from the host's, with the kernel's defaults. Apps should not depend on what an administrator changed on one node.
/// Other sysctls start with the default anyway, apply to the whole machine (such as `core/rmem_max`), or are for the administrator to decide (TCP
/// congestion control, which other namespaces can only choose from what the host allows).
const INHERITED: [(&str, &str); 2] =
    [("ipv4/tcp_rmem", "4096\t131072\t33554432"), ("ipv4/tcp_wmem", "4096\t16384\t4194304")];
/// Defaults of link settings below `ipv4/conf`, where not 0.
const LINK_DEFAULTS: [(&str, &str); 7] = [
    ("accept_redirects", "1"),
    ("arp_evict_nocarrier", "1"),
    ("igmpv2_unsolicited_report_interval", "10000"),
    ("igmpv3_unsolicited_report_interval", "1000"),
    ("secure_redirects", "1"),
    ("send_redirects", "1"),
    ("shared_media", "1"),
];
/// Folders of `ipv4/conf` in a new namespace.
const LINK_FOLDERS: [&str; 3] = ["all", "default", "lo"];

#[derive(Debug, Default)]
pub struct Sysctls(Mutex<Option<ProcMount>>);

#[derive(Debug)]
struct ProcMount {
    proc: Arc<OwnedFd>,
    lookups_left: u32,
    /// Sysctls that the host changed, with their defaults.
    changed: Option<Arc<[(String, &'static str)]>>,
}

impl Sysctls {
    /// Writes `value` to `/proc/sys/net/NAME`.
    pub fn set(&self, name: &str, value: &str) -> io::Result<()> {
        let path = format!("sys/net/{name}");
        let file = openat(&*self.proc()?, path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
        File::from(file).write_all(value.as_bytes())
    }

    /// Like [`Self::set`], but returns false if the sysctl does not exist.
    pub fn set_if_exists(&self, name: &str, value: &str) -> io::Result<bool> {
        match self.set(name, value) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            other => other.map(|()| true),
        }
    }

    /// Resets sysctls that were copied from the host to the kernel's defaults. They are compared in one of about 60 namespaces.
    pub fn reset_to_defaults(&self) -> io::Result<()> {
        let changed = self.with_mount(|mount| {
            let changed = match mount.changed.take() {
                Some(known) => known,
                None => find_changed(&mount.proc)?,
            };
            Ok::<_, io::Error>(Arc::clone(mount.changed.insert(changed)))
        })??;
        for (name, value) in &*changed {
            self.set_if_exists(name, value)?;
        }
        Ok(())
    }

    /// Returns the names of the sysctls that differ from the defaults now.
    #[cfg(feature = "weakened-launcher")]
    pub fn changed(&self) -> io::Result<Vec<String>> {
        Ok(find_changed(&*self.proc()?)?.iter().map(|(name, _)| name.clone()).collect())
    }

    fn proc(&self) -> io::Result<Arc<OwnedFd>> {
        self.with_mount(|mount| {
            mount.lookups_left = mount.lookups_left.saturating_sub(1);
            Arc::clone(&mount.proc)
        })
    }

    fn with_mount<T>(&self, access: impl FnOnce(&mut ProcMount) -> T) -> io::Result<T> {
        let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let usable = slot.take().filter(|mount| mount.lookups_left > 0);
        let mut current = usable.map_or_else(ProcMount::open, Ok)?;
        let result = access(&mut current);
        *slot = Some(current);
        Ok(result)
    }
}

/// Returns the sysctls of a new namespace that differ from the defaults, with those defaults.
fn find_changed(proc: &OwnedFd) -> io::Result<Arc<[(String, &'static str)]>> {
    let mut all: Vec<_> = INHERITED.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    for folder in LINK_FOLDERS {
        let names = link_settings(proc, folder)?;
        all.extend(names.into_iter().map(|name| (format!("ipv4/conf/{folder}/{name}"), link_default(folder, &name))));
    }
    let mut changed = Vec::new();
    for (name, value) in all {
        if read(proc, &name)?.is_some_and(|found| found.trim() != value) {
            changed.push((name, value));
        }
    }
    Ok(changed.into())
}

/// Returns `None` if the sysctl does not exist.
fn read(proc: &OwnedFd, name: &str) -> io::Result<Option<String>> {
    let opened = openat(proc, format!("sys/net/{name}"), OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
    match opened {
        Err(rustix::io::Errno::NOENT) => Ok(None),
        opened => {
            let mut text = String::new();
            File::from(opened?).take(MAX_VALUE_BYTES).read_to_string(&mut text).map(|_| Some(text))
        }
    }
}

/// Returns all names in a folder of `ipv4/conf`, except `mc_forwarding`, which cannot be written.
fn link_settings(proc: &OwnedFd, folder: &str) -> io::Result<Vec<String>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let mut names = Vec::new();
    for entry in Dir::new(openat(proc, format!("sys/net/ipv4/conf/{folder}"), flags, Mode::empty())?)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') && name != "mc_forwarding" {
            names.push(name);
        }
    }
    Ok(names)
}

fn link_default(folder: &str, name: &str) -> &'static str {
    match LINK_DEFAULTS.into_iter().find(|(known, _)| *known == name) {
        Some((_, value)) => value,
        None => match (folder, name) {
            ("default" | "lo", "accept_source_route") | ("lo", "disable_policy" | "disable_xfrm") => "1",
            _ => "0",
        },
    }
}

impl ProcMount {
    /// Uses the mounted `/proc` if the kernel refuses a new one.
    fn open() -> io::Result<Self> {
        let safe =
            MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOEXEC;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let own = mount::create_detached("proc", &[], safe);
        let proc = own.or_else(|_| openat(CWD, "/proc", flags, Mode::empty()))?;
        Ok(Self { proc: Arc::new(proc), lookups_left: LOOKUPS_PER_MOUNT, changed: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_sysctls_are_recognized() {
        let sysctls = Sysctls::default();
        assert!(!sysctls.set_if_exists("ipv4/no_such_setting", "1").expect("there is a /proc"));
        assert_eq!(sysctls.set("ipv4/no_such_setting", "1").map_err(|e| e.kind()), Err(io::ErrorKind::NotFound));
    }
}
