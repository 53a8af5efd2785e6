//! The format of a backup whose cost follows the volume's data. `zstd -d` turns it into the whole file system.
//!
//! ```text
//!   SparseHeader  (record  frame)...  record
//! ```
//!
//! A record is a skippable frame with three numbers of 64 bits, big-endian: the offset and the length of a range, and the length of
//! its frame. That length is 0 for a range of zeros, whose frame is written and checked without the compressor. The ranges cover the
//! file without gaps, and the last one is empty. Stored backups must stay readable.

use std::io::{self, Read, Write};

use bellows_agent_core::Bytes;
use bellows_types::backup::{SparseHeader, skippable_content, skippable_frame};
use zstd::bulk::{Compressor, Decompressor};

use super::stream::{COMPRESSION_LEVEL, PieceReader, PieceWriter};
use super::{CallCancellation, VolumeError};

/// Frames of data end at multiples of this offset. A change then alters only its own frame, which lets other tools deduplicate.
const DATA_FRAME_BYTES: u64 = 1 << 20;
const MAX_ZERO_FRAME_BYTES: u64 = 1 << 30;
/// A shorter gap is compressed with the data around it, because small frames compress badly.
const MIN_GAP_BYTES: u64 = 64 << 10;
const RECORD_BYTES: usize = 32;

/// Returns a frame of run-length blocks (RFC 8878, section 3.1.1). It has no checksum, which would take time for each zero.
fn zero_frame(length: u64) -> Vec<u8> {
    const BLOCK_BYTES: u64 = 128 << 10;
    const RUN_LENGTH_BLOCK: u32 = 1 << 1;
    // The magic number, a content size of 8 bytes, and a window of one block.
    let mut frame = [&[0x28, 0xB5, 0x2F, 0xFD, 0xC0, 0x38][..], &length.to_le_bytes()].concat();
    let mut left = length;
    while left > 0 {
        let block = left.min(BLOCK_BYTES);
        left -= block;
        // Three bytes of header, and the zero to repeat.
        frame.extend_from_slice(&((block as u32) << 3 | RUN_LENGTH_BLOCK | u32::from(left == 0)).to_le_bytes());
    }
    frame
}

pub(super) struct SparseWriter<'a, W: Write> {
    output: W,
    compressor: Compressor<'static>,
    size: u64,
    /// The ranges before this offset are written.
    position: u64,
    /// The data from `position` on, for the next frame.
    pending: Vec<u8>,
    cancellation: &'a CallCancellation,
}

impl<'a, W: Write> SparseWriter<'a, W> {
    pub(super) fn new(size: u64, mut output: W, cancellation: &'a CallCancellation) -> Result<Self, VolumeError> {
        let mut compressor = Compressor::new(COMPRESSION_LEVEL).map_err(VolumeError::Send)?;
        compressor.include_checksum(true).map_err(VolumeError::Send)?;
        output.write_all(&SparseHeader { size: Bytes(size) }.to_bytes()).map_err(VolumeError::Send)?;
        Ok(Self { output, compressor, size, position: 0, pending: Vec::new(), cancellation })
    }

    fn end(&self) -> u64 {
        self.position + self.pending.len() as u64
    }

    fn append(&mut self, mut data: &[u8]) -> Result<(), VolumeError> {
        while !data.is_empty() {
            let space = (DATA_FRAME_BYTES - self.end() % DATA_FRAME_BYTES) as usize;
            let (now, later) = data.split_at(space.min(data.len()));
            self.pending.extend_from_slice(now);
            if now.len() == space {
                self.write_pending()?;
            }
            data = later;
        }
        Ok(())
    }

