//! Detects the compression of a layer or an archive from its first bytes.

use std::fs::File;
use std::io::{self, Cursor, Read};
use std::os::unix::fs::FileExt;

const MAGIC_BYTES: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ArchiveEncoding {
    Plain,
    Gzip,
    Zstd,
}

impl ArchiveEncoding {
    /// Leaves the position of the file unchanged.
    pub(super) fn detect(file: &File) -> io::Result<Self> {
        let mut start = [0; MAGIC_BYTES];
        let length = file.read_at(&mut start, 0)?;
        Ok(Self::of(&start[..length]))
    }

    /// Also returns the whole stream, including the bytes that were looked at.
    pub(super) fn peek(mut stream: impl Read) -> io::Result<(Self, impl Read)> {
        let mut start = Vec::new();
        stream.by_ref().take(MAGIC_BYTES as u64).read_to_end(&mut start)?;
        Ok((Self::of(&start), Cursor::new(start).chain(stream)))
    }

    fn of(start: &[u8]) -> Self {
        match start {
            // The third byte is the method, and deflate is the only one (RFC 1952).
            [0x1f, 0x8b, 0x08, ..] => Self::Gzip,
            // A stream may begin with a skippable frame, as those of `pzstd` do (RFC 8878).
            [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => Self::Zstd,
            _ => Self::Plain,
        }
    }

    /// The names of stored layer indexes are derived from these texts, so they must not change.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Plain => "tar archive",
            Self::Gzip => "gzip-compressed tar archive",
            Self::Zstd => "zstd-compressed tar archive",
        }
    }
}
