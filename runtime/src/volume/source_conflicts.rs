//! Decides which changes of a source a volume gets. A change that may cost the only copy of a file is a conflict.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use bellows_types::app::files::is_placeholder;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use super::source_folder::SourceEntry;
use super::source_manifest::{ABSENT, FOLDER, PlannedWrite, WrittenEntry};

/// What a conflict leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConflictRule {
    /// Nothing is written.
    Stop,
    /// The volume's version stays.
    Keep,
    /// The source's change is made.
    Replace,
    /// For a start that must not fail, as in a rollback: as `Keep`, but it undoes what `Replace` has written.
    Restore,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Write,
    /// The change is made despite a conflict.
    Replace,
    /// The change needs no write.
    Leave,
    /// The volume's version stays, and counts as a file that a container has created.
    LeaveToContainer,
    /// As `LeaveToContainer`, by the author's choice. For a file that git ignores, that choice lasts.
    Keep,
    Conflict,
}

/// The paths that git ignores. They are the products of programs, and another checkout lacks them.
pub(super) struct IgnoredPaths {
    matcher: Gitignore,
    /// Git ignores the whole source. It may be the output of a build or data, and no file is known to be either.
    covers_all: bool,
    tracks_others: bool,
    /// The source has no files, and git does not confirm that. The app's file may have been copied without its folders.
    may_be_missing: bool,
    checkout: String,
}

