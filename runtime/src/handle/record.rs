//! The record of a container: a small file that runtime and init write at fixed offsets. It tells a later runtime what became of the
//! container.
//!
//! ```text
//!  0 magic  7 version  8 pid  12 slot  16 identity  24 started, ms       written by the runtime
//! 32 ended? 36 wait status  40 ended, ms                                 by the init (or the process that would become it) as its last act
//! 48 log rotations  56 lost log bytes                                    by the init
//! 64 boot id  80 out-of-memory kills before  88 kind 92 value            by the runtime; kind and value at reaping
//! 96 container id, padded with zeros                                     by the runtime
//! 160 six words of the root's statfs, or zeros, or the end of the file   by the init, if the program failed
//! ```
//!
//! The version covers everything that an init and later runtimes must agree on: this file, the log files, the signals that the init handles,
//! and which ids belong to which slot. An init keeps the version it was started with. A runtime that raises the version must therefore
//! still read older records, or leave their containers unmanaged like those of newer ones.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::process_identity::ProcessIdentity;
use super::types::{ContainerExit, EndedContainer, WritableLayerUsage};
use crate::spec::ContainerId;

const MAGIC: &[u8; 7] = b"bellows";
/// Stored behind the magic as an ASCII digit.
pub const VERSION: u8 = 3;
const BYTES: usize = 160;
/// Follows the first [`BYTES`]. Optional: the file may end before it.
const LAYER_USAGE_BYTES: usize = 48;
const AT_PID: usize = 8;
const AT_KIND: usize = 88;
const AT_ID: usize = 96;

/// The content of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerRecord {
    pub id: ContainerId,
    pub slot: u32,
    /// The process of its init; `pid` is 0 until there is one.
    pub process: ProcessIdentity,
    pub started_unix_ms: u64,
    /// Wait status and time, if the init recorded them.
    pub end: Option<(i32, u64)>,
    pub rotations: u64,
    pub lost_bytes: u64,
    pub boot: [u8; 16],
    pub oom_kills_before: u64,
    /// Set when the container is reaped.
    pub exit: Option<ContainerExit>,
}

impl ContainerRecord {
    /// Returns the record of a container that is about to be launched.
    pub fn new(id: ContainerId, slot: u32, boot: [u8; 16], oom_kills_before: u64) -> Self {
        Self {
            id,
            slot,
            process: ProcessIdentity::default(),
            started_unix_ms: 0,
            end: None,
            rotations: 0,
            lost_bytes: 0,
            boot,
            oom_kills_before,
            exit: None,
        }
    }

    /// Writes the whole record over the existing one.
    pub fn write(&self, file: &File) -> io::Result<()> {
        file.write_all_at(&self.bytes(), 0)
    }

