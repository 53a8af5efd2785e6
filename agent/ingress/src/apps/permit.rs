//! Permission to send a request to a replica, and the wait for it.

use std::cell::Cell;
use std::sync::Arc;

use bellows_agent_core::traffic::balancer::TrackedRequest;
use bellows_agent_core::traffic::{
    DeclineReason, RequestKey, RequestOutcome, RequestResult, ResponseStart, ResultKind, Ticket, Unavailable,
};
use bellows_agent_core::{ReplicaId, Timestamp};
use tokio::sync::oneshot;

use super::app::{AdmissionResult, AppIngress, BackendAddress};

/// A request that is counted in a replica until the permit is dropped.
pub(crate) struct RequestPermit {
    app: Arc<AppIngress>,
    address: BackendAddress,
    /// Absent if another ingress sent the request, and with `no_wake`.
    request: Option<TrackedRequest>,
    no_wake: Option<Box<NoWakeRequest>>,
    outcome: RequestOutcome,
    counted: Cell<bool>,
    sent_at: Timestamp,
    /// See `TrackedRequest::ahead`.
    ahead: Cell<u32>,
    has_response: Cell<bool>,
    key: RequestKey,
    /// The latest result that was recorded. A response can break after its header was recorded as a success.
    recorded: Cell<Option<ResultKind>>,
}

impl RequestPermit {
    pub(crate) fn new(app: Arc<AppIngress>, address: BackendAddress, request: Option<TrackedRequest>) -> Self {
        let (sent_at, has_response) = (app.clock.now(), Cell::new(false));
        let ahead = Cell::new(request.as_ref().map_or(0, |request| request.ahead));
        Self {
            ahead,
            app,
            address,
            request,
            no_wake: None,
            outcome: RequestOutcome::ClientGone,
            counted: Cell::new(true),
            sent_at,
            has_response,
            key: RequestKey::default(),
            recorded: Cell::new(None),
        }
    }

    pub(crate) fn without_wake(app: Arc<AppIngress>, address: BackendAddress, request: NoWakeRequest) -> Self {
        let mut permit = Self::new(app, address, None);
        permit.no_wake = Some(Box::new(request));
        permit
    }

    /// Waits until a standby replica of this node is awake. No connection to it may be used before, not even an idle one.
    ///
    /// The wait is boxed, so that it does not enlarge the future of every request.
    pub(crate) async fn until_awake(&self) -> Result<(), DeclineReason> {
        match self.address {
            BackendAddress::Local { replica, attempt, awaits_wake: true, .. } => {
                Box::pin(self.app.until_awake(replica, attempt)).await
            }
            _ => Ok(()),
        }
    }

    /// Notes that the replica has begun its response, or has accepted a TCP connection. Without `kind`, the result
    /// follows later.
    pub(crate) fn response_began(&self, kind: Option<ResultKind>) {
        if self.request.is_some() && self.counted.get() && !self.has_response.replace(true) {
            let is_server_error = kind == Some(ResultKind::Failure);
            let response = ResponseStart { sent_at: self.sent_at, ahead: self.ahead.get(), is_server_error };
            self.app.response_began(self.address.replica(), response, kind.and_then(|kind| self.new_result(kind)));
        }
    }

    /// Records what the request says about its replica.
    pub(crate) fn record(&self, kind: ResultKind) {
        if let Some(result) = self.new_result(kind) {
            self.app.record(result);
        }
    }

    /// Returns `None` for a request that this ingress does not judge, or that has a failure already.
    fn new_result(&self, kind: ResultKind) -> Option<RequestResult> {
        self.request.as_ref()?;
        let kind = match (self.recorded.get(), kind) {
            (None, _) => kind,
            (Some(ResultKind::Success), ResultKind::Failure) => ResultKind::BrokenOff,
            (Some(_), _) => return None,
        };
        self.recorded.set(Some(kind));
        Some(RequestResult { replica: self.address.replica(), key: self.key, sent_at: self.sent_at, kind })
    }

    pub(crate) fn set_key(&mut self, key: RequestKey) {
        self.key = key;
    }

    /// Takes in how many requests the owner of a remote replica counts in it, including this one.
    pub(crate) fn set_total(&self, count: u32) {
        self.ahead.set(count.saturating_sub(1));
        self.app.set_total(self.address.replica(), count);
    }

