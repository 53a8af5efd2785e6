//! Reads the files and folders that `from` names.
//!
//! Their size decides only how they travel: within the app, or packed into an image by the command line.

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use bellows_proto::types::folder_entry::Content;
use bellows_proto::types::{FileMount, Folder, FolderEntry};
use bellows_types::app::files::MAX_FOLDER_ENTRIES;

use super::saved_text;

/// An app has at most 256 KiB with its files.
pub const MAX_BYTES: usize = 250 << 10;
pub const FILE_MODE: u32 = 0o444;
pub const EXECUTABLE_MODE: u32 = 0o555;

#[derive(Debug, thiserror::Error)]
pub enum FileSourceError {
    #[error("{0}; the path is relative to the app file")]
    Unreadable(#[from] io::Error),
    #[error("{}: {cause}", path.display())]
    Entry { path: PathBuf, cause: io::Error },
}

/// A local file or folder that an app mounts.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileSource {
    pub source: PathBuf,
    /// The path in the replica.
    pub target: String,
    /// Text is not converted.
    pub is_binary: bool,
    /// A volume follows it. Such a folder may have documents of users, so only its scripts are converted.
    pub fills_volume: bool,
}

/// A file, folder or link of a [`FileSource`].
pub struct LocalEntry {
    /// Relative to the source. Empty for the source itself.
    pub path: String,
    pub mode: u32,
    pub content: LocalContent,
}

pub enum LocalContent {
    Folder,
    Link(String),
    /// A file that the replica gets byte for byte.
    File(PathBuf),
    /// A text file after its conversion.
    Text(Vec<u8>),
}

impl FileSource {
    /// Returns the source itself, and then all that it contains. Entries are read as they are needed, in no fixed order.
    pub fn entries(&self) -> impl Iterator<Item = Result<LocalEntry, FileSourceError>> {
        let walk = walkdir::WalkDir::new(&self.source).into_iter();
        walk.filter_entry(|found| found.depth() == 0 || !is_macos_metadata(found.path())).map(|found| {
            let found = found.map_err(|error| FileSourceError::Entry {
                path: error.path().unwrap_or(&self.source).to_owned(),
                cause: error.into_io_error().unwrap_or_else(|| io::ErrorKind::InvalidData.into()),
            })?;
            self.entry(&found).map_err(|cause| FileSourceError::Entry { path: found.into_path(), cause })
        })
    }

    fn entry(&self, found: &walkdir::DirEntry) -> io::Result<LocalEntry> {
        let text = |path: &Path| {
            path.to_str().map(str::to_owned).ok_or_else(|| io::Error::other("the name is not UTF-8; rename it"))
        };
        let file = found.path();
        let path = text(file.strip_prefix(&self.source).unwrap_or(file))?;
        let metadata = if path.is_empty() { fs::metadata(file)? } else { fs::symlink_metadata(file)? };
        let content = match metadata.file_type() {
            kind if kind.is_dir() => LocalContent::Folder,
            kind if kind.is_file() => self.file_content(file, &path)?,
            kind if kind.is_symlink() => LocalContent::Link(text(&fs::read_link(file)?)?),
            _ => return Err(io::Error::other("it is a socket, a pipe or a device; move it out of the folder")),
        };
        Ok(LocalEntry { path, mode: metadata.permissions().mode() & 0o777, content })
    }

    fn file_content(&self, file: &Path, path: &str) -> io::Result<LocalContent> {
        let target = if path.is_empty() { self.target.clone() } else { format!("{}/{path}", self.target) };
        let is_converted = if self.fills_volume { saved_text::is_script } else { saved_text::may_change };
        if self.is_binary || !is_converted(&read_start(file, 5)?, &target) {
            return Ok(LocalContent::File(file.to_owned()));
        }
        Ok(LocalContent::Text(saved_text::for_replica(fs::read(file)?, &target)))
    }

    /// Returns a mount with the source's default mode. Unless that is too large for an app, it has the content too.
    pub(crate) fn read(&self) -> Result<FileMount, FileSourceError> {
        let metadata = fs::metadata(&self.source)?;
        let mode = if metadata.permissions().mode() & 0o100 == 0 { FILE_MODE } else { EXECUTABLE_MODE };
        let folder = metadata.is_dir().then(Folder::default);
        let mut mount = FileMount { path: self.target.clone(), mode, folder, ..FileMount::default() };
        match (self.read_small()?, &mut mount.folder) {
            (None, _) => leave_to_pack(&mut mount),
            (Some(mut entries), Some(folder)) => folder.entries = entries.split_off(1),
            (Some(mut entries), None) => {
                if let Some(Content::Data(bytes)) = entries.pop().and_then(|file| file.content) {
                    set_bytes(&mut mount, bytes);
                }
            }
        }
        Ok(mount)
    }

    /// Sorts the entries, so that the same folder gives the same revision on each machine.
    fn read_small(&self) -> Result<Option<Vec<FolderEntry>>, FileSourceError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for entry in self.entries() {
            let LocalEntry { path, mode, content } = entry?;
            let content = match content {
                LocalContent::Folder => None,
                LocalContent::Link(target) => Some(Content::Link(target)),
                LocalContent::Text(text) => Some(Content::Data(text)),
                LocalContent::File(path) => {
                    let start = read_start(&path, MAX_BYTES + 1);
                    Some(Content::Data(start.map_err(|cause| FileSourceError::Entry { path, cause })?))
                }
            };
            let entry = FolderEntry { path, mode, content };
            bytes += entry_bytes(&entry);
            entries.push(entry);
            if bytes > MAX_BYTES || entries.len() > MAX_FOLDER_ENTRIES + 1 {
                return Ok(None);
            }
        }
        entries.sort_by(|first, second| first.path.cmp(&second.path));
        Ok(Some(entries))
    }
}