    /// Frees the directory that contains the record. Works on a full disk too, where a file that was never written has no block.
    pub fn blank(file: &File) -> io::Result<()> {
        match file.write_all_at(&[0; 8], 0) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) => file.set_len(0),
            written => written,
        }
    }

    /// Reads a record. Returns `None` if the file holds none: the directory is free, or a crash of the machine tore the write.
    pub fn read(file: &File) -> io::Result<Option<Self>> {
        let mut bytes = [0; BYTES];
        match file.read_exact_at(&mut bytes, 0) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
            Ok(()) => Ok(Self::parse(&bytes)),
        }
    }

    /// Returns the usage of the writable layer, if the init has recorded it.
    pub fn layer_usage(file: &File) -> io::Result<Option<WritableLayerUsage>> {
        let mut bytes = [0; LAYER_USAGE_BYTES];
        match file.read_exact_at(&mut bytes, BYTES as u64) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        }
        let words = std::array::from_fn(|word| u64::from_ne_bytes(std::array::from_fn(|i| bytes[word * 8 + i])));
        Ok(Some(WritableLayerUsage::from_statfs(words)).filter(|usage| usage.total_bytes > 0))
    }

    /// Returns whether the file was never written, or was blanked.
    pub fn is_blank(file: &File) -> io::Result<bool> {
        let mut bytes = [0; 8];
        file.read_at(&mut bytes, 0)?;
        Ok(bytes == [0; 8])
    }

    /// Returns the version of a record without reading the rest. `None` if there is none.
    pub fn version(file: &File) -> io::Result<Option<u8>> {
        let mut bytes = [0; 8];
        match file.read_exact_at(&mut bytes, 0) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
            Ok(()) => Ok(bytes.starts_with(MAGIC).then(|| bytes[7].wrapping_sub(b'0'))),
        }
    }

    /// Adds the init's process. Does not touch the init's own fields.
    pub fn set_process(file: &File, process: ProcessIdentity, slot: u32, started_unix_ms: u64) -> io::Result<()> {
        let mut bytes = [0; 24];
        bytes[..4].copy_from_slice(&process.pid.to_ne_bytes());
        bytes[4..8].copy_from_slice(&slot.to_ne_bytes());
        bytes[8..16].copy_from_slice(&process.mark.to_ne_bytes());
        bytes[16..].copy_from_slice(&started_unix_ms.to_ne_bytes());
        file.write_all_at(&bytes, AT_PID as u64)
    }

    /// Adds how and when the container ended.
    pub fn set_exit(file: &File, exit: ContainerExit, ended_unix_ms: u64) -> io::Result<()> {
        let (kind, value) = match exit {
            ContainerExit::Code(code) => (1_u32, code),
            ContainerExit::Signal(signal) => (2, signal),
            ContainerExit::OutOfMemory => (3, 0),
            ContainerExit::Unknown => (4, 0),
        };
        file.write_all_at(&ended_unix_ms.to_ne_bytes(), 40)?;
        let mut bytes = [0; 8];
        bytes[..4].copy_from_slice(&kind.to_ne_bytes());
        bytes[4..].copy_from_slice(&value.to_ne_bytes());
        file.write_all_at(&bytes, AT_KIND as u64)
    }

    /// Returns the description of the reaped container.
    pub fn termination(&self, exit: ContainerExit, now_unix_ms: u64) -> EndedContainer {
        let ended_unix_ms = self.end.map_or(now_unix_ms, |(_, at)| at);
        EndedContainer { id: self.id.clone(), exit, started_unix_ms: self.started_unix_ms, ended_unix_ms }
    }

    fn bytes(&self) -> [u8; BYTES + LAYER_USAGE_BYTES] {
        let mut bytes = [0; BYTES + LAYER_USAGE_BYTES];
        bytes[..7].copy_from_slice(MAGIC);
        bytes[7] = b'0' + VERSION;
        bytes[12..16].copy_from_slice(&self.slot.to_ne_bytes());
        bytes[64..80].copy_from_slice(&self.boot);
        bytes[80..88].copy_from_slice(&self.oom_kills_before.to_ne_bytes());
        let id = self.id.as_str().as_bytes();
        bytes[AT_ID..AT_ID + id.len()].copy_from_slice(id);
        bytes
    }

    fn parse(bytes: &[u8; BYTES]) -> Option<Self> {
        let number = |at: usize| u64::from_ne_bytes(std::array::from_fn(|i| bytes[at + i]));
        let small = |at: usize| u32::from_ne_bytes(std::array::from_fn(|i| bytes[at + i]));
        if !bytes.starts_with(MAGIC) || bytes[7] != b'0' + VERSION {
            return None;
        }
        let value = small(92).cast_signed();
        let exit = match small(88) {
            1 => Some(ContainerExit::Code(value)),
            2 => Some(ContainerExit::Signal(value)),
            3 => Some(ContainerExit::OutOfMemory),
            4 => Some(ContainerExit::Unknown),
            _ => None,
        };
        let ended_unix_ms = number(40);
        // A runtime that reaped the container in place of its init recorded only a time.
        let end = (small(32) == 1 || exit.is_some()).then(|| (small(36).cast_signed(), ended_unix_ms));
        let id = bytes[AT_ID..].split(|byte| *byte == 0).next().and_then(|id| std::str::from_utf8(id).ok())?;
        Some(Self {
            id: ContainerId::new(id).ok()?,
            slot: small(12),
            process: ProcessIdentity { pid: small(8), mark: number(16) },
            started_unix_ms: number(24),
            end,
            rotations: number(48),
            lost_bytes: number(56),
            boot: std::array::from_fn(|i| bytes[64 + i]),
            oom_kills_before: number(80),
            exit,
        })
    }
}

