//! The formats in which a volume leaves a node. `sparse_backup` has that of today's backups. The other two are one zstd frame with a checksum.
//!
//! A backup that version 0.4 can restore is the whole file system with zeros for unused blocks. Its frame names the content's size. Stored
//! backups must stay readable.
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

use bellows_types::backup::SparseHeader;

use super::error::failed_to;
use super::sparse_backup::{SparseReader, SparseWriter};
use super::{CallCancellation, VolumeError};

const MAGIC: u64 = u64::from_be_bytes(*b"BLWSMOV1");
pub(super) const COMPRESSION_LEVEL: i32 = 1;
const PIECE_BYTES: usize = 128 << 10;
static ZEROS: [u8; PIECE_BYTES] = [0; PIECE_BYTES];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamFormat {
    Backup,
    SparseBackup,
    Move,
}

pub(super) trait PieceWriter {
    /// Offsets must ascend.
    fn write(&mut self, offset: u64, piece: &[u8]) -> Result<(), VolumeError>;
    fn finish(&mut self) -> Result<(), VolumeError>;
}

pub(super) trait PieceReader {
    /// Returns the length of the volume's file.
    fn size(&self) -> u64;
    /// Returns the next piece and its offset; it is empty in place of zeros. Returns `None` only after all checksums have matched.
    fn next_piece(&mut self) -> io::Result<Option<(u64, &[u8])>>;
}

pub(super) fn writer<'a>(
    format: StreamFormat,
    size: u64,
    output: impl Write + 'a,
    cancellation: &'a CallCancellation,
) -> Result<Box<dyn PieceWriter + 'a>, VolumeError> {
    Ok(match format {
        StreamFormat::SparseBackup => Box::new(SparseWriter::new(size, output, cancellation)?),
        StreamFormat::Backup | StreamFormat::Move => {
            Box::new(FrameWriter::new(format == StreamFormat::Move, size, output, cancellation)?)
        }
    })
}

/// Reads a backup in either of its formats, or a move.
pub(super) fn reader<'a>(format: StreamFormat, mut input: impl Read + 'a) -> io::Result<Box<dyn PieceReader + 'a>> {
    // This also covers the longest header of a zstd frame.
    let mut beginning = [0; SparseHeader::BYTES];
    input.read_exact(&mut beginning)?;
    let is_move = format == StreamFormat::Move;
    Ok(match SparseHeader::parse(&beginning).filter(|_| !is_move) {
        Some(header) => Box::new(SparseReader::new(header, input)?),
        None => Box::new(FrameReader::new(is_move, beginning, input)?),
    })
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
    pub(super) fn bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.end - range.start).sum()
    }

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

struct FrameWriter<'a, W: Write> {
    encoder: zstd::Encoder<'static, W>,
    is_move: bool,
    size: u64,
    position: u64,
    cancellation: &'a CallCancellation,
}

impl<W: Write> PieceWriter for FrameWriter<'_, W> {
    fn write(&mut self, offset: u64, piece: &[u8]) -> Result<(), VolumeError> {
        if self.is_move {
            write_pair(&mut self.encoder, offset, piece.len() as u64).map_err(VolumeError::Send)?;
        } else {
            self.write_zeros_until(offset)?;
        }
        self.position = offset + piece.len() as u64;
        self.encoder.write_all(piece).map_err(VolumeError::Send)
    }

    fn finish(&mut self) -> Result<(), VolumeError> {
        if self.is_move {
            write_pair(&mut self.encoder, 0, 0).map_err(VolumeError::Send)?;
        } else {
            self.write_zeros_until(self.size)?;
        }
        self.encoder.do_finish().and_then(|()| self.encoder.get_mut().flush()).map_err(VolumeError::Send)
    }
}

impl<'a, W: Write> FrameWriter<'a, W> {
    fn new(is_move: bool, size: u64, output: W, cancellation: &'a CallCancellation) -> Result<Self, VolumeError> {
        let start = || {
            let mut encoder = zstd::Encoder::new(output, COMPRESSION_LEVEL)?;
            encoder.include_checksum(true)?;
            if is_move {
                write_pair(&mut encoder, MAGIC, size)?;
            } else {
                encoder.set_pledged_src_size(Some(size))?;
            }
            Ok(encoder)
        };
        Ok(Self { encoder: start().map_err(VolumeError::Send)?, is_move, size, position: 0, cancellation })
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

struct FrameReader<'a> {
    content: Box<dyn Read + 'a>,
    is_move: bool,
    size: u64,
    position: u64,
    buffer: Vec<u8>,
}

impl<'a> FrameReader<'a> {
    fn new(is_move: bool, beginning: [u8; SparseHeader::BYTES], rest: impl Read + 'a) -> io::Result<Self> {
        let mut content = Box::new(zstd::Decoder::new(Cursor::new(beginning).chain(rest))?.single_frame());
        let size = if is_move {
            Some(read_pair(&mut content)?).filter(|(magic, _)| *magic == MAGIC).map(|(_, size)| size)
        } else {
            // A skippable frame has the size 0.
            zstd::zstd_safe::get_frame_content_size(&beginning).ok().flatten().filter(|size| *size > 0)
        };
        let size = size.ok_or_else(|| io::Error::other("it has no size"))?;
        Ok(Self { content, is_move, size, position: 0, buffer: vec![0; PIECE_BYTES] })
    }
}

impl PieceReader for FrameReader<'_> {
    fn size(&self) -> u64 {
        self.size
    }

