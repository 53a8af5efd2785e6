//! Collects the `.gitignore` rules from above the source of a volume. The agent deletes no file that they ignore.

use std::path::Path;
use std::{fs, io};

use super::saved_text;

/// Returns the content of [`bellows_types::app::files::OUTER_IGNORE_RULES`], or `None` if there are no such rules.
///
/// It does not depend on where the repository is checked out.
pub fn read(source: &Path) -> io::Result<Option<String>> {
    let source = source.canonicalize()?;
    let mut files = Vec::new();
    for folder in source.ancestors().take_while(|folder| !folder.join(".git").exists()).filter_map(Path::parent) {
        match fs::read(folder.join(".gitignore")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            bytes => files.push((folder, saved_text::decode_lossy(&bytes?))),
        }
    }
    let Some(&(top, _)) = files.last() else { return Ok(None) };

    let below_top =
        |folder: &Path| Path::new("/").join(folder.strip_prefix(top).unwrap_or(folder)).display().to_string();
    let mut all = below_top(&source) + "\n";
    // Later rules win, as those of inner files do.
    for (folder, text) in files.iter().rev() {
        let folder = below_top(folder).replace('[', "\\[");
        let rules = text.lines().filter(|line| !line.trim().is_empty() && !line.starts_with('#'));
        all.extend(rules.map(|rule| from_top(rule, folder.trim_end_matches('/'))));
    }
    Ok(Some(all))
}

/// A pattern without a slash before its end matches at any depth.
fn from_top(rule: &str, folder: &str) -> String {
    let (negation, pattern) = rule.strip_prefix('!').map_or(("", rule), |pattern| ("!", pattern));
    let depth = if pattern.trim_end().trim_end_matches('/').contains('/') { "" } else { "**/" };
    format!("{negation}{folder}/{depth}{}\n", pattern.trim_start_matches('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_collected_up_to_the_top_of_the_repository() {
        let root = tempfile::tempdir().expect("a folder");
        for folder in ["repo/.git", "repo/web/site"] {
            fs::create_dir_all(root.path().join(folder)).expect("writable");
        }
        assert_eq!(read(&root.path().join("repo/web/site")).expect("readable"), None);
        for (folder, text) in
            [(".", "*"), ("repo", "\u{feff}# logs\r\n*.log\r\n\r\n"), ("repo/web", "site/*\n!/site/own/")]
        {
            fs::write(root.path().join(folder).join(".gitignore"), text).expect("writable");
        }
        let rules = read(&root.path().join("repo/web/site")).expect("readable");
        assert_eq!(rules.as_deref(), Some("/web/site\n/**/*.log\n/web/site/*\n!/web/site/own/\n"));
    }
}
