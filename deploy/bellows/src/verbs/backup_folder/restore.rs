//! `bellows restore` with a folder.

use std::path::Path;

use bellows_proto::operator::node::Liveness;
use bellows_proto::operator::{ListNodesRequest, Volume, VolumeTarget};
use bellows_types::Timestamp;
use bellows_types::reason::count;
use serde_json::json;

use super::list_volumes;
use super::manifest::{SavedVolume, StoredBackup, volume_file};
use crate::connection::Connection;
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::verbs::operation;
use crate::verbs::volume::key_of;
use crate::verbs::volume_backup::VolumeSource;
use crate::{backup_file, output, password};

/// Checks all files of a backup, and returns the path of the cluster's file.
#[cfg(feature = "server")]
pub(in crate::verbs) fn checked_cluster_file(
    folder: &Path,
    check_cluster: impl Fn(&Path) -> Result<(), Failure>,
) -> Result<std::path::PathBuf, Failure> {
    let backup = StoredBackup::find(folder)?;
    let file = backup.path.join(super::manifest::CLUSTER_FILE);
    // The passphrase comes first, because reading the volumes can take long.
    check_cluster(&file)?;
    backup.manifest.volumes.iter().try_for_each(|(key, saved)| backup.check(key, saved))?;
    backup.manifest.failed.keys().for_each(|key| warn_if_not_saved(&backup, key));
    Ok(file)
}

fn warn_if_not_saved(backup: &StoredBackup, key: &str) {
    let Some(cause) = backup.manifest.failed.get(key) else { return };
    let data = match backup.manifest.volumes.get(key) {
        Some(saved) => format!("only its data of {}", Timestamp(saved.saved_unix_ms).utc()),
        None => "none of its data".to_owned(),
    };
    output::message!("warning: volume {key} could not be saved ({cause}), so {} has {data}", backup.path.display());
}

/// Restores each volume whose node was removed. A restored volume has a node, so a repeated run skips it.
pub(in crate::verbs) async fn restore_volumes(
    folder: &Path,
    passphrase_stdin: bool,
    globals: &Globals,
) -> Result<(), Failure> {
    let backup = StoredBackup::find(folder)?;
    let connection = &mut Connection::open(globals)?;
    if backup.manifest.authority_sha256 != backup_file::subject(connection, None).cluster_id {
        return Err(Failure::failed(format!("{} is a backup of another cluster", backup.path.display()))
            .hint("first restore the cluster with `bellows restore --new-servers FOLDER`, and use its credential")
            .hint("or copy single volumes with `bellows volume restore` and its option --from"));
    }
    let passphrase = backup.manifest.sealed.then(|| password::read("passphrase", passphrase_stdin)).transpose()?;
    await_earlier_restores(connection, globals).await?;

    // All files are checked before the first volume is changed.
    let mut unchecked_passphrase = passphrase.as_deref();
    for volume in list_volumes(connection).await?.iter().filter(|volume| volume.stranded) {
        let Some(saved) = saved_data(&backup, volume) else { continue };
        backup.check(&key_of(volume), saved)?;
        if let Some(passphrase) = unchecked_passphrase.take() {
            backup.check_passphrase(&key_of(volume), passphrase)?;
        }
    }

    // The check can take so long that the connection is closed. Unlike an upload, this request connects again.
    let volumes = list_volumes(connection).await?;
    let (stranded, others): (Vec<_>, Vec<_>) = volumes.iter().partition(|volume| volume.stranded);

    // One volume that fails must not keep the others from coming back.
    let nodes = connection.call(async |client| client.list_nodes(ListNodesRequest {}).await).await?.nodes;
    let is_up = |name: &str| nodes.iter().any(|node| node.name == name && node.liveness() == Liveness::Up);
    let unreachable = others.into_iter().filter(|volume| volume.used_bytes.is_none() && !is_up(&volume.node));
    let mut problems: Vec<String> = unreachable.map(describe_unreachable).collect();
    let mut restored = Vec::new();
    for volume in stranded {
        match restore_volume(connection, &backup, volume, passphrase.clone(), globals).await {
            Ok(()) => restored.push(key_of(volume)),
            Err(failure) if failure.kind() == FailureKind::Unreachable => return Err(failure.hint(RUN_AGAIN)),
            Err(failure) => problems.push(format!("{}: {}", key_of(volume), failure.message())),
        }
    }

    let text = format!("{} restored from {}", count(restored.len() as u64, "volume", "volumes"), backup.path.display());
    if !problems.is_empty() {
        let failure = Failure::failed(format!("{text}, but {} not", count(problems.len() as u64, "is", "are")));
        return Err(problems.into_iter().fold(failure, Failure::hint).hint(RUN_AGAIN));
    }
    output::result(globals, &json!({ "folder": backup.path.to_string_lossy(), "restored": restored }), &text)
}

const RUN_AGAIN: &str = "run this command again when that is fixed; it skips the volumes that are back";

/// Waits for the operations that an interrupted run has left.
async fn await_earlier_restores(connection: &mut Connection, globals: &Globals) -> Result<(), Failure> {
    for running in
        operation::list(connection, 0).await?.into_iter().filter(|one| !one.ended && one.kind == "volume_restore")
    {
        if let Err(failure) = operation::follow(connection, running, globals).await {
            output::message!("note: {}", failure.message());
        }
    }
    Ok(())
}

fn saved_data<'a>(backup: &'a StoredBackup, volume: &Volume) -> Option<&'a SavedVolume> {
    backup.manifest.volumes.get(&key_of(volume)).filter(|saved| saved.is_of(volume.id))
}

fn describe_unreachable(volume: &Volume) -> String {
    let (key, node) = (key_of(volume), &volume.node);
    format!("{key}: its node {node} does not answer; if that server is gone, run `bellows node rm {node}`")
}

async fn restore_volume(
    connection: &mut Connection,
    backup: &StoredBackup,
    volume: &Volume,
    passphrase: Option<String>,
    globals: &Globals,
) -> Result<(), Failure> {
    let key = key_of(volume);
    if saved_data(backup, volume).is_none() {
        return Err(Failure::not_found("the backup has no data of it; name another backup, or remove the volume"));
    }
    warn_if_not_saved(backup, &key);
    let (tenant, name) = (volume.tenant.clone(), volume.name.clone());
    let target = VolumeTarget { tenant, name, detach: true, stranded: true, ..VolumeTarget::default() };
    let file = volume_file(&backup.path, &key);
    if let Some(started) = VolumeSource::open(&file)?.restore(connection, target, passphrase, None).await?.operation {
        operation::follow(connection, started, globals).await?;
    }
    if !globals.json() {
        output::message!("{key} is restored");
    }
    Ok(())
}
