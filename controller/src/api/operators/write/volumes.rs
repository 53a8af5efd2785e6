//! Converts requests about volumes. The core decides, and `tasks` moves the data.

use std::collections::VecDeque;

use bellows_client::cluster_id;
use bellows_core::Core;
use bellows_core::input::Request;
use bellows_core::model::command::{Outcome, Refusal};
use bellows_core::model::operations::OperationPhase;
use bellows_core::model::split_key;
use bellows_core::view::backups::VolumeExport;
use bellows_proto::node::{VolumeCall, VolumeOperation};
use bellows_proto::operator::{VolumeChunk, VolumeList, VolumeTarget};
use bellows_types::Bytes;
use bellows_types::backup::{BackupLabel, BackupSubject, SparseHeader};
use bellows_types::volume::ArchiveHeader;
use bellows_types::wire::InvalidField;
use futures_util::{StreamExt, TryStreamExt};
use tonic::Status;

use crate::auth::ApiCall;
use crate::calls::{CallBody, ReplyBody};
use crate::services::Services;
use crate::status::{ResponseStream, status_of_refusal};
use crate::tasks::DataStream;

impl Services {
    pub(crate) async fn remove_volume(&self, by: &ApiCall, key: String) -> Result<(), Status> {
        let wanted = key.clone();
        let read = move |core: &Core| {
            core.model()
                .volumes
                .get(&wanted)
                .map(|record| record.file(&wanted))
                .ok_or_else(|| Refusal::unknown_volume(&wanted))
        };
        let file = self.driver.read(read).await?.map_err(|refusal| status_of_refusal(&refusal))?;
        self.request(by, "", Request::RemoveVolume { key }).await?;
        self.await_deletion(file).await
    }

    pub(crate) async fn export_volumes(
        &self,
        by: &ApiCall,
        tenant: &str,
        names: &[String],
    ) -> Result<ResponseStream<VolumeChunk>, Status> {
        let keys = names.iter().map(|name| by.key("volume", tenant.to_owned(), name)).collect::<Result<_, _>>()?;
        let export = self.driver.read(move |core| core.view().plan_export(&keys)).await?;
        let VolumeExport { node, labels, is_sparse } = export.map_err(|refusal| status_of_refusal(&refusal))?;

        let mut calls = labels.iter().map(|label| label.call(VolumeOperation::Export, Bytes(0)));
        let first = calls.next().unwrap_or_default();
        let call = VolumeCall { together_with: calls.collect(), sparse: is_sparse, ..first };
        // Another controller would not reach the node either.
        let failed = |status: Status| Status::failed_precondition(status.message());
        let replies = self.call_agent(by, node, CallBody::Volume(call)).await.map_err(failed)?;

        let mut names: VecDeque<String> = labels.iter().map(|label| split_key(&label.key).1.to_owned()).collect();
        let chunks = replies.map_err(failed).try_filter_map(move |reply| {
            let chunk = match reply.body {
                Some(ReplyBody::Data(data)) if data.is_empty() => names.pop_front().and(None),
                Some(ReplyBody::Data(data)) => names.front().map(|name| VolumeChunk { name: name.clone(), data }),
                _ => None,
            };
            std::future::ready(Ok(chunk))
        });
        Ok(Box::pin(chunks))
    }

    pub(crate) async fn move_volume(&self, by: &ApiCall, target: VolumeTarget) -> Result<VolumeList, Status> {
        let (key, node) = key_and_node(by, &target)?;
        let outcome = self.request(by, &target.idempotency_key, Request::MoveVolume { key: key.clone(), node }).await?;
        self.transferred(key, &outcome, target.detach).await
    }

    pub(crate) async fn restore_volume(
        &self,
        by: &ApiCall,
        target: VolumeTarget,
        mut backup: DataStream,
    ) -> Result<VolumeList, Status> {
        let (key, node) = key_and_node(by, &target)?;
        let beginning = self.beginning_for(&key, &mut backup).await?;
        let of_archive = ArchiveHeader::parse(&beginning).map(|header| header.size);
        let of_sparse_backup = SparseHeader::parse(&beginning).map(|header| header.size);
        // A skippable frame has the size 0.
        let of_frame = zstd::zstd_safe::get_frame_content_size(&beginning).ok().flatten().filter(|size| *size > 0);
        let size = of_archive.or(of_sparse_backup).or(of_frame.map(Bytes)).ok_or_else(|| {
            Status::failed_precondition(
                "the backup is damaged, or not from `bellows volume backup`; nothing was changed",
            )
        })?;
        let backup = backup.map_err(|status| Status::aborted(format!("the upload broke off ({})", status.message())));
        let upload = self.uploads.offer(Box::pin(tokio_stream::once(Ok(beginning)).chain(backup)));
        let request = match (target.stranded, node) {
            (false, node) => Request::RestoreVolume {
                key: key.clone(),
                node,
                size,
                upload: upload.number,
                is_backup: of_archive.is_none(),
            },
            (true, None) => Request::RestoreStrandedVolume { key: key.clone(), size, upload: upload.number },
            (true, Some(_)) => return Err(InvalidField::new("target.node", "must be empty with `stranded`").into()),
        };
        let outcome = self.request(by, "", request).await?;
        self.transferred(key, &outcome, target.detach).await
    }

    /// Returns the first bytes of an upload without its label, if that names the target.
    ///
    /// Today's command checks and removes the label itself. Other clients send a file as it is.
    async fn beginning_for(&self, key: &str, upload: &mut DataStream) -> Result<Vec<u8>, Status> {
        let mut beginning = Vec::new();
        read_at_least(upload, &mut beginning, SparseHeader::BYTES).await?;
        let length = BackupLabel::bytes_to_read(&beginning);
        read_at_least(upload, &mut beginning, length).await?;
        let Some((label, length)) = BackupLabel::parse(&beginning) else { return Ok(beginning) };

        let target = BackupSubject {
            cluster: self.driver.read(|core| core.model().cluster.clone()).await?,
            cluster_id: cluster_id(self.identity.authority.certificate_pem()),
            volume: Some(key.to_owned()),
        };
        label.check_restore(&target, None).map_err(|error| Status::failed_precondition(error.to_string()))?;
        beginning.drain(..length);
        read_at_least(upload, &mut beginning, SparseHeader::BYTES).await.map(|()| beginning)
    }

    /// The operation goes on if the client disconnects. Only an upload needs its call.
    async fn transferred(&self, key: String, outcome: &Outcome, detach: bool) -> Result<VolumeList, Status> {
        let Outcome::Operation { id } = *outcome else { return self.list_volumes(move |listed| listed == key).await };
        let is_far_enough =
            move |phase: OperationPhase| phase.has_ended() || detach && phase != OperationPhase::Receiving;
        let operation = self.await_operation(id, is_far_enough).await?;
        let subject = operation.subject.clone();
        let list = self.list_volumes(move |listed| !detach && subject.split(", ").any(|key| key == listed)).await?;
        Ok(VolumeList { operation: Some(operation), ..list })
    }
}

fn key_and_node(by: &ApiCall, target: &VolumeTarget) -> Result<(String, Option<String>), Status> {
    let node = Some(target.node.clone()).filter(|node| !node.is_empty());
    Ok((by.key("volume", target.tenant.clone(), &target.name)?, node))
}

/// Returns with fewer bytes only at the end of the upload.
async fn read_at_least(upload: &mut DataStream, bytes: &mut Vec<u8>, length: usize) -> Result<(), Status> {
    while bytes.len() < length
        && let Some(data) = upload.try_next().await?
    {
        bytes.extend(data);
    }
    Ok(())
}
