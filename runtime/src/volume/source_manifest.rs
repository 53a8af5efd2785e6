//! The list of what a volume has got from its source, and the changes that another source needs.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::source_conflicts::{IgnoredPaths, Verdict};
use super::source_folder::SourceEntry;

pub(super) const MANIFEST_PREFIX: &str = ".bellows-source-";
/// The content of a missing entry.
pub(super) const ABSENT: &str = "absent";
/// The content of a folder.
pub(super) const FOLDER: &str = "folder";

#[derive(Default, Clone, Serialize, Deserialize)]
pub(super) struct Manifest {
    /// By app, the id of its last source. An app whose source is unchanged does not undo what another has written.
    pub sources: BTreeMap<String, String>,
    /// By path.
    pub entries: BTreeMap<String, WrittenEntry>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct WrittenEntry {
    /// What the source had: a checksum, the target of a link, or the kind of the entry.
    pub content: String,
    pub mode: u32,
    /// The apps whose sources have had it. Apps with different sources can share a volume, so only these delete it.
    pub apps: BTreeSet<String>,
    /// No update has written the file that the volume has there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_of_container: bool,
    /// The last write has replaced the version of a container, by the author's choice.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_replaced: bool,
    /// The author has chosen the container's version, and no update has written the file since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_kept: bool,
    /// Git did not track it when a source last had it. Another checkout then lacks it, and may not know of it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_untracked: bool,
    /// The copy of the source that has last had it, if git does not track it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkout: Option<String>,
    /// The content that an unfinished update may have given it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// What the source has done to one path.
pub(super) struct PlannedWrite<'a> {
    /// `None`: the entry is deleted.
    pub entry: Option<SourceEntry<'a>>,
    pub path: String,
    pub content: String,
    /// What the manifest says of the path.
    pub old: WrittenEntry,
}

pub(super) fn is_manifest(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(MANIFEST_PREFIX.as_bytes())
}

impl WrittenEntry {
    /// Returns whether a source has had this content.
    pub fn has(&self, content: &str) -> bool {
        self.content == content || self.next.as_deref() == Some(content)
    }
}

impl Manifest {
    /// Records a source as written, and returns what that takes. Deletions come first, so that their space can be reused.
    pub fn take_source<'a>(
        &mut self,
        entries: Vec<SourceEntry<'a>>,
        app: &str,
        id: &str,
        ignored: &IgnoredPaths,
    ) -> io::Result<Vec<PlannedWrite<'a>>> {
        let last = self.sources.insert(app.to_owned(), id.to_owned());
        let mut left = std::mem::take(&mut self.entries);
        let mut writes = Vec::new();
        for entry in entries {
            let path = entry.path.to_string_lossy().into_owned();
            let absent = || WrittenEntry { content: ABSENT.to_owned(), ..WrittenEntry::default() };
            let mut old = left.remove(&path).unwrap_or_else(absent);
            old.apps.insert(app.to_owned());
            let was_untracked = ignored.is_untracked(&entry.path, entry.is_folder());
            let (content, checkout) = (entry.content()?, ignored.checkout_of(&entry.path, entry.is_folder()));
            let new = WrittenEntry { content, mode: entry.mode, next: None, was_untracked, checkout, ..old.clone() };
            if (&old.content, old.mode, &old.next) != (&new.content, new.mode, &None) {
                writes.push(PlannedWrite { entry: Some(entry), path: path.clone(), content: new.content.clone(), old });
            }
            self.entries.insert(path, new);
        }

        // An app that has had the same source may have written an entry for both.
        let has_had_same_source =
            |other: &String| other == app || (last.is_some() && self.sources.get(other) == last.as_ref());
        let is_deleted = |path: &String, old: &mut WrittenEntry| {
            let is_file =
                |above: &Path| self.entries.get(&*above.to_string_lossy()).is_some_and(|new| new.content != FOLDER);
            let stays =
                old.content != ABSENT && ignored.may_lack(path, old) && !Path::new(path).ancestors().any(is_file);
            !stays && old.apps.iter().any(has_had_same_source)
        };
        let delete = |(path, old)| PlannedWrite { entry: None, path, content: ABSENT.to_owned(), old };
        let deletions: Vec<_> = left.extract_if(.., is_deleted).map(delete).collect();
        self.entries.append(&mut left);
        // In this order, a folder is deleted after its entries.
        Ok(deletions.into_iter().rev().chain(writes).collect())
    }

    /// Records whose file the volume has after a write with this verdict.
    pub fn note(&mut self, write: &PlannedWrite<'_>, verdict: Verdict) {
        let Some(entry) = self.entries.get_mut(&write.path) else { return };
        match verdict {
            Verdict::Write | Verdict::Replace => {
                entry.is_of_container = false;
                entry.was_kept = false;
                entry.has_replaced = verdict == Verdict::Replace;
            }
            Verdict::LeaveToContainer => entry.is_of_container = true,
            Verdict::Keep => {
                entry.is_of_container = true;
                entry.was_kept = true;
            }
            Verdict::Leave | Verdict::Conflict => {}
        }
    }

    pub fn announce(&mut self, writes: &[PlannedWrite<'_>], app: &str) {
        self.sources.insert(app.to_owned(), String::new());
        for PlannedWrite { path, content, old, .. } in writes {
            self.entries.insert(path.clone(), WrittenEntry { next: Some(content.clone()), ..old.clone() });
        }
    }
}
