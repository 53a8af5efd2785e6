//! Reads `.gitignore` and `.dockerignore` as lists of patterns that start at one folder. Later patterns win.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use sha2::{Digest, Sha256};

use crate::saved_text;

/// Matches all that a folder has.
pub const ALL: &str = "/**";

#[derive(Debug)]
pub struct GitState {
    /// The files that another checkout lacks.
    pub patterns: Vec<String>,
    /// Git has all other files. Outside a repository, any file may be the only copy.
    pub tracks_others: bool,
    /// Differs from that of every other clone or copy.
    pub checkout: String,
}

/// The patterns do not depend on where the repository is checked out. The source may be missing.
pub fn of_git(source: &Path) -> io::Result<GitState> {
    let existing = source.ancestors().find(|folder| folder.exists()).unwrap_or(source);
    let missing = source.strip_prefix(existing).map_err(io::Error::other)?;
    let existing = existing.canonicalize()?;
    let source: PathBuf = existing.iter().chain(missing).collect();
    let above = source.ancestors().take_while(|folder| !folder.join(".git").exists()).filter_map(Path::parent);
    let mut patterns = Vec::new();
    for folder in above.collect::<Vec<_>>().into_iter().rev() {
        let names: Vec<&Path> = source.strip_prefix(folder).unwrap_or(&source).iter().map(Path::new).collect();
        for rule in git_rules(folder)? {
            for rest in left_below(&rule.parts(), &names) {
                match (&*rest, rule.is_negated) {
                    // This brings back the folder, but not the files that other patterns ignore.
                    ([], true) => patterns.retain(|pattern| pattern != ALL),
                    ([], false) => patterns.push(ALL.to_owned()),
                    (rest, _) => patterns.push(rule.with_parts(rest)),
                }
            }
        }
    }

    for folder in folders_of_git(&source) {
        let within = escaped(&folder.strip_prefix(&source).unwrap_or(&folder).to_string_lossy());
        let names: Vec<&str> = within.split_terminator('/').collect();
        patterns.extend(git_rules(&folder)?.iter().map(|rule| rule.with_parts(&[&*names, &rule.parts()].concat())));
    }
    // Another checkout also lacks the files that git neither tracks nor ignores.
    let pattern = |path: &String| if path == "./" { ALL.to_owned() } else { format!("/{}", escaped(path)) };
    let untracked = untracked(&source, &["--exclude-standard"])?;
    patterns.extend(untracked.iter().flatten().map(pattern));
    Ok(GitState { patterns, tracks_others: untracked.is_some(), checkout: checkout_of(&existing)? })
}

/// A build may delete the source folder and create it again, so its repository identifies it if it has one.
fn checkout_of(source: &Path) -> io::Result<String> {
    let repository = source.ancestors().map(|folder| folder.join(".git")).find(|git| git.exists());
    let found = fs::metadata(repository.as_deref().unwrap_or(source))?;
    // Some file systems do not record when a file was created.
    let digest = Sha256::digest(format!("{} {:?}", found.ino(), found.created().ok()));
    Ok(digest[..6].iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Returns whether git tracks all files of a folder. They are then its author's, and no products of a local run.
pub fn is_all_tracked(folder: &Path) -> io::Result<bool> {
    Ok(untracked(&folder.canonicalize()?, &[])?.is_some_and(|paths| paths.is_empty()))
}

/// Returns `None` without git, outside a repository, or for a folder that a sparse checkout leaves out.
fn untracked(source: &Path, options: &[&str]) -> io::Result<Option<Vec<String>>> {
    if source.exists() {
        return list_files(source, &[&["--others", "--directory", "--no-empty-directory"], options].concat());
    }
    let existing = source.ancestors().find(|folder| folder.exists()).unwrap_or(source);
    let tagged = list_files(existing, &["-t", "--", &format!(":(literal){}", source.display())])?;
    Ok(tagged.filter(|files| files.iter().all(|file| !file.starts_with("S "))).map(|_| Vec::new()))
}

fn list_files(folder: &Path, options: &[&str]) -> io::Result<Option<Vec<String>>> {
    if !folder.ancestors().any(|folder| folder.join(".git").exists()) {
        return Ok(None);
    }
    let output = match Command::new("git").args(["ls-files", "-z"]).args(options).current_dir(folder).output() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        output => output?,
    };
    if !output.status.success() {
        let cause = String::from_utf8_lossy(&output.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
        return Err(io::Error::other(format!("git cannot list its untracked files: {cause}")));
    }
    Ok(Some(String::from_utf8_lossy(&output.stdout).split_terminator('\0').map(str::to_owned).collect()))
}

fn escaped(path: &str) -> String {
    path.chars().flat_map(|letter| r"\[*?{ ".contains(letter).then_some('\\').into_iter().chain([letter])).collect()
}

/// Returns what a build leaves out of its context. These patterns differ from git's in that each starts at the context.
pub fn of_docker(context: &Path) -> io::Result<Vec<String>> {
    let rules = read_rules(&context.join(".dockerignore"))?;
    let anchored = |rule: &IgnoreRule| rule.with_parts(&[rule.path.trim().trim_start_matches("./").trim_matches('/')]);
    Ok(rules.into_iter().map(|rule| anchored(&IgnoreRule { is_for_folders: false, ..rule })).collect())
}

/// A pattern that is not valid matches nothing, as in git.
pub fn matcher(folder: &Path, patterns: &[String]) -> Gitignore {
    let mut builder = GitignoreBuilder::new(folder);
    patterns.iter().for_each(|pattern| drop(builder.add_line(None, pattern)));
    builder.build().unwrap_or_else(|_| Gitignore::empty())
}

/// A line of such a file.
struct IgnoreRule {
    is_negated: bool,
    is_for_folders: bool,
    path: String,
}

impl IgnoreRule {
    /// A pattern without a slash before its end matches at any depth.
    fn parts(&self) -> Vec<&str> {
        let depth = (!self.path.contains('/')).then_some("**");
        depth.into_iter().chain(self.path.trim_start_matches('/').split('/')).collect()
    }

    fn with_parts(&self, parts: &[&str]) -> String {
        let negation = if self.is_negated { "!" } else { "" };
        format!("{negation}/{}{}", parts.join("/"), if self.is_for_folders { "/" } else { "" })
    }
}

fn git_rules(folder: &Path) -> io::Result<Vec<IgnoreRule>> {
    read_rules(&folder.join(".gitignore"))
}

fn read_rules(file: &Path) -> io::Result<Vec<IgnoreRule>> {
    let text = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        bytes => saved_text::decode_lossy(&bytes?),
    };
    let rule = |line: &str| IgnoreRule {
        is_negated: line.starts_with('!'),
        is_for_folders: line.ends_with('/'),
        path: line.strip_prefix('!').unwrap_or(line).trim_end_matches('/').to_owned(),
    };
    Ok(text.lines().map(str::trim_end).filter(|line| !line.is_empty() && !line.starts_with('#')).map(rule).collect())
}

/// Returns the ends of a pattern that remain to be matched below these folders. An empty one has matched a folder itself.
fn left_below<'p>(parts: &[&'p str], folders: &[&Path]) -> Vec<Vec<&'p str>> {
    let matches = |part: &str, name| matcher(Path::new(""), &[format!("/{part}")]).matched(name, true).is_ignore();
    match (parts, folders) {
        ([], _) | (_, []) => vec![parts.to_vec()],
        (["**", rest @ ..], [_, inner @ ..]) => [left_below(rest, folders), left_below(parts, inner)].concat(),
        ([part, rest @ ..], [name, inner @ ..]) if matches(part, *name) => left_below(rest, inner),
        _ => Vec::new(),
    }
}

