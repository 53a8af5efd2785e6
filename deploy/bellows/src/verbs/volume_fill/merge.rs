//! Merges the copies that several replicas have of one folder, and drops no version of a file.
//!
//! The version that was written last gets the name. Each other one is renamed, as `apply --on-conflict replace` does it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bellows_types::app::files::database_of;
use digest_io::IoWrapper;
use sha2::{Digest, Sha256};

use super::{compressor, reopen};
use crate::output;

/// What one source has of a file. A database of SQLite and its journals count as one file.
#[derive(Default)]
struct FileVersion {
    written: u64,
    /// The checksum of each part. A folder has none.
    parts: BTreeMap<PathBuf, Vec<u8>>,
}

/// Takes the compressed archives with the names of their sources.
pub(super) fn merge(sources: &[(String, File)]) -> io::Result<File> {
    let listings = sources.iter().map(|(_, saved)| list(saved)).collect::<io::Result<Vec<_>>>()?;
    let mut merged = tar::Builder::new(compressor(tempfile::tempfile()?)?);
    let mut folders = BTreeSet::new();
    for (index, (source, saved)) in sources.iter().enumerate() {
        // Visitors of a web server must not guess the name.
        let ending = format!("replaced-{:016x}", rand::random::<u64>());
        for entry in reopen(saved)?.entries()? {
            let mut entry = entry?;
            let mut path = within_top(&entry)?;
            let file = whole_file(&path);
            let own = &listings[index][&file];
            let all = listings.iter().enumerate().filter_map(|(at, listing)| Some((at, listing.get(&file)?)));
            if all.clone().any(|(_, other)| other.parts.is_empty() != own.parts.is_empty()) {
                return Err(io::Error::other(format!("{file:?} is a folder in only some of the sources; rename it")));
            }
            let (chosen, newest) = all.max_by_key(|(_, version)| version.written).unwrap_or((index, own));
            if entry.header().entry_type().is_dir() {
                if !folders.insert(path.clone()) {
                    continue;
                }
            } else if own.parts != newest.parts {
                // The longest name has 255 bytes.
                let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                path.set_file_name(format!(
                    ".{}.{ending}",
                    &name[name.ceil_char_boundary(name.len().saturating_sub(220))..]
                ));
                output::message!(
                    "note: {} has a newer {file:?}; that of {source} is kept as {path:?}",
                    sources[chosen].0
                );
            } else if chosen != index {
                continue;
            }
            let (mut header, path) = (entry.header().clone(), Path::new("volume").join(path));
            match entry.link_name()?.map(|target| target.into_owned()) {
                Some(target) => merged.append_link(&mut header, path, target)?,
                None => merged.append_data(&mut header, path, &mut entry)?,
            }
        }
    }
    merged.into_inner()?.finish()
}

fn list(saved: &File) -> io::Result<BTreeMap<PathBuf, FileVersion>> {
    let mut listing = BTreeMap::<_, FileVersion>::new();
    for entry in reopen(saved)?.entries()? {
        let mut entry = entry?;
        let path = within_top(&entry)?;
        let version = listing.entry(whole_file(&path)).or_default();
        version.written = version.written.max(entry.header().mtime()?);
        if !entry.header().entry_type().is_dir() {
            let mut sum = IoWrapper(Sha256::new_with_prefix(entry.link_name_bytes().unwrap_or_default()));
            io::copy(&mut entry, &mut sum)?;
            version.parts.insert(path, sum.0.finalize().to_vec());
        }
    }
    Ok(listing)
}

fn within_top(entry: &tar::Entry<'_, impl Read>) -> io::Result<PathBuf> {
    Ok(entry.path()?.components().skip(1).collect())
}

fn whole_file(path: &Path) -> PathBuf {
    path.to_str().and_then(database_of).map_or(path, Path::new).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each entry is a path, a time, and the content. A path that ends with a slash is a folder.
    fn source(entries: &[(&str, u64, &str)]) -> (String, File) {
        let mut archive = tar::Builder::new(Vec::new());
        for (path, time, content) in [("/", 0, "")].iter().chain(entries) {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(if path.ends_with('/') {
                tar::EntryType::Directory
            } else {
                tar::EntryType::Regular
            });
            header.set_mtime(*time);
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, format!("app/{path}"), content.as_bytes()).expect("in memory");
        }
        ("web:/app".to_owned(), super::super::save(&*archive.into_inner().expect("in memory")).expect("writable"))
    }

    /// Returns `PATH=CONTENT` for each entry, without the random parts.
    fn merged(sources: &[(String, File)]) -> io::Result<Vec<String>> {
        let archive = merge(sources)?;
        let describe = |entry: io::Result<tar::Entry<'_, _>>| {
            let entry = entry?;
            let path = within_top(&entry)?.display().to_string();
            Ok(format!("{}={}", path.split(".replaced").next().unwrap_or_default(), io::read_to_string(entry)?))
        };
        reopen(&archive)?.entries()?.map(describe).collect()
    }

    #[test]
    fn the_last_write_gets_the_name_and_no_version_is_dropped() {
        let web = source(&[("code", 1, "same"), ("out/", 1, ""), ("out/a", 5, "a"), ("state", 5, "web")]);
        let worker = source(&[("code", 1, "same"), ("out/", 2, ""), ("out/b", 5, "b"), ("state", 4, "old")]);
        let all = merged(&[web, worker]).expect("they fit");
        assert_eq!(all, ["=", "out=", "out/a=a", "state=web", "code=same", "out/b=b", ".state=old"]);
    }

    #[test]
    fn a_journal_stays_with_its_database() {
        let web = source(&[("db", 1, "first"), ("db-wal", 2, "rows")]);
        let all = merged(&[web, source(&[("db", 3, "other")])]).expect("they fit");
        assert_eq!(all, ["=", ".db=first", ".db-wal=rows", "db=other"]);
    }

    #[test]
    fn a_file_and_a_folder_with_one_name_are_refused() {
        let error = merged(&[source(&[("out", 1, "")]), source(&[("out/", 1, "")])]).expect_err("they do not fit");
        assert!(error.to_string().contains("\"out\" is a folder in only some"), "{error}");
    }
}
