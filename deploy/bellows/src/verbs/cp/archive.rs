//! Packs local files and unpacks received ones.
//!
//! An archive from a replica is untrusted. It is unpacked into a temporary folder beside the destination, where no entry can write outside
//! that folder, and moved into place when it is complete.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use tar::{Archive, Builder, EntryType};

use super::ChunkWriter;
use crate::failure::Failure;

fn failed<'a>(action: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> Failure + 'a {
    move |error| Failure::failed(format!("cannot {action} {}: {error}", path.display()))
}

pub fn check_source(path: &Path) -> Result<(), Failure> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() || found.is_file() || found.is_symlink() => Ok(()),
        Ok(_) => Err(Failure::failed(format!(
            "cannot copy {}: it is a device, pipe or socket, not a file, folder or link",
            path.display()
        ))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(Failure::not_found(format!("there is no local file or folder {}", path.display())))
        }
        Err(error) => Err(failed("read", path)(error)),
    }
}

/// Packs a file or folder into an archive with one top-level entry of the same name.
pub fn pack(path: &Path, to: ChunkWriter) -> Result<(), Failure> {
    let name = match path.file_name() {
        Some(name) => PathBuf::from(name),
        // `.` and `..` have no name of their own.
        None => {
            fs::canonicalize(path).ok().and_then(|path| Some(path.file_name()?.into())).unwrap_or_else(|| "root".into())
        }
    };
    let mut archive = Builder::new(to);
    archive.follow_symlinks(false);
    let is_folder = fs::symlink_metadata(path).is_ok_and(|found| found.is_dir());
    let packed =
        if is_folder { archive.append_dir_all(&name, path) } else { archive.append_path_with_name(path, &name) };
    packed.and_then(|()| archive.into_inner()).and_then(ChunkWriter::finish).map_err(failed("send", path))
}

#[derive(Debug)]
pub struct Destination {
    folder: PathBuf,
    /// The new name. Without it, the archive's top-level entry keeps its name.
    name: Option<PathBuf>,
}

impl Destination {
    /// Copies into `path` if that is a folder, else to the name `path`.
    pub fn new(path: &Path) -> Result<Self, Failure> {
        if path.is_dir() {
            return Ok(Self { folder: path.to_owned(), name: None });
        }
        let folder = match path.parent() {
            Some(parent) if parent.as_os_str().is_empty() => PathBuf::from("."),
            Some(parent) => parent.to_owned(),
            None => PathBuf::from("/"),
        };
        if !folder.is_dir() {
            return Err(
                Failure::not_found(format!("there is no local folder {}", folder.display())).hint("create it first")
            );
        }
        Ok(Self { folder, name: path.file_name().map(PathBuf::from) })
    }

    /// Merges a received folder into an existing one, instead of putting it there.
    pub fn for_contents(self) -> Self {
        Self { name: self.name.or_else(|| Some(".".into())), ..self }
    }

    /// Changes the destination only if the archive is complete.
    pub fn unpack(self, from: impl Read) -> Result<(), Failure> {
        let staging = tempfile::Builder::new().prefix(".bellows-cp-").tempdir_in(&self.folder);
        let staging = staging.map_err(failed("create a folder in", &self.folder))?;
        let top = unpack_into(staging.path(), from)?;
        let target = self.folder.join(self.name.as_ref().unwrap_or(&top));
        move_into_place(&staging.path().join(&top), &target)
    }
}

/// Returns the name of the top-level entry.
fn unpack_into(staging: &Path, from: impl Read) -> Result<PathBuf, Failure> {
    let damaged = |error: io::Error| Failure::failed(format!("the received archive is incomplete or damaged: {error}"));
    let mut archive = Archive::new(from);
    let mut top = None;
    for entry in archive.entries().map_err(damaged)? {
        let mut entry = entry.map_err(damaged)?;
        let name = entry.path().map_err(damaged)?.into_owned();
        let kind = entry.header().entry_type();
        if !matches!(
            kind,
            EntryType::Directory
                | EntryType::Regular
                | EntryType::Symlink
                | EntryType::Continuous
                | EntryType::GNUSparse
        ) {
            return Err(Failure::failed(format!(
                "the received archive has {}, which is not a file, folder or link",
                name.display()
            )));
        }
        // Returns false for an entry outside the folder, by its name or through an earlier link.
        if !entry.unpack_in(staging).map_err(failed("write", &name))? {
            return Err(Failure::failed(format!("the received archive has {:?}, which is outside its folder", name)));
        }
        top = top.or_else(|| name.components().next().map(|first| PathBuf::from(first.as_os_str())));
    }
    top.ok_or_else(|| Failure::failed("the received archive is empty"))
}

