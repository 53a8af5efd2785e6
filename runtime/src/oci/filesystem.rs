//! Computes the steps for mounts, devices and links.

use std::path::{Path, PathBuf};

use oci_spec::runtime::{Linux, LinuxDevice, LinuxDeviceType, LinuxIdMapping, LinuxNamespaceType, Mount, Spec};

use super::mounts::{self, Options};
use super::process::{c_string, target};
use super::{BundleStep, OciError, config};

/// A mount that the launching process opens before the clone and the child attaches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OciMountSource {
    BindSource(BindSource),
    /// A tmpfs that starts with the image's files at the same path (`tmpcopyup`).
    Copy {
        place: PathBuf,
        options: Options,
    },
}

/// A bind mount of a path on the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BindSource {
    pub source: PathBuf,
    /// Includes the mounts below the source.
    pub recursive: bool,
    /// MOUNT_ATTR_* to set and to clear on the mount itself.
    pub top: (u64, u64),
    /// MOUNT_ATTR_* to set and to clear on it and all mounts below.
    pub deep: (u64, u64),
    /// Mount propagation (MS_*).
    pub propagation: u64,
    /// Id-mapped mount: the user and group mappings, and whether they apply to all mounts below.
    pub shifted: Option<([String; 2], bool)>,
}

/// The host's cgroup hierarchies, for mounts that show them.
#[derive(Debug, Clone, Default)]
pub struct HostCgroups {
    /// True with cgroup v2.
    pub is_v2: bool,
    /// Name of each hierarchy below `/sys/fs/cgroup` and the container's directory in it.
    pub cgroups: Vec<(String, PathBuf)>,
}

#[derive(Debug, Default)]
pub struct FilesystemSteps {
    pub steps: Vec<BundleStep>,
    /// Mounts by their index in [`BundleStep::Attach`].
    pub trees: Vec<OciMountSource>,
    /// Cgroup mounts, in the order of their steps. They are opened after the clone, because the cgroups are created meanwhile.
    pub cgroup_mounts: Vec<BindSource>,
    /// Steps of the cgroup mount, and its path. They are postponed to the end, or until another mount is above or below that path. Paths are compared as
    /// written: a mount that gets there through a link of the image comes first.
    postponed: Option<(Vec<Vec<u8>>, Vec<BundleStep>)>,
}

const SAFE: u64 = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
/// Devices of every container (section "Default Devices"): path, major, minor.
const DEVICES: [(&str, u64, u64); 6] = [
    ("/dev/null", 1, 3),
    ("/dev/zero", 1, 5),
    ("/dev/full", 1, 7),
    ("/dev/random", 1, 8),
    ("/dev/urandom", 1, 9),
    ("/dev/tty", 5, 0),
];
/// Section "Dev symbolic links", and ptmx of the container's own devpts.
const LINKS: [(&str, &str); 6] = [
    ("/proc/self/fd", "/dev/fd"),
    ("/proc/self/fd/0", "/dev/stdin"),
    ("/proc/self/fd/1", "/dev/stdout"),
    ("/proc/self/fd/2", "/dev/stderr"),
    ("pts/ptmx", "/dev/ptmx"),
    ("/proc/kcore", "/dev/core"),
];

/// Returns the steps for all mounts, then for devices and links unless `/dev` is a bind mount of the host's.
pub fn files(spec: &Spec, linux: &Linux, folder: &Path, host: &HostCgroups) -> Result<FilesystemSteps, OciError> {
    let mut files = FilesystemSteps::default();
    for mount in spec.mounts().iter().flatten() {
        files.mount(mount, linux, folder, host)?;
    }
    let bound = |mount: &Mount| mount.destination() == Path::new("/dev") && read(mount).bind.is_some();
    if !spec.mounts().iter().flatten().any(bound) {
        files.devices(linux)?;
    }
    files.append_cgroup_mount();
    Ok(files)
}

/// Parses mount options. `bind` may also be given as the type.
fn read(mount: &Mount) -> Options {
    let list: &[String] = mount.options().as_deref().unwrap_or_default();
    let mut options = mounts::options(list);
    if mount.typ().as_deref() == Some("bind") && options.bind.is_none() {
        options.bind = Some(false);
    }
    options
}

impl FilesystemSteps {
    fn append_cgroup_mount(&mut self) {
        self.steps.extend(self.postponed.take().into_iter().flat_map(|(_, steps)| steps));
    }

