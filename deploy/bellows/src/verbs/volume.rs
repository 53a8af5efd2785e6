//! `bellows volume`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bellows_proto::operator::{ObjectRequest, RestoreVolumeRequest, TenantRequest, Volume, VolumeList, VolumeTarget};
use clap::Subcommand;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio_stream::wrappers::ReceiverStream;

use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Table};
use crate::{download, units};

const TRANSFER_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
const CHUNK_BYTES: usize = 256 << 10;

#[derive(Subcommand, Debug)]
pub enum VolumeCommand {
    /// List volumes
    #[command(
        after_help = "Example:\n  bellows volume ls\n\nJSON: a list of {volume, tenant, node, size_bytes, used_bytes, app}"
    )]
    Ls,
    /// Delete a volume that no app uses, with its data
    #[command(after_help = "Example:\n  bellows volume rm data\n\nJSON: {volume}")]
    Rm {
        /// The volume
        name: String,
    },
    /// Save a volume as it is at one moment; its app's writes wait while the node copies it
    #[command(after_help = "Example:\n  bellows volume backup data data.ext4.zst\n\nJSON: {file, size_bytes}")]
    Backup {
        /// The volume
        name: String,
        /// File to write
        file: PathBuf,
    },
    /// Replace a volume's data by a backup, or create a volume from it; its app is stopped meanwhile
    #[command(after_help = "Example:\n  bellows volume restore data data.ext4.zst\n\nJSON: as `bellows volume ls`")]
    Restore {
        /// The volume
        name: String,
        /// File from `bellows volume backup`
        file: PathBuf,
        /// Node for a new volume, or one whose node is lost [default: the least loaded]
        #[arg(long)]
        node: Option<String>,
    },
    /// Move a volume, with the other volumes of its app; the app is stopped meanwhile
    #[command(after_help = "Example:\n  bellows volume move data n2\n\nJSON: as `bellows volume ls`")]
    Move {
        /// The volume
        name: String,
        /// Its new node [default: the least loaded]
        node: Option<String>,
    },
}

pub async fn run(command: VolumeCommand, globals: &Globals) -> Result<(), Failure> {
    let mut connection = Connection::open(globals)?;
    let object = |name: &str| ObjectRequest { tenant: globals.tenant.clone(), name: name.to_owned() };
    let target = |name, node: Option<String>| VolumeTarget {
        tenant: globals.tenant.clone(),
        name,
        node: node.unwrap_or_default(),
    };
    let VolumeList { volumes } = match command {
        VolumeCommand::Ls => list(&mut connection, &globals.tenant).await?,
        VolumeCommand::Move { name, node } => move_volume(&mut connection, target(name, node)).await?,
        VolumeCommand::Restore { name, file, node } => restore(&mut connection, target(name, node), &file).await?,
        VolumeCommand::Backup { name, file } => {
            return download::save(
                connection.call(async |client| client.backup_volume(object(&name)).await).await?,
                &file,
                globals,
            )
            .await;
        }
        VolumeCommand::Rm { name } => {
            connection.call(async |client| client.remove_volume(object(&name)).await).await?;
            return output::result(globals, &json!({ "volume": name }), &format!("{name} removed"));
        }
    };
    let view = |Volume { tenant, name, node, size_bytes, used_bytes, app }| json!({ "volume": name, "tenant": tenant, "node": node, "size_bytes": size_bytes, "used_bytes": used_bytes, "app": output::views::non_empty(app) });
    if globals.json() {
        return output::json(&volumes.into_iter().map(view).collect::<Value>());
    }
    let mut table = Table::new(&["VOLUME", "NODE", ">USED", ">SIZE", "APP"]);
    for one in volumes {
        table.row(vec![
            one.name,
            one.node,
            one.used_bytes.map(units::show_bytes).unwrap_or_default(),
            units::show_bytes(one.size_bytes),
            one.app,
        ]);
    }
    table.print("There are no volumes. `volumes` in an app file creates them.")
}

/// Moves the volumes of all tenants off a node.
pub async fn move_all_from(connection: &mut Connection, node: &str) -> Result<(), Failure> {
    while let Some(Volume { tenant, name, .. }) =
        list(connection, "").await?.volumes.into_iter().find(|volume| volume.node == node)
    {
        move_volume(connection, VolumeTarget { tenant, name, node: String::new() }).await?;
    }
    Ok(())
}

async fn list(connection: &mut Connection, tenant: &str) -> Result<VolumeList, Failure> {
    connection.call(async |client| client.list_volumes(TenantRequest { tenant: tenant.to_owned() }).await).await
}

async fn move_volume(connection: &mut Connection, target: VolumeTarget) -> Result<VolumeList, Failure> {
    connection.set_response_timeout(TRANSFER_TIMEOUT);
    connection.call_once(async |client| client.move_volume(target).await).await
}

async fn restore(connection: &mut Connection, target: VolumeTarget, path: &Path) -> Result<VolumeList, Failure> {
    let unreadable = |error| Failure::not_found(format!("cannot read {}: {error}", path.display()));
    let (mut file, mut target, (sender, parts)) =
        (tokio::fs::File::open(path).await.map_err(unreadable)?, Some(target), tokio::sync::mpsc::channel(2));
    let read = async move {
        loop {
            let mut data = Vec::with_capacity(CHUNK_BYTES);
            let length = file.read_buf(&mut data).await.map_err(unreadable)?;
            if sender.send(RestoreVolumeRequest { target: target.take(), data }).await.is_err() || length == 0 {
                return Ok(());
            }
        }
    };
    connection.set_response_timeout(TRANSFER_TIMEOUT);
    let send = connection.call_once(async |client| client.restore_volume(ReceiverStream::new(parts)).await);
    Ok(tokio::try_join!(send, read)?.0)
}
