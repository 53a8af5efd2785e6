//! The journal: a file of lines `CHECKSUM NUMBER JSON`, numbered without gaps. Each step appends its records in one write, and syncs them if a
//! record must be on disk before anything else happens. An incomplete last line is cut off; damage before it is an error.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use bellows_agent_core::Record;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use prost::Message;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::spec_store::SpecStore;
use crate::state_dir::{StateError, file_error, replace_file};

/// The file is compacted when it exceeds this: 4 MiB are about 10,000 replicas started and ended.
const COMPACT_BYTES: u64 = 4 << 20;

/// Disk space that is reserved behind the end of the journal. A full disk must stop new replicas, not the agent that manages the old ones.
/// 1 MiB is about 2,500 replicas started and ended.
const RESERVE_BYTES: u64 = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    #[error(transparent)]
    State(#[from] StateError),
    #[error(
        "journal {path} is damaged at line {line}: restore it from a backup. To discard all recorded commands instead, stop this node's replicas and \
         move the file away (replicas that still run would no longer be managed)"
    )]
    Damaged {
        path: PathBuf,
        /// Counted from 1.
        line: usize,
    },
    #[error(
        "journal {path}, line {line}: this version of Bellows does not know the record. Run the version that wrote it; replicas keep running"
    )]
    UnknownRecord {
        path: PathBuf,
        /// Counted from 1.
        line: usize,
        #[source]
        source: serde_json::Error,
    },
    #[error("cannot encode a record of the journal")]
    Encode(#[source] serde_json::Error),
}

/// The JSON of a line.
#[derive(Serialize, Deserialize)]
#[serde(from = "super::migrate::StoredEntry")]
pub(super) struct Entry {
    #[serde(rename = "record")]
    pub(super) record: Record,
    /// The whole app spec, hex-encoded, beside a `Record::Spec`.
    #[serde(rename = "spec", skip_serializing_if = "Option::is_none")]
    pub(super) spec: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Journal {
    path: PathBuf,
    file: File,
    next_number: u64,
    bytes: u64,
    compact_at: u64,
    /// End of the reserved disk space.
    reserved_to: u64,
}

impl Journal {
    /// Reads all records, and puts their specs into the store. Call `compact` once the records have been applied.
    pub(crate) fn open(path: &Path, specs: &mut SpecStore) -> Result<(Self, Vec<Record>), JournalError> {
        let text = match fs::read(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(source) => return Err(file_error("read", path)(source).into()),
        };
        let (entries, good_bytes) = parse(path, &text)?;
        let file = open_to_append(path)?;
        file.set_len(good_bytes).map_err(file_error("cut off the incomplete end of", path))?;
        let next_number = entries.len() as u64;
        let records = entries.into_iter().map(|entry| specs.restore(entry.record, entry.spec)).collect();
        let path = path.to_owned();
        let mut journal =
            Self { path, file, next_number, bytes: good_bytes, compact_at: COMPACT_BYTES, reserved_to: 0 };
        journal.reserve();
        Ok((journal, records))
    }

    /// Appends the records in one write, and syncs if one of them is durable. After an error none of them is in the file.
    pub(crate) fn append(&mut self, records: &[Record], specs: &SpecStore) -> Result<(), JournalError> {
        let (next, before) = (self.next_number, self.bytes);
        let lines = self.encode(records, specs)?;
        if let Err(error) = self.file.write_all(&lines) {
            self.next_number = next;
            if let Err(cut) = self.file.set_len(before) {
                tracing::warn!(path = %self.path.display(), %cut, "cannot cut off the incomplete end of the journal; the next start will");
            }
            return Err(file_error("append to", &self.path)(error).into());
        }
        self.bytes += lines.len() as u64;
        if records.iter().any(Record::durable) {
            self.file.sync_data().map_err(file_error("sync", &self.path))?;
        }
        if self.bytes + RESERVE_BYTES / 2 > self.reserved_to && !self.reserve() {
            // Standby replicas go on writing records on a full disk. A compaction frees the space of the earlier ones.
            self.compact_at = 0;
        }
        Ok(())
    }

    pub(crate) fn needs_compaction(&self) -> bool {
        self.bytes > self.compact_at
    }