    /// Adds the postponed cgroup steps if `place` is above or below their mount.
    fn flush_cgroup_mount(&mut self, place: &Path) {
        let place = mounts::inside(place);
        if self.postponed.as_ref().is_some_and(|(at, _)| at.starts_with(&place) || place.starts_with(at)) {
            self.append_cgroup_mount();
        }
    }

    fn mount(&mut self, mount: &Mount, linux: &Linux, folder: &Path, host: &HostCgroups) -> Result<(), OciError> {
        self.flush_cgroup_mount(mount.destination());
        let options = read(mount);
        let kind = mount.typ().as_deref().unwrap_or("none");
        if let Some(recursive) = options.bind
            && options.flags & libc::MS_REMOUNT == 0
        {
            let source = mount.source().as_ref().ok_or_else(|| refused(mount, "a bind mount needs a source"))?;
            let part =
                BindSource { source: folder.join(source), recursive, ..part(&options, shift(mount, linux, &options)?) };
            self.attach(OciMountSource::BindSource(part), mount.destination());
            return Ok(());
        }
        if options.shifted.is_some() {
            return Err(refused(mount, "idmap is supported for bind mounts only"));
        }
        match kind {
            "cgroup" | "cgroup2" => {
                self.append_cgroup_mount();
                let before = std::mem::take(&mut self.steps);
                let done = self.cgroups(mount, linux, &options, host);
                let steps = std::mem::replace(&mut self.steps, before);
                self.postponed = Some((mounts::inside(mount.destination()), steps));
                done
            }
            "tmpfs" if options.copy_up => {
                self.attach(OciMountSource::Copy { place: mount.destination().clone(), options }, mount.destination());
                Ok(())
            }
            _ => {
                self.file_system(mount, kind, &options);
                Ok(())
            }
        }
    }

    fn attach(&mut self, tree: OciMountSource, at: &Path) {
        self.steps.push(BundleStep::Attach { tree: self.trees.len(), target: target(at) });
        self.trees.push(tree);
    }

    fn attach_sent(&mut self, part: BindSource, at: &Path) {
        self.steps.push(BundleStep::AttachSent(target(at)));
        self.cgroup_mounts.push(part);
    }

    fn file_system(&mut self, mount: &Mount, kind: &str, options: &Options) {
        let source = mount.source().as_ref().map_or(kind.as_bytes(), |path| path.as_os_str().as_encoded_bytes());
        self.steps.push(BundleStep::Mount {
            kind: c_string(kind.as_bytes()),
            source: c_string(source),
            target: target(mount.destination()),
            flags: options.flags,
            data: c_string(options.data.join(",").as_bytes()),
            propagation: options.propagation,
        });
    }

    /// With cgroup v2, mounts the hierarchy as the container's cgroup namespace shows it, or binds the container's own group. With v1, binds the container's
    /// directories under the host's names.
    fn cgroups(&mut self, mount: &Mount, linux: &Linux, options: &Options, host: &HostCgroups) -> Result<(), OciError> {
        let own = config::namespace_path(linux, LinuxNamespaceType::Cgroup).is_some();
        if host.is_v2 && own {
            let step = Mount::default();
            self.file_system(
                step.clone().set_destination(mount.destination().clone()),
                "cgroup2",
                &Options { data: Vec::new(), ..options.clone() },
            );
            return Ok(());
        }
        let of = |source: &Path| BindSource { source: source.to_owned(), recursive: false, ..part(options, None) };
        if host.is_v2 {
            if let Some((_, dir)) = host.cgroups.first() {
                self.attach_sent(of(dir), mount.destination());
            }
            return Ok(());
        }
        self.tmpfs(mount.destination(), SAFE, "mode=755,size=64k");
        for (name, dir) in &host.cgroups {
            self.attach_sent(of(dir), &mount.destination().join(name));
            for short in name.split(',').filter(|short| *short != name) {
                let at = target(&mount.destination().join(short));
                self.steps.push(BundleStep::Link { to: c_string(name.as_bytes()), target: at });
            }
        }
        if options.flags & libc::MS_RDONLY != 0 {
            self.tmpfs(mount.destination(), SAFE | libc::MS_REMOUNT | libc::MS_RDONLY, "mode=755,size=64k");
        }
        Ok(())
    }

    fn tmpfs(&mut self, at: &Path, flags: u64, data: &str) {
        let kind = c"tmpfs".to_owned();
        let data = c_string(data.as_bytes());
        self.steps.push(BundleStep::Mount {
            source: kind.clone(),
            kind,
            target: target(at),
            flags,
            data,
            propagation: 0,
        });
    }

