//! Forwards bytes in both directions after a protocol upgrade, until both sides have ended or one has failed.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use super::buffer::PooledBuffer;
use super::stream::{ByteStream, receive, send};

/// Starts with the bytes that were already read. The end of one direction is passed on, and the other may continue. Closes both when nothing
/// was transferred for the idle time, if there is one. Returns false if a connection failed.
pub(crate) async fn tunnel<A: ByteStream, B: ByteStream>(
    (a, from_a): (&A, &mut PooledBuffer),
    (b, mut from_b): (&B, PooledBuffer),
    idle: Option<Duration>,
) -> bool {
    let transferred = || {
        a.deadline().set_or_clear(idle);
        b.deadline().set_or_clear(idle);
    };
    transferred();
    let mut forth = pin!(forward(a, b, from_a, &transferred));
    let mut back = pin!(forward(b, a, &mut from_b, &transferred));
    let (mut forth_ended, mut back_ended) = (false, false);
    poll_fn(|cx| {
        let failed =
            poll_failed(forth.as_mut(), cx, &mut forth_ended) || poll_failed(back.as_mut(), cx, &mut back_ended);
        if failed || (forth_ended && back_ended) { Poll::Ready(!failed) } else { Poll::Pending }
    })
    .await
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
    transferred: &impl Fn(),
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