    fn write_pending(&mut self) -> Result<(), VolumeError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let frame = self.compressor.compress(&self.pending).map_err(VolumeError::Send)?;
        self.write_range(self.pending.len() as u64, frame.len() as u64, &frame)?;
        self.pending.clear();
        Ok(())
    }

    fn write_zeros_until(&mut self, offset: u64) -> Result<(), VolumeError> {
        let gap = offset - self.end();
        if gap < MIN_GAP_BYTES {
            return self.append(&vec![0; gap as usize]);
        }
        self.write_pending()?;
        while self.position < offset {
            self.cancellation.check()?;
            let length = (offset - self.position).min(MAX_ZERO_FRAME_BYTES);
            self.write_range(length, 0, &zero_frame(length))?;
        }
        Ok(())
    }

    fn write_range(&mut self, length: u64, frame_bytes: u64, frame: &[u8]) -> Result<(), VolumeError> {
        let record = skippable_frame([self.position, length, frame_bytes].map(u64::to_be_bytes).as_flattened());
        self.position += length;
        self.output.write_all(&record).and_then(|()| self.output.write_all(frame)).map_err(VolumeError::Send)
    }
}

impl<W: Write> PieceWriter for SparseWriter<'_, W> {
    fn write(&mut self, offset: u64, piece: &[u8]) -> Result<(), VolumeError> {
        self.write_zeros_until(offset)?;
        self.append(piece)
    }

    fn finish(&mut self) -> Result<(), VolumeError> {
        self.write_zeros_until(self.size)?;
        self.write_pending()?;
        self.write_range(0, 0, &[])?;
        self.output.flush().map_err(VolumeError::Send)
    }
}

pub(super) struct SparseReader<R: Read> {
    input: R,
    decompressor: Decompressor<'static>,
    size: u64,
    /// Where the next range must begin.
    position: u64,
    piece: Vec<u8>,
}

impl<R: Read> SparseReader<R> {
    /// The input continues after the header.
    pub(super) fn new(header: SparseHeader, input: R) -> io::Result<Self> {
        Ok(Self { input, decompressor: Decompressor::new()?, size: header.size.0, position: 0, piece: Vec::new() })
    }

    fn read_bytes(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.input.read_exact(&mut bytes).map(|()| bytes)
    }

    /// Returns the length of the next range and of its frame.
    fn read_record(&mut self) -> io::Result<(u64, u64)> {
        let record = self.read_bytes(RECORD_BYTES)?;
        let Some(([offset, length, frame_bytes], [])) = skippable_content(&record).map(<[u8]>::as_chunks) else {
            return Err(io::Error::other("a record is missing"));
        };
        let [offset, length, frame_bytes] = [*offset, *length, *frame_bytes].map(u64::from_be_bytes);
        let most = if frame_bytes == 0 { MAX_ZERO_FRAME_BYTES } else { DATA_FRAME_BYTES };
        let left = self.size - self.position;
        let is_end = left == 0 && length == 0 && frame_bytes == 0;
        let fits = (1..=most.min(left)).contains(&length) && frame_bytes <= 2 * DATA_FRAME_BYTES;
        if offset != self.position || !(fits || is_end) {
            return Err(io::Error::other("a range is missing, or lies outside of the volume"));
        }
        Ok((length, frame_bytes))
    }
}

impl<R: Read> PieceReader for SparseReader<R> {
    fn size(&self) -> u64 {
        self.size
    }

    fn next_piece(&mut self) -> io::Result<Option<(u64, &[u8])>> {
        let offset = self.position;
        let (length, frame_bytes) = self.read_record()?;
        if length == 0 {
            return Ok(None);
        }
        self.position += length;
        if frame_bytes == 0 {
            let expected = zero_frame(length);
            let is_intact = self.read_bytes(expected.len())? == expected;
            return if is_intact { Ok(Some((offset, &[]))) } else { Err(io::Error::other("an unused range has data")) };
        }

        // The decompressor compares the frame's checksum.
        let frame = self.read_bytes(frame_bytes as usize)?;
        self.piece = self.decompressor.decompress(&frame, length as usize)?;
        if self.piece.len() as u64 != length {
            return Err(io::Error::other("a frame is too short"));
        }
        Ok(Some((offset, &self.piece)))
    }
}
