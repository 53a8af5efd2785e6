//! Requests to replicas of other nodes, through the ingresses of their owners.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bellows_agent_core::traffic::DeclineReason;
use bellows_agent_core::{AppId, ReplicaId};
use bellows_types::NodeId;

use super::app::{AppIngress, BackendAddress};
use super::app_port::AppPort;
use super::permit::RequestPermit;
use crate::link::LinkStream;
use crate::threads::worker::IngressWorker;

/// Longest wait for an owner's report of capacity. After it, held requests are retried without one.
const MAX_CAPACITY_WAIT: Duration = Duration::from_secs(60);

impl IngressWorker {
    /// Opens a stream to a remote replica if its owner admits the request.
    pub(crate) async fn remote_stream(
        self: &Rc<Self>,
        permit: &RequestPermit,
        port: AppPort,
    ) -> Result<Rc<LinkStream>, DeclineReason> {
        let (BackendAddress::Remote { replica, owner }, Some(link_tls)) = (permit.address(), &self.state.link_tls)
        else {
            return Err(DeclineReason::Unreachable);
        };
        let app = permit.app().id;
        let volume_node = self.volume_node(app);
        let opened = self.links.stream(link_tls, owner, (app, *replica, port)).await;
        let (stream, count) = opened.inspect_err(|reason| {
            if matches!(reason, DeclineReason::Full(_) | DeclineReason::Parked) {
                self.watch_capacity(permit.app().clone(), *replica, owner.clone());
            }
        })?;
        if let Some(node) = volume_node {
            if self.volume_node(app).is_some_and(|now| now != node) {
                return Err(DeclineReason::Parked);
            }
            self.volume_streams.add(app, node, &stream);
        }
        permit.set_total(count);
        Ok(stream)
    }

    /// Updates this thread's table first, because it may be older than the choice of the replica and lack the app's volumes.
    fn volume_node(&self, app: AppId) -> Option<NodeId> {
        self.update_routes();
        self.route_table.borrow().app(app)?.volumes.node
    }

    /// Asks an owner that declined a request to report when the replica has capacity. One such call serves all requests held here.
    fn watch_capacity(self: &Rc<Self>, app: Arc<AppIngress>, replica: ReplicaId, owner: Arc<str>) {
        if !self.awaiting_capacity.borrow_mut().insert((app.id, replica)) {
            return;
        }
        let worker = self.clone();
        tokio::task::spawn_local(async move {
            let Some(link_tls) = &worker.state.link_tls else { return };
            let capacity = worker.links.capacity(link_tls, &owner, (app.id, replica));
            let reported = tokio::time::timeout(MAX_CAPACITY_WAIT, capacity).await;
            worker.awaiting_capacity.borrow_mut().remove(&(app.id, replica));
            match reported {
                Ok(Ok(())) => app.reopened(replica),
                Ok(Err(error)) => {
                    tracing::debug!(%replica, %error, "the owner of a replica does not report its capacity")
                }
                Err(_) => {} // held requests are retried by their timer
            }
        });
    }
}
