//! Which files of an app's log a node deletes. Each log has its own limits, so that one app cannot push out the lines of another.

use bellows_types::app::LogOptions;

use crate::units::{Bytes, Millis, Timestamp};

/// A log is deleted in this many steps.
const FILES_PER_LOG: u64 = 8;
const MIN_FILE_BYTES: u64 = 64 << 10;
/// A search for a time reads one file from its beginning.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// One file of a log. A position in the log is the `start` of a file plus an offset in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogFile {
    pub start: u64,
    pub bytes: u64,
    pub last_write: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLimits {
    pub size: Bytes,
    pub age: Millis,
}

#[derive(Clone, Copy, Debug)]
pub struct LogDisk {
    pub size: Bytes,
    pub free: Bytes,
}

impl LogFile {
    pub fn end(&self) -> u64 {
        self.start + self.bytes
    }
}

impl LogLimits {
    /// `share` is the result of [`largest_log`].
    pub fn new(options: LogOptions, share: Bytes) -> Self {
        Self { size: options.size_limit().min(share), age: options.age_limit() }
    }

    /// Returns whether further lines go into a new file.
    pub fn is_file_complete(&self, bytes: u64, open_for: Millis) -> bool {
        bytes >= (self.size.0 / FILES_PER_LOG).clamp(MIN_FILE_BYTES, MAX_FILE_BYTES)
            || open_for.0 >= self.age.0 / FILES_PER_LOG
    }

    /// Returns how many of the files, which are sorted from the oldest, must be deleted.
    ///
    /// A file that was written under a higher limit may hold most of the log. It stays until newer files fill three quarters of the limit.
    pub fn expired_files(&self, files: &[LogFile], now: Timestamp) -> usize {
        let mut total: u64 = files.iter().map(|file| file.bytes).sum();
        let is_expired = |file: &&LogFile| {
            let is_too_large = total > self.size.0;
            total -= file.bytes;
            let is_replaced = total > self.size.0 / 4 * 3;
            (is_too_large && is_replaced) || now.0.saturating_sub(file.last_write.0) > self.age.0
        };
        files.iter().take_while(is_expired).count()
    }
}

/// Returns the size that no log may exceed, so that all of them fit into their part of the disk. Only the largest logs lose lines.
///
/// That part is a tenth of the disk. It shrinks to a hundredth to keep another tenth free, but never to nothing: the logs may tell what
/// fills the disk.
pub fn largest_log(mut sizes: Vec<u64>, disk: LogDisk) -> Bytes {
    let (used, tenth) = (sizes.iter().sum::<u64>(), disk.size.0 / 10);
    let mut room = (used + disk.free.0).saturating_sub(tenth).clamp(disk.size.0 / 100, tenth);
    sizes.sort_unstable();
    for (index, size) in sizes.iter().enumerate() {
        let remaining = (sizes.len() - index) as u64;
        if remaining == 1 || *size > room / remaining {
            return Bytes(room / remaining);
        }
        room -= size;
    }
    Bytes(room)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_files_go_by_size_and_by_age() {
        let files = [(0, 1_000), (40, 2_000), (80, 9_000)].map(|(start, written)| LogFile {
            start,
            bytes: 40,
            last_write: Timestamp(written),
        });
        let expired =
            |size, age| LogLimits { size: Bytes(size), age: Millis(age) }.expired_files(&files, Timestamp(10_000));
        assert_eq!([expired(120, 9_000), expired(100, 9_000), expired(80, 9_000), expired(50, 9_000)], [0, 1, 1, 2]);
        assert_eq!([expired(120, 8_999), expired(120, 1_000), expired(120, 999)], [1, 2, 3]);
    }

    #[test]
    fn a_lower_limit_keeps_the_newest_lines() {
        let expired = |sizes: &[u64], limit| {
            let files =
                Vec::from_iter(sizes.iter().map(|&bytes| LogFile { start: 0, bytes, last_write: Timestamp(0) }));
            LogLimits { size: Bytes(limit), age: Millis(1) }.expired_files(&files, Timestamp(0))
        };
        assert_eq!([expired(&[115], 100), expired(&[115], 0), expired(&[160, 160, 5], 100)], [0, 0, 1]);
        assert_eq!([expired(&[115, 70], 100), expired(&[115, 80], 100)], [0, 1]);
    }

    #[test]
    fn only_the_largest_logs_shrink_on_a_crowded_disk() {
        let largest =
            |sizes: &[u64], free| largest_log(sizes.to_vec(), LogDisk { size: Bytes(10_000), free: Bytes(free) }).0;
        assert_eq!(largest(&[], 5_000), 1_000);
        assert_eq!(largest(&[10, 300], 5_000), 990, "everything fits, and the largest may take the rest");
        assert_eq!(largest(&[900, 10, 700], 5_000), 495);
        assert_eq!(largest(&[900, 10], 500), 400, "a tenth of the disk stays free");
        assert_eq!(largest(&[900, 10], 0), 90, "a full disk leaves a hundredth");
    }

    #[test]
    fn a_quiet_log_also_begins_new_files() {
        let limits = LogLimits::new(LogOptions::default(), Bytes(u64::MAX));
        assert!(!limits.is_file_complete(1 << 20, Millis(3_600_000)));
        assert!(limits.is_file_complete(16 << 20, Millis(0)));
        assert!(limits.is_file_complete(1, Millis(24 * 3_600_000)));
    }
}
