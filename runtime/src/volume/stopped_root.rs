//! Saves files of a container that has ended: one folder as a volume, or all its changes as a stored layer.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{CWD, FileType, Mode};

use super::populate::{image_folder, is_empty, path_of};
use super::stored_layer::{PROVIDED, mount_layer, remove, shift_owners};
use super::{OpenVolume, tree_copy};

/// A volume has one inode for so many bytes.
const BYTES_PER_INODE: u64 = 16 << 10;
const MOST_COMPRESSION: u64 = 4;

/// The root file system of a container that has ended, without its other mounts.
#[derive(Debug)]
pub struct StoppedRoot {
    pub(crate) root: OwnedFd,
    /// The host id of the container's root.
    pub(crate) first_id: u32,
}

/// A folder of a [`StoppedRoot`] that is not empty.
#[derive(Debug)]
pub struct FolderToSave {
    folder: OwnedFd,
    first_id: u32,
    /// Closing it would unmount the folder's file system.
    _root: OwnedFd,
}

impl StoppedRoot {
    pub(crate) fn new(root: OwnedFd, first_id: u32) -> Self {
        Self { root, first_id }
    }

    /// Returns `None` if the container has no files there.
    pub fn folder(self, path: &Path) -> io::Result<Option<FolderToSave>> {
        let Some(folder) = image_folder(&path_of(&self.root), path)? else { return Ok(None) };
        Ok((!is_empty(&folder)?).then_some(FolderToSave { folder, first_id: self.first_id, _root: self.root }))
    }

    /// Replaces the content of a stored layer by the differences between this root and its image.
    ///
    /// The container's own layer is reachable only through its overlay, so this compares all files.
    pub fn save_as_layer(&self, image: &Path, layer: &Path) -> io::Result<()> {
        let layer = mount_layer(layer, self.first_id)?;
        let (root, new, upper) = (path_of(&self.root), path_of(&layer).join("new"), path_of(&layer).join("upper"));
        remove(&new)?;
        fs::create_dir(&new)?;
        save_changes(&root, image, &new)?;
        PROVIDED.iter().try_for_each(|name| remove(&new.join(name)))?;
        remove(&upper)?;
        fs::rename(&new, &upper)?;
        sync(&layer)
    }
}

impl FolderToSave {
    /// Returns whether the container has changed nothing in this folder, which its image has at `path`.
    pub fn is_as_in(&self, image: &Path, path: &Path) -> io::Result<bool> {
        let Some(original) = image_folder(image, path)? else { return Ok(false) };
        let (old, new) = (tree_copy::list_tree(&path_of(&original))?, tree_copy::list_tree(&path_of(&self.folder))?);
        let is_same = |((name, old), (new_name, new)): (&(_, _), &(_, _))| name == new_name && is_unchanged(old, new);
        Ok(old.len() == new.len() && old.iter().zip(&new).all(is_same))
    }

    /// Returns about how much of a volume the files take, in bytes or in inodes.
    pub fn needed_bytes(&self) -> io::Result<u64> {
        let all = tree_copy::list_tree(&path_of(&self.folder))?;
        // A file system that compresses has fewer blocks than a copy needs, so only a large gap counts as holes.
        let size = |found: &Metadata| found.len().min(found.blocks() * 512 * MOST_COMPRESSION).next_multiple_of(4096);
        let bytes: u64 = all.iter().map(|(_, found)| size(found)).sum();
        Ok(bytes.max(all.len() as u64 * BYTES_PER_INODE))
    }

    /// Copies the files with their owners into the file of an empty volume that no container uses.
    pub fn copy_into(&self, volume: &Path) -> io::Result<()> {
        let OpenVolume { mount, .. } = OpenVolume::open(volume)?;
        shift_owners(&mount, self.first_id)?;
        tree_copy::copy_into(&path_of(&self.folder), &path_of(&mount))?;
        sync(&mount)
    }
}

fn sync(mount: &OwnedFd) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(path_of(mount))?)?)
}

/// Fills the empty folder `upper`, so that an overlay of it and `lower` shows `merged`. Only `lower` limits the depth.
fn save_changes(merged: &Path, lower: &Path, upper: &Path) -> io::Result<()> {
    let entries = |folder: &Path| -> io::Result<BTreeMap<_, _>> {
        fs::read_dir(folder)?.map(|entry| entry.and_then(|entry| Ok((entry.file_name(), entry.metadata()?)))).collect()
    };
    let mut before = entries(lower)?;
    for (name, found) in entries(merged)? {
        let (from, to) = (merged.join(&name), upper.join(&name));
        match before.remove(&name) {
            Some(old) if old.is_dir() && found.is_dir() => {
                fs::create_dir(&to)?;
                save_changes(&from, &lower.join(&name), &to)?;
                if is_unchanged(&old, &found) && fs::read_dir(&to)?.next().is_none() {
                    fs::remove_dir(&to)?;
                }
            }
            Some(old) if is_unchanged(&old, &found) => {}
            _ if found.is_dir() => tree_copy::copy_tree(&from, &to)?,
            _ => tree_copy::copy_file(&from, &found, to, &mut BTreeMap::new())?,
        }
    }
    for name in before.into_keys() {
        // This is how an overlay records a deletion.
        rustix::fs::mknodat(CWD, upper.join(name), FileType::CharacterDevice, Mode::empty(), 0)?;
    }
    tree_copy::copy_attributes(merged, &fs::symlink_metadata(merged)?, upper)
}

/// Every change sets the ctime, which a container cannot set back.
fn is_unchanged(old: &Metadata, new: &Metadata) -> bool {
    let essence = |found: &Metadata| (found.ctime(), found.ctime_nsec(), found.mode(), found.len());
    essence(old) == essence(new)
}
