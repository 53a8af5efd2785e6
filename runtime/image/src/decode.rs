//! Reads a layer: decompresses, hashes and enforces the [`ImageLimits`] on its size.

use std::fs::File;
use std::io::{self, BufReader, Read};

use sha2::{Digest as _, Sha256};

use super::digest::Digest;
use super::encoding::ArchiveEncoding;
use super::entry::{self, EntryAction, LayerEntry};
use super::error::{Error, Result};
use super::limits::ImageLimits;
use super::metadata::LayerBlob;
use super::read_ahead::ReadAhead;
use super::refusal::{EntryRejection, EntryRule};
use super::tar_reader::TarReader;

const CHUNK_BYTES: usize = 128 << 10;

/// Totals over all layers of an image so far.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct UnpackedTotals {
    /// Size of all files, including holes.
    pub bytes: u64,
    pub entries: u64,
}

impl UnpackedTotals {
    pub(super) fn add(&mut self, entry: &LayerEntry, limits: &ImageLimits) -> std::result::Result<(), EntryRule> {
        self.entries += 1;
        if self.entries > limits.inodes {
            return Err(EntryRule::TooManyInodes { limit: limits.inodes });
        }
        if let EntryAction::File { bytes } = entry.action {
            self.bytes = self.bytes.saturating_add(bytes);
        }
        if self.bytes > limits.unpacked_bytes {
            return Err(EntryRule::TooManyBytes { limit: limits.unpacked_bytes });
        }
        Ok(())
    }
}

pub(super) enum VisitError {
    /// The entry breaks a rule. The caller adds entry and layer to the message.
    EntryRule(EntryRule),
    /// The layer's content cannot be read.
    Unreadable(io::Error),
    Error(Error),
}

impl From<EntryRule> for VisitError {
    fn from(rule: EntryRule) -> Self {
        Self::EntryRule(rule)
    }
}

