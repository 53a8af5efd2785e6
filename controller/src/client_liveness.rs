//! Notices a client of the gRPC port that has disappeared, without dropping one behind a slow link.
//!
//! HTTP/2 pings make an idle client send something. Their own timeout cannot decide: during a download, a ping waits behind the data.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// A silent client gets a ping after this time, and has the same time to answer.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(2);
/// The kernel takes no more unsent data than this. Writes then wait for the link, and so show whether the client takes data.
pub(crate) const MAX_UNSENT_BYTES: u32 = 128 << 10;
/// How long the data that is queued before a ping may take, after the link was last seen to be full.
const DRAIN_TIME: Duration = Duration::from_secs(30);

/// Counts as a sign of life each byte from the client, and each write that continues after it had to wait.
#[derive(Default)]
struct SignsOfLife {
    /// When the client has been silent for long enough to get a ping. `None` before its first byte.
    ping_due: Option<Instant>,
    /// Set when `ping_due` was seen to have passed. A controller that has stalled thus still waits for an answer.
    answer_due: Option<Instant>,
    is_write_waiting: bool,
}

impl SignsOfLife {
    fn expect_no_answer_before(&mut self, time: Instant) {
        self.ping_due = self.ping_due.max(Some(time));
        self.answer_due = None;
    }

    fn received(&mut self, now: Instant) {
        self.expect_no_answer_before(now + PING_INTERVAL);
    }

    fn wrote(&mut self, has_to_wait: bool, now: Instant) {
        if self.is_write_waiting && !has_to_wait {
            self.expect_no_answer_before(now + DRAIN_TIME);
        }
        self.is_write_waiting = has_to_wait;
    }

    /// Returns when to look again, or an error if the client is gone.
    fn check(&mut self, now: Instant) -> io::Result<Option<Instant>> {
        if self.ping_due.is_none_or(|due| now < due) {
            return Ok(self.ping_due);
        }
        // A write that waits shows a full link, whose first progress is still to come.
        let patience = if self.is_write_waiting { DRAIN_TIME } else { PING_INTERVAL };
        match *self.answer_due.get_or_insert(now + patience) {
            due if now < due => Ok(Some(due)),
            _ => Err(io::Error::new(io::ErrorKind::TimedOut, "the client neither answers nor takes data")),
        }
    }
}

/// Watches the reads and writes of one connection.
pub(crate) struct ClientLiveness {
    signs: SignsOfLife,
    timer: Pin<Box<Sleep>>,
}

impl ClientLiveness {
    pub(crate) fn new() -> Self {
        Self { signs: SignsOfLife::default(), timer: Box::pin(sleep_until(Instant::now())) }
    }

    /// Passes on the result of a read, but fails a waiting one if the client is gone.
    pub(crate) fn after_read(&mut self, cx: &mut Context<'_>, read: Poll<io::Result<()>>) -> Poll<io::Result<()>> {
        if read.is_ready() {
            self.signs.received(Instant::now());
            return read;
        }
        while let Some(next) = self.signs.check(Instant::now())? {
            self.timer.as_mut().reset(next);
            ready!(self.timer.as_mut().poll(cx));
        }
        Poll::Pending
    }

    pub(crate) fn after_write<T>(&mut self, write: &Poll<T>) {
        self.signs.wrote(write.is_pending(), Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second at which a client counts as gone. It sends one byte at second 0. `write` says whether the write of
    /// a second has to wait.
    fn gone_at(write: impl Fn(u64) -> bool) -> Option<u64> {
        let (start, mut signs) = (Instant::now(), SignsOfLife::default());
        signs.received(start);
        (0..300).find(|second| {
            let now = start + Duration::from_secs(*second);
            signs.wrote(write(*second), now);
            signs.check(now).is_err()
        })
    }

    #[test]
    fn only_data_that_the_client_takes_keeps_its_connection() {
        assert_eq!(gone_at(|_| false), Some(4), "writes into an empty buffer prove nothing");
        assert_eq!(gone_at(|second| second % 20 != 19), None, "a slow link");
        assert_eq!(gone_at(|_| true), Some(32), "a link that takes nothing");
        assert_eq!(gone_at(|second| second < 10), Some(42), "the end of a download");
    }
}
