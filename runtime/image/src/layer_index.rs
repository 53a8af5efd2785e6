//! The checked entries of a layer without their content. Replaying an index replaces reading the layer again.
//!
//! An index is a gzip stream of records, so damage is detected. It describes the layer alone, whatever layers are below it.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

use super::checksums::ChecksumReader;
use super::decode::{UnpackedTotals, VisitError};
use super::digest::Digest;
use super::entry::{EntryAction, EntryMetadata, LayerEntry, Name};
use super::error::{Error, Result, io_error};
use super::limits::{ACCOUNTS_BYTES, ImageLimits};
use super::metadata::LayerBlob;
use super::refusal::EntryRejection;

/// Must change with the format, and with the result of `entry::check`. An index of another format is ignored.
const FORMAT: u32 = 1;

/// Returns the name of a layer's index. It covers all that an image claims about the layer.
///
/// An index is published only after these claims were checked against the content, so a false claim finds none.
pub(super) fn key(layer: &LayerBlob, diff_id: &Digest) -> Digest {
    Digest::of(format!("{FORMAT} {} {} {} {diff_id}", layer.digest, layer.bytes, layer.declared.name()).as_bytes())
}

pub(super) struct IndexedEntry {
    pub entry: LayerEntry,
    /// The name for messages.
    pub shown: String,
    /// CRC-32 of the content.
    pub checksum: u32,
    /// The content, if the entry can become `/etc/passwd` or `/etc/group`.
    pub accounts: Vec<u8>,
}

pub(super) struct LayerIndexWriter {
    path: PathBuf,
    file: BufWriter<GzEncoder<File>>,
}

impl LayerIndexWriter {
    pub(super) fn create(path: PathBuf) -> Result<Self> {
        let file = File::create(&path).map_err(io_error("create", &path))?;
        Ok(Self { path, file: BufWriter::new(GzEncoder::new(file, Compression::fast())) })
    }

    /// Records an entry while `visit` reads any part of its content. Returns the checksum of the whole content.
    pub(super) fn add(
        &mut self,
        entry: &LayerEntry,
        shown: &str,
        content: &mut dyn Read,
        visit: impl FnOnce(&mut dyn Read) -> std::result::Result<(), VisitError>,
    ) -> std::result::Result<u32, VisitError> {
        let mut content = ChecksumReader::new(content);
        let mut accounts = Vec::new();
        // Symbolic links of lower layers decide the directory, but never the last name.
        if entry.path.last().is_some_and(|name| matches!(&**name, b"passwd" | b"group")) {
            content.by_ref().take(ACCOUNTS_BYTES).read_to_end(&mut accounts).map_err(VisitError::Unreadable)?;
        }
        visit(&mut accounts.chain(&mut content))?;
        io::copy(&mut content, &mut io::sink()).map_err(VisitError::Unreadable)?;
        let checksum = content.finish();
        let mut record = encode_entry(entry);
        put_bytes(&mut record, shown.as_bytes());
        record.extend(checksum.to_le_bytes());
        put_bytes(&mut record, &accounts);
        self.file.write_all(&record).map_err(io_error("write", &self.path))?;
        Ok(checksum)
    }

    pub(super) fn finish(self) -> Result<()> {
        let encoder = self.file.into_inner().map_err(io::IntoInnerError::into_error);
        encoder.and_then(GzEncoder::finish).map(drop).map_err(io_error("write", self.path))
    }
}

/// An open index that is complete and undamaged.
pub(super) struct LayerIndex {
    path: PathBuf,
    file: File,
}

impl LayerIndex {
    /// Returns `None` if the index is missing or damaged. The caller then reads the layer.
    pub(super) fn open(path: &Path) -> Option<Self> {
        let checked =
            File::open(path).and_then(|file| io::copy(&mut GzDecoder::new(&file), &mut io::sink()).and(Ok(file)));
        match checked {
            Ok(file) => Some(Self { path: path.to_owned(), file }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::info!(path = %path.display(), %error, "cannot use the index of a layer");
                None
            }
        }
    }

    pub(super) fn copy_to(&self, path: &Path) -> Result<()> {
        let mut file = &self.file;
        file.rewind()
            .and_then(|()| io::copy(&mut file, &mut File::create(path)?))
            .map(drop)
            .map_err(io_error("write", path))
    }

