//! Deadlines of connections, checked for all of a thread's connections by one timer.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloseMode {
    /// Ends only the reading, so that the peer can still be sent an error.
    Read,
    Both,
}

/// The time at which a stream is closed, unless a later deadline is set before.
#[derive(Debug, Default)]
pub(crate) struct Deadline {
    at: Cell<Option<Instant>>,
    read_only: Cell<bool>,
    expired: Cell<bool>,
}

impl Deadline {
    /// Closes the stream after `timeout`.
    pub(crate) fn set(&self, timeout: Duration) {
        self.read_only.set(false);
        self.at.set(Some(coarse_now() + timeout));
    }

    /// Closes the stream for reading after `timeout`. It can still be written to.
    pub(crate) fn set_for_reading(&self, timeout: Duration) {
        self.set(timeout);
        self.read_only.set(true);
    }

    pub(crate) fn clear(&self) {
        self.at.set(None);
    }

    /// Closes the stream after `timeout`, or never.
    pub(crate) fn set_or_clear(&self, timeout: Option<Duration>) {
        match timeout {
            Some(timeout) => self.set(timeout),
            None => self.clear(),
        }
    }

    pub(crate) fn expired(&self) -> bool {
        self.expired.get()
    }

    /// Returns how to close the stream if its deadline has passed.
    fn check(&self, now: Instant) -> Option<CloseMode> {
        self.at.get().filter(|at| *at <= now)?;
        self.at.set(None);
        self.expired.set(true);
        Some(if self.read_only.get() { CloseMode::Read } else { CloseMode::Both })
    }
}

/// A stream that is closed when its deadline passes.
pub(crate) trait Expiring {
    fn deadline(&self) -> &Deadline;
    fn close(&self, mode: CloseMode);
}

thread_local! {
    static STREAMS: RefCell<Vec<Weak<dyn Expiring>>> = const { RefCell::new(Vec::new()) };
    static NOW: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Interval of the checks, and so the precision of deadlines.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Checks the stream's deadline on this thread for as long as the stream exists.
pub(crate) fn register<S: Expiring + 'static>(stream: &Rc<S>) {
    let weak: Weak<dyn Expiring> = Rc::<S>::downgrade(stream);
    STREAMS.with_borrow_mut(|streams| streams.push(weak));
}

/// Returns the time of the latest check. Every request needs the time, and this costs no system call.
fn coarse_now() -> Instant {
    NOW.get().unwrap_or_else(Instant::now)
}

/// Closes expired streams for as long as the thread runs.
pub(crate) async fn check_deadlines() {
    let mut interval = tokio::time::interval(CHECK_INTERVAL);
    loop {
        let now = interval.tick().await.into_std();
        NOW.set(Some(now));
        STREAMS.with_borrow_mut(|streams| streams.retain(|stream| close_if_expired(stream, now)));
    }
}

/// Returns false if the stream no longer exists.
fn close_if_expired(stream: &Weak<dyn Expiring>, now: Instant) -> bool {
    let Some(stream) = stream.upgrade() else { return false };
    if let Some(mode) = stream.deadline().check(now) {
        stream.close(mode);
    }
    true
}
