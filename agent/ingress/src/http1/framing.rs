//! Finds the end of a message's body. Strict as RFC 9112 demands, so that no other reader can find a different end (request smuggling).

use std::ops::Range;

/// The rest of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyFraming {
    /// Bytes left.
    Length(u64),
    Chunked(ChunkState),
    /// Only in responses.
    UntilClose,
}

/// The chunked encoding is malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InvalidChunk;

/// Position in a chunked body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChunkState {
    /// Within the digits of a size.
    Size {
        digits: u8,
        size: u64,
    },
    /// Within an extension, of which `length` bytes were read.
    Extension {
        size: u64,
        length: u16,
    },
    /// Before the LF after a size.
    SizeEnd {
        size: u64,
    },
    /// Bytes of data left.
    Data(u64),
    /// Before the CR after data, or before its LF.
    DataEnd {
        line_feed: bool,
    },
    /// At the start of a trailer or of the last line, or within a trailer's name.
    TrailerName {
        read: TrailerCount,
        empty: bool,
    },
    TrailerValue(TrailerCount),
    /// Before the LF of a trailer, or of the last line.
    TrailerEnd {
        read: TrailerCount,
        last: bool,
    },
    Complete,
}

/// The size of the trailers so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TrailerCount {
    bytes: u16,
    fields: u8,
}

/// The bytes at the start of a buffer that belong to a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BodyPart {
    pub(crate) length: usize,
    /// The same without chunk headers, line ends and trailers.
    pub(crate) content_length: usize,
}

const MAX_EXTENSION: u16 = 256;
const MAX_TRAILERS: u16 = 8 << 10;
const MAX_TRAILER_FIELDS: u8 = 128;

impl BodyFraming {
    pub(crate) const NONE: Self = Self::Length(0);
    pub(crate) const CHUNKED: Self = Self::Chunked(ChunkState::Size { digits: 0, size: 0 });

    /// Returns how many of these bytes belong to the body.
    pub(crate) fn take(&mut self, bytes: &[u8]) -> Result<usize, InvalidChunk> {
        self.take_part(bytes).map(|part| part.length)
    }

    pub(crate) fn take_part(&mut self, bytes: &[u8]) -> Result<BodyPart, InvalidChunk> {
        let length = match self {
            Self::Length(left) => {
                let count = bytes.len().min(usize::try_from(*left).unwrap_or(usize::MAX));
                *left -= count as u64;
                count
            }
            Self::Chunked(state) => return state.take(bytes),
            Self::UntilClose => bytes.len(),
        };
        Ok(BodyPart { length, content_length: length })
    }

    /// Like `take`, and appends the content of these bytes to `content`.
    pub(crate) fn take_content(&mut self, bytes: &[u8], content: &mut Vec<u8>) -> Result<usize, InvalidChunk> {
        let mut at = 0;
        while at < bytes.len() && !self.is_complete() {
            let (taken, data) = self.take_data(&bytes[at..], &mut Vec::new())?;
            content.extend_from_slice(&bytes[at..][data]);
            at += taken;
        }
        Ok(at)
    }

    /// Reads up to the end of the first piece of data. Returns the number of bytes read and the range of the data in them. Appends trailer
    /// lines to `trailers`.
    pub(crate) fn take_data(
        &mut self,
        bytes: &[u8],
        trailers: &mut Vec<u8>,
    ) -> Result<(usize, Range<usize>), InvalidChunk> {
        let mut at = 0;
        while at < bytes.len() && !self.is_complete() {
            match self {
                Self::Chunked(
                    ChunkState::TrailerName { .. } | ChunkState::TrailerValue(_) | ChunkState::TrailerEnd { .. },
                ) => trailers.push(bytes[at]),
                Self::Chunked(ChunkState::Data(_)) | Self::Length(_) | Self::UntilClose => {
                    let left = if let Self::Chunked(ChunkState::Data(left)) = self { *left } else { u64::MAX };
                    let most = (bytes.len() - at).min(usize::try_from(left).unwrap_or(usize::MAX));
                    let count = self.take(&bytes[at..at + most])?;
                    return Ok((at + count, at..at + count));
                }
                Self::Chunked(_) => {}
            }
            at += self.take(&bytes[at..=at])?;
        }
        Ok((at, at..at))
    }

