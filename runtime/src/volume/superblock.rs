//! Reads the superblock of ext4. The kernel documents the offsets in `Documentation/filesystems/ext4/super.rst`.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use super::health::FileSystemUsage;
use crate::kernel::loop_device::BLOCK_BYTES;

const OFFSET: u64 = 1024;
const MAGIC: u64 = 0xef53;
const JOURNAL_EXTENTS: usize = 0x10c;
const STATE_ERRORS: u64 = 0x2;
const COMPAT_SPARSE_SUPER2: u64 = 0x200;
const INCOMPAT_RECOVER: u64 = 0x4;
const INCOMPAT_META_BG: u64 = 0x10;
const INCOMPAT_64BIT: u64 = 0x80;
const RO_COMPAT_SPARSE_SUPER: u64 = 0x1;
const RO_COMPAT_BIGALLOC: u64 = 0x200;
/// `gdt_csum` and `metadata_csum`.
const RO_COMPAT_GROUP_CHECKSUMS: u64 = 0x10 | 0x400;
pub(super) const BLOCK: u64 = BLOCK_BYTES as u64;
/// One block of a bitmap describes a group.
pub(super) const BLOCKS_PER_GROUP: u64 = BLOCK * 8;

pub(super) struct Superblock([u8; 1024]);

/// Returns the little-endian number at these bytes.
pub(super) fn number(record: &[u8], offset: usize, length: usize) -> u64 {
    let bytes = record.get(offset..offset + length).unwrap_or_default();
    bytes.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

impl Superblock {
    pub(super) fn read(file: &File) -> io::Result<Self> {
        let mut superblock = Self([0; 1024]);
        file.read_exact_at(&mut superblock.0, OFFSET)?;
        let block_shift = superblock.field(0x18, 4) + 10;
        if superblock.field(0x38, 2) != MAGIC || block_shift != u64::from(BLOCK.ilog2()) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "it has no ext4 file system with blocks of 4 KiB"));
        }
        Ok(superblock)
    }

    fn field(&self, offset: usize, length: usize) -> u64 {
        number(&self.0, offset, length)
    }

    fn has_incompatible(&self, feature: u64) -> bool {
        self.field(0x60, 4) & feature != 0
    }

    fn wide_field(&self, low: usize, high: usize) -> u64 {
        let high = if self.has_incompatible(INCOMPAT_64BIT) { self.field(high, 4) } else { 0 };
        high << 32 | self.field(low, 4)
    }

    pub(super) fn blocks(&self) -> u64 {
        self.wide_field(0x4, 0x150)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.blocks().saturating_mul(BLOCK)
    }

    pub(super) fn has_errors(&self) -> bool {
        self.field(0x3a, 2) & STATE_ERRORS != 0
    }

    /// Returns true after a crash, and while the file system is mounted and not frozen.
    pub(super) fn needs_recovery(&self) -> bool {
        self.has_incompatible(INCOMPAT_RECOVER)
    }

    /// Returns whether the file system is as large as a file of this length allows. ext4 leaves out a last group that is too
    /// small for its own records and 50 blocks.
    pub(super) fn fills(&self, length: u64) -> bool {
        let unused = (length / BLOCK).saturating_sub(self.blocks());
        let backup = if self.has_backup(self.groups()) { self.backup_blocks() } else { 0 };
        unused == 0
            || self.blocks().is_multiple_of(BLOCKS_PER_GROUP) && unused <= backup + self.inode_table_blocks() + 53
    }

    /// Returns what `statfs` would. While the file system is mounted, these numbers are outdated.
    pub(super) fn usage(&self) -> FileSystemUsage {
        let (free, free_inodes) = (self.wide_field(0xc, 0x158), self.field(0x10, 4));
        FileSystemUsage {
            used_bytes: self.data_blocks().saturating_sub(free).saturating_mul(BLOCK),
            available_bytes: free.saturating_sub(self.kept_by_kernel()).saturating_mul(BLOCK),
            used_inodes: self.field(0x0, 4).saturating_sub(free_inodes),
            available_inodes: free_inodes,
        }
    }

    /// Returns the blocks that the journal and the fixed tables leave.
    pub(super) fn data_blocks(&self) -> u64 {
        self.blocks().saturating_sub(self.field(0x248, 4))
    }

    /// Returns the default of `reserved_clusters`.
    pub(super) fn kept_by_kernel(&self) -> u64 {
        (self.blocks() / 50).min(4096)
    }

    /// Returns the byte ranges of the journal, from the copy of its extents. Empty if it has more than four.
    pub(super) fn journal(&self) -> impl Iterator<Item = Range<u64>> {
        let (count, depth) = (self.field(JOURNAL_EXTENTS + 2, 2), self.field(JOURNAL_EXTENTS + 6, 2));
        (1..=if depth == 0 { count.min(4) as usize } else { 0 }).map(|index| {
            let extent = JOURNAL_EXTENTS + 12 * index;
            let first = self.field(extent + 6, 2) << 32 | self.field(extent + 8, 4);
            first * BLOCK..(first + self.field(extent + 4, 2)) * BLOCK
        })
    }

    /// Returns whether the methods below describe this file system. They do with the defaults of mkfs.ext4.
    pub(super) fn has_usual_layout(&self) -> bool {
        self.field(0x20, 4) == BLOCKS_PER_GROUP
            && self.field(0x5c, 4) & COMPAT_SPARSE_SUPER2 == 0
            && self.field(0x64, 4) & (RO_COMPAT_BIGALLOC | RO_COMPAT_SPARSE_SUPER) == RO_COMPAT_SPARSE_SUPER
            && self.field(0x64, 4) & RO_COMPAT_GROUP_CHECKSUMS != 0
    }

    pub(super) fn groups(&self) -> u64 {
        self.blocks().div_ceil(BLOCKS_PER_GROUP)
    }

    pub(super) fn inode_table_blocks(&self) -> u64 {
        (self.field(0x28, 4) * self.field(0x58, 2)).div_ceil(BLOCK)
    }

    pub(super) fn descriptor_bytes(&self) -> u64 {
        if self.has_incompatible(INCOMPAT_64BIT) { self.field(0xfe, 2).clamp(64, 1024) } else { 32 }
    }

    /// Returns the position of a group's descriptor in the file.
    pub(super) fn descriptor_offset(&self, group: u64) -> u64 {
        let per_block = BLOCK / self.descriptor_bytes();
        let (index, within) = (group / per_block, group % per_block);
        // A file system that has grown a thousandfold keeps further descriptors in the groups that they describe.
        let block = if self.has_incompatible(INCOMPAT_META_BG) && index >= self.field(0x104, 4) {
            (group - within) * BLOCKS_PER_GROUP + u64::from(self.has_backup(group - within))
        } else {
            1 + index
        };
        block * BLOCK + within * self.descriptor_bytes()
    }

    /// Returns an upper limit of the blocks at the start of a group that hold copies of the superblock and the descriptors.
    pub(super) fn leading_blocks(&self, group: u64) -> u64 {
        let of_meta_group = u64::from(self.has_incompatible(INCOMPAT_META_BG));
        of_meta_group + if self.has_backup(group) { self.backup_blocks() } else { 0 }
    }

    fn backup_blocks(&self) -> u64 {
        1 + (self.groups() * self.descriptor_bytes()).div_ceil(BLOCK) + self.field(0xce, 2)
    }

    fn has_backup(&self, group: u64) -> bool {
        group == 0 || [3_u64, 5, 7].into_iter().any(|base| base.pow(group.ilog(base)) == group)
    }
}