    pub(crate) fn app(&self) -> &Arc<AppIngress> {
        &self.app
    }

    pub(crate) fn address(&self) -> &BackendAddress {
        &self.address
    }

    /// Sets how the request ended. Without this call the client is assumed to have disconnected.
    pub(crate) fn set_outcome(&mut self, outcome: RequestOutcome) {
        if outcome == RequestOutcome::Failed {
            self.record(ResultKind::Failure);
        }
        self.outcome = outcome;
    }

    /// Notes that the replica has begun to answer.
    pub(crate) fn note_answer(&self) {
        self.app.note_answer(&self.address);
    }

    /// Stops counting the request. Only the first call has an effect.
    pub(crate) fn release(&self, outcome: RequestOutcome) {
        match self.request {
            _ if !self.counted.replace(false) => {}
            Some(_) if self.has_response.get() => self.app.finish_response(&self.address, outcome),
            Some(_) => self.app.finish(&self.address, outcome),
            None if self.no_wake.is_some() => self.app.finish_without_wake(self.address.counted_in(), outcome),
            None => self.app.finish_admitted(&self.address, outcome),
        }
    }

    /// Looks for another replica after this one declined the request. No byte of the request may have reached the app.
    pub(crate) fn declined(mut self, reason: DeclineReason) -> Result<AdmissionResult, Unavailable> {
        if let Some(mut request) = self.no_wake.as_deref().cloned() {
            request.declined.push(self.address.replica());
            self.app.lock().balancer.no_wake_declined(self.app.clock.now(), self.address.replica(), reason);
            self.release(RequestOutcome::ClientGone);
            return self.app.arrive_without_wake(request);
        }
        let Some(mut request) = self.request.take() else { return Err(Unavailable::AppRemoved) };
        let (app, now) = (self.app.clone(), self.app.clock.now());
        let mut state = app.lock();
        let (decision, dequeued) = state.balancer.declined(now, &mut request, self.address.replica(), reason);
        self.counted.set(false);
        state.end_request_at(&self.address);
        app.apply(state, request, decision, dequeued)
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        self.release(self.outcome);
    }
}

/// A request that matches its route's `no_wake`.
#[derive(Clone)]
pub(crate) struct NoWakeRequest {
    /// What it would occupy while it is held.
    pub(crate) bytes: usize,
    pub(crate) declined: Vec<ReplicaId>,
}

impl NoWakeRequest {
    pub(crate) fn new(bytes: usize) -> Self {
        Self { bytes, declined: Vec::new() }
    }
}

/// Where a held request goes.
pub(crate) struct Forwarded {
    pub(crate) address: BackendAddress,
    /// See `TrackedRequest::ahead`.
    pub(crate) ahead: u32,
}

/// A request in the app's queue. Dropping it removes it from the queue.
pub(crate) struct HeldRequest {
    app: Arc<AppIngress>,
    request: Option<TrackedRequest>,
    ticket: Ticket,
    receiver: oneshot::Receiver<Result<Forwarded, Unavailable>>,
}

impl HeldRequest {
    pub(crate) fn new(
        app: Arc<AppIngress>,
        request: TrackedRequest,
        receiver: oneshot::Receiver<Result<Forwarded, Unavailable>>,
    ) -> Self {
        Self { app, ticket: request.ticket, request: Some(request), receiver }
    }

    /// Waits until a replica accepts the request or it is rejected.
    pub(crate) async fn permit(mut self) -> Result<RequestPermit, Unavailable> {
        let result = (&mut self.receiver).await.unwrap_or(Err(Unavailable::AppRemoved));
        let mut request = self.request.take();
        let Forwarded { address, ahead } = result?;
        request.iter_mut().for_each(|request| request.ahead = ahead);
        Ok(RequestPermit::new(self.app.clone(), address, request))
    }
}

impl Drop for HeldRequest {
    fn drop(&mut self) {
        if self.request.take().is_some() {
            self.app.client_gone(self.ticket);
            // Returns a permit that was granted in the meantime.
            if let Ok(Ok(Forwarded { address, .. })) = self.receiver.try_recv() {
                self.app.finish(&address, RequestOutcome::ClientGone);
            }
        }
    }
}
