//! `bellows backup --all`.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::Path;

use bellows_proto::operator::{
    BackupRequest, BackupVolumesRequest, ObjectRequest, RecordBackupRequest, Volume, VolumeChunk,
};
use bellows_types::Timestamp;
use bellows_types::backup::BackupLabel;
use bellows_types::reason::count;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use jiff::tz::TimeZone;
use serde_json::json;
use tempfile::{NamedTempFile, TempPath};
use tonic::Status;

use super::carry_over::carry_over;
use super::destination::{BackupDestination, create_parent, not_writable};
use super::list_volumes;
use super::manifest::{BackupManifest, CLUSTER_FILE, FORMAT, SavedVolume, volume_file};
use crate::backup_file::{self, BackupSealing, DownloadError, WrittenFile};
use crate::connection::Connection;
use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::verbs::volume::{self, key_of};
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
    sealing: BackupSealing,
    manifest: BackupManifest,
    cluster_bytes: u64,
    progress: indicatif::ProgressBar,
}

pub(in crate::verbs) async fn save(
    connection: Connection,
    sealing: BackupSealing,
    folder: &Path,
    keep: NonZeroUsize,
    globals: &Globals,
) -> Result<(), Failure> {
    let authority_sha256 = backup_file::subject(&connection, None).cluster_id;
    let destination =
        BackupDestination::open(folder, &authority_sha256, TimeZone::UTC.to_datetime(jiff::Timestamp::now()))?;
    let manifest = BackupManifest {
        format: FORMAT,
        authority_sha256,
        sealed: sealing.is_sealed,
        volumes: BTreeMap::new(),
        failed: BTreeMap::new(),
    };
    let progress = output::progress_bar(globals.json());
    progress.set_style(indicatif::ProgressStyle::default_spinner());
    let mut run = BackupRun { connection, destination, sealing, manifest, cluster_bytes: 0, progress };

    let saved = run.save_all().await;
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
    let deleted = run.destination.prune(keep, &run.sealing.passphrase)?;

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
    async fn save_all(&mut self) -> Result<(), Failure> {
        let mut volumes = list_volumes(&mut self.connection).await?;
        self.save_cluster().await?;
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
                self.save_cluster().await?;
            }
            volumes = current;
        }

        // The newest backup must be enough for a restore, also if a node is down.
        for group in groups(&volumes) {
            let failed = group.into_iter().filter(|volume| self.manifest.failed.contains_key(&key_of(volume)));
            let labels: Vec<_> = failed.map(|volume| self.label(volume)).collect();
            self.manifest.volumes.extend(carry_over(&self.destination, &labels, &self.sealing)?);
        }
        self.note_unrecorded().await
    }

    /// After a restore of the cluster, an app may run on a volume that no record names yet. Without it the backup is
    /// incomplete, so it replaces no earlier one that has that volume.
    async fn note_unrecorded(&mut self) -> Result<(), Failure> {
        let list = volume::list(&mut self.connection, "").await?;
        for orphan in list.set_aside.iter().filter(|orphan| orphan.kind == "volume") {
            let key = orphan.id.split('/').skip(1).take(2).collect::<Vec<_>>().join("/");
            if list.volumes.iter().all(|volume| key_of(volume) != key) {
                let cause = format!("it is the orphan {}; adopt or remove that with `bellows orphan`", orphan.id);
                self.manifest.failed.insert(key, cause);
            }
        }
        Ok(())
    }

    async fn save_cluster(&mut self) -> Result<(), Failure> {
        output::set_bar_message(&self.progress, "saving the cluster");
        let request = BackupRequest { passphrase: self.sealing.passphrase.clone() };
        let chunks = self.connection.call(async |client| client.backup(request.clone()).await).await?;
        let path = self.destination.partial().join(CLUSTER_FILE);
        let file = self.download(chunks.map_ok(|chunk| chunk.data), &path, Vec::new()).await;
        let (written, file) =
            file.map_err(|(DownloadFailure::Source(failure) | DownloadFailure::Fatal(failure))| failure)?;
        self.cluster_bytes = written.size_bytes;
        file.persist(&path).map_err(|failure| not_writable(&path)(failure.error))
    }

    /// A group that lacks one volume is saved again as a whole.
    async fn save_missing(&mut self, volumes: &[Volume]) -> Result<(), Failure> {
        self.manifest.failed.clear();
        for group in groups(volumes) {
            let keys = group.iter().map(|volume| key_of(volume));
            let missing: Vec<_> = keys.filter(|key| !self.manifest.volumes.contains_key(key)).collect();
            if missing.is_empty() {
                continue;
            }
            match self.save_group(&group).await {
                Ok(()) => {}
                Err(DownloadFailure::Source(failure)) => {
                    self.manifest.failed.extend(missing.into_iter().map(|key| (key, failure.message().to_owned())));
                }
                Err(DownloadFailure::Fatal(failure)) => return Err(failure),
            }
        }
        Ok(())
    }

    /// Saves all of these volumes from one moment, or none of them.
    async fn save_group(&mut self, group: &[&Volume]) -> Result<(), DownloadFailure> {
        let time = Timestamp(output::now_unix_ms());
        let chunks = self.request(group).await.map_err(|failure| match failure.kind() {
            FailureKind::Unreachable => DownloadFailure::Fatal(failure),
            _ => DownloadFailure::Source(failure),
        })?;
        let mut chunks = std::pin::pin!(chunks.peekable());

        let mut files = Vec::new();
        for volume in group {
            let key = key_of(volume);
            output::set_bar_message(&self.progress, &format!("saving volume {key}"));
            let own = stream::unfold(chunks.as_mut(), async |mut rest| {
                let is_own =
                    |next: &Result<VolumeChunk, _>| next.as_ref().ok().is_none_or(|one| one.name == volume.name);
                Some((rest.as_mut().next_if(is_own).await?.map(|chunk| chunk.data), rest))
            });
            let path = volume_file(&self.destination.partial(), &key);
            let label = BackupLabel { time, ..self.label(volume) }.to_frame();
            let (WrittenFile { size_bytes, sha256 }, file) = self.download(own, &path, label).await?;
            files.push((key, SavedVolume { id: volume.id, saved_unix_ms: time.0, size_bytes, sha256 }, file, path));
        }

        for (key, saved, file, path) in files {
            file.persist(&path).map_err(|failure| DownloadFailure::Fatal(not_writable(&path)(failure.error)))?;
            self.manifest.volumes.insert(key, saved);
        }
        Ok(())
    }

    /// A leader of version 0.4 lists no groups, and knows only the request for one volume.
    async fn request(&mut self, group: &[&Volume]) -> Result<BoxStream<'static, Result<VolumeChunk, Status>>, Failure> {
        let tenant = group.first().map(|volume| volume.tenant.clone()).unwrap_or_default();
        if let [volume] = group {
            let request = ObjectRequest { tenant, name: volume.name.clone() };
            let chunks = self.connection.call(async |client| client.backup_volume(request.clone()).await).await?;
            return Ok(chunks
                .map_ok(move |chunk| VolumeChunk { name: request.name.clone(), data: chunk.data })
                .boxed());
        }
        let request = BackupVolumesRequest { tenant, names: group.iter().map(|volume| volume.name.clone()).collect() };
        Ok(self.connection.call(async |client| client.backup_volumes(request.clone()).await).await?.boxed())
    }

    /// Returns a file in the folder of `path`, which is deleted unless it gets its name.
    async fn download(
        &self,
        chunks: impl Stream<Item = Result<Vec<u8>, Status>>,
        path: &Path,
        label: Vec<u8>,
    ) -> Result<(WrittenFile, TempPath), DownloadFailure> {
        let fatal = |error| DownloadFailure::Fatal(not_writable(path)(error));
        let created = create_parent(path).and_then(|()| NamedTempFile::new_in(path.parent().unwrap_or(path)));
        let (file, temporary) = created.map_err(fatal)?.into_parts();
        match backup_file::download(chunks, file, label, self.sealing.seal()).await {
            Ok(written) => Ok((written, temporary)),
            Err(DownloadError::Stream(failure)) => Err(DownloadFailure::Source(failure)),
            Err(DownloadError::File(error)) => Err(fatal(error)),
        }
    }

    fn label(&self, volume: &Volume) -> BackupLabel {
        backup_file::new_label(backup_file::subject(&self.connection, Some(key_of(volume))), volume.id)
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

/// Returns the volumes that are saved at one moment. Each group keeps the order of the list, in which the controller sends them.
fn groups(volumes: &[Volume]) -> Vec<Vec<&Volume>> {
    let mut groups: BTreeMap<String, Vec<&Volume>> = BTreeMap::new();
    for volume in volumes {
        let group = if volume.backup_group.is_empty() { key_of(volume) } else { volume.backup_group.clone() };
        groups.entry(group).or_default().push(volume);
    }
    groups.into_values().collect()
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
