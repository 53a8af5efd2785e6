//! Converts requests about volumes. The core decides, and `tasks` moves the data.

use std::time::Duration;

use bellows_core::Core;
use bellows_core::input::Request;
use bellows_core::model::command::{Outcome, Refusal};
use bellows_core::model::operations::OperationPhase;
use bellows_core::model::split_key;
use bellows_core::orphans::OrphanSubject;
use bellows_core::view::mounts::VolumeRow;
use bellows_proto::node::VolumeOperation;
use bellows_proto::operator::{NodeChanged, Volume, VolumeList, VolumeTarget};
use bellows_types::volume::VolumeLabel;
use bellows_types::{Bytes, NodeId};
use futures_util::{StreamExt, TryStreamExt};
use tokio::time::timeout;
use tonic::Status;

use super::Services;
use super::orphans::orphan_to_wire;
use crate::auth::ApiCall;
use crate::calls::CallBody;
use crate::status::status_of_refusal;
use crate::tasks::{DataStream, data_of, size_of};

const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);
const MEASURED_AT_ONCE: usize = 64;
/// The longest header of a zstd frame.
const BACKUP_HEADER_BYTES: usize = 18;

impl Services {
    pub(super) async fn list_volumes(
        &self,
        selected: impl Fn(&str) -> bool + Send + 'static,
    ) -> Result<VolumeList, Status> {
        let read = move |core: &Core| {
            let view = core.view();
            let rows = view.volumes().into_iter().filter(|row| selected(&row.key));
            let orphans = view.cluster().map(|cluster| cluster.orphans()).unwrap_or_default();
            let files = orphans
                .iter()
                .filter(|one| matches!(one.subject, OrphanSubject::File(_, file) if selected(&file.label.key)));
            (rows.map(|row| (view.node_name(row.node), row)).collect::<Vec<_>>(), files.map(orphan_to_wire).collect())
        };
        let (rows, set_aside) = self.driver.read(read).await?;
        let measured = futures_util::stream::iter(rows).map(|(node, row)| self.measure(node, row));
        Ok(VolumeList { volumes: measured.buffered(MEASURED_AT_ONCE).collect().await, operation: None, set_aside })
    }

    /// Asks the agent, because its last report may be seconds old.
    async fn measure(&self, node: String, row: VolumeRow) -> Volume {
        let label = VolumeLabel { key: row.key.clone(), id: row.id, generation: row.generation };
        let call = CallBody::Volume(label.call(VolumeOperation::Unspecified, Bytes(0)));
        let size = timeout(MEASURE_TIMEOUT, async { size_of(self.calls.open(row.node, call)?).await }).await;
        let measured = size.ok().and_then(Result::ok).flatten().map(|size| size.used_bytes);
        let (tenant, name) = split_key(&row.key);
        Volume {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            node,
            size_bytes: row.size.0,
            used_bytes: measured.or(row.usage.map(|usage| usage.used.0)),
            app: row.apps.first().cloned().unwrap_or_default(),
            apps: row.apps,
            id: row.id.0,
            generation: row.generation.0,
            available_bytes: row.usage.map(|usage| usage.available.0),
            problem: row.problem.unwrap_or_default(),
        }
    }

    /// Returns the id of a node, also after its removal, and the volumes that have data there.
    pub(super) async fn node_with_volumes(&self, name: String) -> Result<NodeChanged, Status> {
        let read = move |core: &Core| {
            let node =
                core.view().find_node(&name).or_else(|| core.view().find_removed_node(&name)).unwrap_or_default();
            let stranded = core.view().cluster().map(|view| view.stranded_with(node));
            NodeChanged { id: node.0, operation: None, stranded_volumes: stranded.into_iter().flatten().collect() }
        };
        self.driver.read(read).await
    }

    pub(super) async fn remove_volume(&self, by: &ApiCall, key: String) -> Result<(), Status> {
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

    pub(super) async fn export_volume(&self, by: &ApiCall, key: String) -> Result<DataStream, Status> {
        let (node, label) = self
            .driver
            .read(move |core| file_to_export(core, &key))
            .await?
            .map_err(|refusal| status_of_refusal(&refusal))?;
        let call = self.call_agent(by, node, CallBody::Volume(label.call(VolumeOperation::Export, Bytes(0)))).await;
        // Another controller would not reach the node either.
        let failed = |status: Status| Status::failed_precondition(status.message());
        Ok(Box::pin(data_of(call.map_err(failed)?).map_err(failed)))
    }

    pub(super) async fn move_volume(&self, by: &ApiCall, target: VolumeTarget) -> Result<VolumeList, Status> {
        let (key, node) = key_and_node(by, &target)?;
        let outcome = self.request(by, &target.idempotency_key, Request::MoveVolume { key: key.clone(), node }).await?;
        self.transferred(key, &outcome, target.detach).await
    }

    pub(super) async fn restore_volume(
        &self,
        by: &ApiCall,
        target: VolumeTarget,
        mut backup: DataStream,
    ) -> Result<VolumeList, Status> {
        let (key, node) = key_and_node(by, &target)?;
        let mut beginning = Vec::new();
        while beginning.len() < BACKUP_HEADER_BYTES
            && let Some(data) = backup.try_next().await?
        {
            beginning.extend(data);
        }
        let size = zstd::zstd_safe::get_frame_content_size(&beginning).ok().flatten().map(Bytes).ok_or_else(|| {
            Status::failed_precondition(
                "the backup is damaged, or not from `bellows volume backup`; nothing was changed",
            )
        })?;
        let backup = backup.map_err(|status| Status::aborted(format!("the upload broke off ({})", status.message())));
        let upload = self.uploads.offer(Box::pin(tokio_stream::once(Ok(beginning)).chain(backup)));
        let outcome = self
            .request(by, "", Request::RestoreVolume { key: key.clone(), node, size, upload: upload.number })
            .await?;
        self.transferred(key, &outcome, target.detach).await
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

fn file_to_export(core: &Core, key: &str) -> Result<(NodeId, VolumeLabel), Refusal> {
    let record = core.model().volumes.get(key).ok_or_else(|| Refusal::unknown_volume(key))?;
    let problem = core.view().cluster().and_then(|cluster| cluster.lost_data(key, record));
    problem.map_or(Ok((record.node, record.label(key))), |problem| Err(Refusal::Conflict(problem)))
}
