//! Reads the files and folders that `from` names.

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
    #[error("it is larger than 250 KiB; put it into the image")]
    TooLarge,
    #[error("it has more than {MAX_FOLDER_ENTRIES} entries; put it into the image")]
    TooManyEntries,
}

/// Returns a mount with the content and the default mode of `source`. With `is_binary`, text is not converted.
pub fn read(source: &Path, target: &str, is_binary: bool) -> Result<FileMount, FileSourceError> {
    let convert = |bytes, path: &str| if is_binary { bytes } else { saved_text::for_replica(bytes, path) };
    let metadata = fs::metadata(source)?;
    let mode = if metadata.permissions().mode() & 0o100 == 0 { FILE_MODE } else { EXECUTABLE_MODE };
    let mut mount = FileMount { path: target.to_owned(), mode, ..FileMount::default() };
    if metadata.is_dir() {
        let mut entries = read_folder(source)?;
        for entry in &mut entries {
            if let Some(Content::Data(bytes)) = &mut entry.content {
                *bytes = convert(std::mem::take(bytes), &format!("{target}/{}", entry.path));
            }
        }
        mount.folder = Some(Folder { entries });
        return Ok(mount);
    }
    let bytes =
        Some(read_limited(source)?).filter(|bytes| bytes.len() <= MAX_BYTES).ok_or(FileSourceError::TooLarge)?;
    set_bytes(&mut mount, convert(bytes, target));
    Ok(mount)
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

/// Reads one byte more than is allowed.
fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Sorts the entries, so that the same folder gives the same revision on each machine.
fn read_folder(root: &Path) -> Result<Vec<FolderEntry>, FileSourceError> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        let failed = |path: &Path, cause| FileSourceError::Entry { path: root.join(path), cause };
        for found in fs::read_dir(root.join(&folder)).map_err(|cause| failed(&folder, cause))? {
            let path = folder.join(found.map_err(|cause| failed(&folder, cause))?.file_name());
            if is_macos_metadata(&root.join(&path)) {
                continue;
            }
            let entry = read_entry(root, &path).map_err(|cause| failed(&path, cause))?;
            match &entry.content {
                None => folders.push(path),
                Some(Content::Data(data)) => bytes += data.len(),
                Some(Content::Link(target)) => bytes += target.len(),
            }
            bytes += entry.path.len();
            entries.push(entry);
            if bytes > MAX_BYTES {
                return Err(FileSourceError::TooLarge);
            }
            if entries.len() > MAX_FOLDER_ENTRIES {
                return Err(FileSourceError::TooManyEntries);
            }
        }
    }
    entries.sort_by(|first, second| first.path.cmp(&second.path));
    Ok(entries)
}

/// Recognises the Finder's view settings, and the AppleDouble files in which macOS keeps attributes on foreign file systems.
/// They change when a user only looks at a folder, and programs would take `._site.conf` for a configuration.
pub fn is_macos_metadata(path: &Path) -> bool {
    const APPLE_DOUBLE: [u8; 4] = [0x00, 0x05, 0x16, 0x07];
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    // An unreadable file is reported when it is copied.
    let is_apple_double = || path.is_file() && read_limited(path).is_ok_and(|bytes| bytes.starts_with(&APPLE_DOUBLE));
    name == b".DS_Store" || (name.starts_with(b"._") && is_apple_double())
}

fn read_entry(root: &Path, path: &Path) -> io::Result<FolderEntry> {
    let text = |path: &Path| {
        path.to_str().map(str::to_owned).ok_or_else(|| io::Error::other("the name is not UTF-8; rename it"))
    };
    let full = root.join(path);
    let metadata = fs::symlink_metadata(&full)?;
    let content = match metadata.file_type() {
        kind if kind.is_dir() => None,
        kind if kind.is_file() => Some(Content::Data(read_limited(&full)?)),
        kind if kind.is_symlink() => Some(Content::Link(text(&fs::read_link(&full)?)?)),
        _ => return Err(io::Error::other("it is a socket, a pipe or a device; move it out of the folder")),
    };
    Ok(FolderEntry { path: text(path)?, mode: metadata.permissions().mode() & 0o777, content })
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

        fs::write(site.join("large"), vec![0; MAX_BYTES]).expect("writable");
        assert!(matches!(read(&site, "/site", false), Err(FileSourceError::TooLarge)));
    }

    #[test]
    fn a_folder_lacks_the_metadata_of_macos() {
        let root = tempfile::tempdir().expect("a folder");
        for (name, content) in [("a.conf", "a"), ("._a.conf", "\0\x05\x16\x07\0"), ("._own", "b"), (".DS_Store", "c")] {
            fs::write(root.path().join(name), content).expect("writable");
        }
        let entries = read_folder(root.path()).expect("readable");
        assert_eq!(entries.iter().map(|entry| &*entry.path).collect::<Vec<_>>(), ["._own", "a.conf"]);
    }
}
