//! Queue of messages to one agent. It is bounded: the session of an agent that does not read its messages is closed.
//!
//! It encodes the messages itself. tonic's encoder would keep a buffer of the size of the largest one for each agent,
//! and would encode the list of all apps once for each.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bellows_proto::node as wire;
use bellows_types::{Fence, SessionId};
use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::Stream;

/// Queued messages for each agent. With `ORDERS_PER_MESSAGE` orders of about 300 bytes in each, the queue has 75 MiB in the worst case.
const QUEUE_LENGTH: usize = 256;

/// Keeps messages far below gRPC's limit of 4 MiB.
pub(super) const ORDERS_PER_MESSAGE: usize = 1_000;

/// Queued messages are sent together up to this size.
const BATCH_BYTES: usize = 32 << 10;

/// The number of `ToAgent.entrances`.
const ENTRANCES_FIELD: u32 = 5;

/// An encoded `ToAgent`, which is far smaller than its Rust value. It is queued in a box, because even an empty channel
/// has room for 32 items, and each agent has one.
struct QueuedMessage {
    own: Vec<u8>,
    /// The rest, which other sessions get too.
    shared: Bytes,
}

/// The driver's end of the queue.
pub(crate) struct Outbox {
    queue: mpsc::Sender<Box<QueuedMessage>>,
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

/// The connection's end of the queue: the body of a gRPC response, without its trailers.
pub(crate) struct OutboxStream {
    queue: mpsc::Receiver<Box<QueuedMessage>>,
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
        self.push(encode(&body))
    }

    /// Queues an `Entrances` message. `shared` has its other fields, encoded.
    pub(super) fn send_apps(&self, session: SessionId, fence: Fence, shared: Bytes) -> Result<(), OutboxFull> {
        let fields = wire::Entrances { fence: Some(fence.into()), session: session.0, ..Default::default() };
        let mut own = Vec::new();
        encode_key(ENTRANCES_FIELD, WireType::LengthDelimited, &mut own);
        encode_varint((fields.encoded_len() + shared.len()) as u64, &mut own);
        fields.encode_raw(&mut own);
        self.push(Box::new(QueuedMessage { own, shared }))
    }

    fn push(&self, message: Box<QueuedMessage>) -> Result<(), OutboxFull> {
        match self.queue.try_send(message) {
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

fn encode(body: &wire::to_agent::Body) -> Box<QueuedMessage> {
    let mut own = Vec::with_capacity(body.encoded_len());
    body.encode(&mut own);
    Box::new(QueuedMessage { own, shared: Bytes::new() })
}

fn message(refusal: wire::Refusal) -> Box<QueuedMessage> {
    encode(&wire::to_agent::Body::Refusal(refusal))
}

impl Stream for OutboxStream {
    type Item = Bytes;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let mut batch = Vec::new();
        while batch.len() < BATCH_BYTES {
            match self.poll_message(context) {
                Poll::Ready(Some(message)) => append_frame(&mut batch, &message),
                Poll::Ready(None) if batch.is_empty() => return Poll::Ready(None),
                Poll::Pending if batch.is_empty() => return Poll::Pending,
                Poll::Ready(None) | Poll::Pending => break,
            }
        }
        Poll::Ready(Some(batch.into()))
    }
}

/// In gRPC, a message follows a zero for "not compressed" and its length in four bytes.
fn append_frame(batch: &mut Vec<u8>, QueuedMessage { own, shared }: &QueuedMessage) {
    let length = u32::try_from(own.len() + shared.len()).expect("the cluster's state is far below 4 GiB");
    batch.reserve(5 + length as usize);
    batch.push(0);
    batch.extend(length.to_be_bytes());
    batch.extend_from_slice(own);
    batch.extend_from_slice(shared);
}

impl OutboxStream {
    fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Option<Box<QueuedMessage>>> {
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
                    return Poll::Ready(other.ok().map(|last| message(last.refusal)));
                }
            }
        }
        match (self.queue.poll_recv(context), self.last.is_some()) {
            (Poll::Ready(Some(message)), _) => Poll::Ready(Some(message)),
            (Poll::Ready(None), true) => {
                self.ended = true;
                Poll::Ready(self.last.take().map(message))
            }
            // The outbox was dropped after `closing` was polled above, so its last message may have arrived since then.
            (Poll::Ready(None), false) => match Pin::new(&mut self.closing).poll(context) {
                Poll::Pending => Poll::Pending,
                Poll::Ready(last) => {
                    self.ended = true;
                    Poll::Ready(last.ok().map(|last| message(last.refusal)))
                }
            },
            (Poll::Pending, _) => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf as _;
    use tokio_stream::StreamExt as _;
    use wire::to_agent::Body;

    use super::*;

    fn acknowledge() -> Body {
        Body::Acknowledge(wire::Acknowledge::default())
    }

    fn refusal(text: &str) -> wire::Refusal {
        wire::Refusal { text: text.to_owned(), ..Default::default() }
    }

    /// Reads the stream to its end.
    async fn received(mut stream: OutboxStream, closed: OutboxClosed) -> Vec<Body> {
        let mut all = Vec::new();
        while let Some(mut batch) = stream.next().await {
            while batch.has_remaining() {
                assert_eq!(batch.get_u8(), 0);
                let length = batch.get_u32() as usize;
                all.extend(wire::ToAgent::decode(batch.split_to(length)).expect("a message").body);
            }
        }
        closed.closed().await;
        all
    }

    #[tokio::test]
    async fn a_slow_agent_gets_the_reason_first() {
        let (outbox, stream, closed) = outbox();
        for _ in 0..QUEUE_LENGTH {
            outbox.send(acknowledge()).expect("the queue has room");
        }
        assert!(outbox.send(acknowledge()).is_err());
        outbox.close(refusal("too slow"));
        assert_eq!(received(stream, closed).await, [Body::Refusal(refusal("too slow"))]);
    }

    #[tokio::test]
    async fn queued_messages_arrive_before_the_last_one() {
        let (outbox, stream, closed) = outbox();
        let (apps, fence) = (wire::Entrances { gone: (0..20_000).collect(), ..Default::default() }, Fence::default());
        outbox.send_apps(SessionId(7), fence, apps.encode_to_vec().into()).expect("the queue has room");
        outbox.send(acknowledge()).expect("the queue has room");
        outbox.close_after_queue(refusal("removed"));
        let apps = Body::Entrances(wire::Entrances { session: 7, fence: Some(fence.into()), ..apps });
        assert_eq!(received(stream, closed).await, [apps, acknowledge(), Body::Refusal(refusal("removed"))]);
    }

    #[tokio::test]
    async fn a_dropped_outbox_ends_the_stream() {
        let (outbox, stream, closed) = outbox();
        drop(outbox);
        assert_eq!(received(stream, closed).await, []);
    }
}