    /// Replaces the journal by its shortest form. If the disk has no space for that, the long one stays, which is not an error.
    pub(crate) fn compact(&mut self, records: &[Record], specs: &SpecStore) -> Result<(), JournalError> {
        let next = std::mem::take(&mut self.next_number);
        let lines = self.encode(records, specs)?;
        match self.replace(&lines) {
            Ok(()) => {}
            Err(error) if error.is_disk_full() => {
                self.next_number = next;
                self.compact_at = self.bytes + COMPACT_BYTES;
                tracing::warn!(path = %self.path.display(), "cannot compact the journal, because the disk is full: free space there, or no new replica can start on this node");
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        }
        self.file = open_to_append(&self.path)?;
        self.bytes = lines.len() as u64;
        self.compact_at = COMPACT_BYTES;
        self.reserve();
        Ok(())
    }

    /// On a full disk, the new file gets the reserved space. Another program may take that space first, so the gain must be large.
    fn replace(&mut self, lines: &[u8]) -> Result<(), StateError> {
        let length = lines.len() as u64;
        let may_use_reserve = length <= RESERVE_BYTES * 3 / 8 && length + RESERVE_BYTES / 4 <= self.bytes;
        match replace_file(&self.path, lines, 0o600) {
            Err(error) if error.is_disk_full() && may_use_reserve => {
                // Truncating a file to its own length frees the blocks behind its end.
                self.file.set_len(self.bytes).map_err(file_error("free the reserved space of", &self.path))?;
                replace_file(&self.path, lines, 0o600).inspect_err(|_| {
                    self.reserve();
                })
            }
            result => result,
        }
    }

    /// Reserves disk space behind the end of the file, if the file system can. Returns false on an error: then a later write may fail.
    fn reserve(&mut self) -> bool {
        // Also after a failure, so that the next attempt and its warning come only after half of it was written.
        self.reserved_to = self.bytes + RESERVE_BYTES;
        let (end, length) = (self.bytes.cast_signed(), RESERVE_BYTES.cast_signed());
        match fallocate(&self.file, FallocateFlags::FALLOC_FL_KEEP_SIZE, end, length) {
            Ok(()) | Err(Errno::EOPNOTSUPP) => true,
            Err(errno) => {
                tracing::warn!(path = %self.path.display(), %errno, "cannot reserve disk space for the journal: free space on that disk");
                false
            }
        }
    }

    fn encode(&mut self, records: &[Record], specs: &SpecStore) -> Result<Vec<u8>, JournalError> {
        let mut lines = Vec::new();
        for record in records {
            let spec = match record {
                Record::Spec { digest, .. } => specs.find(digest).map(|spec| hex::encode(spec.encode_to_vec())),
                _ => None,
            };
            let json = serde_json::to_string(&Entry { record: record.clone(), spec }).map_err(JournalError::Encode)?;
            let body = format!("{} {json}", self.next_number);
            lines.extend_from_slice(format!("{} {body}\n", checksum(body.as_bytes())).as_bytes());
            self.next_number += 1;
        }
        Ok(lines)
    }
}

fn open_to_append(path: &Path) -> Result<File, StateError> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path).map_err(file_error("open", path))
}

/// Returns 64 bits of SHA-256, which detect damage. They are no protection against tampering.
fn checksum(body: &[u8]) -> String {
    hex::encode(&Sha256::digest(body)[..8])
}

/// Returns all valid lines and their total length. Only the last line may be incomplete.
fn parse(path: &Path, text: &[u8]) -> Result<(Vec<Entry>, u64), JournalError> {
    let (mut entries, mut good_bytes) = (Vec::new(), 0);
    let lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();
    for (number, line) in lines.iter().enumerate() {
        match verify(line, number) {
            Some(json) => entries.push(serde_json::from_str(json).map_err(|source| JournalError::UnknownRecord {
                path: path.to_owned(),
                line: number + 1,
                source,
            })?),
            None if number + 1 == lines.len() => {
                tracing::warn!(path = %path.display(), line = number + 1, "the last line of the journal is incomplete and is cut off");
                break;
            }
            None => return Err(JournalError::Damaged { path: path.to_owned(), line: number + 1 }),
        }
        good_bytes += line.len() as u64;
    }
    Ok((entries, good_bytes))
}

