//! The formats in which a volume leaves a node. Each is one zstd frame with a checksum.
//!
//! A backup is the whole file system with zeros for unused blocks. Its frame names the content's size. Stored backups must stay readable.
//!
//! A move has only the used blocks. Numbers are 64 bits, big-endian:
//!
//! ```text
//!   MAGIC  size  (offset  length  bytes)...  0  0
//! ```

use std::fs::File;
use std::io::{self, Cursor, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::error::failed_to;
use super::{CallCancellation, VolumeError};

const MAGIC: u64 = u64::from_be_bytes(*b"BLWSMOV1");
const COMPRESSION_LEVEL: i32 = 1;
const PIECE_BYTES: usize = 128 << 10;
const MAX_FRAME_HEADER_BYTES: usize = 18;
static ZEROS: [u8; PIECE_BYTES] = [0; PIECE_BYTES];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamFormat {
    Backup,
    Move,
}

/// The used parts of a file that does not change.
pub(super) struct UsedData<'a> {
    pub(super) file: &'a File,
    /// For messages.
    pub(super) path: &'a Path,
    pub(super) ranges: &'a [Range<u64>],
    pub(super) cancellation: &'a CallCancellation,
}

impl UsedData<'_> {
    /// Passes on each piece that is not all zeros, with its offset.
    pub(super) fn for_each(
        &self,
        mut take: impl FnMut(u64, &[u8]) -> Result<(), VolumeError>,
    ) -> Result<(), VolumeError> {
        let mut buffer = vec![0; PIECE_BYTES];
        for range in self.ranges {
            for offset in range.clone().step_by(PIECE_BYTES) {
                self.cancellation.check()?;
                let piece = &mut buffer[..(range.end - offset).min(PIECE_BYTES as u64) as usize];
                self.file.read_exact_at(piece, offset).map_err(failed_to("read", self.path))?;
                if !is_zero(piece) {
                    take(offset, piece)?;
                }
            }
        }
        Ok(())
    }
}

fn is_zero(piece: &[u8]) -> bool {
    *piece == ZEROS[..piece.len()]
}

pub(super) struct StreamWriter<'a, W: Write> {
    encoder: zstd::Encoder<'static, W>,
    format: StreamFormat,
    size: u64,
    position: u64,
    cancellation: &'a CallCancellation,
}

impl<'a, W: Write> StreamWriter<'a, W> {
    pub(super) fn new(
        format: StreamFormat,
        size: u64,
        output: W,
        cancellation: &'a CallCancellation,
    ) -> Result<Self, VolumeError> {
        let start = || {
            let mut encoder = zstd::Encoder::new(output, COMPRESSION_LEVEL)?;
            encoder.include_checksum(true)?;
            match format {
                StreamFormat::Backup => encoder.set_pledged_src_size(Some(size))?,
                StreamFormat::Move => write_pair(&mut encoder, MAGIC, size)?,
            }
            Ok(encoder)
        };
        Ok(Self { encoder: start().map_err(VolumeError::Send)?, format, size, position: 0, cancellation })
    }

    /// Offsets must ascend.
    pub(super) fn write(&mut self, offset: u64, piece: &[u8]) -> Result<(), VolumeError> {
        match self.format {
            StreamFormat::Backup => self.write_zeros_until(offset)?,
            StreamFormat::Move => {
                write_pair(&mut self.encoder, offset, piece.len() as u64).map_err(VolumeError::Send)?
            }
        }
        self.position = offset + piece.len() as u64;
        self.encoder.write_all(piece).map_err(VolumeError::Send)
    }

    pub(super) fn finish(mut self) -> Result<(), VolumeError> {
        match self.format {
            StreamFormat::Backup => self.write_zeros_until(self.size)?,
            StreamFormat::Move => write_pair(&mut self.encoder, 0, 0).map_err(VolumeError::Send)?,
        }
        self.encoder.finish().and_then(|mut output| output.flush()).map_err(VolumeError::Send)
    }

    fn write_zeros_until(&mut self, end: u64) -> Result<(), VolumeError> {
        for offset in (self.position..end).step_by(PIECE_BYTES) {
            self.cancellation.check()?;
            let length = (end - offset).min(PIECE_BYTES as u64) as usize;
            self.encoder.write_all(&ZEROS[..length]).map_err(VolumeError::Send)?;
        }
        Ok(())
    }
}

