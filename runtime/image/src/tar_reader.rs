//! Reads tar archives in the formats ustar, GNU and PAX, with sparse files.
//!
//! The crate `tar` rejects PAX records whose values contain a newline, as file capabilities can, and sparse files in PAX format.

use std::collections::VecDeque;
use std::io::{self, Read};

use super::decode::VisitError;
use super::refusal::EntryRule;

const BLOCK_BYTES: usize = 512;
type Block = [u8; BLOCK_BYTES];

/// An entry's header, with PAX records and GNU long names applied.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TarHeader {
    pub path: Vec<u8>,
    pub link: Vec<u8>,
    /// The type byte, such as `b'0'` for a regular file.
    pub kind: u8,
    pub mode: i64,
    pub uid: i64,
    pub gid: i64,
    /// Major and minor number of a device.
    pub device: (i64, i64),
    /// Seconds since 1970 and nanoseconds.
    pub mtime: (i64, u32),
    /// Size of the content, including the holes of a sparse file.
    pub size: u64,
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Reads entry after entry. Between them, `Read` returns the content of the current one.
pub(super) struct TarReader<R> {
    inner: R,
    /// Bytes of headers allowed before an entry's content, because they are kept in memory.
    header_limit: u64,
    header_left: u64,
    /// Bytes in the archive that belong to the current entry and were not read yet, without padding.
    stored_left: u64,
    padding: u64,
    /// Position in the content, which ends at `size`.
    position: u64,
    size: u64,
    /// Parts of the content that are stored, as (offset, length). Between them are holes.
    segments: VecDeque<(u64, u64)>,
}

impl<R: Read> TarReader<R> {
    pub(super) fn new(inner: R, header_limit: u64) -> Self {
        let (stored_left, padding, position, size) = (0, 0, 0, 0);
        Self { inner, header_limit, header_left: 0, stored_left, padding, position, size, segments: VecDeque::new() }
    }

    pub(super) fn into_inner(self) -> R {
        self.inner
    }

    /// Skips the rest of the current entry and returns the next one's header. Returns `None` at the end of the archive.
    pub(super) fn next_entry(&mut self) -> Result<Option<TarHeader>, VisitError> {
        self.skip(self.stored_left + self.padding)?;
        self.header_left = self.header_limit;
        let mut extensions = Extensions::default();
        while let Some(block) = self.read_header_block()? {
            let header = RawHeader(&block);
            header.check()?;
            match header.kind() {
                // `X` is the older name of `x` in Solaris.
                b'x' | b'X' => extensions.pax = self.read_extension(&header)?,
                // Defaults for all following entries. As in Docker, they are ignored: tools use them only for comments.
                b'g' => drop(self.read_extension(&header)?),
                b'L' => extensions.path = Some(until_nul(&self.read_extension(&header)?).to_vec()),
                b'K' => extensions.link = Some(until_nul(&self.read_extension(&header)?).to_vec()),
                _ => return self.begin_entry(&header, &extensions).map(Some),
            }
        }
        Ok(None)
    }

    fn begin_entry(&mut self, raw: &RawHeader<'_>, extensions: &Extensions) -> Result<TarHeader, VisitError> {
        let mut header = raw.fields()?;
        let mut sparse = Sparse::default();
        for (key, value) in pax_records(&extensions.pax)? {
            apply_record(&mut header, &mut sparse, key, value)?;
        }
        header.path = extensions.path.clone().or(sparse.path.take()).unwrap_or(header.path);
        header.link = extensions.link.clone().unwrap_or(header.link);
        // Links, devices, directories and FIFOs have no content, although some tools write a size.
        if (b'1'..=b'6').contains(&header.kind) {
            header.size = 0;
        }
        self.stored_left = header.size;
        self.padding = header.size.next_multiple_of(BLOCK_BYTES as u64) - header.size;
        self.segments = match raw.kind() {
            b'S' => self.read_gnu_map(raw, &mut header)?,
            _ => self.pax_map(sparse, &mut header)?,
        };
        (self.position, self.size) = (0, header.size);
        self.check_segments()?;
        Ok(header)
    }

