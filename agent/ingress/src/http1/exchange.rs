//! One request and its response, between a client's connection and a replica.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bellows_agent_core::traffic::{DeclineReason, RequestKey, RequestOutcome, ResultKind};

use super::client::{AfterRequest, ClientConnection};
use super::forward::{ForwardedResponse, ResponseForwarder};
use super::framing::{BodyFraming, InvalidChunk};
use super::request::{InvalidRequest, RequestHeader};
use super::response::ResponseContext;
use super::upstream::ReplicaPort;
use super::upstream_stream::UpstreamStream;
use crate::apps::app::BackendAddress;
use crate::apps::app_port::AppPort;
use crate::apps::permit::RequestPermit;
use crate::apps::sticky::{RequestIdentity, SessionCookie};
use crate::config::ExchangeTimeouts;
use crate::connections::buffer::PooledBuffer;
use crate::connections::stream::{ByteStream, receive, send};
use crate::connections::tunnel::tunnel;
use crate::responses::error_response::ErrorResponse;

/// Time that a client has in addition to the replica's, to read a response or to send a body.
const CLIENT_EXTRA_TIME: Duration = Duration::from_secs(60);

/// A client that gives up looks like one that only ends its sending direction. The latter does so right after its
/// request.
pub(super) const HALF_CLOSE_WITHIN: Duration = Duration::from_millis(250);

/// Most headers fit into this capacity.
pub(super) const HEADER_CAPACITY: usize = 1000;

pub(crate) struct Exchange<'c, S> {
    connection: &'c ClientConnection<S>,
    request: RequestHeader,
    key: RequestKey,
    cookie: Option<Box<SessionCookie>>,
    /// The part of the body that is not read yet.
    body: BodyFraming,
    max_body: u64,
    /// Bytes of `max_body` that are left.
    body_allowance: u64,
    /// The header as it is sent to the replica. Empty until the first attempt.
    header: Vec<u8>,
    timeouts: ExchangeTimeouts,
    /// The client has ended its sending direction. It may still read.
    half_closed: bool,
    /// The replica was told that the client has left, so the request is not sent again.
    is_abandoned: bool,
}

pub(crate) enum ExchangeResult {
    Done(AfterRequest),
    /// The client has received nothing yet and gets this response.
    Failed(ErrorResponse),
    /// The replica received no byte of the request.
    Declined(RequestPermit, DeclineReason),
}

pub(super) enum ExchangeError {
    /// The replica failed before any byte of its response was forwarded.
    Replica(ErrorResponse),
    /// The replica received no byte of the request.
    Unreachable,
    /// The request is invalid or too slow.
    Client(ErrorResponse),
    /// The client is gone, or must notice that the response is incomplete.
    Abort(RequestOutcome),
}

impl<'c, S: ByteStream> Exchange<'c, S> {
    pub(crate) fn new(
        connection: &'c ClientConnection<S>,
        request: RequestHeader,
        RequestIdentity { key, cookie, .. }: RequestIdentity,
        max_body: u64,
        timeouts: ExchangeTimeouts,
    ) -> Self {
        let (body, header) = (request.body, Vec::new());
        Self {
            connection,
            body,
            request,
            key,
            cookie,
            max_body,
            body_allowance: max_body,
            header,
            timeouts,
            half_closed: false,
            is_abandoned: false,
        }
    }

    /// Returns how many of these bytes belong to the body, and counts their content against its limit.
    fn take_body(&mut self, bytes: &[u8]) -> Result<usize, ExchangeError> {
        let part = self.body.take_part(bytes).map_err(invalid_body)?;
        let left = self.body_allowance.checked_sub(part.content_length as u64);
        let too_large = || ExchangeError::Client(ErrorResponse::body_too_large(self.max_body));
        self.body_allowance = left.ok_or_else(too_large)?;
        Ok(part.length)
    }

    pub(crate) fn is_half_closed(&self) -> bool {
        self.half_closed
    }

