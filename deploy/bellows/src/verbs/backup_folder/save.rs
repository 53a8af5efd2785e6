//! `bellows backup --all`.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::Path;

use bellows_proto::operator::{BackupRequest, ObjectRequest, RecordBackupRequest, Volume};
use bellows_proto::types::BlobChunk;
use bellows_types::Timestamp;
use bellows_types::reason::count;
use jiff::tz::TimeZone;
use serde_json::json;
use tonic::Streaming;

use super::destination::{BackupDestination, create_parent, not_writable};
use super::manifest::{BackupManifest, CLUSTER_FILE, FORMAT, SavedVolume, volume_file};
use super::{authority_sha256, list_volumes};
use crate::connection::Connection;
use crate::download::{DownloadError, DownloadedFile, to_file};
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::verbs::volume::key_of;
use crate::{output, units};

/// A further pass follows when a volume has failed, or was created or removed. A busy cluster may never stop doing that.
const MAX_PASSES: usize = 3;

/// Why a file is missing.
enum DownloadFailure {
    /// Other volumes may still work.
    Source(Failure),
    /// The destination cannot be written, or no controller answers.
    Fatal(Failure),
}

struct BackupRun {
    connection: Connection,
    destination: BackupDestination,
    manifest: BackupManifest,
    cluster_bytes: u64,
    progress: indicatif::ProgressBar,
}

pub(in crate::verbs) async fn save(
    connection: Connection,
    request: BackupRequest,
    folder: &Path,
    keep: NonZeroUsize,
    globals: &Globals,
) -> Result<(), Failure> {
    let authority_sha256 = authority_sha256(&connection);
    let destination =
        BackupDestination::open(folder, &authority_sha256, TimeZone::UTC.to_datetime(jiff::Timestamp::now()))?;
    let manifest =
        BackupManifest { format: FORMAT, authority_sha256, volumes: BTreeMap::new(), failed: BTreeMap::new() };
    let progress = output::progress_bar(globals.json());
    progress.set_style(indicatif::ProgressStyle::default_spinner());
    let mut run = BackupRun { connection, destination, manifest, cluster_bytes: 0, progress };

    let saved = run.save_all(&request).await;
    run.progress.finish_and_clear();
    saved?;
    let path = run.destination.publish(&run.manifest)?;
    if !run.manifest.failed.is_empty() {
        return Err(incomplete(&path, &run.manifest));
    }

    // The backup is good even if the cluster cannot record it, as during an upgrade. The alert then reports that.
    let recorded = run.record().await;
    if let Err(failure) = &recorded {
        output::message!("warning: the backup is complete, but the cluster has not recorded it: {}", failure.message());
    }
    let deleted = run.destination.prune(keep)?;

    let volumes = &run.manifest.volumes;
    let size = run.cluster_bytes + volumes.values().map(|saved| saved.size_bytes).sum::<u64>();
    let text = format!(
        "{} written: the cluster and {}, {}; {} deleted",
        path.display(),
        count(volumes.len() as u64, "volume", "volumes"),
        units::show_bytes(size),
        count(deleted.len() as u64, "old backup", "old backups"),
    );
    let view = json!({
        "folder": path.to_string_lossy(),
        "size_bytes": size,
        "volumes": volumes.keys().collect::<Vec<_>>(),
        "deleted": deleted.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>(),
        "recorded": recorded.is_ok(),
    });
    output::result(globals, &view, &text)
}

impl BackupRun {
    /// Saves the cluster first: after a restore, an app should find data that is newer than its revision, not older.
    /// The cluster is saved again if its volumes have changed meanwhile, so that it names the volumes that the backup has.
    async fn save_all(&mut self, request: &BackupRequest) -> Result<(), Failure> {
        let mut volumes = list_volumes(&mut self.connection).await?;
        self.save_cluster(request).await?;
        for pass in 1..=MAX_PASSES {
            self.save_missing(&volumes).await?;

            // The failure of a volume that was removed meanwhile does not count.
            let current = list_volumes(&mut self.connection).await?;
            let (before, now) = (ids(&volumes), ids(&current));
            self.manifest.failed.retain(|key, _| now.get(key) == before.get(key));
            if pass == MAX_PASSES || now == before && self.manifest.failed.is_empty() {
                break;
            }
            if now != before {
                self.forget_removed(&now)?;
                self.save_cluster(request).await?;
                volumes = current;
            }
        }

        // The newest backup must be enough for a restore, also if a node is down.
        for (key, id) in ids(&volumes).into_iter().filter(|(key, _)| self.manifest.failed.contains_key(key)) {
            let earlier = self.destination.carry_over(&key, id)?;
            self.manifest.volumes.extend(earlier.map(|saved| (key, saved)));
        }
        Ok(())
    }