impl From<Error> for VisitError {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

/// Called for each entry with its content, which need not be read, and its name for messages.
pub(super) type Visit<'a> = dyn FnMut(&LayerEntry, &mut dyn Read, &str) -> std::result::Result<(), VisitError> + 'a;

/// Reads a layer to its end and compares the digest of the unpacked bytes with the config's.
pub(super) fn walk(
    blob: File,
    layer: &LayerBlob,
    diff_id: &Digest,
    limits: &ImageLimits,
    totals: &mut UnpackedTotals,
    visit: &mut Visit<'_>,
) -> Result<()> {
    // Tools write wrong media types, which containerd and Docker ignore too.
    let (encoding, blob) =
        ArchiveEncoding::peek(blob).map_err(|source| unreadable_as(layer, layer.declared, source))?;
    let unreadable = |source| unreadable_as(layer, encoding, source);
    let decoder = decoder(blob, encoding).map_err(unreadable)?;
    let mut archive =
        TarReader::new(MeteredReader::new(decoder, layer.bytes, totals.bytes, limits), limits.header_bytes);
    let mut place = "(first)".to_owned();
    let walked = visit_entries(&mut archive, limits, totals, visit, &mut place);
    let mut reader = archive.into_inner();
    // The digest covers everything after the end of the archive too.
    let walked = walked.and_then(|()| io::copy(&mut reader, &mut io::sink()).map_err(VisitError::Unreadable));
    let refused = |rule| Error::Refused(Box::new(EntryRejection { layer: layer.digest, entry: place.clone(), rule }));
    match (walked, reader.exceeded.take()) {
        (_, Some(rule)) | (Err(VisitError::EntryRule(rule)), None) => Err(refused(rule)),
        (Err(VisitError::Unreadable(source)), None) => Err(unreadable(source)),
        (Err(VisitError::Error(error)), None) => Err(error),
        (Ok(_), None) => match Digest::finish(reader.hash) {
            actual if actual == *diff_id => Ok(()),
            actual => Err(Error::WrongDiffId { layer: layer.digest, expected: diff_id.to_string(), actual }),
        },
    }
}

fn unreadable_as(layer: &LayerBlob, encoding: ArchiveEncoding, source: io::Error) -> Error {
    Error::UnreadableLayer { layer: layer.digest, expected: encoding.name(), source }
}

/// `place` is the name of the current entry, for messages.
fn visit_entries(
    archive: &mut TarReader<MeteredReader>,
    limits: &ImageLimits,
    totals: &mut UnpackedTotals,
    visit: &mut Visit<'_>,
    place: &mut String,
) -> std::result::Result<(), VisitError> {
    while let Some(header) = archive.next_entry()? {
        *place = header.path.escape_ascii().to_string();
        let size = header.size;
        let entry = entry::check(header, limits)?;
        // Check before reading, because a sparse file can announce any size at no cost.
        totals.add(&entry, limits)?;
        let mut content = CountingReader { inner: archive, count: 0 };
        visit(&entry, &mut content, place)?;
        io::copy(&mut content, &mut io::sink()).map_err(VisitError::Unreadable)?;
        if content.count != size {
            return Err(EntryRule::WrongSize { expected: size, actual: content.count }.into());
        }
        *place = format!("after {place}");
    }
    Ok(())
}

fn decoder(blob: impl Read + Send + 'static, encoding: ArchiveEncoding) -> io::Result<Box<dyn Read>> {
    let blob = BufReader::with_capacity(CHUNK_BYTES, blob);
    Ok(match encoding {
        ArchiveEncoding::Plain => Box::new(blob),
        ArchiveEncoding::Gzip => Box::new(ReadAhead::start(flate2::bufread::MultiGzDecoder::new(blob))?),
        // zstd limits its window to 128 MiB by default.
        ArchiveEncoding::Zstd => Box::new(ReadAhead::start(zstd::Decoder::with_buffer(blob)?)?),
    })
}

/// Hashes the decoded bytes and stops at the limits.
struct MeteredReader {
    inner: Box<dyn Read>,
    hash: Sha256,
    bytes_left: u64,
    bytes_rule: EntryRule,
    /// Remaining bytes other than zeros, which take no space on disk.
    data_left: u64,
    data_rule: EntryRule,
    exceeded: Option<EntryRule>,
}

impl MeteredReader {
    fn new(inner: Box<dyn Read>, layer_bytes: u64, unpacked_bytes: u64, limits: &ImageLimits) -> Self {
        Self {
            inner,
            hash: Sha256::new(),
            bytes_left: limits.unpacked_bytes.saturating_sub(unpacked_bytes).saturating_add(archive_overhead(limits)),
            bytes_rule: EntryRule::TooManyBytes { limit: limits.unpacked_bytes },
            data_left: limits.ratio_free_bytes.max(layer_bytes.saturating_mul(limits.ratio)),
            data_rule: EntryRule::Bomb { limit: limits.ratio },
            exceeded: None,
        }
    }

    fn count(&mut self, bytes: &[u8]) -> io::Result<()> {
        let data: usize = bytes.chunks(BLOCK_BYTES).filter(|block| !is_zero(block)).map(<[u8]>::len).sum();
        let (bytes_left, data_left) =
            (self.bytes_left.checked_sub(bytes.len() as u64), self.data_left.checked_sub(data as u64));
        self.exceeded = match (bytes_left, data_left) {
            (None, _) => Some(self.bytes_rule.clone()),
            (_, None) => Some(self.data_rule.clone()),
            (Some(bytes_left), Some(data_left)) => {
                (self.bytes_left, self.data_left) = (bytes_left, data_left);
                return Ok(());
            }
        };
        Err(io::Error::other("a limit is exceeded"))
    }
}

/// Block size of tar archives.
const BLOCK_BYTES: usize = 512;

pub(super) fn is_zero(block: &[u8]) -> bool {
    block.iter().all(|byte| *byte == 0)
}

/// Size of headers and padding of the allowed number of entries: 3 blocks each (header, long name, padding).
fn archive_overhead(limits: &ImageLimits) -> u64 {
    limits.inodes.saturating_mul(3 * BLOCK_BYTES as u64)
}

impl Read for MeteredReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.count(&buffer[..count])?;
        self.hash.update(&buffer[..count]);
        Ok(count)
    }
}

struct CountingReader<'a, R> {
    inner: &'a mut R,
    count: u64,
}

impl<R: Read> Read for CountingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.count += count as u64;
        Ok(count)
    }
}
