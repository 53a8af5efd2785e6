//! Lists operations, and waits for them.

use bellows_core::Core;
use bellows_core::model::command::{Outcome, Refusal};
use bellows_core::model::operations::{Operation, OperationPhase};
use bellows_proto::operator as wire;
use bellows_types::OperationId;
use tonic::Status;

use crate::services::Services;
use crate::status::status_of_refusal;

impl Services {
    /// Returns one operation, or all of them. With a tenant, it finds only those on its volumes and secrets.
    pub(crate) async fn list_operations(
        &self,
        tenant: Option<String>,
        id: Option<OperationId>,
    ) -> Result<Vec<wire::Operation>, Status> {
        let read = move |core: &Core| {
            let all = core.model().ended_operations.iter().chain(core.model().operations.values());
            let selected = all.filter(|one| {
                id.is_none_or(|id| id == one.id) && (tenant.is_none() || one.work.tenant() == tenant.as_deref())
            });
            selected.map(|operation| operation_to_wire(core, operation)).collect::<Vec<_>>()
        };
        let mut operations = self.driver.read(read).await?;
        if let Some(id) = id.filter(|_| operations.is_empty()) {
            return Err(status_of_refusal(&Refusal::unknown_operation(id)));
        }
        operations.sort_by_key(|operation| operation.id);
        Ok(operations)
    }

    /// Returns the operation that a request has started or cancelled.
    pub(crate) async fn operation_of(&self, outcome: &Outcome) -> Result<Option<wire::Operation>, Status> {
        let Outcome::Operation { id } = *outcome else { return Ok(None) };
        Ok(Some(self.find_operation(id).await?.1))
    }

    /// Fails if the operation has failed or was cancelled. The phase is in the log, so this also works after a change of the leader.
    pub(crate) async fn await_operation(
        &self,
        id: OperationId,
        is_far_enough: impl Fn(OperationPhase) -> bool,
    ) -> Result<wire::Operation, Status> {
        let mut changes = self.driver.changes();
        loop {
            changes.changed().await.map_err(|_| {
                Status::unavailable(format!("this controller is stopping; `bellows operation ls` shows operation {id}"))
            })?;
            match self.find_operation(id).await? {
                (OperationPhase::Failed | OperationPhase::Cancelled, operation) => {
                    return Err(Status::failed_precondition(format!(
                        "operation {id} {}: {}",
                        operation.phase, operation.detail
                    )));
                }
                (phase, operation) if is_far_enough(phase) => return Ok(operation),
                _ => {}
            }
        }
    }

    async fn find_operation(&self, id: OperationId) -> Result<(OperationPhase, wire::Operation), Status> {
        let read = move |core: &Core| {
            core.model().operation(id).map(|operation| (operation.phase, operation_to_wire(core, operation)))
        };
        self.driver.read(read).await?.ok_or_else(|| status_of_refusal(&Refusal::unknown_operation(id)))
    }
}

fn operation_to_wire(core: &Core, operation: &Operation) -> wire::Operation {
    let progress_of = |id| core.state()?.operations.progress.get(&id);
    let progress = progress_of(operation.id).filter(|progress| progress.phase == operation.phase);
    let child = core.model().operations.values().find(|other| other.parent == Some(operation.id));
    wire::Operation {
        id: operation.id.0,
        kind: operation.work.kind().to_owned(),
        subject: operation.work.subject(core.model()),
        phase: operation.phase.name().to_owned(),
        ended: operation.phase.has_ended(),
        detail: operation
            .failure
            .clone()
            .or_else(|| progress.map(|progress| progress.detail.clone()))
            .unwrap_or_default(),
        warning: operation.warning.clone().unwrap_or_default(),
        by: operation.by.clone(),
        started_unix_ms: operation.started.0,
        deadline_unix_ms: operation.deadline.0,
        transferred_bytes: child
            .map_or(progress, |child| progress_of(child.id))
            .map_or(0, |progress| progress.transferred.0),
    }
}
