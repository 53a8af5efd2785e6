//! The list of what a volume has got from its source, and the changes that another source needs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::ignored_paths::IgnoredPaths;
use super::source_files::{FOLDER, SourceEntry};

/// The content of a missing entry.
pub(super) const ABSENT: &str = "absent";

#[derive(Default, Clone, Serialize, Deserialize)]
pub(super) struct Manifest {
    /// By app, the id of its last source. An app whose source is unchanged does not undo what another has written.
    pub sources: BTreeMap<String, String>,
    /// By path.
    pub entries: BTreeMap<String, WrittenEntry>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct WrittenEntry {
    /// A checksum, the target of a link, or the kind of the entry.
    pub content: String,
    mode: u32,
    /// The apps whose sources have had it. Apps with different sources can share a volume, so only these delete it.
    apps: BTreeSet<String>,
    /// A container had created it before a source brought it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_of_container: bool,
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
    /// Git ignores the path, so it is a product of some program. A file that a container has created there stays.
    pub is_ignored: bool,
    /// What the manifest says of the path.
    pub old: WrittenEntry,
}

impl WrittenEntry {
    /// Returns whether no update has begun to write it.
    pub fn is_new(&self) -> bool {
        self.content == ABSENT && self.next.is_none()
    }

    /// Returns whether an update has left this content, and not a container.
    pub fn has(&self, content: &str) -> bool {
        self.content == content || self.next.as_deref() == Some(content)
    }
}

impl Manifest {
    /// Records a source as written, and returns what that takes. Deletions come first, so that their space can be reused.
    pub fn take_source<'a>(
        &mut self,
        entries: impl Iterator<Item = SourceEntry<'a>>,
        app: &str,
        ignored: &IgnoredPaths,
    ) -> io::Result<Vec<PlannedWrite<'a>>> {
        let mut left = std::mem::take(&mut self.entries);
        let mut writes = Vec::new();
        for entry in entries {
            let path = entry.path.to_string_lossy().into_owned();
            let absent = || WrittenEntry { content: ABSENT.to_owned(), ..WrittenEntry::default() };
            let mut old = left.remove(&path).unwrap_or_else(absent);
            old.apps.insert(app.to_owned());
            let new = WrittenEntry { content: entry.content()?, mode: entry.mode, next: None, ..old.clone() };
            if (&old.content, old.mode, &old.next) != (&new.content, new.mode, &None) {
                let is_ignored = ignored.has(&entry.path, false);
                writes.push(PlannedWrite {
                    entry: Some(entry),
                    path: path.clone(),
                    content: new.content.clone(),
                    is_ignored,
                    old,
                });
            }
            self.entries.insert(path, new);
        }

        let is_deleted = |path: &String, old: &mut WrittenEntry| {
            let stays = old.is_of_container || ignored.has(Path::new(path), old.content == FOLDER);
            old.apps.contains(app) && (old.content == ABSENT || !stays)
        };
        let delete =
            |(path, old)| PlannedWrite { entry: None, path, content: ABSENT.to_owned(), is_ignored: false, old };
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
