//! The list of what a volume has got from its source, and the changes that another source needs.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use super::source_files::SourceEntry;

/// The content of a missing entry.
pub(super) const ABSENT: &str = "absent";
/// Such folders come along with a site's first `apply`, but are ignored by git. A later source lacks their files.
const DATA_FOLDERS: [&str; 7] = ["attachments", "data", "files", "media", "storage", "upload", "uploads"];

#[derive(Default, Clone, Serialize, Deserialize)]
pub(super) struct Manifest {
    /// By app, the id of its last source. An app whose source is unchanged does not undo what another has written.
    pub sources: BTreeMap<String, String>,
    /// By path.
    pub entries: BTreeMap<String, WrittenEntry>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct WrittenEntry {
    /// A checksum, the target of a link, or the kind of the entry.
    pub content: String,
    mode: u32,
    /// The last app whose source had it. Apps with different sources can share a volume, so only this one deletes it.
    app: String,
    /// The content that an unfinished update may have given it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// What an update does to one path.
pub(super) struct PlannedWrite<'a> {
    /// `None`: the entry is deleted.
    pub entry: Option<SourceEntry<'a>>,
    pub path: String,
    pub content: String,
    /// What the manifest says of the path.
    pub old: WrittenEntry,
}

impl WrittenEntry {
    /// Returns whether an update has left this content, and not a container.
    pub fn has(&self, content: &str) -> bool {
        self.content == content || self.next.as_deref() == Some(content)
    }
}

impl Manifest {
    /// Records a source as written, and returns what that takes. Deletions come first, because they free space.
    pub fn take_source<'a>(
        &mut self,
        entries: impl Iterator<Item = SourceEntry<'a>>,
        app: &str,
    ) -> io::Result<Vec<PlannedWrite<'a>>> {
        let mut left = std::mem::take(&mut self.entries);
        let mut writes = Vec::new();
        for entry in entries {
            let path = entry.path.to_string_lossy().into_owned();
            let new = WrittenEntry { content: entry.content()?, mode: entry.mode, app: app.to_owned(), next: None };
            let old = left.remove(&path).unwrap_or(WrittenEntry { content: ABSENT.to_owned(), ..new.clone() });
            if (&old.content, old.mode, &old.next) != (&new.content, new.mode, &None) {
                writes.push(PlannedWrite { entry: Some(entry), path: path.clone(), content: new.content.clone(), old });
            }
            self.entries.insert(path, new);
        }

        let is_data = |path: &str| path.split('/').any(|name| DATA_FOLDERS.contains(&name));
        let is_deleted =
            |path: &String, old: &mut WrittenEntry| old.app == app && (!is_data(path) || old.content == ABSENT);
        let delete = |(path, old)| PlannedWrite { entry: None, path, content: ABSENT.to_owned(), old };
        let deletions: Vec<_> = left.extract_if(.., is_deleted).map(delete).collect();
        self.entries.append(&mut left);
        // In this order, a folder is deleted after its entries.
        Ok(deletions.into_iter().rev().chain(writes).collect())
    }

    pub fn announce(&mut self, writes: &[PlannedWrite<'_>], app: &str) {
        self.sources.insert(app.to_owned(), String::new());
        for PlannedWrite { path, content, old, .. } in writes {
            self.entries.insert(path.clone(), WrittenEntry { next: Some(content.clone()), ..old.clone() });
        }
    }
}