    /// Reads the map of a GNU sparse file, which continues in extra blocks after the header.
    fn read_gnu_map(
        &mut self,
        raw: &RawHeader<'_>,
        header: &mut TarHeader,
    ) -> Result<VecDeque<(u64, u64)>, VisitError> {
        let mut segments = VecDeque::new();
        let mut add = |entries: &[u8]| {
            for entry in entries.as_chunks::<24>().0 {
                let (offset, length) = (size(&entry[..12])?, size(&entry[12..])?);
                if length > 0 {
                    segments.push_back((offset, length));
                }
            }
            Ok::<(), EntryRule>(())
        };
        header.size = size(&raw.0[483..495])?;
        add(&raw.0[386..482])?;
        let mut continues = raw.0[482] != 0;
        while continues {
            let block = self.read_header_block()?.ok_or_else(|| invalid("its sparse map is cut off"))?;
            add(&block[..504])?;
            continues = block[504] != 0;
        }
        Ok(segments)
    }

    fn pax_map(&mut self, sparse: Sparse, header: &mut TarHeader) -> Result<VecDeque<(u64, u64)>, VisitError> {
        let numbers = match sparse {
            Sparse { major: 1.., .. } => self.read_stored_map()?,
            Sparse { size: Some(_), numbers, .. } => numbers,
            _ => return Ok(VecDeque::from([(0, header.size)])),
        };
        header.size = sparse.size.ok_or_else(|| invalid("its real size is missing"))?;
        Ok(numbers
            .as_chunks()
            .0
            .iter()
            .map(|&[offset, length]| (offset, length))
            .filter(|(_, length)| *length > 0)
            .collect())
    }

    /// Reads the map of PAX sparse format 1.0: decimal lines before the content, padded to a block. The first is the number of pairs.
    fn read_stored_map(&mut self) -> Result<Vec<u64>, VisitError> {
        let mut text = Vec::new();
        loop {
            self.stored_left =
                self.stored_left.checked_sub(BLOCK_BYTES as u64).ok_or_else(|| invalid("its sparse map is cut off"))?;
            self.use_header_bytes(BLOCK_BYTES as u64)?;
            let mut block = [0; BLOCK_BYTES];
            self.inner.read_exact(&mut block).map_err(VisitError::Unreadable)?;
            text.extend(block);
            let mut lines: Vec<&[u8]> = text.split(|byte| *byte == b'\n').collect();
            lines.pop(); // Without a newline, it is incomplete or padding.
            let numbers = lines.into_iter().map(decimal).collect::<Result<Vec<u64>, _>>()?;
            if let Some((count, numbers)) = numbers.split_first()
                && numbers.len() as u64 / 2 >= *count
            {
                return Ok(numbers.get(..2 * *count as usize).unwrap_or_default().to_vec());
            }
        }
    }

    fn check_segments(&self) -> Result<(), EntryRule> {
        let (mut end, mut stored) = (0_u64, 0_u64);
        for (offset, length) in &self.segments {
            if *offset < end {
                return Err(invalid("its sparse map is not in order"));
            }
            end = offset.checked_add(*length).ok_or_else(|| invalid("its sparse map exceeds its size"))?;
            stored += length;
        }
        match end <= self.size && stored == self.stored_left {
            true => Ok(()),
            false => Err(invalid("its sparse map does not match its size")),
        }
    }

    /// Returns `None` at the end of the archive, which is marked by a block of zeros. Some tools omit it.
    fn read_header_block(&mut self) -> Result<Option<Block>, VisitError> {
        self.use_header_bytes(BLOCK_BYTES as u64)?;
        let mut block = [0; BLOCK_BYTES];
        let mut filled = 0;
        while filled < BLOCK_BYTES {
            match self.inner.read(&mut block[filled..]) {
                Ok(0) if filled == 0 => return Ok(None),
                Ok(0) => return Err(VisitError::Unreadable(io::ErrorKind::UnexpectedEof.into())),
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(VisitError::Unreadable(error)),
            }
        }
        Ok(Some(block).filter(|block| block.iter().any(|byte| *byte != 0)))
    }

    /// Reads the content of a header that extends the next one.
    fn read_extension(&mut self, header: &RawHeader<'_>) -> Result<Vec<u8>, VisitError> {
        let length = header.size()?;
        let padded = length.next_multiple_of(BLOCK_BYTES as u64);
        self.use_header_bytes(padded)?;
        let mut bytes = vec![0; padded as usize];
        self.inner.read_exact(&mut bytes).map_err(VisitError::Unreadable)?;
        bytes.truncate(length as usize);
        Ok(bytes)
    }