    fn next_piece(&mut self) -> io::Result<Option<(u64, &[u8])>> {
        let (offset, length) = if self.is_move {
            read_pair(&mut self.content)?
        } else {
            (self.position, (self.size - self.position).min(PIECE_BYTES as u64))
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

    /// Returns the stream, and the file that it stands for.
    fn written(format: StreamFormat, size: usize, pieces: &[(usize, &[u8])]) -> (Vec<u8>, Vec<u8>) {
        let (mut stream, mut image, cancellation) = (Vec::new(), vec![0; size], CallCancellation::default());
        let mut writer = writer(format, size as u64, &mut stream, &cancellation).expect("a writer");
        for (offset, piece) in pieces {
            writer.write(*offset as u64, piece).expect("it is written");
            image[*offset..][..piece.len()].copy_from_slice(piece);
        }
        writer.finish().expect("it is written");
        drop(writer);
        (stream, image)
    }

    fn read(format: StreamFormat, stream: &[u8], size: usize) -> io::Result<Vec<u8>> {
        let (mut reader, mut image) = (reader(format, stream)?, vec![0; size]);
        while let Some((offset, piece)) = reader.next_piece()? {
            image[offset as usize..][..piece.len()].copy_from_slice(piece);
        }
        Ok(image)
    }

    #[test]
    fn only_a_complete_stream_with_its_checksum_is_read() {
        use StreamFormat::{Backup, Move, SparseBackup};
        for (format, other) in [(Backup, Move), (SparseBackup, Move), (Move, Backup)] {
            let (mut stream, image) = written(format, SIZE, &[(200_000, b"data")]);
            assert!(read(format, &stream, SIZE).expect("it is complete") == image);
            assert!(read(other, &stream, SIZE).is_err());
            for length in 0..stream.len() {
                assert!(read(format, &stream[..length], SIZE).is_err(), "{format:?} cut at {length}");
            }
            *stream.last_mut().expect("a checksum") ^= 1;
            assert!(read(format, &stream, SIZE).is_err());
        }
    }

    #[test]
    fn no_flipped_bit_changes_the_data_of_a_sparse_backup() {
        let (stream, image) = written(StreamFormat::SparseBackup, SIZE, &[(200_000, b"data")]);
        for bit in 0..stream.len() * 8 {
            let mut damaged = stream.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(read(StreamFormat::Backup, &damaged, SIZE).ok().is_none_or(|read| read == image), "bit {bit}");
        }
    }

    #[test]
    fn zstd_reads_a_sparse_backup_as_the_whole_file() {
        const LARGE: usize = 5 << 20;
        let long = vec![7; 3 << 19];
        let layouts: [&[(usize, &[u8])]; 3] =
            [&[], &[(0, b"first"), (4_096, b"near"), (1_000_000, &long)], &[(LARGE - 4, b"last")]];
        for pieces in layouts {
            let (stream, image) = written(StreamFormat::SparseBackup, LARGE, pieces);
            assert!(zstd::decode_all(&stream[..]).expect("it is zstd") == image);
            assert!(read(StreamFormat::Backup, &stream, LARGE).expect("it is complete") == image);
        }
    }

    /// A reader that decompressed these zeros would return half a million pieces.
    #[test]
    fn unused_space_of_a_sparse_backup_is_skipped() {
        let (mut stream, cancellation) = (Vec::new(), CallCancellation::default());
        let written = writer(StreamFormat::SparseBackup, 64 << 30, &mut stream, &cancellation);
        written.and_then(|mut writer| writer.finish()).expect("it is written");
        let mut reader = reader(StreamFormat::Backup, &stream[..]).expect("it has a header");
        let lengths = std::iter::from_fn(|| reader.next_piece().expect("it is intact").map(|(_, piece)| piece.len()));
        assert_eq!(lengths.collect::<Vec<_>>(), [0; 64]);
    }
}