fn write_pair(output: &mut impl Write, first: u64, second: u64) -> io::Result<()> {
    output.write_all([first.to_be_bytes(), second.to_be_bytes()].as_flattened())
}

fn read_pair(input: &mut impl Read) -> io::Result<(u64, u64)> {
    let mut numbers = [[0; 8]; 2];
    input.read_exact(numbers.as_flattened_mut())?;
    Ok((u64::from_be_bytes(numbers[0]), u64::from_be_bytes(numbers[1])))
}

pub(super) struct StreamReader<'a> {
    content: Box<dyn Read + 'a>,
    format: StreamFormat,
    /// Length of the volume's file.
    pub(super) size: u64,
    position: u64,
    buffer: Vec<u8>,
}

impl<'a> StreamReader<'a> {
    pub(super) fn new(format: StreamFormat, mut input: impl Read + 'a) -> io::Result<Self> {
        let mut header = [0; MAX_FRAME_HEADER_BYTES];
        input.read_exact(&mut header)?;
        let mut content = Box::new(zstd::Decoder::new(Cursor::new(header).chain(input))?.single_frame());
        let size = match format {
            StreamFormat::Backup => zstd::zstd_safe::get_frame_content_size(&header).ok().flatten(),
            StreamFormat::Move => {
                Some(read_pair(&mut content)?).filter(|(magic, _)| *magic == MAGIC).map(|(_, size)| size)
            }
        };
        let size = size.ok_or_else(|| io::Error::other("it has no size"))?;
        Ok(Self { content, format, size, position: 0, buffer: vec![0; PIECE_BYTES] })
    }

    /// Returns the next piece and its offset; it is empty in place of zeros. Returns `None` only after the checksum has matched.
    pub(super) fn next_piece(&mut self) -> io::Result<Option<(u64, &[u8])>> {
        let (offset, length) = match self.format {
            StreamFormat::Backup => (self.position, (self.size - self.position).min(PIECE_BYTES as u64)),
            StreamFormat::Move => read_pair(&mut self.content)?,
        };
        if length == 0 {
            // The decoder compares the checksum when it reaches the end of the frame.
            let surplus = self.content.read(&mut self.buffer)?;
            return if surplus == 0 { Ok(None) } else { Err(io::Error::other("data follows its end")) };
        }
        if length > PIECE_BYTES as u64 || offset.saturating_add(length) > self.size {
            return Err(io::Error::other("a block lies outside of the volume"));
        }
        let piece = &mut self.buffer[..length as usize];
        self.content.read_exact(piece)?;
        self.position = offset + length;
        Ok(Some((offset, if is_zero(piece) { &[] } else { piece })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: usize = 300_000;

    fn read(format: StreamFormat, stream: &[u8]) -> io::Result<Vec<u8>> {
        let (mut reader, mut image) = (StreamReader::new(format, stream)?, vec![0; SIZE]);
        while let Some((offset, piece)) = reader.next_piece()? {
            image[offset as usize..][..piece.len()].copy_from_slice(piece);
        }
        Ok(image)
    }

    #[test]
    fn only_a_complete_stream_with_its_checksum_is_read() {
        for (format, other) in [(StreamFormat::Backup, StreamFormat::Move), (StreamFormat::Move, StreamFormat::Backup)]
        {
            let (mut stream, cancellation) = (Vec::new(), CallCancellation::default());
            let mut writer = StreamWriter::new(format, SIZE as u64, &mut stream, &cancellation).expect("a writer");
            writer.write(200_000, b"data").and_then(|()| writer.finish()).expect("it is written");
            let mut image = vec![0; SIZE];
            image[200_000..200_004].copy_from_slice(b"data");
            assert!(read(format, &stream).expect("it is complete") == image);
            assert!(read(other, &stream).is_err());
            for length in 0..stream.len() {
                assert!(read(format, &stream[..length]).is_err(), "{format:?} cut at {length}");
            }
            *stream.last_mut().expect("a checksum") ^= 1;
            assert!(read(format, &stream).is_err());
        }
    }
}
