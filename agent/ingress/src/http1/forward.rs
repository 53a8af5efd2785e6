//! Forwards a replica's response to the client.

use std::cell::Cell;

use bellows_agent_core::traffic::{RequestOutcome, ResultKind};

use super::client::ClientConnection;
use super::exchange::{ExchangeError, HEADER_CAPACITY, RetryCheck};
use super::framing::BodyFraming;
use super::grpc_status::{GrpcTrailers, result_in};
use super::response::{InvalidResponse, ResponseContext, ResponseHeader};
use super::upstream_stream::UpstreamStream;
use crate::apps::permit::RequestPermit;
use crate::apps::sticky::SessionCookie;
use crate::config::ExchangeTimeouts;
use crate::connections::buffer::PooledBuffer;
use crate::connections::stream::{ByteStream, receive, send};
use crate::responses::error_response::ErrorResponse;

/// A response that was forwarded completely.
pub(super) struct ForwardedResponse {
    pub(super) header: ResponseHeader,
    /// The client's connection may serve another request.
    pub(super) keep_alive: bool,
    /// What the replica sent after the response.
    pub(super) rest: PooledBuffer,
}

pub(super) struct ResponseForwarder<'a, S> {
    pub(super) connection: &'a ClientConnection<S>,
    pub(super) upstream: &'a UpstreamStream,
    pub(super) permit: &'a RequestPermit,
    pub(super) cookie: Option<&'a SessionCookie>,
    pub(super) retry: RetryCheck,
    /// The body of the request was sent completely.
    pub(super) request_complete: &'a Cell<bool>,
    /// The client has received a part of the response.
    pub(super) response_started: &'a Cell<bool>,
    pub(super) context: ResponseContext,
    pub(super) timeouts: ExchangeTimeouts,
}