    fn use_header_bytes(&mut self, count: u64) -> Result<(), EntryRule> {
        let too_large = EntryRule::HeaderTooLarge { limit: self.header_limit };
        self.header_left = self.header_left.checked_sub(count).ok_or(too_large)?;
        Ok(())
    }

    /// `umoci insert` omits the padding of a layer's last file, so an early end is not an error here.
    fn skip(&mut self, count: u64) -> Result<(), VisitError> {
        io::copy(&mut (&mut self.inner).take(count), &mut io::sink()).map_err(VisitError::Unreadable)?;
        (self.stored_left, self.padding) = (0, 0);
        Ok(())
    }
}

impl<R: Read> Read for TarReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (offset, length) = self.segments.front().copied().unwrap_or((self.size, 0));
        let is_hole = self.position < offset;
        let end = if is_hole { offset } else { offset + length };
        let wanted = buffer.len().min(usize::try_from(end - self.position).unwrap_or(usize::MAX));
        let count = if is_hole {
            buffer[..wanted].fill(0);
            wanted
        } else if wanted == 0 {
            return Ok(0); // Decoders report an error for an empty buffer.
        } else {
            let count = self.inner.read(&mut buffer[..wanted])?;
            self.stored_left -= count as u64;
            count
        };
        self.position += count as u64;
        if self.position == offset + length {
            self.segments.pop_front();
        }
        Ok(count)
    }
}

/// Headers that extend the next one.
#[derive(Default)]
struct Extensions {
    pax: Vec<u8>,
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
}

/// PAX records of sparse files.
#[derive(Default)]
struct Sparse {
    major: u64,
    path: Option<Vec<u8>>,
    size: Option<u64>,
    /// Pairs of offset and length.
    numbers: Vec<u64>,
}

/// A header block as stored.
struct RawHeader<'a>(&'a Block);

impl RawHeader<'_> {
    fn kind(&self) -> u8 {
        if self.0[156] == 0 { b'0' } else { self.0[156] }
    }

    fn size(&self) -> Result<u64, EntryRule> {
        size(&self.0[124..136])
    }

    /// Old tools summed the bytes as signed numbers.
    fn check(&self) -> Result<(), VisitError> {
        let expected = number(&self.0[148..156])?;
        let with_blank_sum = |at: usize| if (148..156).contains(&at) { b' ' } else { self.0[at] };
        let unsigned: i64 = (0..BLOCK_BYTES).map(|at| i64::from(with_blank_sum(at))).sum();
        let signed: i64 = (0..BLOCK_BYTES).map(|at| i64::from(with_blank_sum(at).cast_signed())).sum();
        match expected == unsigned || expected == signed {
            true => Ok(()),
            false => {
                Err(VisitError::Unreadable(io::Error::new(io::ErrorKind::InvalidData, "a header has a wrong checksum")))
            }
        }
    }

    fn fields(&self) -> Result<TarHeader, EntryRule> {
        Ok(TarHeader {
            path: self.path(),
            link: until_nul(&self.0[157..257]).to_vec(),
            kind: self.kind(),
            mode: number(&self.0[100..108])?,
            uid: number(&self.0[108..116])?,
            gid: number(&self.0[116..124])?,
            device: (number(&self.0[329..337]).unwrap_or(0), number(&self.0[337..345]).unwrap_or(0)),
            mtime: (number(&self.0[136..148])?, 0),
            size: self.size()?,
            attributes: Vec::new(),
        })
    }

    /// In the ustar format, a long path begins in the field `prefix`. GNU uses that space for other fields.
    fn path(&self) -> Vec<u8> {
        let name = until_nul(&self.0[..100]);
        let prefix_end = if &self.0[508..] == b"tar\0" { 345 + 131 } else { 500 };
        match until_nul(&self.0[345..prefix_end]) {
            prefix if &self.0[257..263] == b"ustar\0" && !prefix.is_empty() => [prefix, b"/", name].concat(),
            _ => name.to_vec(),
        }
    }
}

