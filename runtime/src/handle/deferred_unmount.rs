//! Unmounts the file systems of ended containers in the background.
//!
//! The kernel unmounts them when the last reference to the container's mount namespace is dropped, and then waits for all CPUs twice. That
//! is a quarter of a short container's cost. A descriptor therefore keeps the namespace beyond the last process, and a thread closes it
//! while the next container is already starting. Until then the slot's cgroup is charged for these file systems, so the slot is released
//! only afterwards.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use super::retained_mounts::RetainedMounts;

/// Longest queue. Beyond it, the caller unmounts in its own thread.
const MAX_QUEUED: usize = 12;

/// Drops mounts in the background and then hands over the value that was queued with them.
pub struct DeferredUnmount<T> {
    shared: Arc<Queue<T>>,
    thread: Option<JoinHandle<()>>,
}

struct Queue<T> {
    state: Mutex<QueueState<T>>,
    changed: Condvar,
    batch_done: Condvar,
    on_unmounted: Box<dyn Fn(T) + Send + Sync>,
}

struct QueueState<T> {
    waiting: Vec<(RetainedMounts, T)>,
    /// The thread is unmounting a batch.
    busy: bool,
    closing: bool,
}

impl<T: Send + 'static> DeferredUnmount<T> {
    /// `on_unmounted` receives the value queued with each container's mounts.
    pub fn start(on_unmounted: impl Fn(T) + Send + Sync + 'static) -> std::io::Result<Self> {
        let state = Mutex::new(QueueState { waiting: Vec::new(), busy: false, closing: false });
        let (changed, batch_done) = (Condvar::new(), Condvar::new());
        let shared = Arc::new(Queue { state, changed, batch_done, on_unmounted: Box::new(on_unmounted) });
        let for_thread = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("unmount".to_owned()).spawn(move || for_thread.run())?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Queues the mounts of an ended container.
    pub fn push(&self, mounts: RetainedMounts, value: T) {
        let mut state = self.shared.lock();
        if state.waiting.len() < MAX_QUEUED && !state.closing {
            state.waiting.push((mounts, value));
            if state.waiting.len() == 1 && !state.busy {
                self.shared.changed.notify_one();
            }
        } else {
            drop(state);
            self.shared.unmount((mounts, value));
        }
    }

    /// Waits until at least one more container's mounts are gone. Returns false when none were queued.
    pub fn complete_one(&self) -> bool {
        let mut state = self.shared.lock();
        if let Some(one) = state.waiting.pop() {
            drop(state);
            self.shared.unmount(one);
            return true;
        }
        let busy = state.busy;
        drop(self.shared.batch_done.wait_while(state, |state| state.busy).unwrap_or_else(PoisonError::into_inner));
        busy
    }

    /// Waits until all queued mounts are gone.
    pub fn flush(&self) {
        while self.complete_one() {}
    }

    /// Flushes the queue and stops the thread. Later calls of [`Self::push`] unmount at once.
    pub fn close(&mut self) {
        self.shared.lock().closing = true;
        self.shared.changed.notify_one();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread that unmounts containers' file systems panicked");
        }
        self.flush();
    }
}

impl<T> Queue<T> {
    fn lock(&self) -> MutexGuard<'_, QueueState<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn unmount(&self, (mounts, value): (RetainedMounts, T)) {
        drop(mounts);
        (self.on_unmounted)(value);
    }

    fn run(&self) {
        let mut state = self.lock();
        while !state.closing {
            if state.waiting.is_empty() {
                state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            }
            let batch = std::mem::take(&mut state.waiting);
            state.busy = true;
            drop(state);
            batch.into_iter().for_each(|one| self.unmount(one));
            state = self.lock();
            state.busy = false;
            self.batch_done.notify_all();
        }
    }
}

impl<T> std::fmt::Debug for DeferredUnmount<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DeferredUnmount").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    fn mounts() -> RetainedMounts {
        RetainedMounts::Namespace(std::fs::File::open("/").expect("a directory").into())
    }

    #[test]
    fn each_value_is_handed_over_once() {
        static RECEIVED: AtomicUsize = AtomicUsize::new(0);
        let mut deferred =
            DeferredUnmount::start(|count: usize| _ = RECEIVED.fetch_add(count, Ordering::Relaxed)).expect("a thread");
        assert!(!deferred.complete_one());
        for _ in 0..10 * MAX_QUEUED {
            deferred.push(mounts(), 1);
        }
        deferred.flush();
        assert_eq!(RECEIVED.load(Ordering::Relaxed), 10 * MAX_QUEUED);
        deferred.push(mounts(), 1);
        deferred.close();
        deferred.push(mounts(), 1);
        assert_eq!(RECEIVED.load(Ordering::Relaxed), 10 * MAX_QUEUED + 2);
    }

    #[test]
    fn a_single_entry_wakes_the_sleeping_thread() {
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let deferred = DeferredUnmount::start(move |()| sender.send(()).expect("the test receives")).expect("a thread");
        for _ in 0..3 {
            deferred.push(mounts(), ());
            receiver.recv_timeout(Duration::from_secs(10)).expect("unmounted");
        }
    }
}
