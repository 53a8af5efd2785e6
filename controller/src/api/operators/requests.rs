//! Passes an operator's request to the core's admission.

use bellows_core::admission::AdmittedRequest;
use bellows_core::input::Request;
use bellows_core::model::command::Outcome;
use bellows_types::wire::check_text;
use bellows_types::{NodeId, ReplicaId};
use tonic::Status;

use crate::auth::ApiCall;
use crate::calls::{CallBody, CallHub, OpenCall};
use crate::driver::Query;
use crate::services::Services;
use crate::status::accepted;

const MAX_KEY_BYTES: usize = 256;

impl Services {
    /// Returns when the change is committed. `key` is the idempotency key, or empty.
    pub(crate) async fn request(&self, by: &ApiCall, key: &str, request: Request) -> Result<Outcome, Status> {
        let key = own_key(by, key)?;
        crate::migrate::note_folders(self).await?;
        accepted(self.driver.request(by.requester.clone(), &key, request).await?)
    }

    /// Runs the checks of [`Self::request`], and returns what it would do.
    pub(crate) async fn preview(&self, by: &ApiCall, key: &str, request: Request) -> Result<AdmittedRequest, Status> {
        let key = own_key(by, key)?;
        crate::migrate::note_folders(self).await?;
        let by = by.requester.clone();
        self.driver.query(|reply| Query::Preview { by, key, request, reply }).await
    }

    /// Checks that the caller may use a replica, and returns its node.
    pub(crate) async fn node_of(&self, by: &ApiCall, replica: ReplicaId) -> Result<NodeId, Status> {
        self.driver.query(|reply| Query::NodeOf { by: Box::new(by.clone()), replica, reply }).await
    }

    pub(crate) fn calls_of(&self, by: &ApiCall) -> CallHub {
        self.calls.for_tenant(by.account.tenant())
    }

    /// Sends a call to a node's agent. An error names the node, which the caller may know only by one of its replicas or volumes.
    pub(crate) async fn call_agent(&self, by: &ApiCall, node: NodeId, body: CallBody) -> Result<OpenCall, Status> {
        let status = match self.calls_of(by).open(node, body) {
            Ok(call) => return Ok(call),
            Err(status) => status,
        };
        let name = self.driver.read(move |core| core.view().node_name(node)).await?;
        Err(Status::new(status.code(), format!("node {name}: {}", status.message())))
    }

    /// Checks a subject that may be a replica, an app or a node. A caller with a tenant can name no node.
    pub(crate) async fn check_subject(&self, by: &ApiCall, tenant: &str, subject: &str) -> Result<(), Status> {
        match subject.parse() {
            _ if by.account.tenant().is_none() => Ok(()),
            Ok(replica) => self.node_of(by, replica).await.map(drop),
            Err(_) => by.app(tenant.to_owned(), subject.to_owned()).map(drop),
        }
    }
}

/// Pipelines of different tenants may choose the same key.
fn own_key(by: &ApiCall, key: &str) -> Result<String, Status> {
    check_text("idempotency_key", key, MAX_KEY_BYTES)?;
    Ok(by
        .account
        .tenant()
        .filter(|_| !key.is_empty())
        .map_or_else(|| key.to_owned(), |tenant| format!("{tenant}/{key}")))
}
