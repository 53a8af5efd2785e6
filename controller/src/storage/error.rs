use std::io;
use std::path::PathBuf;

use thiserror::Error;

/// How to recover from lost or damaged files.
const RECOVERY: &str = "restore the missing files from a backup; or, if other controllers are running, \
     replace this controller by a new one with an empty state directory (`bellows member replace`)";

/// Why the Raft log cannot be read or written.
#[derive(Debug, Error)]
pub enum StorageError {
    #[error("cannot write to {}; it must be a directory on a writable file system and belong to the user that runs bellows", path.display())]
    NotWritable {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("another process uses the Raft log in {}; stop it, or choose another state directory", path.display())]
    Locked { path: PathBuf },
    #[error("the path {} is not valid UTF-8; choose another state directory", path.display())]
    NotUtf8 { path: PathBuf },
    #[error("cannot read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot write {}; if the disk is full, free space and start again", path.display())]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot open the Raft log in {}; {RECOVERY}", path.display())]
    OpenLog {
        path: PathBuf,
        #[source]
        source: raft_engine::Error,
    },
    #[error("cannot read entries {first} to {last} of the Raft log in {}; {RECOVERY}", path.display())]
    ReadLog {
        path: PathBuf,
        first: u64,
        last: u64,
        #[source]
        source: raft_engine::Error,
    },
    #[error("the Raft log in {} ends at batch {found} (entry {found_index}), but batch {acknowledged} (entry {acknowledged_index}) was acknowledged: its end is lost or damaged. The damaged part is kept in files named .torn-at-; {RECOVERY}", path.display())]
    LogShorter { path: PathBuf, found: u64, found_index: u64, acknowledged: u64, acknowledged_index: u64 },
    #[error("{} is missing or damaged, so it is unknown whether the Raft log beside it is complete; {RECOVERY}", path.display())]
    MarkLost { path: PathBuf },
    #[error("entry {wanted} is missing in the Raft log in {}; {RECOVERY}", path.display())]
    Gap { path: PathBuf, wanted: u64 },
    #[error("the state record of the Raft log in {} is damaged; {RECOVERY}", path.display())]
    StateRecord { path: PathBuf },
    #[error("the snapshot {} is damaged: {problem}; {RECOVERY}", path.display())]
    SnapshotDamaged { path: PathBuf, problem: &'static str },
    #[error("the Raft log needs a snapshot at entry {wanted}, but {} has {}; {RECOVERY}", path.display(), match found { Some(index) => format!("one at entry {index}"), None => "none".to_owned() })]
    SnapshotLost { path: PathBuf, wanted: u64, found: Option<u64> },
    #[error("cannot encode batch {batch} for the Raft log")]
    Encode {
        batch: u64,
        #[source]
        source: raft_engine::Error,
    },
    #[error("cannot append batch {batch} to the Raft log in {}; if the disk is full, free space and start again. Nothing acknowledged is lost", path.display())]
    Append {
        path: PathBuf,
        batch: u64,
        #[source]
        source: raft_engine::Error,
    },
    #[error("cannot sync the Raft log in {}; check the disk and start the controller again. Nothing acknowledged is lost", path.display())]
    Sync {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot remove old files of the Raft log in {}", path.display())]
    Purge {
        path: PathBuf,
        #[source]
        source: raft_engine::Error,
    },
    /// After a failed write, only a restart can tell what is on the disk.
    #[error("an earlier write to the Raft log in {} failed; start the controller again", path.display())]
    AfterFailure { path: PathBuf },
}
