//! Decompresses and decodes a file, and splits it into lines.

use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};

use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;

use super::error::TraceProblem;

/// Bounds the memory that a file without line breaks takes.
pub(super) const MAX_LINE_BYTES: usize = 256 << 10;

const GZIP: &[u8] = b"\x1f\x8b";
/// The first bytes of other formats, with a description and advice.
const UNSUPPORTED: [(&[u8], &str, &str); 5] = [
    (b"PK\x03\x04", "a spreadsheet or a ZIP archive", "save it as CSV, or unpack it"),
    (b"\xd0\xcf\x11\xe0", "a spreadsheet", "save it as CSV"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd", "unpack it with `zstd -d`"),
    (b"\xfd7zX", "compressed with xz", "unpack it with `xz -d`"),
    (b"BZh9", "compressed with bzip2", "unpack it with `bzip2 -d`"),
];

pub(super) struct TraceLine {
    pub number: u64,
    /// Bytes that are not UTF-8 are replaced.
    pub text: String,
}

/// Yields the lines that are not empty, comments or the fences of a pasted Markdown block.
pub(super) struct TraceLines<'a> {
    input: BufReader<Box<dyn Read + 'a>>,
    number: u64,
    /// The last line ended with CR, so an LF that follows belongs to it.
    after_carriage_return: bool,
}

impl<'a> TraceLines<'a> {
    pub(super) fn open(input: impl Read + 'a) -> Result<Self, TraceProblem> {
        let (mut start, mut input) = peek(input)?;
        if start.starts_with(GZIP) {
            (start, input) = peek(MultiGzDecoder::new(input))?;
        }
        if let Some((_, what, advice)) = UNSUPPORTED.iter().find(|(magic, ..)| start.starts_with(magic)) {
            return Err(TraceProblem::new(format!("is {what}, not text"), *advice));
        }
        let text = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input);
        Ok(Self { input: BufReader::new(Box::new(text)), number: 0, after_carriage_return: false })
    }

    /// Returns the bytes up to the next LF, CRLF or CR, or `None` at the end of the file.
    fn read_line(&mut self) -> Result<Option<Vec<u8>>, TraceProblem> {
        let mut line = Vec::new();
        while line.len() <= MAX_LINE_BYTES {
            let buffer = match self.input.fill_buf() {
                Ok([]) => return Ok((!line.is_empty()).then_some(line)),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                buffer => buffer.map_err(unreadable)?,
            };
            if std::mem::take(&mut self.after_carriage_return) && buffer[0] == b'\n' {
                self.input.consume(1);
                continue;
            }
            let end = buffer.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
            let length = end.unwrap_or(buffer.len());
            line.extend_from_slice(&buffer[..length]);
            self.after_carriage_return = buffer.get(length) == Some(&b'\r');
            self.input.consume(length + usize::from(end.is_some()));
            if end.is_some() {
                return Ok(Some(line));
            }
        }
        Err(TraceProblem::new(
            format!("the line is longer than {} KiB", MAX_LINE_BYTES >> 10),
            "pass a text file with a line for each request or interval",
        ))
    }
}

impl Iterator for TraceLines<'_> {
    type Item = Result<TraceLine, TraceProblem>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            self.number += 1;
            let bytes = match self.read_line().transpose()? {
                Ok(bytes) => bytes,
                Err(problem) => return Some(Err(problem.at_line(self.number))),
            };
            // Joined files have byte order marks in the middle. Old Windows programs end a file with Ctrl-Z.
            let text = String::from_utf8_lossy(&bytes).replace(['\u{feff}', '\u{200b}', '\u{1a}'], "");
            let is_empty = text.chars().all(|c| c.is_whitespace() || matches!(c, ',' | ';' | '"'));
            if !is_empty && !text.trim_start().starts_with(['#', '`']) {
                return Some(Ok(TraceLine { number: self.number, text }));
            }
        }
    }
}

/// Returns the first four bytes, and a reader that starts with them again.
fn peek<'a>(mut input: impl Read + 'a) -> Result<(Vec<u8>, Box<dyn Read + 'a>), TraceProblem> {
    let mut start = Vec::new();
    input.by_ref().take(4).read_to_end(&mut start).map_err(unreadable)?;
    Ok((start.clone(), Box::new(Cursor::new(start).chain(input))))
}

fn unreadable(error: io::Error) -> TraceProblem {
    TraceProblem::new(format!("cannot be read: {error}"), "check that it is a file, and that it is complete")
}
