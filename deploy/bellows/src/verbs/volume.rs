//! `bellows volume`.

use std::path::PathBuf;
use std::time::Duration;

use bellows_proto::operator::{
    ObjectRequest, Orphan, RestoreVolumeRequest, TenantRequest, Volume, VolumeList, VolumeTarget,
};
use bellows_types::app::bounds::{VOLUME_BYTES, is_name};
use bellows_types::{Bytes, VolumeId};
use clap::Subcommand;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio_stream::wrappers::ReceiverStream;

use super::volume_backup::{self, VolumeSource};
use super::volume_fill::VolumeContents;
use super::{operation, orphan};
use crate::connection::{Connection, idempotency_key};
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::output;
use crate::output::views::non_empty;
use crate::tenant_scope::{TenantFlags, TenantScope};
use crate::{password, units};

const TRANSFER_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
const CHUNK_BYTES: usize = 256 << 10;

#[derive(Subcommand, Debug)]
pub enum VolumeCommand {
    /// List volumes
    #[command(
        after_help = "Example:\n  bellows volume ls\n\nJSON: a list of {volume, tenant, node, size_bytes, used_bytes, available_bytes, app, apps, id, generation, problem, set_aside}"
    )]
    Ls(TenantFlags),
    /// Delete a volume that no app uses, with its data
    #[command(after_help = "Example:\n  bellows volume rm data\n\nJSON: {volume}")]
    Rm {
        /// The volume
        name: String,
    },
    /// Create a volume from a folder, with owners and modes; it works before its app is applied
    #[command(after_help = "Examples:
  bellows volume fill shop-data ./data
  sudo bellows volume fill shop-db /var/lib/docker/volumes/shop_db/_data --size 20Gi
  bellows volume fill shop-uploads shop-web:/srv/uploads

JSON: as `bellows volume ls`, with notice for a warning")]
    Fill {
        /// The volume. In the Compose project shop, `data` is shop-data, and `db_data` is shop--db-data
        #[arg(value_parser = volume_name)]
        name: String,
        /// A local folder, or APP:/PATH for one in a running replica. Several of the latter are merged
        #[arg(value_name = "FOLDER", required = true)]
        sources: Vec<String>,
        /// Size of the volume [default: 4Gi, or what the files need]
        #[arg(long, value_parser = volume_bytes)]
        size: Option<u64>,
        /// Replace the data of an existing volume; its apps are stopped meanwhile
        #[arg(long)]
        replace: bool,
        /// Node for a new volume [default: the least loaded]
        #[arg(long)]
        node: Option<String>,
    },
    /// Save a volume as it is at one moment; its app's writes wait while the node copies it
    #[command(after_help = "\
The file is not encrypted. `zstd -d` turns it into an ext4 image.

It replaces only an empty file or an older backup of this volume. A backup of version 0.4, or of a removed volume with this name, is \
renamed and kept.

Examples:
  bellows volume backup data data.ext4.zst
  bellows volume backup data /dev/stdout | ssh vault 'cat > data.ext4.zst'

JSON: {file, size_bytes}, and kept for a renamed file")]
    Backup {
        /// The volume
        name: String,
        /// File or pipe to write
        file: PathBuf,
    },
    /// Replace a volume's data by a backup, or create a volume from it; its app is stopped once the backup is checked
    #[command(after_help = "Examples:
  bellows volume restore data data.ext4.zst
  bellows volume restore data data.ext4.zst --tenant staging --from shop/data

JSON: as `bellows volume ls`, with notice for a warning")]
    Restore {
        /// The volume
        name: String,
        /// File from `bellows volume backup`, or of one volume from `bellows backup --all`
        file: PathBuf,
        /// The volume that the backup is of, if it is another one: NAME, TENANT/NAME, or CLUSTER/TENANT/NAME
        #[arg(long, value_name = "VOLUME")]
        from: Option<String>,
        /// Read the passphrase of a sealed file from standard input instead of asking for it
        #[arg(long)]
        passphrase_stdin: bool,
        /// Node for a new volume, or one whose node is lost [default: the least loaded]
        #[arg(long)]
        node: Option<String>,
    },
    /// Move a volume, with the other volumes of its app; the app is stopped meanwhile
    #[command(
        after_help = "Example:\n  bellows volume move data n2\n\nJSON: as `bellows volume ls`; with --detach, one entry of `bellows operation ls`"
    )]
    Move {
        /// The volume
        name: String,
        /// Its new node [default: the least loaded]
        node: Option<String>,
        /// Print the operation's number instead of waiting for it
        #[arg(long)]
        detach: bool,
    },
}

