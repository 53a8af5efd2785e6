//! Copies files in and out of a container as a tar archive. The copying process has entered the container, so every path and symbolic link
//! leads where it leads for the app, never to the host.
//!
//! An incoming archive is unpacked into a temporary directory beside its destination and moved when it is complete, so no partial file ever
//! appears there. Not copied: devices, pipes and sockets, and file systems mounted below an outgoing directory (such as `/proc`).

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::{Component, Path, PathBuf};

use tar::{Archive, Builder, EntryType, Header};

/// The owner of incoming files.
#[derive(Debug, Clone, Copy)]
pub struct FileOwner {
    pub uid: u32,
    pub gid: u32,
}

#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("there is no {0} in the replica")]
    Missing(PathBuf),
    #[error("{0} in the replica is not a directory")]
    NotADirectory(PathBuf),
    /// A file cannot replace a directory, nor a directory a file.
    #[error("{0} already exists in the replica as {1}, which the copy cannot replace")]
    OtherKind(PathBuf, &'static str),
    #[error("{0} is a device, pipe or socket: only files, directories and symbolic links can be copied")]
    Special(PathBuf),
    /// An entry that would be written outside of the destination.
    #[error("the archive contains {0:?}, which is outside of its top directory")]
    OutsideDestination(PathBuf),
    #[error("the archive is empty")]
    Empty,
    #[error("the archive is incomplete or damaged: {0}")]
    Damaged(io::Error),
    #[error("{0} does not fit; increase the `size` of its volume, or outside volumes the app's `resources.scratch`")]
    Full(PathBuf),
    #[error("cannot {what} {path}: {source}")]
    File { what: &'static str, path: PathBuf, source: io::Error },
}

fn failed<'a>(what: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> CopyError + 'a {
    move |source| match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => CopyError::Full(path.to_owned()),
        _ => CopyError::File { what, path: path.to_owned(), source },
    }
}

/// Returns the metadata of `path` itself, without following a link. `None` if it does not exist.
fn metadata_if_exists(path: &Path) -> Result<Option<Metadata>, CopyError> {
    match fs::symlink_metadata(path) {
        Ok(found) => Ok(Some(found)),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(failed("read the metadata of", path)(error)),
    }
}

/// Writes `path` as an archive with one top entry named after it. The entry of `/` is called `root`.
pub fn pack(path: &Path, out: impl Write) -> Result<(), CopyError> {
    let found = metadata_if_exists(path)?.ok_or_else(|| CopyError::Missing(path.to_owned()))?;
    let mut archive = Builder::new(out);
    let name = path.file_name().map_or_else(|| PathBuf::from("root"), PathBuf::from);
    add(&mut archive, path, &name, &found, found.dev())?;
    archive.into_inner().and_then(|mut out| out.flush()).map_err(failed("send", path))
}

fn add(
    archive: &mut Builder<impl Write>,
    path: &Path,
    name: &Path,
    found: &Metadata,
    device: u64,
) -> Result<(), CopyError> {
    let mut header = Header::new_gnu();
    header.set_metadata(found);
    let send = failed("send", path);
    if found.is_dir() {
        header.set_size(0);
        archive.append_data(&mut header, name, io::empty()).map_err(send)?;
        return add_all_in(archive, path, name, device);
    }
    if found.is_symlink() {
        let target = fs::read_link(path).map_err(failed("read the link", path))?;
        header.set_entry_type(EntryType::Symlink);
        header.set_size(0);
        return archive.append_link(&mut header, name, target).map_err(send);
    }
    if !found.is_file() {
        // Special files inside a directory are skipped; one that was requested by name is an error.
        return if name.components().count() == 1 { Err(CopyError::Special(path.to_owned())) } else { Ok(()) };
    }
    let file = File::open(path).map_err(failed("open", path))?;
    // The header has promised this length: a file that shrinks during the copy is padded with zeros.
    let content = file.chain(io::repeat(0)).take(found.len());
    archive.append_data(&mut header, name, content).map_err(send)
}

fn add_all_in(archive: &mut Builder<impl Write>, path: &Path, name: &Path, device: u64) -> Result<(), CopyError> {
    let entries = fs::read_dir(path).map_err(failed("list", path))?;
    let mut names: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();
    names.sort();
    for below in names {
        let (inner, inner_name) = (path.join(&below), name.join(&below));
        match metadata_if_exists(&inner)? {
            Some(found) if !found.is_dir() || found.dev() == device => {
                add(archive, &inner, &inner_name, &found, device)?;
            }
            // Another file system, or deleted in the meantime.
            Some(_) | None => {}
        }
    }
    Ok(())
}