/// Returns the JSON of a line if its checksum and number are right.
fn verify(line: &[u8], number: usize) -> Option<&str> {
    let line = std::str::from_utf8(line.strip_suffix(b"\n")?).ok()?;
    let (sum, body) = line.split_once(' ')?;
    let (written_number, json) = body.split_once(' ')?;
    let right = sum == checksum(body.as_bytes()) && written_number.parse() == Ok(number);
    right.then_some(json)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bellows_agent_core::{Fence, SpecDigest};
    use bellows_proto::types::AppSpec;
    use bellows_types::capacity::AppBooking;
    use bellows_types::tenant_limits::TenantLimitsTable;

    fn records() -> Vec<Record> {
        let fence = |term| Record::Fence(Fence { incarnation: 1, term }.into());
        let spec = Record::Spec { digest: SpecDigest([7; 32]), run: Box::default() };
        vec![fence(1), spec, fence(2)]
    }

    fn spec_store() -> SpecStore {
        let mut specs = SpecStore::default();
        specs.insert(SpecDigest([7; 32]), AppSpec { name: "web".to_owned(), ..AppSpec::default() });
        specs
    }

    fn reopen(path: &Path) -> Result<(Vec<Record>, SpecStore), JournalError> {
        let mut specs = SpecStore::default();
        let (_, records) = Journal::open(path, &mut specs)?;
        Ok((records, specs))
    }

    fn written_journal() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("journal");
        let (mut journal, kept) = Journal::open(&path, &mut SpecStore::default()).expect("a new journal");
        assert_eq!(kept, Vec::new());
        journal.append(&records()[..2], &spec_store()).expect("appended");
        journal.append(&records()[2..], &spec_store()).expect("appended");
        (dir, path)
    }

    #[test]
    fn records_and_specs_are_read_back() {
        let (_dir, path) = written_journal();
        let (kept, specs) = reopen(&path).expect("a valid journal");
        assert_eq!(kept, records());
        assert_eq!(specs.find(&SpecDigest([7; 32])).map(|spec| spec.name.clone()), Some("web".to_owned()));
    }

    #[test]
    fn bookings_and_tenant_limits_are_read_back() {
        let (_dir, path) = written_journal();
        let (mut journal, _) = Journal::open(&path, &mut SpecStore::default()).expect("a valid journal");
        let booking = AppBooking { app: bellows_types::AppId(3), total: Default::default(), sources: Vec::new() };
        let limits = TenantLimitsTable([("shop".to_owned(), Default::default())].into());
        let added = [Record::Bookings(vec![booking]), Record::TenantLimits(limits)];
        journal.append(&added, &spec_store()).expect("appended");
        assert_eq!(reopen(&path).expect("a valid journal").0[records().len()..], added);
    }

    #[test]
    fn an_incomplete_last_line_is_cut_off() {
        let (_dir, path) = written_journal();
        let text = fs::read(&path).expect("readable");
        let last = text.len() - text.split_inclusive(|b| *b == b'\n').next_back().expect("a line").len();
        for length in last..text.len() {
            fs::write(&path, &text[..length]).expect("writable");
            let (kept, _) = reopen(&path).expect("an incomplete last line is tolerated");
            assert_eq!(kept, records()[..2], "cut at {length}");
        }
        fs::write(&path, &text[..text.len() - 3]).expect("writable");
        let mut specs = SpecStore::default();
        let (mut journal, _) = Journal::open(&path, &mut specs).expect("an incomplete last line is tolerated");
        journal.append(&records()[2..], &specs).expect("appended after the cut");
        assert_eq!(reopen(&path).expect("complete again").0, records());
    }

    #[test]
    fn damage_before_the_end_is_an_error_with_its_line() {
        let (_dir, path) = written_journal();
        let mut text = fs::read(&path).expect("readable");
        text[20] ^= 1;
        fs::write(&path, text).expect("writable");
        let error = reopen(&path).expect_err("the first line is damaged").to_string();
        assert!(error.contains("damaged at line 1"), "{error}");
    }

    #[test]
    fn an_unknown_record_is_an_error_and_stays() {
        let (_dir, path) = written_journal();
        let body = "3 {\"record\":{\"Unheard\":1}}";
        let line = format!("{} {body}\n", checksum(body.as_bytes()));
        File::options().append(true).open(&path).and_then(|mut f| f.write_all(line.as_bytes())).expect("written");
        let before = fs::read(&path).expect("readable");
        let error = reopen(&path).expect_err("the record is unknown").to_string();
        assert!(error.contains("line 4") && error.contains("the version that wrote it"), "{error}");
        assert_eq!(fs::read(&path).expect("readable"), before);
    }

    #[test]
    fn a_missing_line_is_an_error() {
        let (_dir, path) = written_journal();
        let text = fs::read_to_string(&path).expect("readable");
        let without_first: String = text.split_inclusive('\n').skip(1).collect();
        fs::write(&path, without_first).expect("writable");
        assert!(matches!(reopen(&path), Err(JournalError::Damaged { line: 1, .. })));
    }

    /// A file system of a few MiB, unmounted on drop.
    struct SmallDisk(tempfile::TempDir);

    impl SmallDisk {
        fn mount() -> Self {
            let dir = tempfile::tempdir().expect("a directory");
            let (none, flags) = (None::<&str>, nix::mount::MsFlags::empty());
            nix::mount::mount(none, dir.path(), Some("tmpfs"), flags, Some("size=4m")).expect("root can mount");
            Self(dir)
        }

        fn mount_ext4() -> Self {
            let dir = tempfile::tempdir().expect("a directory");
            let script = "mkfs.ext4 -q image 8M && mount -o loop image .";
            let status = std::process::Command::new("sh").args(["-c", script]).current_dir(&dir).status();
            assert!(status.expect("a shell").success());
            Self(dir)
        }

        fn fill(&self) {
            let filler = open_to_append(&self.0.path().join("filler")).expect("a file");
            let full = (0..).find_map(|_| (&filler).write_all(&[1; 4096]).err()).expect("the disk becomes full");
            assert_eq!(full.kind(), io::ErrorKind::StorageFull);
        }
    }

    impl Drop for SmallDisk {
        fn drop(&mut self) {
            if let Err(errno) = nix::mount::umount2(self.0.path(), nix::mount::MntFlags::MNT_DETACH) {
                eprintln!("{} stays mounted: {errno}", self.0.path().display());
            }
        }
    }

    #[test]
    #[ignore = "needs root: `deploy/test` runs it"]
    fn the_reserved_space_is_usable_on_a_full_disk() {
        let disk = SmallDisk::mount();
        let path = disk.0.path().join("journal");
        let (mut journal, _) = Journal::open(&path, &mut SpecStore::default()).expect("a new journal");
        journal.append(&records(), &spec_store()).expect("appended");
        disk.fill();
        journal.append(&records(), &spec_store()).expect("space was reserved");
        journal.compact(&records(), &spec_store()).expect("a failed compaction is not an error");
        journal.append(&records(), &spec_store()).expect("space was reserved");
        let failed =
            (0..).find_map(|_| journal.append(&records(), &spec_store()).err()).expect("the reserved space is limited");
        assert!(failed.to_string().contains("free space on that disk"), "{failed}");
        drop(journal);
        let (kept, _) = reopen(&path).expect("nothing half-done is in it");
        assert_eq!(kept.len() % records().len(), 0);
    }

    #[test]
    #[ignore = "needs root: `deploy/test` runs it"]
    fn space_is_reserved_again_as_the_journal_grows() {
        let disk = SmallDisk::mount();
        let (mut journal, _) =
            Journal::open(&disk.0.path().join("journal"), &mut SpecStore::default()).expect("a new journal");
        let many: Vec<Record> = records().into_iter().cycle().take(300).collect();
        while journal.bytes < RESERVE_BYTES * 3 / 2 {
            journal.append(&many, &spec_store()).expect("appended");
        }
        disk.fill();
        let full_at = journal.bytes;
        while journal.bytes < full_at + RESERVE_BYTES / 4 {
            journal.append(&many, &spec_store()).expect("space was reserved");
        }
    }

    #[test]
    #[ignore = "needs root: `deploy/test` runs it"]
    fn compactions_keep_the_journal_writable_on_a_disk_that_stays_full() {
        let many: Vec<Record> = records().into_iter().cycle().take(300).collect();
        for disk in [SmallDisk::mount(), SmallDisk::mount_ext4()] {
            let path = disk.0.path().join("journal");
            let (mut journal, _) = Journal::open(&path, &mut SpecStore::default()).expect("a new journal");
            journal.compact(&records(), &spec_store()).expect("compacted");
            for _ in 0..10 {
                disk.fill();
                while !journal.needs_compaction() {
                    journal.append(&many, &spec_store()).expect("space was reserved");
                }
                journal.compact(&records(), &spec_store()).expect("compacted");
            }
            assert_eq!(reopen(&path).expect("a valid journal").0, records());
        }
    }

    #[test]
    fn numbers_restart_after_compaction() {
        let (_dir, path) = written_journal();
        let mut specs = SpecStore::default();
        let (mut journal, _) = Journal::open(&path, &mut specs).expect("a valid journal");
        journal.compact(&records()[1..], &specs).expect("compacted");
        journal.append(&records()[..1], &specs).expect("appended");
        let expected = vec![records()[1].clone(), records()[2].clone(), records()[0].clone()];
        assert_eq!(reopen(&path).expect("a valid journal").0, expected);
    }
}