    pub(crate) fn is_complete(&self) -> bool {
        matches!(self, Self::Length(0) | Self::Chunked(ChunkState::Complete))
    }
}

impl ChunkState {
    fn take(&mut self, bytes: &[u8]) -> Result<BodyPart, InvalidChunk> {
        let mut at = 0;
        let mut content_length = 0;
        while at < bytes.len() && *self != Self::Complete {
            if let Self::Data(left) = self {
                let count = (bytes.len() - at).min(usize::try_from(*left).unwrap_or(usize::MAX));
                at += count;
                content_length += count;
                *left -= count as u64;
                if *left == 0 {
                    *self = Self::DataEnd { line_feed: false };
                }
            } else {
                *self = self.next(bytes[at])?;
                at += 1;
            }
        }
        Ok(BodyPart { length: at, content_length })
    }

    fn next(self, byte: u8) -> Result<Self, InvalidChunk> {
        match (self, byte) {
            (Self::Size { digits, size }, b'0'..=b'9' | b'a'..=b'f' | b'A'..=b'F') if digits < 15 => {
                let digit = (byte as char).to_digit(16).ok_or(InvalidChunk)?;
                Ok(Self::Size { digits: digits + 1, size: size << 4 | u64::from(digit) })
            }
            (Self::Size { digits: 1.., size }, b'\r') => Ok(Self::SizeEnd { size }),
            (Self::Size { digits: 1.., size }, b';') => Ok(Self::Extension { size, length: 0 }),
            (Self::Extension { size, .. }, b'\r') => Ok(Self::SizeEnd { size }),
            (Self::Extension { size, length }, b'\t' | b' '..=b'~') if length < MAX_EXTENSION => {
                Ok(Self::Extension { size, length: length + 1 })
            }
            (Self::SizeEnd { size: 0 }, b'\n') => Ok(Self::TrailerName { read: TrailerCount::default(), empty: true }),
            (Self::SizeEnd { size }, b'\n') => Ok(Self::Data(size)),
            (Self::DataEnd { line_feed: false }, b'\r') => Ok(Self::DataEnd { line_feed: true }),
            (Self::DataEnd { line_feed: true }, b'\n') => Ok(Self::Size { digits: 0, size: 0 }),
            (Self::TrailerName { read, empty: true }, b'\r') => Ok(Self::TrailerEnd { read, last: true }),
            (Self::TrailerName { read, empty: false }, b':') => Ok(Self::TrailerValue(read.add(1, 1)?)),
            // Any other line could be folded, or be the start of a request for a reader that expects no trailers.
            (Self::TrailerName { read, .. }, _) if is_token_byte(byte) => {
                Ok(Self::TrailerName { read: read.add(1, 0)?, empty: false })
            }
            (Self::TrailerValue(read), b'\r') => Ok(Self::TrailerEnd { read, last: false }),
            (Self::TrailerValue(read), b'\t' | b' '..=b'~' | 0x80..) => Ok(Self::TrailerValue(read.add(1, 0)?)),
            (Self::TrailerEnd { last: true, .. }, b'\n') => Ok(Self::Complete),
            (Self::TrailerEnd { read, .. }, b'\n') => Ok(Self::TrailerName { read, empty: true }),
            _ => Err(InvalidChunk),
        }
    }
}

impl TrailerCount {
    fn add(self, bytes: u16, fields: u8) -> Result<Self, InvalidChunk> {
        let sum = Self { bytes: self.bytes + bytes, fields: self.fields + fields };
        if sum.bytes <= MAX_TRAILERS && sum.fields <= MAX_TRAILER_FIELDS { Ok(sum) } else { Err(InvalidChunk) }
    }
}

