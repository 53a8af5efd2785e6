//! Queue of messages to one agent. It is bounded: the session of an agent that does not read its messages is closed.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bellows_proto::node as wire;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::Stream;
use tonic::Status;

/// Queued messages for each agent. With `ORDERS_PER_MESSAGE` orders of about 300 bytes in each, the queue has 75 MiB in the worst case.
const QUEUE_LENGTH: usize = 256;

/// Keeps messages far below gRPC's limit of 4 MiB.
pub(super) const ORDERS_PER_MESSAGE: usize = 1_000;

/// Must stay small, because even an empty channel has room for 32 messages, and each agent has one.
pub(super) type QueuedMessage = Box<dyn FnOnce() -> wire::to_agent::Body + Send>;

/// The driver's end of the queue.
pub(crate) struct Outbox {
    queue: mpsc::Sender<QueuedMessage>,
    closing: oneshot::Sender<LastMessage>,
    /// Closed when the outbox is dropped, which [`OutboxClosed`] reports to the reading side.
    _open: oneshot::Sender<Infallible>,
}

struct LastMessage {
    refusal: wire::Refusal,
    /// Skips the queued messages.
    skip_queue: bool,
}

/// Reports that the driver has dropped the outbox.
pub(crate) struct OutboxClosed(oneshot::Receiver<Infallible>);

impl OutboxClosed {
    /// Waits until the session is closed.
    pub(crate) async fn closed(self) {
        // No value of type `Infallible` can be sent, so only a drop ends this.
        let Err(_dropped) = self.0.await;
    }
}

/// The connection's end of the queue.
pub(crate) struct OutboxStream {
    queue: mpsc::Receiver<QueuedMessage>,
    closing: oneshot::Receiver<LastMessage>,
    /// Sent when the queue is empty.
    last: Option<wire::Refusal>,
    ended: bool,
}

/// The agent reads its messages too slowly.
#[derive(Debug)]
pub(crate) struct OutboxFull;

pub(crate) fn outbox() -> (Outbox, OutboxStream, OutboxClosed) {
    let (sender, queue) = mpsc::channel(QUEUE_LENGTH);
    let (close, closing) = oneshot::channel();
    let (open, closed) = oneshot::channel();
    (
        Outbox { queue: sender, closing: close, _open: open },
        OutboxStream { queue, closing, last: None, ended: false },
        OutboxClosed(closed),
    )
}

impl Outbox {
    /// Queues a message without waiting. If the connection is closed, the message is dropped: its handler reports the disconnect.
    pub(crate) fn send(&self, body: wire::to_agent::Body) -> Result<(), OutboxFull> {
        self.send_with(Box::new(|| body))
    }

    /// Queues a message that the connection builds when it can send it. A large message for all agents thus does not block the driver,
    /// and the queues do not hold a copy each.
    pub(super) fn send_with(&self, build: QueuedMessage) -> Result<(), OutboxFull> {
        match self.queue.try_send(build) {
            Err(mpsc::error::TrySendError::Full(_)) => Err(OutboxFull),
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => Ok(()),
        }
    }

    /// Ends the session at once and drops the queued messages.
    pub(crate) fn close(self, refusal: wire::Refusal) {
        self.end(LastMessage { refusal, skip_queue: true });
    }

    /// Ends the session after the queued messages.
    pub(crate) fn close_after_queue(self, refusal: wire::Refusal) {
        self.end(LastMessage { refusal, skip_queue: false });
    }

    fn end(self, last: LastMessage) {
        // The connection may already be closed.
        let _ = self.closing.send(last);
    }
}

fn message(refusal: wire::Refusal) -> wire::ToAgent {
    wire::ToAgent { body: Some(wire::to_agent::Body::Refusal(refusal)) }
}

impl Stream for OutboxStream {
    type Item = Result<wire::ToAgent, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        if self.last.is_none()
            && let Poll::Ready(last) = Pin::new(&mut self.closing).poll(context)
        {
            match last {
                Ok(LastMessage { refusal, skip_queue: false }) => self.last = Some(refusal),
                other => {
                    self.ended = true;
                    return Poll::Ready(other.ok().map(|last| Ok(message(last.refusal))));
                }
            }
        }
        match (self.queue.poll_recv(context), self.last.is_some()) {
            (Poll::Ready(Some(build)), _) => Poll::Ready(Some(Ok(wire::ToAgent { body: Some(build()) }))),
            (Poll::Ready(None), true) => {
                self.ended = true;
                Poll::Ready(self.last.take().map(|refusal| Ok(message(refusal))))
            }
            // The outbox was dropped after `closing` was polled above, so its last message may have arrived since then.
            (Poll::Ready(None), false) => match Pin::new(&mut self.closing).poll(context) {
                Poll::Pending => Poll::Pending,
                Poll::Ready(last) => {
                    self.ended = true;
                    Poll::Ready(last.ok().map(|last| Ok(message(last.refusal))))
                }
            },
            (Poll::Pending, _) => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_stream::StreamExt as _;

    fn acknowledge() -> wire::to_agent::Body {
        wire::to_agent::Body::Acknowledge(wire::Acknowledge::default())
    }

    #[tokio::test]
    async fn a_slow_agent_gets_the_reason_first() {
        let (outbox, mut stream, closed) = outbox();
        for _ in 0..QUEUE_LENGTH {
            outbox.send(acknowledge()).expect("the queue has room");
        }
        assert!(outbox.send(acknowledge()).is_err());
        outbox.close(wire::Refusal { text: "too slow".to_owned(), ..Default::default() });
        let first = stream.next().await.expect("a message").expect("no error").body;
        assert!(matches!(first, Some(wire::to_agent::Body::Refusal(refusal)) if refusal.text == "too slow"));
        assert!(stream.next().await.is_none());
        closed.closed().await;
    }

    #[tokio::test]
    async fn queued_orders_arrive_before_the_last_message() {
        let (outbox, mut stream, closed) = outbox();
        outbox.send(acknowledge()).expect("the queue has room");
        outbox.send(acknowledge()).expect("the queue has room");
        outbox.close_after_queue(wire::Refusal { text: "removed".to_owned(), ..Default::default() });
        let mut received = Vec::new();
        while let Some(message) = stream.next().await {
            received.push(message.expect("no error").body.expect("a body"));
        }
        assert_eq!(received[..2], [acknowledge(), acknowledge()]);
        assert!(matches!(&received[2..], [wire::to_agent::Body::Refusal(refusal)] if refusal.text == "removed"));
        closed.closed().await;
    }

    #[tokio::test]
    async fn a_message_is_built_when_the_connection_reads_it() {
        let (outbox, mut stream, _closed) = outbox();
        let (built, mut was_built) = oneshot::channel();
        let build = move || {
            built.send(()).expect("the test waits");
            acknowledge()
        };
        outbox.send_with(Box::new(build)).expect("the queue has room");
        assert!(was_built.try_recv().is_err());
        assert_eq!(stream.next().await.expect("a message").expect("no error").body, Some(acknowledge()));
    }

    #[tokio::test]
    async fn a_dropped_outbox_ends_the_stream() {
        let (outbox, mut stream, closed) = outbox();
        drop(outbox);
        assert!(stream.next().await.is_none());
        closed.closed().await;
    }
}
