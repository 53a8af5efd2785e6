//! Runs connections in memory, without a runtime, sockets or timers.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use tokio::io::DuplexStream;

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns `None` if the future waits for something that will never happen.
pub(super) fn run_until_stalled<T>(future: impl Future<Output = T>) -> Option<T> {
    let woken = Arc::new(WakeFlag(AtomicBool::new(true)));
    let waker = Waker::from(woken.clone());
    let mut future = pin!(future);
    while woken.0.swap(false, Ordering::Relaxed) {
        if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(value);
        }
    }
    None
}

/// Runs `work` while `connection` does its I/O.
pub(super) async fn beside<T>(connection: impl Future, work: impl Future<Output = T>) -> T {
    let connection = async {
        connection.await;
        std::future::pending().await
    };
    tokio::select! {
        biased;
        value = work => value,
        never = connection => never,
    }
}

/// Returns two connected streams that never block a writer.
pub(super) fn stream_pair() -> (DuplexStream, DuplexStream) {
    tokio::io::duplex(usize::MAX)
}
