//! Converts requests about what nodes have and the cluster's state lacks.

use bellows_core::Core;
use bellows_core::admission::AdmittedAction;
use bellows_core::input::Request;
use bellows_core::model::volumes::VolumeFile;
use bellows_core::state::volumes::Deletion;
use bellows_proto::operator as wire;
use tonic::Status;

use crate::auth::ApiCall;
use crate::services::Services;

impl Services {
    pub(crate) async fn resolve_orphan(
        &self,
        by: &ApiCall,
        key: &str,
        request: Request,
    ) -> Result<wire::OrphanResolved, Status> {
        let admission = self.preview(by, key, request.clone()).await?;
        let outcome = self.request(by, key, request).await?;
        if let AdmittedAction::DeleteFile(node, label, _) = admission.action {
            self.await_deletion(VolumeFile { key: label.key, node, generation: label.generation }).await?;
        }
        Ok(wire::OrphanResolved { operation: self.operation_of(&outcome).await?, notices: admission.notices })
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
