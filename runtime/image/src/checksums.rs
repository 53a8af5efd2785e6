//! Checksums of the files of an unpacked image. They detect damage, not tampering, and outlive the layers.

use std::collections::BTreeMap;
use std::io::{self, Read};

use super::plan::TreeStep;

/// Name of the list, beside the tree.
pub(super) const FILE: &str = "checksums";

/// CRC-32 of each regular file, by its path.
#[derive(Debug, Default)]
pub(super) struct Checksums(pub BTreeMap<Vec<u8>, u32>);

impl Checksums {
    /// Records a step of unpacking. `content` is the checksum of what the step has read.
    pub(super) fn follow(&mut self, step: &TreeStep, content: u32) {
        match step {
            TreeStep::Remove(path) => self.remove(path),
            TreeStep::MakeFile(path) => self.0.extend([(path.clone(), content)]),
            TreeStep::MakeHardLink { path, target } => {
                let same = self.0.get(&target[..]).map(|checksum| (path.clone(), *checksum));
                self.0.extend(same);
            }
            _ => {}
        }
    }

    pub(super) fn remove(&mut self, path: &[u8]) {
        self.0.remove(path);
        // '0' follows '/' in ASCII.
        let below = [path, b"/"].concat()..[path, b"0"].concat();
        while let Some(file) = self.0.range(below.clone()).next().map(|(file, _)| file.clone()) {
            self.0.remove(&file);
        }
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
