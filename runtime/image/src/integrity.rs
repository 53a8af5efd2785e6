//! Finds data that has changed on disk.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::checksums::{self, ChecksumReader, Checksums};
use super::digest::Digest;
use super::error::{Result, io_error};
use super::sharing::LAYERS;
use super::store::{Store, digests_in};
use super::write::open_beneath;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IntegrityReport {
    pub blobs: u64,
    pub trees: u64,
    /// Trees without a file of checksums.
    pub unchecked_trees: u64,
    /// These were removed, so that the next load or pull replaces them.
    pub damaged_blobs: Vec<Digest>,
    /// With the first problem of each. They stay, because replicas may run on them, but new images no longer share their files.
    pub damaged_trees: Vec<(Digest, String)>,
}

impl Store {
    /// Reads everything that this process is responsible for: downloads and trees on a node, otherwise the stored blobs.
    pub fn check_integrity(&self) -> Result<IntegrityReport> {
        let mut report = IntegrityReport::default();
        for digest in digests_in(&self.folder().join(if self.is_node { "downloads" } else { "blobs/sha256" }))? {
            report.blobs += 1;
            if self.remove_if_damaged(&digest)? {
                report.damaged_blobs.push(digest);
            }
        }
        if self.is_node {
            self.unpacked_images()?.into_iter().try_for_each(|digest| self.check_tree(digest, &mut report))?;
        }
        Ok(report)
    }

    fn check_tree(&self, digest: Digest, report: &mut IntegrityReport) -> Result<()> {
        let path = self.tree_path(&digest).join(checksums::FILE);
        let list = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                report.unchecked_trees += 1;
                return Ok(());
            }
            list => list.map_err(io_error("read", &path))?,
        };
        report.trees += 1;
        // Garbage collection may have removed the tree meanwhile.
        if let Err(problem) = compare(&path.with_file_name("rootfs"), &list)
            .and_then(|()| compare_displaced(&path.with_file_name(LAYERS)))
            && self.is_unpacked(&digest)?
        {
            self.stop_sharing(&digest)?;
            report.damaged_trees.push((digest, problem));
        }
        Ok(())
    }
}

fn compare_displaced(layers: &Path) -> std::result::Result<(), String> {
    match fs::read(layers.join(checksums::FILE)) {
        Ok(list) => compare(layers, &list).map_err(|problem| format!("in the files kept of its layers, {problem}")),
        // A tree need not have `layers/`.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(format!("cannot read the checksums of its layers: {error}")),
    }
}

fn compare(root: &Path, list: &[u8]) -> std::result::Result<(), String> {
    let root = File::open(root).map_err(|error| format!("cannot open it: {error}"))?;
    for (path, expected) in Checksums::decode(list).ok_or("its list of checksums is invalid")?.0 {
        match checksum(&root, &path) {
            Ok(actual) if actual == expected => {}
            Ok(_) => return Err(format!("/{} has changed", path.escape_ascii())),
            Err(error) => return Err(format!("cannot read /{}: {error}", path.escape_ascii())),
        }
    }
    Ok(())
}

fn checksum(root: &File, path: &[u8]) -> io::Result<u32> {
    let mut reader = ChecksumReader::new(open_beneath(root, path)?);
    io::copy(&mut reader, &mut io::sink())?;
    Ok(reader.finish())
}