/// Returns the folders in which git reads a `.gitignore`, outer ones first. One that cannot be read is reported when it is sent.
fn folders_of_git(source: &Path) -> impl Iterator<Item = PathBuf> {
    let mut walk = ignore::WalkBuilder::new(source);
    walk.standard_filters(false).git_ignore(true).parents(true).require_git(false).sort_by_file_name(Ord::cmp);
    walk.filter_entry(|found| found.file_type().is_some_and(|kind| kind.is_dir()) && found.file_name() != ".git");
    walk.build().flatten().map(ignore::DirEntry::into_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patterns(files: &[(&str, &str)]) -> Vec<String> {
        let root = tempfile::tempdir().expect("a folder");
        for folder in ["web/site/logs", "web/site/vendor/package"] {
            fs::create_dir_all(root.path().join("repo").join(folder)).expect("writable");
        }
        for (folder, text) in files {
            fs::write(root.path().join("repo").join(folder).join(".gitignore"), text).expect("writable");
        }
        for arguments in [["init", "-q"], ["add", "."]] {
            let status = Command::new("git").args(arguments).current_dir(root.path().join("repo")).status();
            assert!(status.expect("git is installed").success());
        }
        of_git(&root.path().join("repo/web/site")).expect("readable").patterns
    }

    #[test]
    fn patterns_from_above_and_within_a_folder_start_at_that_folder() {
        assert_eq!(patterns(&[("..", "other")]), [""; 0]);
        let files = [
            (".", "\u{feff}# logs\r\n*.log\r\n\r\n/other\n[\n/w*/site/vendor/ \n"),
            ("web", "site/plugins/*\n!/site/plugins/own/"),
            ("web/site/logs", "*\n!kept"),
            ("web/site/vendor/package", "ignored-itself"),
        ];
        let expected =
            ["/**/*.log", "/**/[", "/vendor/", "/plugins/*", "!/plugins/own/", "/logs/**/*", "!/logs/**/kept"];
        assert_eq!(patterns(&files), expected);
    }

    #[test]
    fn a_repository_that_git_cannot_read_does_not_count_as_fully_tracked() {
        let root = tempfile::tempdir().expect("a folder");
        fs::write(root.path().join(".git"), "gitdir: missing").expect("writable");
        let error = of_git(root.path()).expect_err("git fails").to_string();
        assert!(error.starts_with("git cannot list its untracked files: "), "{error}");
    }

    #[test]
    fn git_confirms_a_missing_folder_unless_a_sparse_checkout_leaves_it_out() {
        let root = tempfile::tempdir().expect("a folder");
        let (site, is_confirmed) = (root.path().join("site"), |site| of_git(site).expect("readable").tracks_others);
        let git = |arguments: &[&str]| {
            let status = Command::new("git").args(arguments).current_dir(root.path()).status();
            assert!(status.expect("git is installed").success());
        };
        assert!(!is_confirmed(&site));

        fs::create_dir(&site).and_then(|()| fs::write(site.join("page"), "")).expect("writable");
        git(&["init", "-q"]);
        git(&["add", "."]);
        fs::remove_dir_all(&site).expect("ours");
        assert!(is_confirmed(&site));
        git(&["update-index", "--skip-worktree", "site/page"]);
        assert!(!is_confirmed(&site));
    }

    #[test]
    fn a_pattern_for_the_folder_itself_covers_all_its_files() {
        assert_eq!(patterns(&[(".", "/web")]), [ALL]);
        assert_eq!(patterns(&[(".", "/*\n*.log\n!/web")]), ["/**/*.log"]);
    }
}
