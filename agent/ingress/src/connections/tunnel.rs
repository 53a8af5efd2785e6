//! Forwards bytes in both directions after a protocol upgrade, until both sides have ended or one has failed.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bellows_agent_core::traffic::RequestOutcome;

use super::buffer::PooledBuffer;
use super::stream::{ByteStream, receive, send};
use crate::apps::permit::RequestPermit;

/// After the replica has closed its side, the connection is a request only while the client sends something in each such interval.
const HALF_CLOSED_INTERVAL: Duration = Duration::from_secs(1);

/// Starts with the bytes that were already read. The end of one direction is passed on, and the other may continue. Closes both when nothing
/// was transferred for the idle time, if there is one. Returns false if a connection failed.
pub(crate) async fn tunnel<A: ByteStream, B: ByteStream>(
    (client, from_client): (&A, &mut PooledBuffer),
    (replica, mut from_replica): (&B, PooledBuffer),
    idle: Option<Duration>,
    permit: &RequestPermit,
) -> bool {
    let progress = TunnelProgress::new(permit, || {
        client.deadline().set_or_clear(idle);
        replica.deadline().set_or_clear(idle);
    });
    let forth = pin!(forward(client, replica, from_client, || progress.client_sent()));
    let back = pin!(forward(replica, client, &mut from_replica, || progress.replica_sent()));
    progress.run(forth, back).await
}

/// Follows the two directions of a connection, and counts it as a request for as long as it is one.
pub(crate) struct TunnelProgress<'a, F> {
    permit: &'a RequestPermit,
    restart_deadlines: F,
    has_client_sent: Cell<bool>,
}

impl<'a, F: Fn()> TunnelProgress<'a, F> {
    pub(crate) fn new(permit: &'a RequestPermit, restart_deadlines: F) -> Self {
        restart_deadlines();
        Self { permit, restart_deadlines, has_client_sent: Cell::new(false) }
    }

    pub(crate) fn client_sent(&self) {
        self.has_client_sent.set(true);
        (self.restart_deadlines)();
    }

    pub(crate) fn replica_sent(&self) {
        self.permit.note_answer();
        (self.restart_deadlines)();
    }

    /// Runs the directions to the replica and back until both have ended. Returns false as soon as one of them does.
    pub(crate) async fn run(
        &self,
        mut forth: Pin<&mut impl Future<Output = bool>>,
        mut back: Pin<&mut impl Future<Output = bool>>,
    ) -> bool {
        let (mut forth_ended, mut back_ended) = (false, false);
        let failed = poll_fn(|cx| {
            let failed =
                poll_failed(forth.as_mut(), cx, &mut forth_ended) || poll_failed(back.as_mut(), cx, &mut back_ended);
            if failed || back_ended { Poll::Ready(failed) } else { Poll::Pending }
        });
        match failed.await {
            true => false,
            // Boxed, so that its timer does not add to the size of every connection.
            false => forth_ended || Box::pin(self.finish_half_closed(forth)).await,
        }
    }

    /// A client's pool may keep a closed connection for hours, which must not keep the replica running. The connection stays usable,
    /// because the replica may have closed only its sending direction.
    async fn finish_half_closed(&self, mut forth: Pin<&mut impl Future<Output = bool>>) -> bool {
        loop {
            self.has_client_sent.set(false);
            if let Ok(completed) = tokio::time::timeout(HALF_CLOSED_INTERVAL, forth.as_mut()).await {
                return completed;
            }
            if !self.has_client_sent.get() {
                self.permit.release(RequestOutcome::Answered);
                return forth.await;
            }
        }
    }
}

fn poll_failed(direction: Pin<&mut impl Future<Output = bool>>, cx: &mut Context<'_>, ended: &mut bool) -> bool {
    let polled = if *ended { Poll::Pending } else { direction.poll(cx) };
    *ended |= polled.is_ready();
    polled == Poll::Ready(false)
}

/// Returns false if a connection failed before the end of the stream.
async fn forward(
    from: &impl ByteStream,
    to: &impl ByteStream,
    buffer: &mut PooledBuffer,
    transferred: impl Fn(),
) -> bool {
    loop {
        if !buffer.is_empty() {
            if send(to, buffer.filled(), b"").await.is_err() {
                return false;
            }
            let count = buffer.filled().len();
            buffer.consume(count);
            transferred();
        }
        match receive(from, buffer.spare()).await {
            Ok(0) => return poll_fn(|cx| to.poll_close(cx)).await.is_ok(),
            Ok(count) => buffer.advance(count),
            Err(_) => return false,
        }
    }
}
