//! Waits for the exits of all containers in one thread, through an epoll set of their pidfds. Also waits for the release of busy marks.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use bellows_agent_core::ReplicaId;
use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::eventfd::{EfdFlags, EventFd};

use super::job_queue::{Job, JobQueue};
use crate::failure_signal::FailureSignal;

/// The epoll key of the `close` event. Attempts have keys from 1.
const CLOSE_KEY: u64 = 0;

pub(crate) struct ExitWatcher {
    epoll: Epoll,
    close: EventFd,
    watched: Mutex<WatchedAttempts>,
    queue: Arc<JobQueue>,
}

#[derive(Default)]
struct WatchedAttempts {
    last_key: u64,
    /// The job to queue when the descriptor is ready.
    by_key: BTreeMap<u64, (Job, OwnedFd)>,
}

impl ExitWatcher {
    pub(crate) fn new(queue: Arc<JobQueue>) -> Result<Self, Errno> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let close = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        epoll.add(&close, EpollEvent::new(EpollFlags::EPOLLIN, CLOSE_KEY))?;
        Ok(Self { epoll, close, watched: Mutex::default(), queue })
    }

    /// Queues [`Job::Reap`] when the attempt exits.
    pub(crate) fn watch(&self, replica: ReplicaId, attempt: u32, pidfd: OwnedFd) {
        if let Err(error) = self.add(pidfd, EpollFlags::EPOLLIN, Job::Reap { replica, attempt }) {
            tracing::error!(%replica, attempt, %error, "cannot add a container to the epoll set; a worker thread waits for its exit");
            self.queue.push(Job::Reap { replica, attempt });
        }
    }

    /// Queues [`Job::BusyMarkReleased`] when the mark has no writer, which includes the attempt's exit. The kernel reports this as a state,
    /// so a mark that is taken again before this thread runs counts as held.
    pub(crate) fn watch_busy_mark(&self, replica: ReplicaId, attempt: u32, mark: OwnedFd) {
        if let Err(error) = self.add(mark, EpollFlags::EPOLLHUP, Job::BusyMarkReleased { replica, attempt }) {
            tracing::error!(%replica, attempt, %error, "cannot watch a busy mark; the replica is stopped at its deadline");
        }
    }

    fn add(&self, descriptor: OwnedFd, flags: EpollFlags, job: Job) -> Result<(), Errno> {
        let mut watched = self.lock();
        watched.last_key += 1;
        let key = watched.last_key;
        self.epoll.add(&descriptor, EpollEvent::new(flags | EpollFlags::EPOLLONESHOT, key))?;
        watched.by_key.insert(key, (job, descriptor));
        Ok(())
    }

    /// Ends the thread. Containers that run are no longer watched.
    pub(crate) fn close(&self) {
        if let Err(error) = self.close.write(1) {
            tracing::error!(%error, "cannot wake the thread that watches for exits");
        }
    }

    pub(crate) fn start(self: Arc<Self>, failure: &FailureSignal) -> std::io::Result<JoinHandle<()>> {
        failure.spawn_thread("exits", move || self.run())
    }

    fn run(&self) {
        let mut events = [EpollEvent::empty(); 64];
        loop {
            let ready = match self.epoll.wait(&mut events, EpollTimeout::NONE) {
                Ok(ready) => ready,
                Err(Errno::EINTR) => continue,
                Err(error) => return tracing::error!(%error, "cannot watch for exits of containers any more"),
            };
            for event in &events[..ready] {
                if event.data() == CLOSE_KEY {
                    return;
                }
                self.ready(event.data());
            }
        }
    }

    fn ready(&self, key: u64) {
        let Some((job, descriptor)) = self.lock().by_key.remove(&key) else { return };
        drop(descriptor); // it leaves the epoll set when its last duplicate is closed
        match job {
            Job::BusyMarkReleased { .. } => self.queue.push_urgent(job),
            _ => self.queue.push(job),
        }
    }

    fn lock(&self) -> MutexGuard<'_, WatchedAttempts> {
        self.watched.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