    /// Visits the entries in order, and enforces the limits that depend on the other layers of the image.
    pub(super) fn replay(
        &self,
        layer: &LayerBlob,
        limits: &ImageLimits,
        totals: &mut UnpackedTotals,
        mut visit: impl FnMut(&IndexedEntry) -> std::result::Result<(), VisitError>,
    ) -> Result<()> {
        let unreadable = |source| Error::Io { operation: "read", path: self.path.clone(), source };
        (&self.file).rewind().map_err(unreadable)?;
        let mut records = BufReader::new(GzDecoder::new(&self.file));
        while !records.fill_buf().map_err(unreadable)?.is_empty() {
            let record = read_record(&mut records).map_err(unreadable)?;
            let visited = totals.add(&record.entry, limits).map_err(VisitError::from).and_then(|()| visit(&record));
            visited.map_err(|error| match error {
                VisitError::EntryRule(rule) => {
                    Box::new(EntryRejection { layer: layer.digest, entry: record.shown, rule }).into()
                }
                VisitError::Unreadable(source) => unreadable(source),
                VisitError::Error(error) => error,
            })?;
        }
        Ok(())
    }
}

fn encode_entry(LayerEntry { path, action, meta }: &LayerEntry) -> Vec<u8> {
    let (kind, detail) = match action {
        EntryAction::Folder => (b'd', Vec::new()),
        EntryAction::File { bytes } => (b'f', bytes.to_le_bytes().to_vec()),
        EntryAction::Fifo => (b'p', Vec::new()),
        EntryAction::SymbolicLink { target } => (b's', target.to_vec()),
        EntryAction::HardLink { target } => (b'h', target.join(&b'/')),
        EntryAction::Whiteout => (b'w', Vec::new()),
        EntryAction::Opaque => (b'o', Vec::new()),
        EntryAction::Skip(why) => (b'-', why.as_bytes().to_vec()),
    };
    let mut record = vec![kind];
    put_bytes(&mut record, &detail);
    put_bytes(&mut record, &path.join(&b'/'));
    record.extend([meta.mode, meta.uid, meta.gid].into_iter().flat_map(u32::to_le_bytes));
    record.extend(meta.mtime.0.to_le_bytes());
    record.extend(meta.mtime.1.to_le_bytes());
    record.extend((meta.attributes.len() as u32).to_le_bytes());
    for (name, value) in &meta.attributes {
        put_bytes(&mut record, name);
        put_bytes(&mut record, value);
    }
    record
}

fn put_bytes(record: &mut Vec<u8>, bytes: &[u8]) {
    record.extend((bytes.len() as u32).to_le_bytes());
    record.extend_from_slice(bytes);
}

fn read_record(from: &mut impl Read) -> io::Result<IndexedEntry> {
    Ok(IndexedEntry {
        entry: LayerEntry { action: read_action(from)?, path: names(&read_bytes(from)?), meta: read_metadata(from)? },
        shown: String::from_utf8(read_bytes(from)?).map_err(io::Error::other)?,
        checksum: read_number(from)?,
        accounts: read_bytes(from)?,
    })
}

fn read_action(from: &mut impl Read) -> io::Result<EntryAction> {
    let [kind] = read_array(from)?;
    let detail = read_bytes(from)?;
    Ok(match kind {
        b'd' => EntryAction::Folder,
        b'f' => EntryAction::File { bytes: u64::from_le_bytes(read_array(&mut &detail[..])?) },
        b'p' => EntryAction::Fifo,
        b's' => EntryAction::SymbolicLink { target: detail.into() },
        b'h' => EntryAction::HardLink { target: names(&detail) },
        b'w' => EntryAction::Whiteout,
        b'o' => EntryAction::Opaque,
        b'-' => EntryAction::Skip(String::from_utf8(detail).map_err(io::Error::other)?),
        _ => return Err(io::ErrorKind::InvalidData.into()),
    })
}

fn read_metadata(from: &mut impl Read) -> io::Result<EntryMetadata> {
    Ok(EntryMetadata {
        mode: read_number(from)?,
        uid: read_number(from)?,
        gid: read_number(from)?,
        mtime: (i64::from_le_bytes(read_array(from)?), read_number(from)?),
        attributes: (0..read_number(from)?)
            .map(|_| Ok((read_bytes(from)?.into(), read_bytes(from)?.into())))
            .collect::<io::Result<_>>()?,
    })
}

fn names(path: &[u8]) -> Vec<Name> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).map(Name::from).collect()
}

fn read_bytes(from: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; read_number(from)? as usize];
    from.read_exact(&mut bytes).and(Ok(bytes))
}

fn read_number(from: &mut impl Read) -> io::Result<u32> {
    read_array(from).map(u32::from_le_bytes)
}

fn read_array<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes).and(Ok(bytes))
}