/// Removes the content of a mount, which the command line then has to pack.
pub fn leave_to_pack(mount: &mut FileMount) {
    mount.content.clear();
    mount.data.clear();
    mount.folder.iter_mut().for_each(|folder| folder.entries.clear());
    mount.packed = bellows_types::image_name::NOT_BUILT.to_owned();
}

/// Returns how much of [`MAX_BYTES`] the content of a mount takes.
pub fn content_bytes(mount: &FileMount) -> usize {
    let entries = mount.folder.iter().flat_map(|folder| &folder.entries);
    mount.content.len() + mount.data.len() + entries.map(entry_bytes).sum::<usize>()
}

fn entry_bytes(entry: &FolderEntry) -> usize {
    let content = entry.content.as_ref().map_or(0, |content| match content {
        Content::Data(data) => data.len(),
        Content::Link(target) => target.len(),
    });
    entry.path.len() + content
}

/// Stores text as text, which `bellows get` and `bellows diff` can show.
pub fn set_bytes(mount: &mut FileMount, bytes: Vec<u8>) {
    match as_text(&bytes) {
        Some(text) => mount.content = text.to_owned(),
        None => mount.data = bytes,
    }
}

pub fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))
}

fn read_start(path: &Path, count: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(count as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Recognises the Finder's view settings, and the AppleDouble files in which macOS keeps attributes on foreign file systems.
/// They change when a user only looks at a folder, and programs would take `._site.conf` for a configuration.
pub fn is_macos_metadata(path: &Path) -> bool {
    const APPLE_DOUBLE: [u8; 4] = [0x00, 0x05, 0x16, 0x07];
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    // An unreadable file is reported when it is copied.
    let is_apple_double = || path.is_file() && read_start(path, 4).is_ok_and(|start| start == APPLE_DOUBLE);
    name == b".DS_Store" || (name.starts_with(b"._") && is_apple_double())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_keeps_its_bytes_modes_and_links_also_when_it_is_printed() {
        let root = tempfile::tempdir().expect("a folder");
        let site = root.path().join("site");
        fs::create_dir_all(site.join("bin")).expect("writable");
        fs::write(site.join("bin/start"), "#!/bin/sh\r\n").expect("writable");
        fs::set_permissions(site.join("bin/start"), fs::Permissions::from_mode(0o750)).expect("its owner");
        fs::write(site.join("icon"), [0, 255]).expect("writable");
        std::os::unix::fs::symlink("..", site.join("up")).expect("writable");
        let parse = |text: &str| crate::parse(&root.path().join("app.yaml").to_string_lossy(), text, "default");
        let text = "{name: a, image: a, files: [{path: /site, from: site}, {path: /icon, from: site/icon}, \
            {path: /start, from: site/bin/start, binary: true}]}";
        let spec = parse(text).expect("valid").remove(0);
        let files = &spec.mounts.as_ref().expect("it has files").files;
        let entries = &files[0].folder.as_ref().expect("a folder").entries;
        assert_eq!(entries.iter().map(|entry| &*entry.path).collect::<Vec<_>>(), ["bin", "bin/start", "icon", "up"]);
        assert_eq!((entries[1].mode, &entries[1].content), (0o750, &Some(Content::Data(b"#!/bin/sh\n".to_vec()))));
        assert_eq!(entries[3].content, Some(Content::Link("..".to_owned())));
        assert_eq!((files[1].mode, &files[1].data[..]), (0o444, &[0, 255][..]));
        assert_eq!((files[2].mode, &*files[2].content), (0o555, "#!/bin/sh\r\n"));
        assert_eq!(parse(&crate::to_app_file(&spec)).expect("valid")[0].mounts, spec.mounts);
    }

    #[test]
    fn files_that_the_app_has_no_space_for_are_left_to_pack() {
        let root = tempfile::tempdir().expect("a folder");
        fs::create_dir(root.path().join("site")).expect("writable");
        for (name, bytes) in [("site/large", MAX_BYTES), ("half", MAX_BYTES / 2 + 1), ("small", 1)] {
            fs::write(root.path().join(name), vec![0; bytes]).expect("writable");
        }
        let text = "{name: a, image: a, files: [{path: /a, from: site}, {path: /b, from: half}, {path: /c, from: half}, \
            {path: /d, from: small}]}";
        let file = root.path().join("app.yaml");
        let app = crate::parse_declared(&file.to_string_lossy(), text, "default").expect("valid").remove(0);
        assert_eq!(Vec::from_iter(app.large_files.iter().map(|large| &*large.target)), ["/a", "/c"]);
        let printed = crate::parse("-", &crate::to_app_file(&app.spec), "default").expect("valid");
        assert_eq!(printed[0].mounts, app.spec.mounts);
    }

    #[test]
    fn a_folder_lacks_the_metadata_of_macos() {
        let root = tempfile::tempdir().expect("a folder");
        for (name, content) in [("a.conf", "a"), ("._a.conf", "\0\x05\x16\x07\0"), ("._own", "b"), (".DS_Store", "c")] {
            fs::write(root.path().join(name), content).expect("writable");
        }
        let source = FileSource { source: root.path().to_owned(), ..FileSource::default() };
        let entries = source.read().expect("readable").folder.expect("a folder").entries;
        assert_eq!(entries.iter().map(|entry| &*entry.path).collect::<Vec<_>>(), ["._own", "a.conf"]);
    }
}
