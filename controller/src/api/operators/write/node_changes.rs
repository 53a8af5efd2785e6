//! Requests that drain, cordon and remove nodes, and resume their pools.

use bellows_core::input::Request;
use bellows_core::model::apply::state_name;
use bellows_core::model::command::{NodeState, Outcome};
use bellows_proto::operator::set_node_state_request::State;
use bellows_proto::operator::{NodeChanged, RemoveNodeRequest, SetNodeStateRequest};
use bellows_types::Millis;
use bellows_types::wire::InvalidField;
use tonic::Status;

use crate::auth::ApiCall;
use crate::services::Services;
use crate::status::unexpected;

/// Ten minutes.
const DEFAULT_DRAIN: Millis = Millis(600_000);

impl Services {
    pub(crate) async fn resume_pools(
        &self,
        by: &ApiCall,
    ) -> Result<bellows_proto::operator::ListPoolsResponse, Status> {
        self.request(by, "", Request::ResumePools).await?;
        self.list_pools().await
    }

    pub(crate) async fn set_node_state(
        &self,
        by: &ApiCall,
        message: SetNodeStateRequest,
    ) -> Result<NodeChanged, Status> {
        let timeout = if message.deadline_ms == 0 { DEFAULT_DRAIN } else { Millis(message.deadline_ms) };
        let state = match message.state() {
            State::Active => NodeState::Active,
            State::Cordoned => NodeState::Cordoned,
            State::Draining => NodeState::Draining { deadline: self.clock.now() + timeout },
            State::Unspecified => return Err(InvalidField::new("state", "must be active, cordoned or draining").into()),
        };
        by.notes.detail(state_name(state));
        let node = by.cluster_object("node", message.node)?;
        if let (NodeState::Draining { deadline }, true) = (state, message.move_volumes) {
            let id = self.node_with_volumes(node.clone()).await?.id;
            let outcome =
                self.request(by, &message.idempotency_key, Request::DrainWithVolumes { node, deadline }).await?;
            return Ok(NodeChanged { id, operation: self.operation_of(&outcome).await?, ..Default::default() });
        }
        match self.request(by, &message.idempotency_key, Request::SetNodeState { node, state }).await? {
            Outcome::Node { node } => {
                let read = move |core: &bellows_core::Core| {
                    core.model().nodes.get(&node).is_some_and(|known| known.shutdown.is_some())
                };
                Ok(NodeChanged { id: node.0, shutting_down: self.driver.read(read).await?, ..Default::default() })
            }
            Outcome::Done => Ok(NodeChanged::default()),
            other => Err(unexpected(&other)),
        }
    }

    pub(crate) async fn remove_node(&self, by: &ApiCall, message: RemoveNodeRequest) -> Result<NodeChanged, Status> {
        by.notes.set_read_only(message.dry_run);
        let node = by.cluster_object("node", message.node)?;
        // Before the removal, after which the leader forgets the node's files.
        let removed = self.node_with_volumes(node.clone()).await?;
        match message.dry_run {
            true => drop(self.preview(by, "", Request::RemoveNode { node }).await?),
            false => drop(self.request(by, &message.idempotency_key, Request::RemoveNode { node }).await?),
        }
        Ok(removed)
    }
}
