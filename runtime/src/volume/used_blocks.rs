//! Finds the parts of a volume's file that are in use, from the block bitmaps of ext4.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{Advice, SeekFrom, fadvise, seek};
use rustix::io::Errno;

use super::superblock::{BLOCK, BLOCKS_PER_GROUP, Superblock, number};

/// The group's bitmap was never written: the group has no data.
const BLOCK_UNINIT: u64 = 0x2;

/// Returns ascending byte ranges. The file must not change meanwhile.
///
/// The bitmaps of a file system with errors or an unfinished journal may be wrong. Then everything counts that was ever written.
pub(super) fn used_ranges(file: &File) -> io::Result<Vec<Range<u64>>> {
    // The loop device writes past the cache, and cached zeros would count as data.
    fadvise(file, 0, None, Advice::DontNeed)?;
    let written = written_ranges(file)?;
    let (superblock, length) = (Superblock::read(file)?, file.metadata()?.len());
    let is_sound = !superblock.has_errors() && !superblock.needs_recovery() && superblock.bytes() <= length;
    if !is_sound || !superblock.has_usual_layout() {
        return Ok(written);
    }
    let mut blocks = Vec::new();
    for group in 0..superblock.groups() {
        add_group(file, &superblock, group, &mut blocks)?;
    }
    let bytes = |blocks: Range<u64>| blocks.start.saturating_mul(BLOCK)..blocks.end.saturating_mul(BLOCK);
    Ok(intersection(&merged(blocks.into_iter().map(bytes).collect()), &written))
}

fn add_group(file: &File, superblock: &Superblock, group: u64, blocks: &mut Vec<Range<u64>>) -> io::Result<()> {
    let mut descriptor = vec![0; superblock.descriptor_bytes() as usize];
    file.read_exact_at(&mut descriptor, superblock.descriptor_offset(group))?;
    let location = |offset| number(&descriptor, offset + 0x20, 4) << 32 | number(&descriptor, offset, 4);
    let (block_bitmap, inode_bitmap, inode_table) = (location(0x0), location(0x4), location(0x8));
    let first = group * BLOCKS_PER_GROUP;
    // These may lie in a group without a bitmap.
    let records = [
        (first, superblock.leading_blocks(group)),
        (block_bitmap, 1),
        (inode_bitmap, 1),
        (inode_table, superblock.inode_table_blocks()),
    ];
    blocks.extend(records.map(|(start, count)| start..start.saturating_add(count)));
    if number(&descriptor, 0x12, 2) & BLOCK_UNINIT != 0 {
        return Ok(());
    }
    let mut bitmap = [0_u8; BLOCK as usize];
    file.read_exact_at(&mut bitmap, block_bitmap.saturating_mul(BLOCK))?;
    for (start, byte) in (first..).step_by(8).zip(bitmap) {
        match byte {
            0 => {}
            u8::MAX => append(blocks, start..start + 8),
            _ => (0..8).filter(|bit| byte >> bit & 1 == 1).for_each(|bit| append(blocks, start + bit..start + bit + 1)),
        }
    }
    Ok(())
}

/// Leaves out holes, and space that is allocated but was never written.
fn written_ranges(file: &File) -> io::Result<Vec<Range<u64>>> {
    let (mut ranges, mut end) = (Vec::new(), 0);
    loop {
        let start = match seek(file, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => return Ok(ranges),
            start => start?,
        };
        end = seek(file, SeekFrom::Hole(start))?;
        ranges.push(start..end);
    }
}

/// Adds a range, or extends the last one if it begins within that.
fn append(ranges: &mut Vec<Range<u64>>, next: Range<u64>) {
    match ranges.last_mut().filter(|last| (last.start..=last.end).contains(&next.start)) {
        Some(last) => last.end = last.end.max(next.end),
        None => ranges.push(next),
    }
}

fn merged(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_by_key(|range| range.start);
    let mut merged = Vec::new();
    ranges.into_iter().for_each(|range| append(&mut merged, range));
    merged
}

/// Both lists are ascending and free of overlaps.
fn intersection(mut left: &[Range<u64>], mut right: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut common = Vec::new();
    while let ([one, more_left @ ..], [other, more_right @ ..]) = (left, right) {
        common.extend(Some(one.start.max(other.start)..one.end.min(other.end)).filter(|both| !both.is_empty()));
        if one.end <= other.end {
            left = more_left;
        } else {
            right = more_right;
        }
    }
    common
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_merged_and_intersected() {
        let used = merged(vec![20..30, 0..4, 2..3, 4..10, 12..12]);
        assert_eq!(intersection(&used, &[1..2, 8..22, 29..40]), [1..2, 8..10, 20..22, 29..30]);
    }
}
