//! Why work on a volume failed. Operators read these messages after the volume's and the node's name.

use std::io;
use std::path::{Path, PathBuf};

use bellows_agent_core::{Bytes, ReplicaId};
use bellows_types::wire::InvalidField;

#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    /// The core's reason.
    #[error("{0}")]
    Refused(String),
    #[error("cannot {operation} {path}")]
    File {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("volume {key}")]
    InGroup {
        key: String,
        #[source]
        source: Box<Self>,
    },
    #[error("the request is invalid")]
    InvalidCall(#[from] InvalidField),
    #[error("this agent does not know volume operation {0}; upgrade it to the controller's version")]
    UnknownOperation(i32),
    #[error("it needs {needed}, but the disk has space for {room_mib} MiB")]
    NoRoom { needed: Bytes, room_mib: u64 },
    #[error("its file is missing in {0}; run `bellows volume restore`")]
    Missing(PathBuf),
    #[error("replica {0} still uses it")]
    InUse(ReplicaId),
    #[error("a container that the agent could not adopt may still use it: stop the process that the agent's log names")]
    Unmanaged,
    #[error("it is being {0}; retry when that has finished")]
    Busy(&'static str),
    #[error("the request was cancelled")]
    Cancelled,
    #[error("cannot send its data")]
    Send(#[source] io::Error),
    #[error("the backup is damaged, or not from `bellows volume backup` ({0}); nothing was changed")]
    DamagedBackup(io::Error),
    #[error("the files do not fit into {0}; pass a larger --size. Nothing was changed")]
    TooSmall(Bytes),
    #[error("cannot unpack the files ({0}); nothing was changed")]
    NotFilled(io::Error),
    #[error("cannot copy the files of the stopped replica, which are kept until the node reboots")]
    NotSaved(#[source] io::Error),
    #[error(
        "cannot store the files of the stopped replica, which are kept until the node reboots. Free space on its disk, \
         or give them up with `bellows rm` and `apply`"
    )]
    NotStored(#[source] io::Error),
    #[error("the data from the other node is incomplete or damaged ({0}); nothing was changed")]
    DamagedTransfer(io::Error),
    #[error("its file system has errors, and cannot be checked while it is mounted; stop all replicas that use it")]
    ErrorsWhileMounted,
    #[error(
        "its file system cannot be repaired automatically; run `flock {path} e2fsck -f {path}` on the node, or `bellows volume restore` ({cause})"
    )]
    Unrepairable { path: PathBuf, cause: io::Error },
    #[error(
        "it cannot be mounted ({cause}); run `flock {path} e2fsck -f {path}` on the node, or `bellows volume restore`"
    )]
    Unmountable { path: PathBuf, cause: io::Error },
    #[error(
        "it cannot grow while it is mounted, because the agent lacks the capability CAP_SYS_RESOURCE; it grows at `bellows restart`, \
         or with `shared: true` after all replicas have stopped"
    )]
    OnlineGrowthDenied,
}

/// Returns a function that adds the operation and the path to an I/O error.
pub(super) fn failed_to(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> VolumeError + use<> {
    let path = path.to_owned();
    move |source| VolumeError::File { operation, path, source }
}