    async fn save_cluster(&mut self, request: &BackupRequest) -> Result<(), Failure> {
        output::set_bar_message(&self.progress, "saving the cluster");
        let chunks = self.connection.call(async |client| client.backup(request.clone()).await).await?;
        let file = download(chunks, &self.destination.partial().join(CLUSTER_FILE)).await;
        let file = file.map_err(|(DownloadFailure::Source(failure) | DownloadFailure::Fatal(failure))| failure)?;
        self.cluster_bytes = file.size_bytes;
        Ok(())
    }

    async fn save_missing(&mut self, volumes: &[Volume]) -> Result<(), Failure> {
        self.manifest.failed.clear();
        for volume in volumes {
            let key = key_of(volume);
            if self.manifest.volumes.contains_key(&key) {
                continue;
            }
            match self.save_volume(&key, volume).await {
                Ok(saved) => drop(self.manifest.volumes.insert(key, saved)),
                Err(DownloadFailure::Source(failure)) => {
                    drop(self.manifest.failed.insert(key, failure.message().into()))
                }
                Err(DownloadFailure::Fatal(failure)) => return Err(failure),
            }
        }
        Ok(())
    }

    async fn save_volume(&mut self, key: &str, volume: &Volume) -> Result<SavedVolume, DownloadFailure> {
        output::set_bar_message(&self.progress, &format!("saving volume {key}"));
        let saved_unix_ms = output::now_unix_ms();
        let request = ObjectRequest { tenant: volume.tenant.clone(), name: volume.name.clone() };
        let chunks = self.connection.call(async |client| client.backup_volume(request.clone()).await).await;
        let chunks = chunks.map_err(|failure| match failure.kind() {
            FailureKind::Unreachable => DownloadFailure::Fatal(failure),
            _ => DownloadFailure::Source(failure),
        })?;
        let DownloadedFile { size_bytes, sha256 } =
            download(chunks, &volume_file(&self.destination.partial(), key)).await?;
        Ok(SavedVolume { id: volume.id, saved_unix_ms, size_bytes, sha256 })
    }

    fn forget_removed(&mut self, existing: &BTreeMap<String, u64>) -> Result<(), Failure> {
        let (kept, removed): (BTreeMap<_, _>, BTreeMap<_, _>) = std::mem::take(&mut self.manifest.volumes)
            .into_iter()
            .partition(|(key, saved)| existing.get(key) == Some(&saved.id));
        self.manifest.volumes = kept;
        removed.keys().try_for_each(|key| {
            let path = volume_file(&self.destination.partial(), key);
            std::fs::remove_file(&path).map_err(not_writable(&path))
        })
    }

    async fn record(&mut self) -> Result<(), Failure> {
        let request = RecordBackupRequest { volumes: self.manifest.volumes.keys().cloned().collect() };
        self.connection.call(async |client| client.record_backup(request.clone()).await).await.map(drop)
    }
}

fn ids(volumes: &[Volume]) -> BTreeMap<String, u64> {
    volumes.iter().map(|volume| (key_of(volume), volume.id)).collect()
}

async fn download(chunks: Streaming<BlobChunk>, path: &Path) -> Result<DownloadedFile, DownloadFailure> {
    let fatal = |error| DownloadFailure::Fatal(not_writable(path)(error));
    create_parent(path).map_err(fatal)?;
    to_file(chunks, path).await.map_err(|error| match error {
        DownloadError::Stream(failure) => DownloadFailure::Source(failure),
        DownloadError::File(error) => fatal(error),
    })
}

fn incomplete(path: &Path, manifest: &BackupManifest) -> Failure {
    let failed = count(manifest.failed.len() as u64, "volume", "volumes");
    let failure = Failure::failed(format!(
        "{} is incomplete, because {failed} could not be saved; no old backup was deleted",
        path.display()
    ));
    let describe = |(key, cause): (&String, &String)| match manifest.volumes.get(key) {
        Some(saved) => format!("{key}: {cause}. The backup has its data of {}", Timestamp(saved.saved_unix_ms).utc()),
        None => format!("{key}: {cause}. No backup in this folder has its data"),
    };
    let failure = manifest.failed.iter().map(describe).fold(failure, Failure::hint);
    failure.hint("`bellows doctor` names the remedy; then run the backup again")
}