/// Where an incoming entry goes: the directory, and the entry's new name if it is renamed.
#[derive(Debug)]
struct Destination {
    directory: PathBuf,
    name: Option<PathBuf>,
}

/// An existing directory receives the entry under its own name. Otherwise the last component of `path` becomes the entry's name.
/// With `DIRECTORY/.`, the entry is merged into the directory.
fn destination(path: &Path, must_be_directory: bool) -> Result<Destination, CopyError> {
    match fs::metadata(path) {
        Ok(found) if found.is_dir() => {
            let name = path.as_os_str().as_encoded_bytes().ends_with(b"/.").then(|| ".".into());
            return Ok(Destination { directory: path.to_owned(), name });
        }
        Ok(_) if must_be_directory => return Err(CopyError::NotADirectory(path.to_owned())),
        Err(_) if must_be_directory => return Err(CopyError::Missing(path.to_owned())),
        _ => {}
    }
    let parent = path.parent().unwrap_or(Path::new("/"));
    match fs::metadata(parent) {
        Ok(found) if found.is_dir() => {
            Ok(Destination { directory: parent.to_owned(), name: path.file_name().map(PathBuf::from) })
        }
        Ok(_) => Err(CopyError::NotADirectory(parent.to_owned())),
        Err(_) => Err(CopyError::Missing(parent.to_owned())),
    }
}

/// Returns the temporary directory of the copy with this number.
fn staging(directory: &Path, number: u32) -> PathBuf {
    directory.join(format!(".bellows-cp-{number}"))
}

/// Unpacks an archive with one top entry at `path`.
pub fn unpack(
    path: &Path,
    must_be_directory: bool,
    number: u32,
    owner: FileOwner,
    from: impl Read,
) -> Result<(), CopyError> {
    let destination = destination(path, must_be_directory)?;
    let staging = staging(&destination.directory, number);
    fs::create_dir(&staging).map_err(failed("create a directory in", &destination.directory))?;
    let done = unpack_into(&staging, owner, from).and_then(|top| {
        let target = destination.directory.join(destination.name.as_ref().unwrap_or(&top));
        move_into_place(&staging.join(&top), &target)
    });
    let cleaned = fs::remove_dir_all(&staging).map_err(failed("remove", &staging));
    done.and(cleaned)
}

/// Deletes the temporary directory of a copy that was killed.
pub fn clean(path: &Path, must_be_directory: bool, number: u32) {
    if let Ok(destination) = destination(path, must_be_directory) {
        // Usually it was deleted by the copy itself.
        let _ = fs::remove_dir_all(staging(&destination.directory, number));
    }
}