    /// Buffers what the client sends, as far as there is space. Fails when the client has disconnected.
    pub(crate) fn poll_client(&mut self, cx: &mut Context<'_>, inbound: &mut PooledBuffer) -> io::Result<()> {
        while !self.half_closed && !inbound.spare().is_empty() {
            match self.connection.stream.poll_recv(cx, inbound.spare()) {
                Poll::Pending => return Ok(()),
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Ready(Ok(0)) => self.half_closed = true,
                Poll::Ready(Ok(count)) => inbound.advance(count),
            }
        }
        Ok(())
    }

    /// Sends the request to a replica and its response to the client.
    pub(crate) async fn run(
        &mut self,
        inbound: &mut PooledBuffer,
        mut permit: RequestPermit,
        port: AppPort,
    ) -> ExchangeResult {
        let replica = permit.address().replica();
        permit.set_key(self.key);
        let upstream = match self.connect(&permit, port).await {
            Ok(upstream) => upstream,
            Err(reason) => return ExchangeResult::Declined(permit, reason),
        };
        self.connection.update_logged(|request| request.handed_to(replica));
        match self.forward(inbound, upstream, &permit).await {
            Ok(after) => {
                permit.set_outcome(RequestOutcome::Answered);
                ExchangeResult::Done(after)
            }
            Err(ExchangeError::Unreachable) => {
                // The whole body is still in the buffer, and the next attempt takes it again.
                self.body = self.request.body;
                self.body_allowance = self.max_body;
                self.connection.update_logged(crate::apps::access_log::LoggedRequest::taken_back);
                ExchangeResult::Declined(permit, DeclineReason::Unreachable)
            }
            Err(ExchangeError::Client(response)) => ExchangeResult::Failed(response),
            Err(ExchangeError::Replica(response)) => {
                tracing::debug!(%replica, reason = response.reason, "a replica failed a request");
                permit.set_outcome(RequestOutcome::Failed);
                ExchangeResult::Failed(response)
            }
            Err(ExchangeError::Abort(outcome)) => {
                permit.set_outcome(outcome);
                // For HTTP/1.0, a normal end of the connection may be the normal end of the response.
                ExchangeResult::Done(if self.request.is_http10() { AfterRequest::Reset } else { AfterRequest::Abort })
            }
        }
    }

    /// Less common connections are boxed: without this, the future of each local request would be five times as large.
    async fn connect(&self, permit: &RequestPermit, port: AppPort) -> Result<UpstreamStream, DeclineReason> {
        let worker = &self.connection.worker;
        match *permit.address() {
            BackendAddress::Remote { .. } => {
                Box::pin(worker.remote_stream(permit, port)).await.map(UpstreamStream::Remote)
            }
            BackendAddress::Local { replica, attempt, address, .. } => {
                permit.until_awake().await?;
                let to = ReplicaPort { replica, attempt, address, port: port.number };
                let upstream = match port.http2 {
                    false => worker.pool.take(to).await.map(UpstreamStream::Local),
                    true => Box::pin(worker.h2_stream(to)).await.map(UpstreamStream::LocalH2),
                };
                upstream.map_err(|error| {
                    tracing::debug!(%replica, %error, "cannot connect to a replica");
                    DeclineReason::Unreachable
                })
            }
        }
    }