/// Merges folders and replaces files.
fn move_into_place(from: &Path, to: &Path) -> Result<(), Failure> {
    let source = fs::symlink_metadata(from).map_err(failed("read", from))?;
    match fs::symlink_metadata(to) {
        Ok(found) if found.is_dir() && source.is_dir() => {
            for entry in fs::read_dir(from).map_err(failed("list", from))? {
                let name = entry.map_err(failed("list", from))?.file_name();
                move_into_place(&from.join(&name), &to.join(&name))?;
            }
            Ok(())
        }
        Ok(found) if found.is_dir() != source.is_dir() => Err(Failure::failed(format!(
            "cannot replace {}, which is {}",
            to.display(),
            if found.is_dir() { "a folder, with a file" } else { "a file, with a folder" }
        ))),
        _ => fs::rename(from, to).map_err(failed("replace", to)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::io::Write;
    use tar::Header;

    fn archive(entries: &[(&str, EntryType, &str)]) -> Vec<u8> {
        let mut archive = Builder::new(Vec::new());
        for (name, kind, content) in entries {
            let mut header = Header::new_gnu();
            header.set_entry_type(*kind);
            header.set_mode(if kind.is_dir() { 0o755 } else { 0o4644 });
            match kind {
                EntryType::Symlink => {
                    header.set_size(0);
                    archive.append_link(&mut header, name, content).expect("added");
                }
                _ => {
                    header.set_size(content.len() as u64);
                    archive.append_data(&mut header, name, content.as_bytes()).expect("added");
                }
            }
        }
        archive.into_inner().expect("written")
    }

    #[test]
    fn archives_are_moved_into_place_when_complete() {
        let here = tempfile::tempdir().expect("a folder");
        let bytes = archive(&[("a", EntryType::Directory, ""), ("a/b", EntryType::Regular, "text")]);
        Destination::new(here.path()).expect("a folder").unpack(&bytes[..]).expect("unpacked");
        Destination::new(&here.path().join("c")).expect("a name").unpack(&bytes[..]).expect("unpacked");
        for path in ["a/b", "c/b"] {
            assert_eq!(fs::read_to_string(here.path().join(path)).expect("text"), "text");
        }
        let broken = Destination::new(&here.path().join("d")).expect("a name").unpack(&bytes[..700]);
        assert!(broken.is_err());
        let mut names: Vec<_> = fs::read_dir(here.path()).expect("listed").flatten().map(|e| e.file_name()).collect();
        names.sort();
        assert_eq!(names, ["a", "c"], "an incomplete copy leaves nothing");
        assert!(Destination::new(&here.path().join("none/x")).is_err());
    }

    /// An archive as a malicious app could create it.
    #[test]
    fn entries_outside_the_folder_are_rejected() {
        let here = tempfile::tempdir().expect("a folder");
        fs::create_dir(here.path().join("outside")).expect("made");
        let outside = here.path().join("outside");
        let outside = outside.to_str().expect("text");
        let bytes = archive(&[
            ("a", EntryType::Directory, ""),
            ("a/link", EntryType::Symlink, outside),
            ("a/link/evil", EntryType::Regular, "evil"),
        ]);
        assert!(Destination::new(&here.path().join("b")).expect("a name").unpack(&bytes[..]).is_err());
        assert_eq!(fs::read_dir(outside).expect("listed").count(), 0);
        let mut device = File::create(here.path().join("fifo.tar")).expect("made");
        device.write_all(&archive(&[("p", EntryType::Fifo, "")])).expect("written");
        let fifo = File::open(here.path().join("fifo.tar")).expect("it is there");
        assert!(Destination::new(&here.path().join("b")).expect("a name").unpack(fifo).is_err());
    }
}
