//! Permission to send a request to a replica, and the wait for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bellows_agent_core::Timestamp;
use bellows_agent_core::traffic::balancer::TrackedRequest;
use bellows_agent_core::traffic::{DeclineReason, RequestOutcome, Ticket, Unavailable};
use tokio::sync::oneshot;

use super::app::{AdmissionResult, AppIngress, BackendAddress};

/// A request that is counted in a replica until the permit is dropped.
pub(crate) struct RequestPermit {
    app: Arc<AppIngress>,
    address: BackendAddress,
    /// Absent if another ingress sent the request.
    request: Option<TrackedRequest>,
    outcome: RequestOutcome,
    counted: bool,
    sent_at: Timestamp,
    has_response: AtomicBool,
}

impl RequestPermit {
    pub(super) fn new(app: Arc<AppIngress>, address: BackendAddress, request: Option<TrackedRequest>) -> Self {
        let (sent_at, has_response) = (app.clock.now(), AtomicBool::new(false));
        Self { app, address, request, outcome: RequestOutcome::ClientGone, counted: true, sent_at, has_response }
    }

    /// Notes that the replica has begun its response, or has accepted a TCP connection.
    pub(crate) fn response_began(&self, is_server_error: bool) {
        if self.request.is_some() && !self.has_response.swap(true, Ordering::Relaxed) {
            self.app.response_began(self.address.replica(), self.sent_at, is_server_error);
        }
    }

    pub(crate) fn app(&self) -> &Arc<AppIngress> {
        &self.app
    }

    pub(crate) fn address(&self) -> &BackendAddress {
        &self.address
    }

    /// Sets how the request ended. Without this call the client is assumed to have disconnected.
    pub(crate) fn set_outcome(&mut self, outcome: RequestOutcome) {
        self.outcome = outcome;
    }

    /// Looks for another replica after this one declined the request. No byte of the request may have reached the app.
    pub(crate) fn declined(mut self, reason: DeclineReason) -> Result<AdmissionResult, Unavailable> {
        let Some(mut request) = self.request.take() else { return Err(Unavailable::AppRemoved) };
        let (app, now) = (self.app.clone(), self.app.clock.now());
        let mut state = app.lock();
        let (decision, dequeued) = state.balancer.declined(now, &mut request, self.address.replica(), reason);
        self.counted = false;
        app.apply(state, request, decision, dequeued)
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        match self.request {
            _ if !self.counted => {}
            Some(_) if *self.has_response.get_mut() => self.app.finish_response(self.address.replica(), self.outcome),
            Some(_) => self.app.finish(self.address.replica(), self.outcome),
            None => self.app.finish_admitted(self.address.replica(), self.outcome),
        }
    }
}

/// A request in the app's queue. Dropping it removes it from the queue.
pub(crate) struct HeldRequest {
    app: Arc<AppIngress>,
    request: Option<TrackedRequest>,
    ticket: Ticket,
    receiver: oneshot::Receiver<Result<BackendAddress, Unavailable>>,
}

impl HeldRequest {
    pub(super) fn new(
        app: Arc<AppIngress>,
        request: TrackedRequest,
        receiver: oneshot::Receiver<Result<BackendAddress, Unavailable>>,
    ) -> Self {
        Self { app, ticket: request.ticket, request: Some(request), receiver }
    }

    /// Waits until a replica accepts the request or it is rejected.
    pub(crate) async fn permit(mut self) -> Result<RequestPermit, Unavailable> {
        let result = (&mut self.receiver).await.unwrap_or(Err(Unavailable::AppRemoved));
        let request = self.request.take();
        Ok(RequestPermit::new(self.app.clone(), result?, request))
    }
}

impl Drop for HeldRequest {
    fn drop(&mut self) {
        if self.request.take().is_some() {
            self.app.client_gone(self.ticket);
            // Returns a permit that was granted in the meantime.
            if let Ok(Ok(address)) = self.receiver.try_recv() {
                self.app.finish(address.replica(), RequestOutcome::ClientGone);
            }
        }
    }
}