    async fn forward(
        &mut self,
        inbound: &mut PooledBuffer,
        upstream: UpstreamStream,
        permit: &RequestPermit,
    ) -> Result<AfterRequest, ExchangeError> {
        if self.header.is_empty() {
            self.header.reserve(HEADER_CAPACITY);
            self.request.write(
                inbound.filled(),
                self.connection.client,
                self.connection.entry.caller(),
                &mut self.header,
            );
            inbound.consume(self.request.length);
        }
        let first = self.take_body(inbound.filled())?;
        let complete = self.body.is_complete();
        self.connection.set_deadlines(&upstream, self.timeouts.response);
        let sent = send(&upstream, &self.header, &inbound.filled()[..first]).await;
        let retry = RetryCheck { complete, sent_before: upstream.count_sent(self.header.len() + first) };
        if sent.is_err() && retry.is_safe(&upstream) {
            return Err(ExchangeError::Unreachable);
        }
        if !complete {
            inbound.consume(first); // a complete request stays in the buffer for a retry
        }
        let mut response = self.exchange_bodies(inbound, &upstream, permit, retry, sent.is_ok()).await;
        // A replica that closes its connection because the client has left has not failed.
        if self.is_abandoned && matches!(response, Err(ExchangeError::Unreachable | ExchangeError::Replica(_))) {
            response = Err(ExchangeError::Abort(RequestOutcome::ClientGone));
        }
        if complete && !matches!(response, Err(ExchangeError::Unreachable)) {
            inbound.consume(first);
        }
        self.finish(inbound, upstream, permit, response?).await
    }

    /// Returns the replica's connection to the pool, or tunnels an upgraded protocol.
    async fn finish(
        &mut self,
        inbound: &mut PooledBuffer,
        upstream: UpstreamStream,
        permit: &RequestPermit,
        response: ForwardedResponse,
    ) -> Result<AfterRequest, ExchangeError> {
        let ForwardedResponse { header, keep_alive, rest } = response;
        if header.status == 101 {
            Box::pin(tunnel((&self.connection.stream, inbound), (&upstream, rest), self.timeouts.stream, permit)).await;
            return Ok(AfterRequest::Abort);
        }
        let complete = self.body.is_complete();
        let reusable = header.persistent && complete && rest.is_empty() && !self.is_abandoned;
        match upstream {
            UpstreamStream::Local(upstream) if reusable => self.connection.worker.pool.put_back(upstream),
            UpstreamStream::Remote(stream) if reusable => stream.end_keeping_connection(),
            upstream => upstream.abort(),
        }
        let keep_alive = keep_alive && complete && !self.half_closed;
        Ok(if keep_alive { AfterRequest::KeepAlive } else { AfterRequest::Close })
    }

    /// Forwards the response while the rest of the request is still being sent.
    async fn exchange_bodies(
        &mut self,
        inbound: &mut PooledBuffer,
        upstream: &UpstreamStream,
        permit: &RequestPermit,
        retry: RetryCheck,
        mut sending: bool,
    ) -> Result<ForwardedResponse, ExchangeError> {
        let request_complete = Cell::new(self.body.is_complete());
        let response_started = Cell::new(false);
        let context = ResponseContext {
            method: self.request.method_kind,
            http10: self.request.is_http10(),
            keep_alive: self.request.persistent,
            upgrade: self.request.upgrade.is_some(),
        };
        let cookie = self.cookie.take();
        let forwarder = ResponseForwarder {
            cookie: cookie.as_deref(),
            connection: self.connection,
            upstream,
            permit,
            retry,
            request_complete: &request_complete,
            response_started: &response_started,
            context,
            timeouts: self.timeouts,
        };
        let result = {
            let mut response = pin!(forwarder.run());
            let mut request = pin!(self.send_request(inbound, upstream, permit, &request_complete, &response_started));
            poll_fn(|cx| {
                if sending && let Poll::Ready(sent) = request.as_mut().poll(cx) {
                    sending = false;
                    sent?;
                }
                response.as_mut().poll(cx)
            })
            .await
        };
        self.cookie = cookie;
        result
    }