impl IgnoredPaths {
    pub fn new(patterns: &[String], tracks_others: bool, source: &[SourceEntry<'_>]) -> io::Result<Self> {
        let mut builder = GitignoreBuilder::new(".");
        for pattern in patterns {
            if let Err(error) = builder.add_line(None, pattern) {
                tracing::debug!(%error, "a pattern of a .gitignore is skipped, as git does");
            }
        }
        let matcher = builder.build().map_err(io::Error::other)?;
        let mut ignored =
            Self { matcher, covers_all: false, tracks_others, may_be_missing: false, checkout: String::new() };
        let is_content =
            |entry: &&SourceEntry<'_>| !entry.is_folder() && !is_placeholder(&entry.path.to_string_lossy());
        let mut files = source.iter().filter(is_content).peekable();
        ignored.may_be_missing = files.peek().is_none() && !tracks_others;
        // An empty source is a checkout, which deletes nothing that git ignores.
        ignored.covers_all = files.peek().is_some() && files.all(|entry| ignored.has(&entry.path, false));
        Ok(ignored)
    }

    pub fn in_checkout(self, checkout: &str) -> Self {
        Self { checkout: checkout.to_owned(), ..self }
    }

    /// Returns what the manifest records as the origin of an entry.
    pub fn checkout_of(&self, path: &Path, is_folder: bool) -> Option<String> {
        (!self.checkout.is_empty() && self.is_untracked(path, is_folder)).then(|| self.checkout.clone())
    }

    /// Returns whether the source may lack an entry although its author has not deleted it.
    pub fn may_lack(&self, path: &str, old: &WrittenEntry) -> bool {
        self.is_product(path, old.content == FOLDER) && old.checkout.as_ref() != Some(&self.checkout)
    }

    fn is_product(&self, path: &str, is_folder: bool) -> bool {
        !self.covers_all && self.has(Path::new(path), is_folder)
    }

    /// Returns whether the file may have no other copy than those in the source and in the volume.
    pub fn is_untracked(&self, path: &Path, is_folder: bool) -> bool {
        !self.tracks_others || self.has(path, is_folder)
    }

    fn has(&self, path: &Path, is_folder: bool) -> bool {
        self.matcher.matched_path_or_any_parents(path, is_folder).is_ignore()
    }
}

/// `found` is the content that the volume has at the path.
pub(super) fn judge(write: &PlannedWrite<'_>, found: &str, ignored: &IgnoredPaths, rule: ConflictRule) -> Verdict {
    let PlannedWrite { path, content, old, .. } = write;
    let is_ignored = ignored.has(Path::new(path), found == FOLDER);
    let is_untouched = old.has(found);
    let is_new = old.content == ABSENT && !is_untouched;
    let was_created = old.is_of_container || is_new;

    // These changes cost nothing, or are known to be no intent of the author.
    if content == ABSENT {
        let was_never_used = old.content == ABSENT && is_untouched;
        if found == ABSENT || is_new {
            return Verdict::Leave;
        } else if found == FOLDER
            || was_never_used
            || (is_untouched && !was_created && !is_ignored && !old.was_untracked && !ignored.may_be_missing)
        {
            return Verdict::Write;
        }
    } else if old.content == *content && !is_untouched {
        // A new mode alone is no reason to undo what a container did.
        return Verdict::Leave;
    } else if found == content && is_new {
        return if found == FOLDER { Verdict::Leave } else { Verdict::LeaveToContainer };
    } else if found != ABSENT && old.was_kept && ignored.is_product(path, found == FOLDER) {
        return if rule == ConflictRule::Replace { Verdict::Replace } else { Verdict::Keep };
    } else if found == ABSENT || found == content || (is_untouched && !(was_created && is_ignored)) {
        return Verdict::Write;
    }

    match rule {
        ConflictRule::Stop => Verdict::Conflict,
        ConflictRule::Replace => Verdict::Replace,
        // The release that is rolled back has added it before its author has committed it.
        ConflictRule::Restore if is_untouched && !was_created && !is_ignored => Verdict::Write,
        ConflictRule::Restore if old.has_replaced && !was_created => Verdict::Replace,
        ConflictRule::Restore => Verdict::LeaveToContainer,
        ConflictRule::Keep => Verdict::Keep,
    }
}

/// Returns the top folder that the source has deleted around each kept file. Half a plugin would break its host.
pub(super) fn kept_folders(writes: &[(PlannedWrite<'_>, Verdict)]) -> BTreeSet<PathBuf> {
    let deletions = || writes.iter().filter(|(write, _)| write.content == ABSENT);
    let deleted: BTreeSet<&Path> = deletions().map(|(write, _)| Path::new(&write.path)).collect();
    let kept = deletions().filter(|(_, verdict)| matches!(verdict, Verdict::LeaveToContainer | Verdict::Keep));
    let tops = kept
        .filter_map(|(write, _)| Path::new(&write.path).ancestors().take_while(|path| deleted.contains(path)).last());
    tops.map(Path::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Conflict, Keep, Leave, LeaveToContainer, Replace, Write};
    use super::*;

    /// `contents` are those of the last source, the new source and the volume. Returns the verdicts of `Stop` and `Restore`.
    fn verdicts(pattern: &str, contents: [&str; 3], is_of_container: bool) -> [Verdict; 2] {
        let [last, new, found] = contents;
        let ignored =
            IgnoredPaths::new(&[pattern.to_owned()], true, &[SourceEntry::file("code".into(), b"")]).expect("valid");
        let old = WrittenEntry { content: last.to_owned(), is_of_container, ..WrittenEntry::default() };
        let write = PlannedWrite { entry: None, path: "sub/file".to_owned(), content: new.to_owned(), old };
        let verdict = |rule| judge(&write, found, &ignored, rule);
        let chosen =
            if verdict(ConflictRule::Stop) == Conflict { [Keep, Replace] } else { [verdict(ConflictRule::Stop); 2] };
        assert_eq!([ConflictRule::Keep, ConflictRule::Replace].map(verdict), chosen, "a choice decides only conflicts");
        [ConflictRule::Stop, ConflictRule::Restore].map(verdict)
    }

    #[test]
    fn only_a_change_that_costs_no_file_of_a_container_is_made_without_a_choice() {
        const TRACKED: &str = "/other";
        const IGNORED: &str = "/sub/";
        const ALL_IGNORED: &str = "/**";
        for (pattern, contents, is_of_container, expected) in [
            (TRACKED, [ABSENT, "new", ABSENT], false, [Write; 2]),
            (TRACKED, ["old", "new", "old"], false, [Write; 2]),
            (TRACKED, ["old", "new", ABSENT], false, [Write; 2]),
            (TRACKED, ["old", ABSENT, "old"], false, [Write; 2]),
            (TRACKED, ["old", "old", "own"], false, [Leave; 2]),
            (TRACKED, ["old", "new", "own"], false, [Conflict, LeaveToContainer]),
            (TRACKED, ["old", ABSENT, "own"], false, [Conflict, LeaveToContainer]),
            (TRACKED, [ABSENT, "new", "own"], false, [Conflict, LeaveToContainer]),
            (TRACKED, [ABSENT, FOLDER, "own"], false, [Conflict, LeaveToContainer]),
            // The author copies a file of the container into the source, and then edits or deletes it.
            (TRACKED, [ABSENT, "own", "own"], false, [LeaveToContainer; 2]),
            (TRACKED, ["own", "new", "own"], true, [Write; 2]),
            (TRACKED, ["own", ABSENT, "own"], true, [Conflict, LeaveToContainer]),
            (IGNORED, ["old", "new", "old"], false, [Write; 2]),
            (IGNORED, [ABSENT, "new", "own"], false, [Conflict, LeaveToContainer]),
            (IGNORED, ["old", "new", "own"], true, [Conflict, LeaveToContainer]),
            (IGNORED, ["own", "new", "own"], true, [Conflict, LeaveToContainer]),
            (IGNORED, ["old", "new", "own"], false, [Conflict, LeaveToContainer]),
            (ALL_IGNORED, ["old", "new", "old"], false, [Write; 2]),
            (ALL_IGNORED, ["old", ABSENT, "old"], false, [Conflict, LeaveToContainer]),
            (ALL_IGNORED, [ABSENT, "new", "own"], false, [Conflict, LeaveToContainer]),
        ] {
            assert_eq!(verdicts(pattern, contents, is_of_container), expected, "{pattern} {contents:?}");
        }
    }
}
