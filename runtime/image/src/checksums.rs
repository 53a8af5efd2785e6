//! Checksums of the files of an unpacked image. They detect damage, not tampering, and outlive the layers.

use std::collections::BTreeMap;
use std::io::{self, Read};

use super::plan::TreePath;

/// Name of the list, beside the tree.
pub(super) const FILE: &str = "checksums";

/// CRC-32 of each regular file, by its path.
#[derive(Debug, Default)]
pub(super) struct Checksums(pub BTreeMap<Vec<u8>, u32>);

impl Checksums {
    /// Returns `None` if the path is no regular file.
    pub(super) fn get(&self, path: &[u8]) -> Option<u32> {
        self.0.get(path).copied()
    }

    pub(super) fn insert(&mut self, path: TreePath, checksum: Option<u32>) {
        self.0.extend(checksum.map(|checksum| (path, checksum)));
    }

    /// Returns for each file eight hexadecimal digits, its path and a NUL.
    pub(super) fn encode(&self) -> Vec<u8> {
        self.0
            .iter()
            .flat_map(|(path, checksum)| [format!("{checksum:08x}").as_bytes(), path, b"\0"].concat())
            .collect()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let entry = |record: &[u8]| {
            let (digits, path) = record.strip_suffix(b"\0")?.split_at_checked(8)?;
            Some((path.to_vec(), u32::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?))
        };
        bytes.split_inclusive(|byte| *byte == 0).map(entry).collect::<Option<_>>().map(Self)
    }
}

/// Removes and returns the entries for a path and for everything below it.
pub(super) fn take_subtree<T>(files: &mut BTreeMap<TreePath, T>, path: &[u8]) -> Vec<(TreePath, T)> {
    let mut taken = Vec::from_iter(files.remove_entry(path));
    // '0' follows '/' in ASCII.
    let below = [path, b"/"].concat()..[path, b"0"].concat();
    while let Some(file) = files.range(below.clone()).next().map(|(file, _)| file.clone()) {
        taken.extend(files.remove_entry(&file));
    }
    taken
}

pub(super) struct ChecksumReader<R> {
    inner: R,
    hasher: crc32fast::Hasher,
}

impl<R> ChecksumReader<R> {
    pub(super) fn new(inner: R) -> Self {
        Self { inner, hasher: crc32fast::Hasher::new() }
    }

    pub(super) fn finish(self) -> u32 {
        self.hasher.finalize()
    }
}

impl<R: Read> Read for ChecksumReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        Ok(count)
    }
}
