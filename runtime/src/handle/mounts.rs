//! Creates a container's mounts as detached trees, which its first process attaches.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::fchown;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, openat, openat2};
use rustix::io::Errno;
use rustix::mount::MountAttrFlags;

use super::record::ContainerRecord;
use super::slots::Slot;
use super::{Error, Runtime};
use crate::kernel::mount::{self, FsOption, MountAttributes};
use crate::kernel::namespace;
use crate::mount_spec::{ContainerMount, MountSource, MountedFile, PackedFiles, SINGLE_FILE, VolumeMountOptions};
use crate::mounted_folder;
use crate::spec::{ContainerId, ContainerSpec};
use crate::volume::OpenVolume;

/// A new version of a secret is written under this name, then renamed.
const NEXT_SECRET: &str = "..next";
/// The size of a tmpfs that the container cannot write to.
const UNLIMITED: u64 = 0;
const FOLDER: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

impl Runtime {
    /// Atomically replaces a file of a [`MountSource::Secrets`]. Returns false if it already has this content.
    pub fn replace_secret(
        &self,
        id: &ContainerId,
        (folder, name): (&Path, &str),
        file: &MountedFile,
    ) -> Result<bool, Error> {
        let container = self.containers.get(id)?;
        let first_id = container.with_slot(id, |slot| Ok(slot.first_id))?;
        let replace = || {
            let pid = ContainerRecord::read(container.record())?.ok_or(io::ErrorKind::InvalidData)?.process.pid;
            let folder = openat2(
                File::open(format!("/proc/{pid}/root"))?,
                folder,
                FOLDER,
                Mode::empty(),
                ResolveFlags::IN_ROOT,
            )?;
            // The container cannot create a folder that belongs to the host's root.
            let found = rustix::fs::fstat(&folder)?;
            if (found.st_uid, found.st_gid) != (0, first_id) {
                return Err(io::Error::other("the container has moved the folder"));
            }
            let mut old = Vec::new();
            File::from(openat(&folder, name, OFlags::CLOEXEC | OFlags::NONBLOCK, Mode::empty())?)
                .take(file.content.len() as u64 + 1)
                .read_to_end(&mut old)?;
            if old != file.content {
                write_file(&folder, NEXT_SECRET, file, first_id)?;
                rustix::fs::renameat(&folder, NEXT_SECRET, &folder, name)?;
            }
            Ok(old != file.content)
        };
        replace().map_err(|source| Error::Mount { id: id.clone(), target: folder.join(name), source })
    }
}

/// Returns one tree for each mount.
pub fn create_all(slot: &Slot, spec: &ContainerSpec) -> Result<Vec<OwnedFd>, Error> {
    let trees = spec.mounts.iter().map(|mount| {
        create(mount, slot, spec).map_err(|source| Error::Mount {
            id: spec.id.clone(),
            target: mount.target.clone(),
            source,
        })
    });
    trees.collect()
}

