//! Tells which attempts have written. One inotify instance serves all of them.
//!
//! Each watch reports once and is renewed before its files are read. A replica therefore causes one event in a round, however much it writes.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, BorrowedFd};

use bellows_runtime::handle::LogPaths;
use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};

use super::AttemptKey;

pub(super) struct OutputWatcher {
    /// Absent if the user has no instance left.
    inotify: Option<Inotify>,
    attempts: BTreeMap<WatchDescriptor, AttemptKey>,
    watches: BTreeMap<AttemptKey, Vec<WatchDescriptor>>,
    /// Attempts without a watch. They count as grown in every round.
    polled: BTreeSet<AttemptKey>,
}

impl OutputWatcher {
    pub(super) fn new() -> Self {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).inspect_err(
            |error| tracing::warn!(%error, "the replicas' output is polled; raise the sysctl fs.inotify.max_user_instances"),
        );
        Self { inotify: inotify.ok(), attempts: BTreeMap::new(), watches: BTreeMap::new(), polled: BTreeSet::new() }
    }

    pub(super) fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.inotify.as_ref().map(AsFd::as_fd)
    }

    pub(super) fn polls(&self) -> bool {
        !self.polled.is_empty()
    }

    pub(super) fn watch(&mut self, attempt: AttemptKey, files: &LogPaths) {
        self.take_watches(attempt);
        let flags = AddWatchFlags::IN_MODIFY | AddWatchFlags::IN_ONESHOT;
        for path in files.files.iter().chain([&files.record]) {
            match self.inotify.as_ref().map(|inotify| inotify.add_watch(path, flags)) {
                Some(Ok(watch)) => {
                    self.attempts.insert(watch, attempt);
                    self.watches.entry(attempt).or_default().push(watch);
                }
                Some(Err(Errno::ENOENT)) => {}
                Some(Err(_)) | None => drop(self.polled.insert(attempt)),
            }
        }
    }

    pub(super) fn remove(&mut self, attempt: AttemptKey) {
        for watch in self.take_watches(attempt) {
            // EINVAL: it has reported, which removes it.
            if let Some(Err(error)) = self.inotify.as_ref().map(|inotify| inotify.rm_watch(watch))
                && error != Errno::EINVAL
            {
                tracing::warn!(%error, "cannot remove the watch on a replica's output");
            }
        }
    }

    /// Returns the attempts that may have written since they were last passed to [`Self::watch`].
    pub(super) fn grown(&mut self) -> BTreeSet<AttemptKey> {
        let mut grown = self.polled.clone();
        while let Some(Ok(events)) = self.inotify.as_ref().map(Inotify::read_events) {
            for event in events {
                match event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW) {
                    true => grown.extend(self.watches.keys()),
                    false => grown.extend(self.attempts.get(&event.wd)),
                }
            }
        }
        grown
    }

    fn take_watches(&mut self, attempt: AttemptKey) -> Vec<WatchDescriptor> {
        self.polled.remove(&attempt);
        let watches = self.watches.remove(&attempt).unwrap_or_default();
        for watch in &watches {
            self.attempts.remove(watch);
        }
        watches
    }
}
