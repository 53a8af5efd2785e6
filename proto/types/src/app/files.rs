//! Read-only files and folders. Their content is part of the spec, or packed into an image of its own if it is large.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::mounts::is_mount_path;
use super::validate::Validator;

pub const MAX_FOLDER_ENTRIES: usize = 1_024;
/// The file or folder in an image of packed files.
pub const PACKED_PATH: &str = "/file";

/// Returns whether a folder that has only such entries counts as empty. Git cannot store an empty one.
pub fn is_placeholder(name: &str) -> bool {
    [".gitkeep", ".keep", ".gitignore", "Thumbs.db"].contains(&name)
}

/// SQLite adds these to the name of a database.
pub const JOURNAL_ENDINGS: [&str; 3] = ["-wal", "-shm", "-journal"];

/// Returns the SQLite database to which a journal belongs. SQLite would replay it into any other version of that file.
pub fn database_of(path: &str) -> Option<&str> {
    JOURNAL_ENDINGS.into_iter().find_map(|ending| path.strip_suffix(ending))
}

/// At most one of `content`, `data`, `entries` and `packed` has something.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileMount {
    pub path: String,
    pub content: String,
    /// Bytes that are not text.
    #[serde(default)]
    pub data: Vec<u8>,
    /// Makes it a folder. Folders come before what they contain.
    #[serde(default)]
    pub entries: Option<Vec<DeclaredEntry>>,
    /// Digest of an image that has the content. `entries` is an empty list if that is a folder.
    #[serde(default)]
    pub packed: Option<String>,
    pub mode: u32,
    /// `USER[:GROUP]` of the image. Empty: the app's user.
    pub owner: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredEntry {
    /// Relative to its mount.
    pub path: String,
    pub mode: u32,
    pub content: DeclaredContent,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeclaredContent {
    Folder,
    File(Vec<u8>),
    Link(String),
}

pub fn is_entry_path(path: &str) -> bool {
    is_mount_path(&format!("/{path}"))
}

impl FileMount {
    pub(super) fn validate(&self, validator: &mut Validator, field: &str) {
        let kinds = [!self.content.is_empty(), !self.data.is_empty(), self.entries.is_some()];
        let has_one = kinds.into_iter().filter(|is_set| *is_set).count() <= 1;
        validator.require(has_one, field, "has several kinds of content", "set a text, bytes or entries");
        let entries = self.entries.as_deref().unwrap_or_default();
        let is_empty = self.content.is_empty() && self.data.is_empty() && entries.is_empty();
        validator.require(is_empty || self.packed.is_none(), field, "is packed and has content", "remove one of them");
        if entries.len() > MAX_FOLDER_ENTRIES {
            let problem = format!("has more than {MAX_FOLDER_ENTRIES} entries");
            return validator.reject(field, problem, "put the folder into the image");
        }
        let mut earlier = BTreeMap::new();
        for DeclaredEntry { path, mode, content } in entries {
            let parent = path.rsplit_once('/').map(|(parent, _)| parent);
            let problem = match content {
                _ if !is_entry_path(path) => "is not a relative path without `.` and `..`",
                _ if parent.is_some_and(|parent| earlier.get(parent) != Some(&&DeclaredContent::Folder)) => {
                    "does not come after an entry for its folder"
                }
                _ if earlier.insert(path.as_str(), content).is_some() => "is listed twice",
                _ if *mode > 0o777 => "has a mode above 0777",
                DeclaredContent::Link(target) if !(1..=1_024).contains(&target.len()) || target.contains('\0') => {
                    "is a link without a valid target"
                }
                _ => continue,
            };
            return validator.reject(field, format!("the entry {path:?} {problem}"), "correct or remove it");
        }
    }
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;
    use proto::folder_entry::Content;

    use super::{DeclaredContent, DeclaredEntry, FileMount};

    impl From<FileMount> for proto::FileMount {
        fn from(FileMount { path, content, data, entries, packed, mode, owner }: FileMount) -> Self {
            let entry = |DeclaredEntry { path, mode, content }| {
                let content = match content {
                    DeclaredContent::Folder => None,
                    DeclaredContent::File(data) => Some(Content::Data(data)),
                    DeclaredContent::Link(target) => Some(Content::Link(target)),
                };
                proto::FolderEntry { path, mode, content }
            };
            let folder = entries.map(|all| proto::Folder { entries: all.into_iter().map(entry).collect() });
            Self { path, content, data, folder, packed: packed.unwrap_or_default(), mode, owner }
        }
    }

    impl From<proto::FileMount> for FileMount {
        fn from(proto::FileMount { path, content, data, folder, packed, mode, owner }: proto::FileMount) -> Self {
            let entry = |proto::FolderEntry { path, mode, content }| {
                let content = match content {
                    None => DeclaredContent::Folder,
                    Some(Content::Data(data)) => DeclaredContent::File(data),
                    Some(Content::Link(target)) => DeclaredContent::Link(target),
                };
                DeclaredEntry { path, mode, content }
            };
            let entries = folder.map(|folder| folder.entries.into_iter().map(entry).collect());
            let packed = Some(packed).filter(|digest| !digest.is_empty());
            Self { path, content, data, entries, packed, mode, owner }
        }
    }
}
