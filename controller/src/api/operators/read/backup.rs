//! Streams a backup of the running cluster.

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write};

use bellows_client::cluster_id;
use bellows_proto::log::BackupState;
use bellows_proto::types::BlobChunk;
use bellows_types::backup::BackupSubject;
use bellows_types::wire::InvalidField;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::convert::model_to_log;
use crate::images::needed_images;
use crate::recovery::write_archive;
use crate::services::Services;
use crate::status::ResponseStream;

const MIN_PASSPHRASE_CHARACTERS: usize = 8;
const CHUNK_BYTES: usize = 256 << 10;

pub(crate) async fn stream(services: Services, passphrase: String) -> Result<ResponseStream<BlobChunk>, Status> {
    if passphrase.chars().count() < MIN_PASSPHRASE_CHARACTERS {
        return Err(
            InvalidField::new("passphrase", format!("needs at least {MIN_PASSPHRASE_CHARACTERS} characters")).into()
        );
    }
    let (mut model, images) = services.driver.read(|core| (core.model().clone(), needed_images(core))).await?;
    model.group = services.group.current().await?;
    model.group.version += 1;
    let mut blobs = BTreeSet::new();
    for image in images {
        // A registry may be down; the restored controller asks it again.
        if model.image_source(None, &image.to_string()).is_none() {
            services.images.complete(image).await?;
        }
        blobs.extend(services.images.stored_blobs(image).await?);
    }
    let state = BackupState {
        snapshot: Some(model_to_log(&model)),
        cluster_keys: services.identity.cluster_key.export(),
        authority_pem: services.identity.authority.private_pem().to_owned(),
        term: services.driver.leader().borrow().map_or(0, |leader| leader.fence.term),
        group: services.identity.group,
        blobs: blobs.iter().map(ToString::to_string).collect(),
        audit_records: services.history.audit_records(),
    };
    let cluster_id = cluster_id(services.identity.authority.certificate_pem());
    let subject = BackupSubject { cluster: model.cluster, cluster_id, volume: None };
    let (sender, receiver) = mpsc::channel(4);
    tokio::task::spawn_blocking(move || {
        let writer = BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(&sender));
        let (store, now) = (&services.images.store, services.clock.now());
        if let Err(error) = write_archive(writer, &state, store, &passphrase, subject, now) {
            // The client may have disconnected.
            let _ = sender.blocking_send(Err(Status::aborted(format!("the backup broke off ({error}); run it again"))));
        }
    });
    Ok(Box::pin(ReceiverStream::new(receiver)))
}

struct ChunkWriter<'a>(&'a mpsc::Sender<Result<BlobChunk, Status>>);

impl Write for ChunkWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(CHUNK_BYTES);
        let sent = self.0.blocking_send(Ok(BlobChunk { data: bytes[..length].to_vec() }));
        sent.map(|()| length).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