impl<S: ByteStream> ResponseForwarder<'_, S> {
    pub(super) async fn run(self) -> Result<ForwardedResponse, ExchangeError> {
        let (mut buffer, mut header_text) = (PooledBuffer::new(), Vec::with_capacity(HEADER_CAPACITY));
        let (header, keep_alive) = self.read_header(&mut buffer, &mut header_text).await?;
        let mut trailers = self.begin_response(&header, &mut header_text);
        let mut body = header.body;
        let is_stream = !matches!(body, BodyFraming::Length(_));
        let timeout = if is_stream { self.timeouts.stream } else { Some(self.timeouts.body) };
        loop {
            if let Some(kind) = trailers.as_mut().and_then(|trailers| trailers.read(body, buffer.filled())) {
                self.permit.record(kind);
            }
            let invalid = |_| self.failed(&header_text, "its chunked encoding is malformed");
            if header.removes_chunks {
                let mut content = Vec::new();
                let count = body.take_content(buffer.filled(), &mut content).map_err(invalid)?;
                buffer.consume(count);
                self.send(&header_text, &content).await?;
                header_text.clear();
            } else {
                let count = body.take(buffer.filled()).map_err(invalid)?;
                self.send_part(&mut header_text, &mut buffer, count).await?;
            }
            self.connection.set_deadlines(self.upstream, timeout);
            if body.is_complete() {
                return Ok(ForwardedResponse { header, keep_alive, rest: buffer });
            }
            match receive(self.upstream, buffer.spare()).await {
                Ok(0) if body == BodyFraming::UntilClose && !self.upstream.deadline().expired() => {
                    return Ok(ForwardedResponse { header, keep_alive, rest: buffer });
                }
                // A stream that was idle for too long is no failure of the replica.
                Ok(0) if is_stream && self.upstream.deadline().expired() => {
                    return Err(ExchangeError::Abort(RequestOutcome::ClientGone));
                }
                Ok(0) | Err(_) => return Err(ExchangeError::Abort(RequestOutcome::Failed)),
                Ok(count) => buffer.advance(count),
            }
        }
    }

    /// Counts the response and adds the sticky cookie. Returns a reader if the result of a gRPC call is still to come.
    fn begin_response(&self, header: &ResponseHeader, text: &mut Vec<u8>) -> Option<Box<GrpcTrailers>> {
        self.permit.note_answer();
        self.connection.count_response(header.status);
        let kind = match header.status {
            500.. => Some(ResultKind::Failure),
            200 if self.connection.client.grpc && matches!(header.body, BodyFraming::Chunked(_)) => result_in(text),
            200 if self.connection.client.grpc => result_in(text).or(Some(ResultKind::Success)),
            _ => Some(ResultKind::Success),
        };
        self.permit.response_began(kind);
        // A new session must not stay on a replica that has failed its first request.
        if let Some(cookie) = self.cookie.filter(|_| kind != Some(ResultKind::Failure)) {
            cookie.add_to(text, self.permit.address().replica());
        }
        kind.is_none().then(Box::default)
    }

    /// Sends the header, if it was not sent yet, and `count` bytes of the body. When the rewritten header is not longer than the received
    /// one, both are sent as one piece, which is less work for the kernel.
    async fn send_part(
        &self,
        header: &mut Vec<u8>,
        buffer: &mut PooledBuffer,
        count: usize,
    ) -> Result<(), ExchangeError> {
        let joined = buffer.prepend(header);
        if joined && header.len() + count > 0 {
            self.send(&buffer.filled()[..header.len() + count], b"").await?;
            buffer.consume(header.len());
        } else if !joined {
            self.send(header, &buffer.filled()[..count]).await?;
        }
        header.clear();
        buffer.consume(count);
        Ok(())
    }

    /// Reads the header of the final response. Forwards interim ones (status 100 and 103).
    async fn read_header(
        &self,
        buffer: &mut PooledBuffer,
        text: &mut Vec<u8>,
    ) -> Result<(ResponseHeader, bool), ExchangeError> {
        loop {
            let keep_alive =
                self.context.keep_alive && self.request_complete.get() && !self.connection.worker.is_shutting_down();
            let context = ResponseContext { keep_alive, ..self.context };
            let parsed = match buffer.is_empty() {
                true => None,
                false => ResponseHeader::rewrite(buffer.filled(), context, text).map_err(invalid_response)?,
            };
            match parsed {
                None => self.receive_more(buffer).await?,
                Some((header, _)) if header.status < 200 && header.status != 101 => {
                    buffer.consume(header.length);
                    if !self.context.http10 {
                        self.send(text, b"").await?;
                    }
                    text.clear();
                }
                Some((header, keep_alive)) => {
                    buffer.consume(header.length);
                    return Ok((header, keep_alive));
                }
            }
        }
    }

    async fn receive_more(&self, buffer: &mut PooledBuffer) -> Result<(), ExchangeError> {
        let expired = || self.upstream.deadline().expired();
        match receive(self.upstream, buffer.spare()).await {
            Ok(0) if expired() && self.request_complete.get() => {
                Err(ExchangeError::Replica(ErrorResponse::replica_timeout()))
            }
            Ok(0) if expired() => Err(ExchangeError::Client(ErrorResponse::body_timeout())),
            Ok(0) if buffer.is_empty() && self.retry.is_safe(self.upstream) => Err(ExchangeError::Unreachable),
            Ok(0) => Err(replica_failed("it closed the connection before it responded")),
            Err(error) => Err(replica_failed(&format!("its connection failed ({error})"))),
            Ok(count) => {
                buffer.advance(count);
                Ok(())
            }
        }
    }

    async fn send(&self, header: &[u8], body: &[u8]) -> Result<(), ExchangeError> {
        // Limits the time for which a client may not read.
        self.connection.set_deadlines(self.upstream, Some(self.timeouts.body));
        self.response_started.set(true);
        let sent = send(&self.connection.stream, header, body).await;
        sent.map_err(|_| ExchangeError::Abort(RequestOutcome::ClientGone))
    }

    /// Responds with an error if the header was not forwarded yet. Otherwise the response can only be aborted.
    fn failed(&self, unsent_header: &[u8], what: &str) -> ExchangeError {
        if unsent_header.is_empty() { ExchangeError::Abort(RequestOutcome::Failed) } else { replica_failed(what) }
    }
}

fn replica_failed(what: &str) -> ExchangeError {
    ExchangeError::Replica(ErrorResponse::replica_failed(what))
}

fn invalid_response(error: InvalidResponse) -> ExchangeError {
    replica_failed(error.0)
}
