//! Passes `bellows kill` to the core, and waits for the result.

use std::time::Duration;

use bellows_core::Core;
use bellows_core::input::Request;
use bellows_types::ReplicaId;
use tonic::Status;

use crate::auth::ApiCall;
use crate::services::Services;

/// An agent needs milliseconds, unless the replica has much memory to free or a volume to write to.
const TIMEOUT: Duration = Duration::from_secs(10);

impl Services {
    /// Returns when the replica has ended. The order is lost if its session ends first, and the leader does not repeat it.
    pub(crate) async fn kill_replica(&self, by: &ApiCall, id: ReplicaId) -> Result<(), Status> {
        by.notes.object(None, format!("replica {id}"));
        self.request(by, "", Request::KillReplica { id }).await?;
        let unconfirmed = || {
            Status::failed_precondition(format!(
                "the agent has not confirmed that replica {id} has stopped; check `bellows nodes`, and retry if `bellows replicas` still lists it"
            ))
        };
        let until_ended = async {
            let mut changes = self.driver.changes();
            let is_running = move |core: &Core| core.state().map(|state| state.replicas.get(id).is_some());
            while self.driver.read(is_running).await?.ok_or_else(unconfirmed)? {
                changes.changed().await.map_err(|_| unconfirmed())?;
            }
            Ok(())
        };
        tokio::time::timeout(TIMEOUT, until_ended).await.map_err(|_| unconfirmed())?
    }
}
