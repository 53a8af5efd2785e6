//! Finds the pages that a container's processes have in memory.

use std::io;

use super::recording::{PageId, PagesByProcess, by_process};
use crate::kernel::pages::{MemoryMapping, PageRange, PresentPage, ProcessMemory, page_bytes};

/// Pages of address space that one scan inspects: 64 GiB with pages of 4 KiB.
const MAX_INSPECTED_PAGES: u64 = 16 << 20;
const MAX_USED_BYTES: u64 = 4 << 30;
/// Bounds what a container can make this process read into the page cache.
const MAX_FILE_BYTES: u64 = 256 << 20;

/// Returns the present pages that a swap-out would move: anonymous and shared memory.
pub fn used_pages(pids: &[u32]) -> io::Result<Vec<PageId>> {
    present_pages(pids, MAX_USED_BYTES, |_| true, |mapping, page| !page.is_file || is_shared_memory(mapping))
}

/// Returns the present pages of mapped files.
pub fn file_pages(pids: &[u32]) -> io::Result<Vec<PageId>> {
    let has_file = |mapping: &MemoryMapping| mapping.has_file && !is_shared_memory(mapping);
    present_pages(pids, MAX_FILE_BYTES, has_file, |_, page| page.is_file)
}

/// Returns those of the [`file_pages`] from `before` a reclaim that it has dropped. Leaves out files in memory, such as those in `/tmp`:
/// their pages went to swap, and would be charged to the container again.
pub fn dropped_file_pages(pids: &[u32], mut before: Vec<PageId>) -> io::Result<PagesByProcess> {
    let mut present = file_pages(pids)?;
    present.sort_unstable();
    before.retain(|page| present.binary_search(page).is_err());
    before.sort_unstable();
    let mut dropped = by_process(before);
    for (pid, ranges) in &mut dropped {
        let Some(process) = ProcessMemory::open(*pid)? else { continue };
        // In a writable mapping, swapped pages are usually private copies.
        let is_in_swap =
            |mapping: &MemoryMapping| mapping.has_file && mapping.swapped_pages > 0 && !mapping.is_writable;
        let in_swap: Vec<MemoryMapping> = process.mappings()?.into_iter().filter(is_in_swap).collect();
        ranges.retain(|range| !is_within(&in_swap, range));
    }
    Ok(dropped)
}

fn is_within(sorted: &[MemoryMapping], range: &PageRange) -> bool {
    let next = sorted.partition_point(|mapping| mapping.pages.end < range.end);
    sorted.get(next).is_some_and(|mapping| mapping.pages.start <= range.start)
}

fn is_shared_memory(mapping: &MemoryMapping) -> bool {
    mapping.is_shared && mapping.is_writable
}

fn present_pages(
    pids: &[u32],
    max_bytes: u64,
    wants_mapping: impl Fn(&MemoryMapping) -> bool,
    wants_page: impl Fn(&MemoryMapping, PresentPage) -> bool,
) -> io::Result<Vec<PageId>> {
    let max_pages = (max_bytes / page_bytes()) as usize;
    let mut allowance = MAX_INSPECTED_PAGES;
    let mut pages = Vec::new();
    for &pid in pids {
        let Some(process) = ProcessMemory::open(pid)? else { continue };
        let mappings = process.mappings()?.into_iter().filter(&wants_mapping).collect();
        process.scan(mappings, &mut allowance, |mapping, page| {
            if pages.len() < max_pages && wants_page(mapping, page) {
                pages.push(PageId { pid, number: page.number });
            }
        })?;
    }
    Ok(pages)
}
