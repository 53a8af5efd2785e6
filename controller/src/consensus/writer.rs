//! The thread that writes the Raft log, so that Raft never blocks on the disk.

use std::collections::VecDeque;
use std::io;
use std::sync::mpsc as blocking;
use std::thread;
use std::time::Instant;

use bellows_member::{LogStorage, Persist};
use bellows_types::error_chain;
use tokio::sync::mpsc;

/// Limit of batches that wait for the disk, enough for a stall of seconds. Above it, the member also sends no heartbeats.
const MAX_PENDING: usize = 8_192;

/// Sends batches to the thread. After it is dropped, the thread writes the pending batches and exits.
pub(crate) struct Writer {
    batches: blocking::SyncSender<Persist>,
    written: mpsc::Receiver<Result<u64, String>>,
    /// Number and time of the batches that are not reported as written yet. Never more than `MAX_PENDING`, so neither channel is ever full.
    pending: VecDeque<(u64, Instant)>,
    /// Closed when the thread has released the storage.
    released: mpsc::Receiver<()>,
}

impl Writer {
    /// Starts the thread. It holds `guard`, the lock of the state directory, as long as it uses the storage.
    pub(crate) fn start<S, G>(storage: S, guard: G) -> io::Result<Self>
    where
        S: LogStorage + Send + 'static,
        G: Send + 'static,
    {
        let (batches, received) = blocking::sync_channel(MAX_PENDING);
        let (report, written) = mpsc::channel(MAX_PENDING);
        let (alive, released) = mpsc::channel(1);
        thread::Builder::new().name("raft-log".to_owned()).spawn(move || {
            // Locals are dropped in reverse order: the storage, then the lock, then `alive`.
            let _alive = alive;
            let _guard = guard;
            write_all(storage, &received, &report);
        })?;
        Ok(Self { batches, written, pending: VecDeque::new(), released })
    }

    pub(super) fn has_room(&self) -> bool {
        self.pending.len() < MAX_PENDING
    }

    /// Returns when the oldest unwritten batch was queued.
    pub(super) fn waiting_since(&self) -> Option<Instant> {
        self.pending.front().map(|(_, since)| *since)
    }

    fn record(&mut self, written: &Result<u64, String>) {
        if let Ok(last) = written {
            self.pending.drain(..self.pending.partition_point(|(number, _)| number <= last));
        }
    }

    /// Queues a batch. The caller must have checked [`Self::has_room`]. If the thread has exited, [`Self::written`] returns the error.
    pub(super) fn write(&mut self, batch: Persist) {
        self.pending.push_back((batch.number, Instant::now()));
        let _ = self.batches.try_send(batch);
    }

    /// Waits for a batch to be written. Returns its number, or why the thread has exited.
    pub(super) async fn written(&mut self) -> Result<u64, String> {
        let panicked = || Err("the writing thread panicked; see the log messages before this one".to_owned());
        let written = self.written.recv().await.unwrap_or_else(panicked);
        self.record(&written);
        written
    }

    /// As [`Self::written`], without waiting.
    pub(super) fn try_written(&mut self) -> Option<Result<u64, String>> {
        let written = self.written.try_recv().ok()?;
        self.record(&written);
        Some(written)
    }

    /// Waits until all batches are written and the storage is released.
    pub(super) async fn finish(self) {
        let Self { batches, written: _written, mut released, .. } = self;
        drop(batches);
        let _ = released.recv().await;
    }
}

fn write_all<S: LogStorage>(
    mut storage: S,
    batches: &blocking::Receiver<Persist>,
    report: &mpsc::Sender<Result<u64, String>>,
) {
    let mut next = None;
    while let Some(mut batch) = next.take().or_else(|| batches.recv().ok()) {
        // What has arrived during the last write shares one sync.
        next = batches.try_iter().find_map(|later| batch.merge(later));
        let written = storage.persist(&batch).map(|()| batch.number).map_err(|error| error_chain(&error));
        let failed = written.is_err();
        // If Raft has stopped, the remaining batches are still written.
        let _ = report.blocking_send(written);
        if failed {
            return;
        }
    }
}