/// Interprets a wait status. If the kernel has killed in its cgroup for lack of memory, that is the cause of signal 9, and of an error code:
/// a shell or a supervisor fails when its child is killed.
pub fn exit_status(status: Option<i32>, oom_killed: bool) -> ContainerExit {
    match status {
        Some(status @ 1..) if status & 0x7f == 0 && oom_killed => ContainerExit::OutOfMemory,
        Some(status) if status & 0x7f == 0 => ContainerExit::Code(status >> 8 & 0xff),
        Some(status) if status & 0x7f == libc::SIGKILL && oom_killed => ContainerExit::OutOfMemory,
        Some(status) => ContainerExit::Signal(status & 0x7f),
        None if oom_killed => ContainerExit::OutOfMemory,
        None => ContainerExit::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runtime_and_init_write_independent_fields() {
        let file = tempfile::tempfile().expect("a file");
        assert_eq!(ContainerRecord::read(&file).expect("read"), None);
        let id = ContainerId::new("a".repeat(64)).expect("the longest id");
        ContainerRecord::new(id.clone(), 7, [3; 16], 2).write(&file).expect("a record");
        // The init may write before the runtime has recorded the process.
        file.write_all_at(&[1_u32.to_ne_bytes(), 0x700_u32.to_ne_bytes()].concat(), 32).expect("written");
        file.write_all_at(&99_u64.to_ne_bytes(), 40).expect("written");
        let process = ProcessIdentity { pid: 1234, mark: 55 };
        ContainerRecord::set_process(&file, process, 7, 90).expect("written");
        let read = ContainerRecord::read(&file).expect("read").expect("a record");
        assert_eq!((&read.id, read.process, read.slot, read.started_unix_ms), (&id, process, 7, 90));
        assert_eq!((read.end, read.oom_kills_before, read.boot, read.exit), (Some((0x700, 99)), 2, [3; 16], None));
        assert_eq!(ContainerRecord::version(&file).expect("read"), Some(VERSION));
        ContainerRecord::set_exit(&file, ContainerExit::Code(7), 99).expect("written");
        assert_eq!(ContainerRecord::read(&file).expect("read").and_then(|r| r.exit), Some(ContainerExit::Code(7)));
    }

    #[test]
    fn a_record_of_another_version_is_recognised() {
        let file = tempfile::tempfile().expect("a file");
        assert_eq!(ContainerRecord::version(&file).expect("read"), None);
        ContainerRecord::new(ContainerId::new("web").expect("an id"), 7, [3; 16], 2).write(&file).expect("a record");
        file.write_all_at(b"9", 7).expect("written");
        assert_eq!(ContainerRecord::version(&file).expect("read"), Some(9));
        assert_eq!(ContainerRecord::read(&file).expect("read"), None);
        ContainerRecord::blank(&file).expect("written");
        assert_eq!(ContainerRecord::version(&file).expect("read"), None);
    }

    #[test]
    fn wait_statuses_are_interpreted() {
        assert_eq!(exit_status(Some(0), true), ContainerExit::Code(0));
        assert_eq!(exit_status(Some(137 << 8), false), ContainerExit::Code(137));
        assert_eq!(exit_status(Some(137 << 8), true), ContainerExit::OutOfMemory);
        assert_eq!(exit_status(Some(9), true), ContainerExit::OutOfMemory);
        assert_eq!(exit_status(Some(9), false), ContainerExit::Signal(9));
        assert_eq!(exit_status(Some(0x86), true), ContainerExit::Signal(6));
        assert_eq!(exit_status(None, true), ContainerExit::OutOfMemory);
        assert_eq!(exit_status(None, false), ContainerExit::Unknown);
    }
}