    /// Sends the rest of the request, and tells the replica when the client leaves. An error ends the exchange.
    ///
    /// Otherwise the request stays counted until the replica answers, closes or times out, because it may still work on
    /// it.
    async fn send_request(
        &mut self,
        inbound: &mut PooledBuffer,
        upstream: &UpstreamStream,
        permit: &RequestPermit,
        request_complete: &Cell<bool>,
        response_started: &Cell<bool>,
    ) -> Result<(), ExchangeError> {
        let client_gone = || ExchangeError::Abort(RequestOutcome::ClientGone);
        let end = match self.send_body(inbound, upstream, request_complete).await {
            Ok(end) => end,
            // Once a response has started, no error response can be sent.
            Err(_) if response_started.get() => return Err(client_gone()),
            Err(error) => return Err(error),
        };
        match end {
            SendingEnd::ReplicaClosed => return Ok(()),
            SendingEnd::ClientGone if response_started.get() => return Err(client_gone()),
            SendingEnd::ClientGone | SendingEnd::ClientHalfClosed => {}
        }
        if !response_started.get() {
            permit.record(ResultKind::Abandoned);
            if self.timeouts.response.is_none() {
                // The deadline of a gRPC call has left with its client.
                self.connection.set_deadlines(upstream, Some(self.timeouts.body));
            }
        }
        self.is_abandoned = true;
        poll_fn(|cx| upstream.poll_close(cx)).await.map_err(|_| client_gone())
    }

    /// Sends the rest of the body. Afterwards it buffers what the client sends, until the client leaves.
    async fn send_body(
        &mut self,
        inbound: &mut PooledBuffer,
        upstream: &UpstreamStream,
        request_complete: &Cell<bool>,
    ) -> Result<SendingEnd, ExchangeError> {
        while !self.body.is_complete() {
            if inbound.is_empty() {
                match receive(&self.connection.stream, inbound.spare()).await {
                    Ok(0) | Err(_) => return Ok(SendingEnd::ClientGone),
                    Ok(count) => inbound.advance(count),
                }
            }
            let count = self.take_body(inbound.filled())?;
            self.connection.set_deadlines(upstream, self.timeouts.response);
            if send(upstream, &inbound.filled()[..count], b"").await.is_err() {
                return Ok(SendingEnd::ReplicaClosed);
            }
            inbound.consume(count);
        }
        request_complete.set(true);
        let sent_at = Instant::now();
        let end = poll_fn(|cx| {
            let was_open = !self.half_closed;
            match self.poll_client(cx, inbound) {
                Err(_) => Poll::Ready(SendingEnd::ClientGone),
                Ok(()) if was_open && self.half_closed && sent_at.elapsed() > HALF_CLOSE_WITHIN => {
                    Poll::Ready(SendingEnd::ClientHalfClosed)
                }
                Ok(()) => Poll::Pending,
            }
        });
        Ok(end.await)
    }
}

/// Why nothing more is sent to the replica.
enum SendingEnd {
    /// It may have responded before it closed the connection.
    ReplicaClosed,
    ClientGone,
    /// The client has probably left. It still gets a response if the replica sends one.
    ClientHalfClosed,
}

impl<S: ByteStream> ClientConnection<S> {
    /// Restarts the timeouts of both sides. The client gets more time, so that it still receives the response about the replica's timeout.
    pub(super) fn set_deadlines(&self, upstream: &UpstreamStream, timeout: Option<Duration>) {
        upstream.deadline().set_or_clear(timeout);
        self.stream.deadline().set_or_clear(timeout.map(|timeout| timeout + CLIENT_EXTRA_TIME));
    }
}

/// Decides whether a request may be sent to another replica: the buffer must still hold all of it, and no byte may have reached the app.
#[derive(Clone, Copy)]
pub(super) struct RetryCheck {
    complete: bool,
    sent_before: u64,
}

impl RetryCheck {
    pub(super) fn is_safe(self, upstream: &UpstreamStream) -> bool {
        self.complete && upstream.received_nothing(self.sent_before)
    }
}

fn invalid_body(_: InvalidChunk) -> ExchangeError {
    let error = InvalidRequest { status: 400, reason: "the chunked encoding of the body is malformed" };
    ExchangeError::Client(ErrorResponse::invalid(error))
}
