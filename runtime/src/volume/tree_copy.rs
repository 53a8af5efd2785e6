//! Copies a tree with all attributes. It works by path, so no other process may be able to change either tree.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, SeekFrom, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

/// These extended attributes describe how the host stores the image.
const HOST_ATTRIBUTES: [&[u8]; 3] = [b"trusted.", b"security.selinux", b"btrfs."];

/// Creates the folder `to` as a copy of `from`. Leaves out devices and sockets, which would not work in a volume.
pub(super) fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    copy_into(from, to)
}

/// As [`copy_tree`], for a folder `to` that exists and is empty.
pub(super) fn copy_into(from: &Path, to: &Path) -> io::Result<()> {
    let mut first_names = BTreeMap::new();
    let mut folders = vec![(from.to_owned(), to.to_owned())];
    while let Some((from, to)) = folders.pop() {
        let folder = fs::symlink_metadata(&from)?;
        for entry in fs::read_dir(&from)? {
            let entry = entry?;
            let found = entry.metadata()?;
            let copy = to.join(entry.file_name());
            if found.is_dir() {
                fs::create_dir(&copy)?;
                folders.push((entry.path(), copy));
            } else {
                copy_file(&entry.path(), &found, copy, &mut first_names)?;
            }
        }
        // Last, because new entries change the folder's time and inherit its default ACL.
        copy_attributes(&from, &folder, &to)?;
    }
    Ok(())
}

/// Returns everything below a folder, with relative paths. Folders come before their entries, and names are sorted.
pub(super) fn list_tree(top: &Path) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let mut all = Vec::new();
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(top.join(&folder))? {
            let entry = entry?;
            let (path, found) = (folder.join(entry.file_name()), entry.metadata()?);
            folders.extend(found.is_dir().then(|| path.clone()));
            all.push((path, found));
        }
    }
    all.sort_by(|(one, _), (other, _)| one.cmp(other));
    Ok(all)
}

/// `first_names` has the copies of files with several names, by device and inode of the original.
pub(super) fn copy_file(
    from: &Path,
    found: &Metadata,
    to: PathBuf,
    first_names: &mut BTreeMap<(u64, u64), PathBuf>,
) -> io::Result<()> {
    let inode = (found.dev(), found.ino());
    if let Some(first) = first_names.get(&inode) {
        return fs::hard_link(first, to);
    }
    if found.is_file() {
        copy_data(&File::open(from)?, &File::create_new(&to)?, found.len())?;
    } else if found.is_symlink() {
        symlink(fs::read_link(from)?, &to)?;
    } else if found.file_type().is_fifo() {
        rustix::fs::mknodat(CWD, &to, FileType::Fifo, Mode::empty(), 0)?;
    } else {
        return Ok(());
    }
    copy_attributes(from, found, &to)?;
    if found.nlink() > 1 {
        first_names.insert(inode, to);
    }
    Ok(())
}

/// Leaves the holes of a sparse file empty, because its length can exceed the volume.
fn copy_data(from: &File, mut to: &File, length: u64) -> io::Result<()> {
    let mut end = 0;
    while end < length {
        let start = match rustix::fs::seek(from, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => break,
            found => found?,
        };
        end = rustix::fs::seek(from, SeekFrom::Hole(start))?;
        [from, to].into_iter().try_for_each(|file| rustix::fs::seek(file, SeekFrom::Start(start)).map(drop))?;
        io::copy(&mut from.take(end - start), &mut to)?;
    }
    to.set_len(length)
}

/// Sets the owner first, because that clears the setuid bit and file capabilities.
pub(super) fn copy_attributes(from: &Path, found: &Metadata, to: &Path) -> io::Result<()> {
    lchown(to, Some(found.uid()), Some(found.gid()))?;
    if !found.is_symlink() {
        fs::set_permissions(to, found.permissions())?;
    }
    copy_extended_attributes(from, to)?;
    copy_times(found, to)
}

pub(super) fn copy_times(found: &Metadata, to: &Path) -> io::Result<()> {
    let times = Timestamps {
        last_access: Timespec { tv_sec: found.atime(), tv_nsec: found.atime_nsec() },
        last_modification: Timespec { tv_sec: found.mtime(), tv_nsec: found.mtime_nsec() },
    };
    Ok(rustix::fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

fn copy_extended_attributes(from: &Path, to: &Path) -> io::Result<()> {
    let mut names = match rustix::fs::llistxattr_query(from) {
        Ok(0) | Err(Errno::OPNOTSUPP) => return Ok(()),
        length => vec![0_u8; length?],
    };
    let length = rustix::fs::llistxattr(from, &mut names[..])?;
    let is_copied = |name: &&[u8]| !name.is_empty() && !HOST_ATTRIBUTES.iter().any(|prefix| name.starts_with(prefix));
    for name in names[..length].split(|byte| *byte == 0).filter(is_copied) {
        let mut value = vec![0_u8; rustix::fs::lgetxattr_query(from, name)?];
        let length = if value.is_empty() { 0 } else { rustix::fs::lgetxattr(from, name, &mut value[..])? };
        rustix::fs::lsetxattr(to, name, &value[..length], XattrFlags::empty())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn a_sparse_file_keeps_its_content_and_its_holes() {
        let root = tempfile::tempdir().expect("a folder");
        let (from, to) = (root.path().join("from"), root.path().join("to"));
        fs::create_dir(&from).expect("writable");
        let file = File::create_new(from.join("table")).expect("writable");
        file.set_len(8 << 20).expect("writable");
        [1 << 20, 5 << 20].into_iter().try_for_each(|at| file.write_all_at(b"row", at)).expect("writable");

        copy_tree(&from, &to).expect("it is copied");
        let [original, copy] = [&from, &to].map(|folder| fs::read(folder.join("table")).expect("readable"));
        assert!(original == copy);
        assert!(fs::metadata(to.join("table")).expect("it exists").blocks() * 512 < 1 << 20);
    }
}
