//! The paths of a source folder that git ignores. A checkout lacks them, so their absence is no deletion.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bellows_types::app::files::OUTER_IGNORE_RULES;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

#[derive(Default)]
pub(super) struct IgnoredPaths {
    /// By the folder of each `.gitignore`.
    inner: BTreeMap<PathBuf, Gitignore>,
    /// The rules from above the source, with the source's path as they know it.
    outer: Option<(PathBuf, Gitignore)>,
}

impl IgnoredPaths {
    pub fn has_rules(file: &Path) -> bool {
        file.ends_with(".gitignore") || file == Path::new(OUTER_IGNORE_RULES)
    }

    pub fn add(&mut self, file: &Path, text: &str) -> io::Result<()> {
        if file == Path::new(OUTER_IGNORE_RULES) {
            let (source, rules) = text.split_once('\n').unwrap_or_default();
            self.outer = Some((source.trim_start_matches('/').into(), matcher(rules)?));
        } else {
            self.inner.insert(file.parent().unwrap_or(file).to_owned(), matcher(text)?);
        }
        Ok(())
    }

    /// The nearest file that says something of the path decides, as in git.
    pub fn has(&self, path: &Path, is_folder: bool) -> bool {
        let inner = path
            .ancestors()
            .skip(1)
            .filter_map(|folder| Some((path.strip_prefix(folder).ok()?.to_owned(), self.inner.get(folder)?)));
        let outer = self.outer.iter().map(|(source, rules)| (source.join(path), rules));
        let mut matches = inner.chain(outer).map(|(path, rules)| rules.matched_path_or_any_parents(path, is_folder));
        matches.find(|found| !found.is_none()).is_some_and(|found| found.is_ignore())
    }
}

fn matcher(text: &str) -> io::Result<Gitignore> {
    let mut builder = GitignoreBuilder::new(".");
    for line in text.trim_start_matches('\u{feff}').lines() {
        if let Err(error) = builder.add_line(None, line) {
            tracing::debug!(%error, "a pattern of a .gitignore is skipped, as git does");
        }
    }
    builder.build().map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_count_from_within_and_above_the_source() {
        let mut ignored = IgnoredPaths::default();
        let outer = "web/site\n/web/site/plugins/*\n!/web/site/plugins/own\n/**/uploads/\n/other\n[\n";
        for (file, text) in
            [(OUTER_IGNORE_RULES, outer), ("logs/.gitignore", "*\r\n!kept\r\n"), (".gitignore", "/config.php")]
        {
            ignored.add(Path::new(file), text).expect("the rules are valid");
        }
        for path in ["plugins/bought/a.php", "a/uploads/photo", "logs/today", "config.php"] {
            assert!(ignored.has(Path::new(path), false), "{path}");
        }
        for path in ["plugins/own/a.php", "uploads", "logs/kept", "a/config.php", "other"] {
            assert!(!ignored.has(Path::new(path), false), "{path}");
        }
    }
}
