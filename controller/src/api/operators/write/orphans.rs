//! Converts requests about what nodes have and the cluster's state lacks.

use std::time::Duration;

use bellows_core::Core;
use bellows_core::admission::AdmittedAction;
use bellows_core::input::Request;
use bellows_core::model::volumes::VolumeFile;
use bellows_core::state::volumes::Deletion;
use bellows_core::task::Task;
use bellows_proto::operator as wire;
use bellows_types::NodeId;
use bellows_types::volume::HeldLayer;
use tonic::Status;

use crate::auth::ApiCall;
use crate::services::Services;

const LAYER_TIMEOUT: Duration = Duration::from_secs(20);

impl Services {
    pub(crate) async fn resolve_orphan(
        &self,
        by: &ApiCall,
        key: &str,
        request: Request,
    ) -> Result<wire::OrphanResolved, Status> {
        let admission = self.preview(by, key, request.clone()).await?;
        let outcome = self.request(by, key, request).await?;
        match admission.action {
            AdmittedAction::DeleteFile(node, label, _) => {
                self.await_deletion(VolumeFile { key: label.key, node, generation: label.generation }).await?;
            }
            AdmittedAction::ChangeLayer(Task::DeleteLayer { node, layer }) => {
                self.await_layer(node, layer, false).await?
            }
            AdmittedAction::ChangeLayer(Task::RankLayer { node, layer }) => self.await_layer(node, layer, true).await?,
            _ => {}
        }
        Ok(wire::OrphanResolved { operation: self.operation_of(&outcome).await?, notices: admission.notices })
    }

    /// Waits until the node's report has the file with this rank, or lacks it.
    async fn await_layer(&self, node: NodeId, file: HeldLayer, exists: bool) -> Result<(), Status> {
        let is_done = move |core: &Core| {
            let disk = core.state().and_then(|state| state.volumes.disk(node));
            let is_it = |other: &HeldLayer| other.is_same_file(&file) && other.rank == file.rank;
            disk.is_some_and(|disk| disk.layers.iter().any(is_it) == exists)
        };
        let mut changes = self.driver.changes();
        let deadline = tokio::time::Instant::now() + LAYER_TIMEOUT;
        while !self.driver.read(is_done).await? {
            if !matches!(tokio::time::timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
                return Err(Status::failed_precondition(
                    "the node has not confirmed it, and the leader's log says why; `bellows orphan ls` lists what is left",
                ));
            }
        }
        Ok(())
    }

    /// Returns when the node no longer has the file.
    pub(crate) async fn await_deletion(&self, file: VolumeFile) -> Result<(), Status> {
        let mut changes = self.driver.changes();
        let left = |cause: &str| {
            Status::failed_precondition(format!("{cause}; `bellows orphan ls` lists the data that is left"))
        };
        while changes.changed().await.is_ok() {
            let file = file.clone();
            let read = move |core: &Core| core.state().map(|state| state.volumes.deletions.get(&file).cloned());
            match self.driver.read(read).await?.ok_or_else(|| left("the leader has changed"))? {
                None => return Ok(()),
                Some(Deletion::Failed(cause)) => return Err(left(&cause)),
                Some(Deletion::Wanted(..) | Deletion::Done) => {}
            }
        }
        Err(left("this controller is stopping"))
    }
}
