//! Errors of starting a controller. Each says what failed, on which object, and what to do.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::auth::AuthorityError;
use crate::storage::StorageError;

/// Why a controller did not start. Its files are as complete as before.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{0}. Nothing was changed")]
    OldCluster(bellows_types::feature_level::PeerTooOld),
    #[error("cannot read {path}; it must belong to the user that runs the controller")]
    Unreadable {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "a newer version of Bellows wrote the state directory {path} (layout {found}, this version supports {known}); start that version, or choose an empty directory with --state"
    )]
    NewerVersion { path: PathBuf, found: u32, known: u32 },
    #[error("{path} is not a controller's state directory: {problem}; choose an empty directory with --state")]
    NotAStateDir { path: PathBuf, problem: String },
    #[error("{} uses the state directory {path}; stop it, or choose another directory with --state", lock_holder(*pid))]
    StateDirInUse { path: PathBuf, pid: Option<u32> },
    #[error("the controller's log cannot be used")]
    Log(#[from] StorageError),
    #[error("the log in {path} does not fit this controller")]
    Member {
        path: PathBuf,
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error(
        "the image store {path} has version {found}, this version of Bellows supports {known}; start the newer version, or choose another directory with --store"
    )]
    NewerStore { path: PathBuf, found: u32, known: u32 },
    #[error("cannot write {path}; {} or choose another directory with {flag}", write_remedy(source))]
    NotWritable {
        path: PathBuf,
        flag: &'static str,
        #[source]
        source: io::Error,
    },
    #[error(
        "cannot listen on {address} ({purpose}); stop the process that uses it, or choose another address with {flag}"
    )]
    Listen {
        address: SocketAddr,
        purpose: &'static str,
        flag: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("the cluster's certificates cannot be used")]
    Authority(#[from] AuthorityError),
    #[error("gRPC reflection cannot be served; this build of Bellows is damaged")]
    Reflection(#[source] tonic_reflection::server::Error),
    #[error("cannot open the image store; repair it, or choose another directory with --store")]
    Store(#[source] bellows_image::Error),
    #[error("cannot register the metrics; another controller may use the same registry")]
    Metrics(#[source] prometheus::Error),
    #[error("cannot start a thread for {purpose}; raise the limit of processes (ulimit -u)")]
    Thread {
        purpose: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("cannot join the controller at {address}: {reason}")]
    Join { address: String, reason: String },
    #[error("{path} is not this cluster's key; copy the file from another controller, or restore a backup")]
    WrongClusterKey { path: PathBuf },
    #[error(
        "{path} is a copy of the state of controller m{id}, which may have voted since. Join with an empty directory (`bellows member replace m{id}`); if all controllers are lost, run `bellows member recover`"
    )]
    CopiedMember { path: PathBuf, id: u64 },
    #[error("`{command}` was interrupted in {path}; run it again")]
    Unfinished { path: PathBuf, command: String },
    #[error(transparent)]
    Group(#[from] bellows_core::model::group::GroupError),
    #[error("the controller stopped while it was starting: {reason}")]
    Stopped { reason: String },
}

#[derive(Debug, thiserror::Error)]
#[error("cannot create a join token: {reason}")]
pub struct CreateTokenError {
    pub reason: String,
}

/// Suggests how to make a file writable. Half a sentence.
fn write_remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "free space on that disk and start again (nothing acknowledged is lost),"
        }
        io::ErrorKind::ReadOnlyFilesystem => "make that file system writable,",
        _ => "make it writable for this user,",
    }
}

fn lock_holder(pid: Option<u32>) -> String {
    pid.map_or_else(|| "another controller".to_owned(), |pid| format!("another controller (process {pid})"))
}

pub(crate) fn not_writable(path: &Path) -> impl Fn(io::Error) -> StartError + use<> {
    let path = path.to_owned();
    move |source| StartError::NotWritable { path: path.clone(), flag: "--state", source }
}

/// Why the controller stopped by itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControllerError {
    #[error(
        "cannot write the Raft log ({reason}); repair the disk, then start the controller again: nothing acknowledged is lost"
    )]
    Disk { reason: String },
    #[error(
        "cannot read entry {index} of the Raft log ({reason}); if a newer version of Bellows wrote it, start that version"
    )]
    Entry { index: u64, reason: String },
    #[error(
        "cannot read the snapshot at entry {index} ({reason}); if a newer version of Bellows wrote it, start that version"
    )]
    Snapshot { index: u64, reason: String },
    #[error("{reason}")]
    NotAMember { reason: String },
    #[error("{part} stopped ({reason}); start the controller again")]
    Server { part: &'static str, reason: String },
    #[error("a part of the controller panicked ({reason}); start it again and report this defect")]
    Panicked { reason: String },
}