/// See RFC 9110, section 5.6.2.
fn is_token_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the length of the body, or `usize::MAX` if it is incomplete. Checks that the result is the same byte by byte.
    fn body_length(text: &[u8]) -> Result<usize, InvalidChunk> {
        let mut all = BodyFraming::CHUNKED;
        let taken = all.take(text);
        let mut piecemeal = BodyFraming::CHUNKED;
        let bytes = text.iter().map(|byte| piecemeal.take(&[*byte])).collect::<Result<Vec<_>, _>>();
        assert_eq!(taken, bytes.map(|counts| counts.iter().sum()));
        assert!(taken.is_err() || all == piecemeal);
        taken.map(|count| if all.is_complete() { count } else { usize::MAX })
    }

    #[test]
    fn a_chunked_body_ends_after_its_last_chunk() {
        let cases: [&[u8]; 5] = [
            b"0\r\n\r\n",
            b"5\r\nhello\r\n0\r\n\r\n",
            b"00A\r\n0123456789\r\n0\r\n\r\n",
            b"1;a=b;c=\"d\"\r\nx\r\n0\r\n\r\n",
            b"1\r\nx\r\n0\r\nx-sum: 1\r\nb: 2\r\n\r\n",
        ];
        for text in cases {
            assert_eq!(body_length(text), Ok(text.len()), "{text:?}");
            let followed = [text, b"GET / HTTP/1.1\r\n"].concat();
            assert_eq!(body_length(&followed), Ok(text.len()));
            assert_eq!(body_length(&text[..text.len() - 1]), Ok(usize::MAX), "incomplete");
        }
    }

    #[test]
    fn data_is_separated_from_chunk_headers_and_trailers() {
        let text = b"5;a\r\nhello\r\n1\r\n!\r\n0\r\na: b\r\n\r\nnext";
        let (mut body, mut data, mut trailers, mut at) = (BodyFraming::CHUNKED, Vec::new(), Vec::new(), 0);
        while !body.is_complete() {
            let end = (at + 4).min(text.len());
            let (taken, piece) = body.take_data(&text[at..end], &mut trailers).expect("well-formed");
            data.extend_from_slice(&text[at..end][piece]);
            at += taken;
        }
        assert_eq!((&data[..], &trailers[..], &text[at..]), (&b"hello!"[..], &b"a: b\r\n\r\n"[..], &b"next"[..]));
    }

    #[test]
    fn ambiguous_chunks_are_rejected() {
        let cases: [&[u8]; 17] = [
            b"\r\n",
            b"5\nhello\r\n",
            b"5\r\nhello\n0\r\n\r\n",
            b"5\r\nhello0\r\n\r\n",
            b"0x5\r\nhello",
            b" 5\r\nhello",
            b"5 \r\nhello",
            b"+5\r\nhello",
            b"-1\r\n",
            b"5;a\nb\r\nhello",
            b"FFFFFFFFFFFFFFFF\r\n",
            b"0\r\n folded\r\n\r\n",
            b"0\r\na: b\n\r\n",
            b"0\r\n\n",
            b"0\r\nGET /admin HTTP/1.1\r\nHost: h\r\n\r\n",
            b"0\r\nname\r\n\r\n",
            b"0\r\na : b\r\n\r\n",
        ];
        for text in cases {
            assert_eq!(body_length(text), Err(InvalidChunk), "{text:?}");
        }
    }

    #[test]
    fn trailers_are_limited() {
        let with = |trailers: String| body_length(format!("0\r\n{trailers}\r\n").as_bytes()).is_ok();
        assert!(with("a:\r\n".repeat(128)) && !with("a:\r\n".repeat(129)));
        assert!(with(format!("a:{}\r\n", "x".repeat(8_190))) && !with(format!("a:{}\r\n", "x".repeat(8_191))));
    }

    #[test]
    fn a_length_is_counted() {
        let mut body = BodyFraming::Length(3);
        assert_eq!(body.take(b"ab"), Ok(2));
        assert!(!body.is_complete());
        assert_eq!(body.take(b"cd"), Ok(1));
        assert!(body.is_complete());
    }
}
