//! The files of backups, for the cluster and for volumes. `bellows_types::backup` has the rules about them.
//!
//! A sealed file is the plain one, encrypted with the passphrase in the format of [age](https://age-encryption.org/v1).

mod identify;
mod reader;
mod target;
mod writer;

use bellows_client::cluster_id;
use bellows_types::backup::{BackupLabel, BackupSubject};
use bellows_types::{Timestamp, VolumeId};
pub use identify::has_other_passphrase;
pub use reader::{BackupInput, UnsealError, split_label};
pub use target::BackupTarget;
pub use writer::{BackupWriter, DownloadError, WrittenFile, download};

use crate::connection::Connection;
use crate::output;

/// How `bellows backup` writes its files.
pub struct BackupSealing {
    /// The controller encrypts the cluster's state with it, also in a plain file.
    pub passphrase: String,
    pub is_sealed: bool,
}

impl BackupSealing {
    /// Returns the passphrase, unless the files are plain.
    pub fn seal(&self) -> Option<&str> {
        self.is_sealed.then_some(&self.passphrase)
    }
}

/// Returns the connection's cluster, or its volume with this key.
pub fn subject(connection: &Connection, volume: Option<String>) -> BackupSubject {
    let credential = connection.credential();
    BackupSubject { cluster: credential.name.clone(), cluster_id: cluster_id(&credential.authority_pem), volume }
}

/// Returns the label of a backup that begins now.
pub fn new_label(subject: BackupSubject, volume_id: u64) -> BackupLabel {
    BackupLabel { subject, volume_id: VolumeId(volume_id), time: Timestamp(output::now_unix_ms()) }
}

/// Runs slow work on another thread. The controller closes a connection that does not answer its pings.
pub async fn in_background<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
