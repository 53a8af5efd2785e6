//! Buffers that are returned to a pool after each request. An idle connection has none.

use std::cell::RefCell;
use std::ops::Range;

/// Large enough to forward a response of 64 KiB in few system calls.
pub(crate) const BUFFER_SIZE: usize = 64 << 10;

/// Buffers kept by each thread: 64 x 64 KiB = 4 MiB.
const MAX_POOLED: usize = 64;

/// Received bytes that are not forwarded yet.
#[derive(Debug, Default)]
pub(crate) struct Buffer {
    bytes: Box<[u8]>,
    filled: Range<usize>,
}

impl Buffer {
    pub(crate) fn filled(&self) -> &[u8] {
        &self.bytes[self.filled.clone()]
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.filled.is_empty()
    }

    /// Returns the free space behind the content. Moves the content to the front when there is none.
    pub(crate) fn spare(&mut self) -> &mut [u8] {
        if self.filled.is_empty() {
            self.filled = 0..0;
        } else if self.filled.end == self.bytes.len() {
            self.bytes.copy_within(self.filled.clone(), 0);
            self.filled = 0..self.filled.len();
        }
        &mut self.bytes[self.filled.end..]
    }

    /// Adds `count` bytes that were written into the spare space.
    pub(crate) fn advance(&mut self, count: usize) {
        self.filled.end += count;
    }

    /// Inserts bytes before the content. Returns false and does nothing if fewer bytes were consumed.
    pub(crate) fn prepend(&mut self, bytes: &[u8]) -> bool {
        let Some(start) = self.filled.start.checked_sub(bytes.len()) else { return false };
        self.bytes[start..self.filled.start].copy_from_slice(bytes);
        self.filled.start = start;
        true
    }

    pub(crate) fn consume(&mut self, count: usize) {
        self.filled.start += count;
    }
}

thread_local! {
    static POOL: RefCell<Vec<Box<[u8]>>> = const { RefCell::new(Vec::new()) };
}

/// A buffer that returns to the thread's pool when it is dropped.
#[derive(Debug)]
pub(crate) struct PooledBuffer(Buffer);

impl PooledBuffer {
    pub(crate) fn new() -> Self {
        let pooled = POOL.with_borrow_mut(Vec::pop);
        let bytes = pooled.unwrap_or_else(|| vec![0; BUFFER_SIZE].into_boxed_slice());
        Self(Buffer { bytes, filled: 0..0 })
    }
}

impl std::ops::Deref for PooledBuffer {
    type Target = Buffer;
    fn deref(&self) -> &Buffer {
        &self.0
    }
}

impl std::ops::DerefMut for PooledBuffer {
    fn deref_mut(&mut self) -> &mut Buffer {
        &mut self.0
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let bytes = std::mem::take(&mut self.0.bytes);
        let put_back = |pool: &RefCell<Vec<Box<[u8]>>>| {
            let mut pool = pool.borrow_mut();
            if pool.len() < MAX_POOLED {
                pool.push(bytes);
            }
        };
        if POOL.try_with(put_back).is_err() {
            tracing::trace!("the thread is ending and keeps no buffers");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumed_bytes_leave_space_for_a_prefix() {
        let mut buffer = PooledBuffer::new();
        buffer.spare()[..6].copy_from_slice(b"longer");
        buffer.advance(6);
        buffer.consume(4);
        assert!(buffer.prepend(b"bett"));
        assert_eq!(buffer.filled(), b"better");
        assert!(!buffer.prepend(b"x") && buffer.prepend(b""));
        assert_eq!(buffer.filled(), b"better");
    }

    #[test]
    fn the_content_moves_to_the_front_when_the_end_is_reached() {
        let mut buffer = PooledBuffer::new();
        buffer.spare()[..3].copy_from_slice(b"abc");
        buffer.advance(BUFFER_SIZE);
        buffer.consume(BUFFER_SIZE - 2);
        assert_eq!(buffer.spare().len(), BUFFER_SIZE - 2);
        assert_eq!(buffer.filled(), [0, 0]);
        buffer.consume(2);
        assert!(buffer.is_empty());
        assert_eq!(buffer.spare().len(), BUFFER_SIZE);
    }
}
