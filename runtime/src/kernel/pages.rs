//! The pages of another process: which of them are in memory, and how to bring them back.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;

use super::process::{is_process_gone, open_process};

/// Bits of an entry of `/proc/PID/pagemap`.
const PRESENT: u64 = 1 << 63;
const FILE_OR_SHARED: u64 = 1 << 61;
const ENTRY_BYTES: usize = size_of::<u64>();
const ENTRIES_PER_READ: u64 = 4096;
const READ_BYTES: u64 = 128 << 10;
/// The kernel's `UIO_MAXIOV`.
const MAX_VECTORS: usize = 1024;

/// Consecutive page numbers. A page's number is its address divided by the page size.
pub type PageRange = Range<u64>;

pub fn page_bytes() -> u64 {
    rustix::param::page_size() as u64
}

/// One entry of `/proc/PID/smaps`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemoryMapping {
    pub pages: PageRange,
    pub is_writable: bool,
    pub is_shared: bool,
    pub has_file: bool,
    pub resident_pages: u64,
    pub swapped_pages: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PresentPage {
    pub number: u64,
    /// The page belongs to a file or to shared memory.
    pub is_file: bool,
}

/// The memory of a process. After its exit, the methods find no pages and do nothing.
#[derive(Debug)]
pub struct ProcessMemory {
    pid: u32,
    pidfd: OwnedFd,
}

impl ProcessMemory {
    /// Returns `None` if the process has exited.
    pub fn open(pid: u32) -> io::Result<Option<Self>> {
        Ok(open_process(pid)?.map(|pidfd| Self { pid, pidfd }))
    }

    fn file(&self, name: &str) -> io::Result<Option<File>> {
        unless_gone(File::open(format!("/proc/{}/{name}", self.pid)))
    }

    /// Returns the readable mappings in the order of their addresses.
    pub fn mappings(&self) -> io::Result<Vec<MemoryMapping>> {
        let text = unless_gone(fs::read(format!("/proc/{}/smaps", self.pid)))?.unwrap_or_default();
        Ok(parse_mappings(&String::from_utf8_lossy(&text), page_bytes()))
    }

    /// Calls `found` for the pages of these mappings that are in memory. Inspects at most `allowance` pages, and subtracts them from it.
    /// Small mappings come first, so that a huge sparse one cannot hide them.
    pub fn scan(
        &self,
        mut mappings: Vec<MemoryMapping>,
        allowance: &mut u64,
        mut found: impl FnMut(&MemoryMapping, PresentPage),
    ) -> io::Result<()> {
        let Some(pagemap) = self.file("pagemap")? else { return Ok(()) };
        mappings.sort_by_key(|mapping| mapping.pages.end - mapping.pages.start);
        let mut buffer = vec![0; ENTRIES_PER_READ as usize * ENTRY_BYTES];
        for mapping in mappings.iter().filter(|mapping| mapping.resident_pages > 0) {
            for first in mapping.pages.clone().step_by(ENTRIES_PER_READ as usize) {
                let count = (mapping.pages.end - first).min(ENTRIES_PER_READ);
                let Some(left) = allowance.checked_sub(count) else { return Ok(()) };
                *allowance = left;
                let read = pagemap.read_at(&mut buffer[..count as usize * ENTRY_BYTES], first * ENTRY_BYTES as u64);
                let (entries, _) = buffer[..unless_gone(read)?.unwrap_or(0)].as_chunks::<ENTRY_BYTES>();
                for (number, entry) in (first..).zip(entries) {
                    let entry = u64::from_ne_bytes(*entry);
                    if entry & PRESENT != 0 {
                        found(mapping, PresentPage { number, is_file: entry & FILE_OR_SHARED != 0 });
                    }
                }
            }
        }
        Ok(())
    }