fn apply_record(header: &mut TarHeader, sparse: &mut Sparse, key: &[u8], value: &[u8]) -> Result<(), EntryRule> {
    match key {
        b"path" => header.path = value.to_vec(),
        b"linkpath" => header.link = value.to_vec(),
        b"size" => header.size = decimal(value)?,
        b"uid" => header.uid = decimal(value)?.try_into().map_err(|_| invalid("its owner is not valid"))?,
        b"gid" => header.gid = decimal(value)?.try_into().map_err(|_| invalid("its group is not valid"))?,
        b"mtime" => header.mtime = time(value).ok_or_else(|| invalid("its time is not valid"))?,
        b"GNU.sparse.major" => sparse.major = decimal(value)?,
        b"GNU.sparse.name" => sparse.path = Some(value.to_vec()),
        b"GNU.sparse.size" | b"GNU.sparse.realsize" => sparse.size = Some(decimal(value)?),
        b"GNU.sparse.offset" | b"GNU.sparse.numbytes" => sparse.numbers.push(decimal(value)?),
        b"GNU.sparse.map" => {
            sparse.numbers = value.split(|byte| *byte == b',').map(decimal).collect::<Result<_, _>>()?
        }
        _ => {
            if let Some(name) = key.strip_prefix(b"SCHILY.xattr.") {
                header.attributes.push((name.to_vec(), value.to_vec()));
            }
        }
    }
    Ok(())
}

/// The key and the value.
type PaxRecord<'a> = (&'a [u8], &'a [u8]);

/// Splits records of the form `LENGTH KEY=VALUE\n`. LENGTH counts the whole record, so values can contain any byte. An empty value means that the header's
/// own field is valid.
fn pax_records(mut data: &[u8]) -> Result<Vec<PaxRecord<'_>>, EntryRule> {
    let malformed = || invalid("a PAX record is malformed");
    let mut records = Vec::new();
    while !data.is_empty() {
        let space = data.iter().position(|byte| *byte == b' ').ok_or_else(malformed)?;
        let length = usize::try_from(decimal(&data[..space])?).map_err(|_| malformed())?;
        let record = data.get(space + 1..length).and_then(|record| record.strip_suffix(b"\n")).ok_or_else(malformed)?;
        let equals = record.iter().position(|byte| *byte == b'=').ok_or_else(malformed)?;
        if equals + 1 < record.len() {
            records.push((&record[..equals], &record[equals + 1..]));
        }
        data = &data[length..];
    }
    Ok(records)
}

fn until_nul(field: &[u8]) -> &[u8] {
    field.split(|byte| *byte == 0).next().unwrap_or_default()
}

fn size(field: &[u8]) -> Result<u64, EntryRule> {
    u64::try_from(number(field)?).map_err(|_| invalid("its size is negative"))
}

/// Parses an octal number, or a binary one in GNU's extension, which sets the first bit. Blank means 0.
fn number(field: &[u8]) -> Result<i64, EntryRule> {
    let wrong = || invalid("a number is not valid");
    if field.first().is_some_and(|first| first & 0x80 != 0) {
        let is_negative = field[0] & 0x40 != 0;
        let sign = if is_negative { -1 } else { 0 };
        let first = i64::from(field[0] & 0x3f) | (sign << 6);
        return field[1..]
            .iter()
            .try_fold(first, |number, byte| Some(number.checked_mul(256)? | i64::from(*byte)))
            .ok_or_else(wrong);
    }
    let digits = std::str::from_utf8(field).map_err(|_| wrong())?.trim_matches(['\0', ' ']);
    if digits.is_empty() { Ok(0) } else { i64::from_str_radix(digits, 8).map_err(|_| wrong()) }
}

fn decimal(text: &[u8]) -> Result<u64, EntryRule> {
    std::str::from_utf8(text)
        .ok()
        .and_then(|text| text.parse().ok())
        .ok_or_else(|| invalid("a PAX record is not a number"))
}

/// Parses `-12.5` into seconds and non-negative nanoseconds.
fn time(text: &[u8]) -> Option<(i64, u32)> {
    let text = std::str::from_utf8(text).ok()?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = whole.parse().ok()?;
    let digits: String = fraction.chars().chain("000000000".chars()).take(9).collect();
    let nanoseconds: u32 = digits.parse().ok()?;
    match (whole.starts_with('-'), nanoseconds) {
        (true, 1..) => Some((seconds.checked_sub(1)?, 1_000_000_000 - nanoseconds)),
        _ => Some((seconds, nanoseconds)),
    }
}

fn invalid(why: &str) -> EntryRule {
    EntryRule::BadHeader { why: why.to_owned() }
}

#[cfg(test)]
mod tests;