fn volume_name(text: &str) -> Result<String, String> {
    let problem = "use a-z, 0-9 and dashes. The volume db_data of the Compose project shop is called shop--db-data; \
        `bellows diff -f compose.yaml` shows the names";
    is_name(text).then(|| text.to_owned()).ok_or_else(|| problem.to_owned())
}

fn volume_bytes(text: &str) -> Result<u64, String> {
    let bytes = units::bytes(text)?;
    VOLUME_BYTES.contains(bytes).then_some(bytes).ok_or_else(|| "expected 16Mi to 15Ti, for example 20Gi".to_owned())
}

pub async fn run(command: VolumeCommand, globals: &Globals) -> Result<(), Failure> {
    let connection = &mut Connection::open(globals)?;
    let object = |name: &str| ObjectRequest { tenant: globals.tenant.clone(), name: name.to_owned() };
    let target = |name, node: Option<String>| VolumeTarget {
        tenant: globals.tenant.clone(),
        name,
        node: node.unwrap_or_default(),
        detach: true,
        idempotency_key: idempotency_key(),
        stranded: false,
    };
    let started = match command {
        VolumeCommand::Ls(tenants) => return print_all(tenants, connection, globals).await,
        VolumeCommand::Move { name, node, detach } => {
            let target = target(name, node);
            match connection.call(async |client| client.move_volume(target.clone()).await).await? {
                VolumeList { operation: Some(started), .. } if detach => {
                    return output::result(
                        globals,
                        &operation::view(&started),
                        &format!("{} started", operation::title(&started)),
                    );
                }
                started => started,
            }
        }
        VolumeCommand::Restore { name, file, from, passphrase_stdin, node } => {
            let source = VolumeSource::open(&file)?;
            let passphrase = source.is_sealed().then(|| password::read("passphrase", passphrase_stdin)).transpose()?;
            source.restore(connection, target(name, node), passphrase, from.as_deref()).await?
        }
        VolumeCommand::Fill { name, sources, size, replace, node } => {
            let exists = list(connection, &globals.tenant).await?.volumes.iter().any(|volume| volume.name == name);
            if exists && !replace {
                return Err(Failure::failed(format!("volume {name} exists; nothing was changed"))
                    .hint("--replace replaces its data, and `bellows cp` adds files to it"));
            }
            let contents = VolumeContents::open(&sources, globals).await?;
            fill(connection, target(name, node), contents.size(size, exists), contents).await?
        }
        VolumeCommand::Backup { name, file } => return volume_backup::save(connection, &name, &file, globals).await,
        VolumeCommand::Rm { name } => {
            connection.call(async |client| client.remove_volume(object(&name)).await).await?;
            return output::result(globals, &json!({ "volume": name }), &format!("{name} removed"));
        }
    };
    // A controller without operations answers when the transfer is complete.
    let Some(started) = started.operation else {
        return print(&started, "", &TenantScope::of(&globals.tenant), globals);
    };
    let ended = operation::follow(connection, started, globals).await?;
    let mut after = list(connection, &globals.tenant).await?;
    after.volumes.retain(|volume| ended.subject.split(", ").any(|key| key == key_of(volume)));
    after.set_aside.retain(|orphan| after.volumes.iter().any(|volume| is_data_of(orphan, volume)));
    print(&after, &ended.warning, &TenantScope::of(&globals.tenant), globals)
}

async fn print_all(tenants: TenantFlags, connection: &mut Connection, globals: &Globals) -> Result<(), Failure> {
    let scope = tenants.or_current(connection, globals).await?;
    print(&list(connection, &scope.requested()).await?, "", &scope, globals)
}

pub(super) fn key_of(volume: &Volume) -> String {
    format!("{}/{}", volume.tenant, volume.name)
}

fn is_data_of(orphan: &Orphan, volume: &Volume) -> bool {
    orphan.id.starts_with(&format!("{}/{}/", orphan.kind, key_of(volume)))
}