    /// Starts to read the pages from swap or from their files, without mapping them. Skips ranges that no longer exist.
    pub fn prefetch(&self, ranges: &[PageRange]) -> io::Result<()> {
        let page = page_bytes();
        let vector = |range: &PageRange| libc::iovec {
            iov_base: std::ptr::without_provenance_mut((range.start * page) as usize),
            iov_len: ((range.end - range.start) * page) as usize,
        };
        let vectors: Vec<libc::iovec> = ranges.iter().map(vector).collect();
        let mut rest = &vectors[..];
        while !rest.is_empty() {
            let batch = &rest[..rest.len().min(MAX_VECTORS)];
            let done = match self.advise(batch) {
                Ok(bytes) => complete_vectors(batch, bytes),
                Err(error) if is_process_gone(&error) => return Ok(()),
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENOMEM | libc::EBADF)) => 0,
                Err(error) => return Err(error),
            };
            // The kernel stops at the first range that it refuses.
            rest = &rest[(done + 1).min(batch.len())..];
        }
        Ok(())
    }

    /// Returns the number of bytes for which the kernel took the advice.
    fn advise(&self, vectors: &[libc::iovec]) -> io::Result<usize> {
        let (pidfd, advice) = (self.pidfd.as_raw_fd(), libc::MADV_WILLNEED);
        // SAFETY: the kernel reads the slice. The addresses in it belong to the other process, whose data the advice does not change.
        let bytes =
            unsafe { libc::syscall(libc::SYS_process_madvise, pidfd, vectors.as_ptr(), vectors.len(), advice, 0) };
        usize::try_from(bytes).map_err(|_| io::Error::last_os_error())
    }

    /// Maps the pages by reading them, which saves the process a page fault for each. Skips ranges that no longer exist.
    ///
    /// `process_vm_readv` would pin the pages, which copies those that forked processes share.
    pub fn map(&self, ranges: &[PageRange]) -> io::Result<()> {
        let Some(memory) = self.file("mem")? else { return Ok(()) };
        let mut buffer = vec![0; READ_BYTES as usize];
        for range in ranges {
            let end = range.end * page_bytes();
            for address in (range.start * page_bytes()..end).step_by(READ_BYTES as usize) {
                match memory.read_at(&mut buffer[..(end - address).min(READ_BYTES) as usize], address) {
                    Err(error) if error.raw_os_error() != Some(libc::EIO) => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(())
    }
}

fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_process_gone(&error) => Ok(None),
        other => other.map(Some),
    }
}

fn complete_vectors(vectors: &[libc::iovec], bytes: usize) -> usize {
    let ends = vectors.iter().scan(0, |end, vector| {
        *end += vector.iov_len;
        Some(*end)
    });
    ends.take_while(|end| *end <= bytes).count()
}

fn parse_mappings(smaps: &str, page_bytes: u64) -> Vec<MemoryMapping> {
    let pages =
        |size: &str| size.trim_end_matches("kB").trim().parse::<u64>().map_or(0, |kib| (kib << 10) / page_bytes);
    let mut mappings = Vec::new();
    let mut current = None;
    for line in smaps.lines() {
        // Only the first line of an entry starts without a capital letter.
        if !line.starts_with(|first: char| first.is_ascii_uppercase()) {
            mappings.extend(std::mem::replace(&mut current, parse_header(line, page_bytes)));
        } else if let (Some(mapping), Some(size)) = (&mut current, line.strip_prefix("Rss:")) {
            mapping.resident_pages = pages(size);
        } else if let (Some(mapping), Some(size)) = (&mut current, line.strip_prefix("Swap:")) {
            mapping.swapped_pages = pages(size);
        }
    }
    mappings.extend(current);
    mappings
}

/// Returns `None` for a mapping that the process cannot read.
fn parse_header(line: &str, page_bytes: u64) -> Option<MemoryMapping> {
    let mut words = line.split_whitespace();
    let (start, end) = words.next()?.split_once('-')?;
    let rights = words.next().filter(|rights| rights.starts_with('r'))?;
    let inode = words.nth(2)?;
    let page = |address| u64::from_str_radix(address, 16).ok().map(|address| address / page_bytes);
    Some(MemoryMapping {
        pages: page(start)?..page(end)?,
        is_writable: rights.contains('w'),
        is_shared: rights.contains('s'),
        has_file: inode != "0",
        ..MemoryMapping::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readable_mappings_are_parsed() {
        let smaps = "a000-c000 r--s 00000000 fe:00 17   /lib/a b\nRss:   8 kB\nSwap:  0 kB\n\
            c000-f000 ---p 00000000 00:00 0\nRss:  12 kB\n\
            10000-20000 rw-p 00000000 00:00 0   [heap]\nRss:  4 kB\nSwap:  20 kB\nSwapPss:  8 kB\nVmFlags: rd wr\n";
        let empty = MemoryMapping::default();
        let file = MemoryMapping { pages: 10..12, is_shared: true, has_file: true, resident_pages: 2, ..empty.clone() };
        let heap = MemoryMapping { pages: 16..32, is_writable: true, resident_pages: 1, swapped_pages: 5, ..empty };
        assert_eq!(parse_mappings(smaps, 4096), [file, heap]);
    }

    #[test]
    fn a_scan_finds_used_pages_within_its_allowance() {
        let used = std::hint::black_box(Box::new(1_u8));
        let page = PresentPage { number: (&raw const *used).addr() as u64 / page_bytes(), is_file: false };
        let memory = ProcessMemory::open(std::process::id()).expect("opened").expect("alive");
        let is_found = |mut allowance| {
            let mut is_found = false;
            let mappings = memory.mappings().expect("readable");
            memory.scan(mappings, &mut allowance, |_, found| is_found |= found == page).expect("readable");
            is_found
        };
        assert_eq!([u64::MAX, 0].map(is_found), [true, false]);
        let with_unmapped = [1..2, page.number..page.number + 1, 2..3];
        memory.prefetch(&with_unmapped).and_then(|()| memory.map(&with_unmapped)).expect("skipped");
    }
}
