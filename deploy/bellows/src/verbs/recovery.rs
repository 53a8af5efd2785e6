//! `bellows backup`, `bellows restore` and `bellows member recover`.

#[cfg(feature = "server")]
mod controller_state;

#[cfg(not(feature = "server"))]
mod controller_state {
    use super::{Failure, Globals, RecoverArgs, RestoreArgs};
    use crate::client_only;

    pub fn restore(_: RestoreArgs, _: &Globals) -> Result<(), Failure> {
        Err(client_only::lacks("restore").hint("only `bellows restore --volumes FOLDER` works from here"))
    }

    pub fn recover(_: &RecoverArgs, _: &Globals) -> Result<(), Failure> {
        Err(client_only::lacks("member recover"))
    }
}

use std::num::NonZeroUsize;
use std::path::PathBuf;

use bellows_proto::operator::BackupRequest;
use clap::Args;

use super::backup_folder;
use crate::backup_file::{self, BackupSealing, BackupTarget};
use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::{execution, password};
pub use controller_state::recover;

/// The default state folder of a controller.
pub const DEFAULT_STATE: &str = "/var/lib/bellows/controller";

/// Save the running cluster's apps, secrets, keys and images, and with --all its volumes
#[derive(Args, Debug)]
#[command(after_help = "\
The passphrase seals the cluster's file and each volume's, in the format of age.

With --all, each run adds a backup to the folder. If a volume cannot be saved, the backup gets its last saved data instead, no old \
backup is deleted, and the exit code is 1.

Examples:
  bellows backup --all backups           the cluster and the volumes of all tenants
  bellows backup cluster.backup --passphrase-stdin < passphrase.txt

JSON: {file, size_bytes}, and kept for a renamed file; with --all {folder, size_bytes, volumes, deleted, recorded}")]
pub struct BackupArgs {
    /// The file; it replaces only an empty one or an older backup of this cluster. With --all, the folder of the backups
    file: PathBuf,

    /// Also save the volumes of all tenants
    #[arg(long)]
    all: bool,

    /// Number of complete backups that stay in the folder
    #[arg(long, value_name = "COUNT", default_value = "7", requires = "all")]
    keep: NonZeroUsize,

    /// Leave images and volumes unencrypted, for a tool that deduplicates and encrypts them, such as restic
    #[arg(long)]
    plain: bool,

    /// Read the passphrase from standard input instead of asking for it
    #[arg(long)]
    passphrase_stdin: bool,
}

/// Create a controller's state from a backup, or bring back the volumes of removed nodes
#[derive(Args, Debug)]
#[command(after_help = "\
Stop all former controllers first. Then `bellows controller` starts the restored cluster, which adopts the running replicas.

If the nodes are lost too, add --new-servers. Then start the controller, let all new nodes join, and restore the volumes.

Examples:
  bellows restore cluster.backup && bellows controller
  bellows restore --new-servers backups
  bellows restore --volumes backups

JSON: {cluster, apps, nodes, as_of_unix_ms, former_members}; with --volumes {folder, restored}")]
pub struct RestoreArgs {
    /// A file from `bellows backup`, one backup from `bellows backup --all`, or their folder for the newest
    file: PathBuf,

    /// Remove all nodes of the backup, because their servers are gone
    #[arg(long)]
    new_servers: bool,

    /// Restore the volumes of removed nodes into the running cluster; other volumes stay as they are
    #[arg(long, conflicts_with_all = ["new_servers", "state", "store", "dry_run"])]
    volumes: bool,

    /// Read the passphrase from standard input instead of asking for it
    #[arg(long)]
    passphrase_stdin: bool,

    /// Empty folder for the controller's state
    #[arg(long, value_name = "FOLDER", default_value = DEFAULT_STATE)]
    state: PathBuf,

    /// Folder for images [default: `images` in the state folder]
    #[arg(long, value_name = "FOLDER")]
    store: Option<PathBuf>,

    /// Only check the files and the passphrase
    #[arg(long)]
    dry_run: bool,
}

/// Make this stopped controller the cluster's only controller, after the majority is lost for good
#[derive(Args, Debug)]
#[command(after_help = "\
Changes that only the lost controllers had are lost. With several survivors, compare them with --dry-run and take the newest.

Example:
  bellows member recover && bellows controller

JSON: {cluster, apps, nodes, as_of_unix_ms, former_members}")]
pub struct RecoverArgs {
    /// The controller's state folder
    #[arg(long, value_name = "FOLDER", default_value = DEFAULT_STATE)]
    state: PathBuf,

    /// Only show how old the data is
    #[arg(long)]
    dry_run: bool,

    /// Continue although enough controllers for a quorum accept connections
    #[arg(long)]
    force: bool,
}

pub async fn backup(arguments: BackupArgs, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let passphrase = password::read("passphrase", arguments.passphrase_stdin)?;
    if !arguments.passphrase_stdin && password::read("passphrase again", false)? != passphrase {
        return Err(Failure::usage("the two passphrases differ").hint("run the command again"));
    }
    let sealing = BackupSealing { passphrase, is_sealed: !arguments.plain };
    if arguments.all {
        return backup_folder::save(connection, sealing, &arguments.file, arguments.keep, globals).await;
    }
    let label = backup_file::new_label(backup_file::subject(&connection, None), 0);
    let target = BackupTarget::open(&arguments.file, label, Some(&sealing.passphrase)).await?;
    let request = BackupRequest { passphrase: sealing.passphrase.clone() };
    let chunks = connection.call(async |client| client.backup(request.clone()).await).await?;
    target.save(chunks, sealing.seal(), globals).await
}

pub fn restore(arguments: RestoreArgs, globals: &Globals) -> Result<(), Failure> {
    if arguments.volumes {
        return execution::client(backup_folder::restore_volumes(&arguments.file, arguments.passphrase_stdin, globals));
    }
    controller_state::restore(arguments, globals)
}