fn create(
    ContainerMount { target, source }: &ContainerMount,
    slot: &Slot,
    spec: &ContainerSpec,
) -> io::Result<OwnedFd> {
    // A clone of a shared mount would otherwise show the mounts below it on the host.
    let mut attributes = MountAttributes {
        set: libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV,
        propagation: libc::MS_PRIVATE,
        ..Default::default()
    };
    let owner_map;
    let tree = match source {
        MountSource::File(file) => {
            let folder = tmpfs(UNLIMITED, "755", (0, 0))?;
            write_file(&folder, &SINGLE_FILE.to_string_lossy(), file, slot.first_id)?;
            attributes.set |= libc::MOUNT_ATTR_RDONLY;
            folder
        }
        MountSource::Folder(folder) => {
            let owner = (slot.first_id + u32::from(folder.owner.0), slot.first_id + u32::from(folder.owner.1));
            let tree = tmpfs(UNLIMITED, "755", owner)?;
            mounted_folder::fill(&tree, &folder.entries, owner)?;
            tree
        }
        MountSource::Packed(packed) => {
            let [user, group] =
                [packed.owner.0, packed.owner.1].map(|id| format!("0 {} 1", slot.first_id + u32::from(id)));
            owner_map = namespace::user_namespace_with_maps([&user, &group])?;
            attributes.userns = Some(owner_map.as_fd());
            attributes.set |= libc::MOUNT_ATTR_RDONLY;
            open_packed(packed)?
        }
        MountSource::Secrets(files) => {
            let folder = tmpfs((files.len() as u64 + 1) << 20, "755", (0, slot.first_id))?;
            files.iter().try_for_each(|(name, file)| write_file(&folder, name, file, slot.first_id))?;
            folder
        }
        MountSource::Tmpfs { size_bytes } => tmpfs(*size_bytes, "1777", (slot.first_id, slot.first_id))?,
        MountSource::Volume(path, options) => {
            attributes.userns = Some(slot.userns.as_fd());
            open_volume(path, *options, target, spec)?
        }
        MountSource::HostFolder { path, writable } => {
            attributes.set |= if *writable { 0 } else { libc::MOUNT_ATTR_RDONLY };
            attributes.userns = Some(slot.userns.as_fd());
            // A link could lead out of the folders that the administrator has allowed.
            let folder = openat2(CWD, path, FOLDER, Mode::empty(), ResolveFlags::NO_SYMLINKS);
            let folder = folder.map_err(|errno| {
                io::Error::other(format!(
                    "{} must be a folder on this node, without symbolic links in its path: {errno}",
                    path.display()
                ))
            })?;
            mount::clone_mount(folder.as_fd(), c"")?
        }
    };
    let changed = mount::set_attributes(tree.as_fd(), false, attributes);
    changed
        .map(|()| tree)
        .map_err(|error| io::Error::other(format!("{error}; its file system must support id-mapped mounts")))
}

/// The image comes from a tenant, so a link in it must not lead to the node's files.
fn open_packed(PackedFiles { root, is_folder, .. }: &PackedFiles) -> io::Result<OwnedFd> {
    let root = rustix::fs::open(root, FOLDER, Mode::empty())?;
    let found = rustix::fs::statat(&root, SINGLE_FILE, AtFlags::SYMLINK_NOFOLLOW)?;
    match (FileType::from_raw_mode(found.st_mode), is_folder) {
        (FileType::Directory, true) => mount::clone_mount(root.as_fd(), SINGLE_FILE),
        (FileType::RegularFile, false) => mount::clone_mount(root.as_fd(), c""),
        _ => Err(io::Error::other("its image was not packed for this mount; apply a file that has its source")),
    }
}

fn open_volume(path: &Path, options: VolumeMountOptions, target: &Path, spec: &ContainerSpec) -> io::Result<OwnedFd> {
    let volume = OpenVolume::open(path)?;
    volume.populate(spec, target, options)?;
    Ok(volume.mount)
}

fn tmpfs(size_bytes: u64, mode: &str, (uid, gid): (u32, u32)) -> io::Result<OwnedFd> {
    let options = [
        ("size", size_bytes.to_string()),
        ("mode", mode.to_owned()),
        ("uid", uid.to_string()),
        ("gid", gid.to_string()),
    ];
    mount::create_detached(
        "tmpfs",
        &options.each_ref().map(|(key, value)| FsOption::Text(key, value)),
        MountAttrFlags::empty(),
    )
}

fn write_file(folder: &OwnedFd, name: &str, file: &MountedFile, first_id: u32) -> io::Result<()> {
    rustix::fs::unlinkat(folder, name, AtFlags::empty())
        .or_else(|errno| if errno == Errno::NOENT { Ok(()) } else { Err(errno) })?;
    let mut new = File::from(openat(
        folder,
        name,
        OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    new.write_all(&file.content)?;
    fchown(&new, Some(first_id + u32::from(file.owner.0)), Some(first_id + u32::from(file.owner.1)))?;
    Ok(rustix::fs::fchmod(&new, Mode::from_raw_mode(file.mode & 0o777))?)
}