fn view(volume: &Volume, set_aside: &[Orphan], notice: &str) -> Value {
    let mut view = json!({
        "volume": volume.name,
        "tenant": volume.tenant,
        "node": volume.node,
        "size_bytes": volume.size_bytes,
        "used_bytes": volume.used_bytes,
        "available_bytes": volume.available_bytes,
        "app": non_empty(volume.app.clone()),
        "apps": volume.apps,
        "id": (volume.id > 0).then(|| VolumeId(volume.id).to_string()),
        "generation": volume.generation,
        "problem": non_empty(volume.problem.clone()),
        "set_aside": set_aside.iter().filter(|orphan| is_data_of(orphan, volume)).map(orphan::view).collect::<Value>(),
    });
    if !notice.is_empty() {
        view["notice"] = notice.into();
    }
    view
}

fn print(
    VolumeList { volumes, set_aside, .. }: &VolumeList,
    notice: &str,
    scope: &TenantScope,
    globals: &Globals,
) -> Result<(), Failure> {
    if globals.json() {
        return output::json(&volumes.iter().map(|volume| view(volume, set_aside, notice)).collect::<Value>());
    }
    let mut table = scope.table(&["VOLUME", "NODE", ">USED", ">SIZE", "APP", ">AVAILABLE", ">GENERATION", "PROBLEM"]);
    let show = |bytes: Option<u64>| bytes.map(units::show_bytes).unwrap_or_default();
    for Volume { tenant, name, node, used_bytes, size_bytes, apps, available_bytes, generation, problem, .. } in
        volumes.clone()
    {
        table.row(scope.cells(
            &tenant,
            vec![
                name,
                node,
                show(used_bytes),
                show(Some(size_bytes)),
                apps.join(","),
                show(available_bytes),
                generation.to_string(),
                problem,
            ],
        ));
    }
    scope.print(&table, "volumes", "`volumes` in an app file creates them.")?;
    for one in set_aside {
        output::message!("note: orphan {}: {}; expires: {}", one.id, one.description, orphan::expiry(one));
    }
    Ok(())
}

pub(super) async fn list(connection: &mut Connection, tenant: &str) -> Result<VolumeList, Failure> {
    connection.call(async |client| client.list_volumes(TenantRequest { tenant: tenant.to_owned() }).await).await
}

async fn fill(
    connection: &mut Connection,
    target: VolumeTarget,
    size: Bytes,
    contents: VolumeContents,
) -> Result<VolumeList, Failure> {
    let (writer, reader) = tokio::net::unix::pipe::pipe()?;
    let writer = std::fs::File::from(writer.into_blocking_fd()?);
    let mut writing = tokio::task::spawn_blocking(move || contents.write(size, writer));
    tokio::select! {
        biased;
        Ok(Err(failure)) = &mut writing => Err(failure),
        uploaded = upload(connection, target, reader, Failure::from) => uploaded,
    }
}

pub(super) async fn upload(
    connection: &mut Connection,
    target: VolumeTarget,
    mut file: impl AsyncRead + Unpin,
    unreadable: impl Fn(std::io::Error) -> Failure + Copy,
) -> Result<VolumeList, Failure> {
    let mut target = Some(target);
    let (sender, parts) = tokio::sync::mpsc::channel(2);
    let read = async move {
        loop {
            let mut data = Vec::with_capacity(CHUNK_BYTES);
            let length = file.read_buf(&mut data).await.map_err(unreadable)?;
            if sender.send(RestoreVolumeRequest { target: target.take(), data }).await.is_err() || length == 0 {
                return Ok::<(), Failure>(());
            }
        }
    };
    connection.set_response_timeout(TRANSFER_TIMEOUT);
    let send = connection.call_once(async |client| client.restore_volume(ReceiverStream::new(parts)).await);
    // A refusal must not wait for a source that sends nothing more.
    tokio::select! {
        answer = send => answer.map_err(|failure| match failure.kind() {
            FailureKind::Unreachable => Failure::new(FailureKind::Unreachable, failure.message()).hint(
                "an upload cannot go on with another leader; run the command again when `bellows operation ls` is empty",
            ),
            _ => failure,
        }),
        Err(failure) = read => Err(failure),
    }
}