    /// Device nodes cannot be created in a user namespace: there, the host's are bind mounted.
    fn devices(&mut self, linux: &Linux) -> Result<(), OciError> {
        let bound = config::has(linux, LinuxNamespaceType::User);
        let requested: Vec<&LinuxDevice> = linux.devices().iter().flatten().collect();
        for (path, major, minor) in DEVICES {
            if !requested.iter().any(|device| device.path() == Path::new(path)) {
                let node = (libc::S_IFCHR | 0o666, libc::makedev(major as u32, minor as u32), [0, 0]);
                self.device(Path::new(path), node, bound);
            }
        }
        for device in requested {
            let node = (mode(device)?, number(device)?, [device.uid().unwrap_or(0), device.gid().unwrap_or(0)]);
            self.device(device.path(), node, bound);
        }
        for (to, at) in LINKS {
            self.steps.push(BundleStep::Link { to: c_string(to.as_bytes()), target: target(Path::new(at)) });
        }
        Ok(())
    }

    fn device(&mut self, path: &Path, (mode, device, [uid, gid]): (u32, u64, [u32; 2]), bound: bool) {
        self.flush_cgroup_mount(path);
        if bound {
            let part = BindSource { source: path.to_owned(), recursive: false, ..part(&Options::default(), None) };
            return self.attach(OciMountSource::BindSource(part), path);
        }
        self.steps.push(BundleStep::Node { target: target(path), mode, device, uid, gid });
    }
}

/// By default, mounts of the host propagate into the container and never out of it.
fn part(options: &Options, shifted: Option<([String; 2], bool)>) -> BindSource {
    let propagation = if options.propagation == 0 { libc::MS_SLAVE | libc::MS_REC } else { options.propagation };
    BindSource {
        source: PathBuf::new(),
        recursive: false,
        top: options.tree_attributes(),
        deep: options.deep_attributes(),
        propagation,
        shifted,
    }
}

/// Returns the mappings of an id-mapped mount: its own, else those of the container's user namespace.
fn shift(mount: &Mount, linux: &Linux, options: &Options) -> Result<Option<([String; 2], bool)>, OciError> {
    let own = mount.uid_mappings().is_some() || mount.gid_mappings().is_some();
    if !own && options.shifted.is_none() {
        return Ok(None);
    }
    let pick =
        |own: Option<&Vec<LinuxIdMapping>>, all: Option<&Vec<LinuxIdMapping>>| own.or(all).map(|maps| lines(maps));
    let users = pick(mount.uid_mappings().as_ref(), linux.uid_mappings().as_ref());
    let groups = pick(mount.gid_mappings().as_ref(), linux.gid_mappings().as_ref());
    match (users, groups) {
        (Some(users), Some(groups)) => Ok(Some(([users, groups], options.shifted.unwrap_or(false)))),
        _ => Err(refused(mount, "idmap needs uidMappings and gidMappings")),
    }
}

/// Formats mappings for `uid_map` and `gid_map`.
pub fn lines(maps: &[LinuxIdMapping]) -> String {
    maps.iter().map(|map| format!("{} {} {}\n", map.container_id(), map.host_id(), map.size())).collect()
}

fn mode(device: &LinuxDevice) -> Result<u32, OciError> {
    let kind = match device.typ() {
        LinuxDeviceType::C | LinuxDeviceType::U => libc::S_IFCHR,
        LinuxDeviceType::B => libc::S_IFBLK,
        LinuxDeviceType::P => libc::S_IFIFO,
        LinuxDeviceType::A => return Err(refused_device(device, "type \"a\" is valid in device rules only")),
    };
    Ok(kind | device.file_mode().unwrap_or(0o666) & 0o7777)
}

fn number(device: &LinuxDevice) -> Result<u64, OciError> {
    match (u32::try_from(device.major()), u32::try_from(device.minor())) {
        (Ok(major), Ok(minor)) => Ok(libc::makedev(major, minor)),
        _ => Err(refused_device(device, "major and minor must be numbers from 0")),
    }
}

fn refused(mount: &Mount, reason: &str) -> OciError {
    OciError::refused(format!("mounts ({})", mount.destination().display()), reason)
}

fn refused_device(device: &LinuxDevice, reason: &str) -> OciError {
    OciError::refused(format!("linux.devices ({})", device.path().display()), reason)
}