/// Returns the name of the top entry.
fn unpack_into(staging: &Path, owner: FileOwner, from: impl Read) -> Result<PathBuf, CopyError> {
    let mut archive = Archive::new(from);
    let mut top: Option<PathBuf> = None;
    let mut directories = Vec::new();
    for entry in archive.entries().map_err(CopyError::Damaged)? {
        let mut entry = entry.map_err(CopyError::Damaged)?;
        let name = entry.path().map_err(CopyError::Damaged)?.into_owned();
        let first = first_component(&name)?;
        if top.get_or_insert_with(|| first.clone()) != &first {
            return Err(CopyError::OutsideDestination(name));
        }
        let path = staging.join(&name);
        let mode = entry.header().mode().map_err(CopyError::Damaged)? & 0o7777;
        match entry.header().entry_type() {
            EntryType::Directory => {
                fs::create_dir(&path).map_err(failed("create the directory", &name))?;
                directories.push((path, mode));
                continue;
            }
            EntryType::Symlink => {
                let target = entry.link_name().map_err(CopyError::Damaged)?.ok_or(CopyError::Empty)?;
                symlink(&target, &path).map_err(failed("create the symbolic link", &name))?;
                lchown(&path, Some(owner.uid), Some(owner.gid)).map_err(failed("change the owner of", &name))?;
                continue;
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {}
            _ => return Err(CopyError::Special(name)),
        }
        write(&mut entry, &path, &name)?;
        set_owner_and_mode(&path, &name, owner, mode)?;
    }
    // Directories get their modes last: a read-only one could not be filled.
    for (path, mode) in directories.iter().rev() {
        set_owner_and_mode(path, path, owner, *mode)?;
    }
    top.ok_or(CopyError::Empty)
}

fn write(content: &mut impl Read, path: &Path, name: &Path) -> Result<(), CopyError> {
    let mut file = File::create_new(path).map_err(failed("create", name))?;
    let mut piece = vec![0; 64 << 10];
    loop {
        let length = match content.read(&mut piece) {
            Ok(0) => return Ok(()),
            Ok(length) => length,
            Err(error) => return Err(CopyError::Damaged(error)),
        };
        file.write_all(&piece[..length]).map_err(failed("write", name))?;
    }
}

/// Sets the owner first, because that clears the setuid and setgid bits.
fn set_owner_and_mode(path: &Path, name: &Path, owner: FileOwner, mode: u32) -> Result<(), CopyError> {
    chown(path, Some(owner.uid), Some(owner.gid)).map_err(failed("change the owner of", name))?;
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(failed("set the mode of", name))
}

/// Returns the first component of a path that stays below its directory.
fn first_component(name: &Path) -> Result<PathBuf, CopyError> {
    let outside = || CopyError::OutsideDestination(name.to_owned());
    let mut parts = name.components();
    let first = match parts.next() {
        Some(Component::Normal(first)) => PathBuf::from(first),
        _ => return Err(outside()),
    };
    if parts.all(|part| matches!(part, Component::Normal(_))) { Ok(first) } else { Err(outside()) }
}

/// Moves an unpacked entry to its destination: as a whole if it is new or replaces a file, entry by entry into an existing directory.
fn move_into_place(from: &Path, to: &Path) -> Result<(), CopyError> {
    let comes = metadata_if_exists(from)?.ok_or_else(|| CopyError::Missing(from.to_owned()))?;
    match metadata_if_exists(to)? {
        Some(found) if found.is_dir() && comes.is_dir() => {
            for entry in fs::read_dir(from).map_err(failed("list", from))? {
                let name = entry.map_err(failed("list", from))?.file_name();
                move_into_place(&from.join(&name), &to.join(&name))?;
            }
            Ok(())
        }
        Some(found) if found.is_dir() => Err(CopyError::OtherKind(to.to_owned(), "a directory")),
        Some(_) if comes.is_dir() => Err(CopyError::OtherKind(to.to_owned(), "a file")),
        _ => fs::rename(from, to).map_err(failed("replace", to)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner() -> FileOwner {
        FileOwner { uid: rustix::process::getuid().as_raw(), gid: rustix::process::getgid().as_raw() }
    }

    fn packed(path: &Path) -> Vec<u8> {
        let mut bytes = Vec::new();
        pack(path, &mut bytes).expect("packed");
        bytes
    }

    fn tree() -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir_all(dir.path().join("from/sub")).expect("made");
        fs::write(dir.path().join("from/a"), "alpha").expect("written");
        fs::write(dir.path().join("from/sub/b"), "beta").expect("written");
        symlink("a", dir.path().join("from/link")).expect("made");
        fs::create_dir(dir.path().join("to")).expect("made");
        dir
    }

    fn names(path: &Path) -> Vec<String> {
        let mut names: Vec<_> = fs::read_dir(path)
            .expect("a directory")
            .flatten()
            .map(|e| e.file_name().to_string_lossy().into_owned())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn a_directory_is_copied_out_and_in() {
        let dir = tree();
        let bytes = packed(&dir.path().join("from"));
        unpack(&dir.path().join("to"), false, 1, owner(), &bytes[..]).expect("unpacked");
        assert_eq!(names(&dir.path().join("to")), ["from"]);
        assert_eq!(names(&dir.path().join("to/from")), ["a", "link", "sub"]);
        assert_eq!(fs::read_to_string(dir.path().join("to/from/sub/b")).expect("text"), "beta");
        assert_eq!(fs::read_link(dir.path().join("to/from/link")).expect("a link"), Path::new("a"));
        // Under another name, and then into the existing directory.
        unpack(&dir.path().join("new"), false, 1, owner(), &bytes[..]).expect("unpacked");
        assert_eq!(names(&dir.path().join("new")), ["a", "link", "sub"]);
        unpack(&dir.path().join("new/sub/."), false, 1, owner(), &bytes[..]).expect("unpacked");
        assert_eq!(names(&dir.path().join("new/sub")), ["a", "b", "link", "sub"]);
        fs::write(dir.path().join("to/from/c"), "stays").expect("written");
        fs::write(dir.path().join("to/from/a"), "old").expect("written");
        unpack(&dir.path().join("to"), true, 1, owner(), &bytes[..]).expect("unpacked");
        assert_eq!(names(&dir.path().join("to/from")), ["a", "c", "link", "sub"]);
        assert_eq!(fs::read_to_string(dir.path().join("to/from/a")).expect("text"), "alpha");
    }

    #[test]
    fn an_incomplete_copy_changes_nothing() {
        let dir = tree();
        fs::write(dir.path().join("to/a"), "old").expect("written");
        let big = dir.path().join("a");
        fs::write(&big, vec![7; 100_000]).expect("written");
        let bytes = packed(&big);
        let broken = unpack(&dir.path().join("to"), false, 1, owner(), &bytes[..50_000]);
        assert!(matches!(broken, Err(CopyError::Damaged(_))), "{broken:?}");
        assert_eq!(names(&dir.path().join("to")), ["a"]);
        assert_eq!(fs::read_to_string(dir.path().join("to/a")).expect("text"), "old");
        assert!(matches!(unpack(&dir.path().join("to"), false, 1, owner(), &[][..]), Err(CopyError::Empty)));
        // A copy that was killed and is cleaned up by its supervisor.
        fs::create_dir(dir.path().join("to/.bellows-cp-9")).expect("made");
        clean(&dir.path().join("to"), false, 9);
        assert_eq!(names(&dir.path().join("to")), ["a"]);
    }

    #[test]
    fn each_mistake_has_a_message() {
        let dir = tree();
        let at = |name: &str| dir.path().join(name);
        let (directory, file) = (packed(&at("from")), packed(&at("from/a")));
        let error_of =
            |path: &Path, must, bytes: &[u8]| unpack(path, must, 1, owner(), bytes).expect_err("a mistake").to_string();
        assert!(error_of(&at("none/x"), false, &file).contains("there is no"), "no parent");
        assert!(error_of(&at("from/a"), true, &file).contains("is not a directory"), "a directory was required");
        assert!(
            error_of(&at("from/a"), false, &directory).contains("already exists in the replica as a file"),
            "a directory onto a file"
        );
        fs::create_dir(at("to/a")).expect("made");
        assert!(
            error_of(&at("to"), false, &file).contains("already exists in the replica as a directory"),
            "a file onto a directory"
        );
        let missing = pack(&at("none"), io::sink()).expect_err("nothing there").to_string();
        assert!(missing.contains("there is no"), "{missing}");
        assert!(matches!(pack(Path::new("/dev/null"), io::sink()), Err(CopyError::Special(_))));
    }

    #[test]
    fn archives_cannot_write_outside_of_the_destination() {
        let dir = tree();
        for name in ["../x", "/x", "top/../../x"] {
            let mut archive = Builder::new(Vec::new());
            let mut header = Header::new_gnu();
            header.set_size(1);
            header.set_mode(0o644);
            header.as_gnu_mut().expect("gnu").name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_cksum();
            archive.append(&header, &b"x"[..]).expect("added");
            let bytes = archive.into_inner().expect("written");
            let outside = unpack(&dir.path().join("to"), false, 1, owner(), &bytes[..]);
            assert!(matches!(outside, Err(CopyError::OutsideDestination(_))), "{name}: {outside:?}");
        }
        assert_eq!(names(&dir.path().join("to")), [""; 0]);
    }

    /// An archive with a symbolic link and then a file of the same name: the file must not be written through the link.
    #[test]
    fn symbolic_links_in_an_archive_are_not_followed() {
        let dir = tree();
        let mut archive = Builder::new(Vec::new());
        let mut directory = Header::new_gnu();
        directory.set_entry_type(EntryType::Directory);
        directory.set_size(0);
        directory.set_mode(0o755);
        archive.append_data(&mut directory, "top", io::empty()).expect("added");
        let mut link = Header::new_gnu();
        link.set_entry_type(EntryType::Symlink);
        link.set_size(0);
        archive.append_link(&mut link, "top/out", dir.path().join("from")).expect("added");
        let mut file = Header::new_gnu();
        file.set_size(4);
        file.set_mode(0o644);
        archive.append_data(&mut file, "top/out", &b"evil"[..]).expect("added");
        let bytes = archive.into_inner().expect("written");
        assert!(unpack(&dir.path().join("to"), false, 1, owner(), &bytes[..]).is_err());
        assert_eq!(names(&dir.path().join("from")), ["a", "link", "sub"]);
    }
}
