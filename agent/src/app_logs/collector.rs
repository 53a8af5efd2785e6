//! The thread that copies the replicas' output. It works in rounds, in which each app with new lines gets the same share.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use bellows_agent_core::log_retention::{LogDisk, largest_log};
use bellows_agent_core::{AppId, Bytes, Timestamp};
use bellows_runtime::handle::LogPaths;
use bellows_types::app::LogOptions;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::app_log::AppLog;
use super::watcher::OutputWatcher;
use super::{AppKey, AppLogs, AttemptKey, LogInbox, LoggedAttempt, PublishedOptions, wall_clock};

/// From the start of one round to the next, unless a reader waits.
pub(crate) const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// How often ages and the disk are checked, and checkpoints are written.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);
/// How long an ended container is kept because its output cannot be copied.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Collector {
    shared: Arc<AppLogs>,
    root: PathBuf,
    node: String,
    apps: BTreeMap<AppKey, AppLog>,
    app_of: BTreeMap<AttemptKey, AppKey>,
    /// Apps that may have lines to copy.
    busy: BTreeSet<AppKey>,
    /// The options that the leader has sent for services.
    published: BTreeMap<AppKey, (AppId, LogOptions)>,
    releases: Vec<PendingRelease>,
    watcher: OutputWatcher,
    /// See [`largest_log`].
    share: Bytes,
    warned_at: Option<Instant>,
}

struct PendingRelease {
    attempt: AttemptKey,
    forget: Box<dyn FnOnce() + Send>,
    since: Instant,
}

impl Collector {
    pub(crate) fn new(shared: Arc<AppLogs>, root: PathBuf, node: String) -> Self {
        Self {
            shared,
            root,
            node,
            apps: BTreeMap::new(),
            app_of: BTreeMap::new(),
            busy: BTreeSet::new(),
            published: BTreeMap::new(),
            releases: Vec::new(),
            watcher: OutputWatcher::new(),
            share: Bytes(u64::MAX),
            warned_at: None,
        }
    }

    /// Runs until [`AppLogs::close`]. `adopted` has the containers of an earlier agent.
    pub(crate) fn run(mut self, adopted: Vec<LoggedAttempt>) {
        self.resume(adopted);
        let mut next_maintenance = Instant::now();
        loop {
            let began = Instant::now();
            if began >= next_maintenance {
                self.maintain(wall_clock());
                next_maintenance = began + MAINTENANCE_INTERVAL;
            }
            if !self.round(wall_clock) {
                return self.maintain(wall_clock());
            }
            self.pause(began + ROUND_INTERVAL);
            self.wait_for_work(next_maintenance);
        }
    }

    pub(super) fn resume(&mut self, adopted: Vec<LoggedAttempt>) {
        let mut progress = BTreeMap::new();
        for app in stored_apps(&self.root) {
            let earlier = self.app(&app).earlier_progress();
            let earlier = self.check(&app, earlier).unwrap_or_default();
            progress.extend(earlier.into_iter().map(|(attempt, copied)| (attempt, (app.clone(), copied))));
            self.update_index(&app);
        }
        for LoggedAttempt { attempt, files, spec } in adopted {
            match progress.remove(&attempt) {
                Some((app, copied)) => self.add_source(app, attempt, files, copied),
                None => self.add_attempt(LoggedAttempt { attempt, files, spec }, false),
            }
        }
    }

    /// Returns false after the last round.
    ///
    /// The order matters. A reader or a release in the inbox comes after the lines that it waits for, so the time is read after the
    /// inbox. The watches are read after that, so that they cover every line up to that time.
    pub(super) fn round(&mut self, clock: impl Fn() -> Timestamp) -> bool {
        let LogInbox { started, released, published, access, flushes, is_closed, .. } = self.shared.take_inbox();
        let now = clock();
        published.into_iter().for_each(|update| self.publish(update));
        started.into_iter().for_each(|attempt| self.add_attempt(attempt, true));
        self.watcher.grown().into_iter().for_each(|attempt| self.mark_grown(attempt));
        for (app, (requests, _)) in access {
            let share = self.share;
            let added = self.app(&app).add_requests(&requests, now, share);
            self.check(&app, added);
            self.busy.insert(app);
        }
        std::mem::take(&mut self.busy).into_iter().for_each(|app| self.copy(app, now));
        for (app, reply) in flushes {
            // The reader may have disconnected.
            let _ = reply.send(self.apps.get(&app).and_then(|log| log.backlog_since));
        }
        let since = Instant::now();
        self.releases.extend(released.into_iter().map(|(attempt, forget)| PendingRelease { attempt, forget, since }));
        self.finish_releases(since);
        !is_closed
    }

    fn app(&mut self, app: &AppKey) -> &mut AppLog {
        self.apps.entry(app.clone()).or_insert_with(|| {
            let mut log = AppLog::open(&self.root, app.clone(), &self.node);
            log.options = self.published.get(app).map_or(log.options, |(_, options)| *options);
            log
        })
    }

    /// The log of a removed app keeps its last options.
    fn publish(&mut self, PublishedOptions { whole, changed, gone }: PublishedOptions) {
        if whole || !gone.is_empty() {
            let gone = BTreeSet::from_iter(gone);
            self.published.retain(|_, (id, _)| !whole && !gone.contains(id));
        }
        for (id, app, options) in changed {
            if let Some(log) = self.apps.get_mut(&app) {
                log.options = options;
            }
            self.published.insert(app, (id, options));
        }
    }

    /// The spec of an adopted container may be older than the stored options.
    fn add_attempt(&mut self, LoggedAttempt { attempt, files, spec }: LoggedAttempt, is_new: bool) {
        let Some(spec) = spec else { return };
        let Some(app) = AppKey::new(&spec.tenant, &spec.name) else { return };
        if !self.published.contains_key(&app) && (is_new || !self.apps.contains_key(&app)) {
            self.app(&app).options = LogOptions::from_wire(spec.logs);
        }
        self.add_source(app, attempt, files, 0);
    }

    fn add_source(&mut self, app: AppKey, attempt: AttemptKey, files: LogPaths, copied: u64) {
        self.app(&app).add_source(attempt, files, copied);
        self.app_of.insert(attempt, app);
        self.mark_grown(attempt);
    }

    fn mark_grown(&mut self, attempt: AttemptKey) {
        let Some(app) = self.app_of.get(&attempt) else { return };
        if let Some(files) = self.apps.get_mut(app).and_then(|log| log.mark_grown(attempt)) {
            self.watcher.watch(attempt, files);
            self.busy.insert(app.clone());
        }
    }

    fn copy(&mut self, app: AppKey, now: Timestamp) {
        let Some(log) = self.apps.get_mut(&app) else { return };
        let copied = log.copy_output(now, self.share);
        let result = copied.and(log.delete_expired(now, self.share));
        let has_more = log.has_more();
        self.check(&app, result);
        self.update_index(&app);
        self.busy.extend(has_more.then_some(app));
    }

    pub(super) fn finish_releases(&mut self, now: Instant) {
        for release in std::mem::take(&mut self.releases) {
            let log = self.app_of.get(&release.attempt).and_then(|app| self.apps.get_mut(app));
            if log.as_ref().is_some_and(|log| !log.is_copied(release.attempt)) {
                if now < release.since + RELEASE_TIMEOUT {
                    self.releases.push(release);
                    continue;
                }
                tracing::warn!(replica = %release.attempt.0, "the last output of a replica is deleted before it was copied");
            }
            log.into_iter().for_each(|log| log.remove_source(release.attempt));
            self.app_of.remove(&release.attempt);
            self.watcher.remove(release.attempt);
            (release.forget)();
        }
    }

    pub(super) fn maintain(&mut self, now: Timestamp) {
        let sizes = self.apps.values().flat_map(AppLog::sizes).collect();
        self.share = disk_of(&self.root).map_or(Bytes(u64::MAX), |disk| largest_log(sizes, disk));
        for (app, mut log) in std::mem::take(&mut self.apps) {
            let deleted = log.delete_expired(now, self.share);
            let stored = if log.is_unused() { log.remove_folder() } else { log.store_checkpoint() };
            self.check(&app, deleted.and(stored));
            self.apps.extend((!log.is_unused()).then(|| (app.clone(), log)));
            self.update_index(&app);
        }
    }

    fn update_index(&self, app: &AppKey) {
        let log = self.apps.get(app).filter(|log| log.has_files());
        self.shared.index.send_if_modified(|index| match log {
            Some(log) => !index.contains_key(app) && index.insert(app.clone(), log.readers()).is_none(),
            None => index.remove(app).is_some(),
        });
    }

    /// A full disk fails every round of every app, so the warning is limited.
    fn check<T>(&mut self, app: &AppKey, result: io::Result<T>) -> Option<T> {
        if let Err(error) = &result
            && self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
        {
            self.warned_at = Some(Instant::now());
            let folder = self.root.display();
            tracing::warn!(tenant = app.tenant, app = app.name, %folder, %error, "cannot keep an app's log; check that disk");
        }
        result.ok()
    }

    fn pause(&self, until: Instant) {
        let is_calm = |inbox: &mut LogInbox| inbox.flushes.is_empty() && !inbox.is_closed;
        let time = until.saturating_duration_since(Instant::now());
        let waited = self.shared.is_urgent.wait_timeout_while(self.shared.lock(), time, is_calm);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }

    fn wait_for_work(&self, until: Instant) {
        if !self.busy.is_empty() || !self.releases.is_empty() || self.watcher.polls() {
            return;
        }
        let descriptors = [self.shared.has_work.as_fd()].into_iter().chain(self.watcher.descriptor());
        let mut polled: Vec<_> = descriptors.map(|descriptor| PollFd::new(descriptor, PollFlags::POLLIN)).collect();
        let time = PollTimeout::try_from(until.saturating_duration_since(Instant::now())).unwrap_or(PollTimeout::MAX);
        if let Err(error) = poll(&mut polled, time)
            && error != Errno::EINTR
        {
            tracing::error!(%error, "cannot wait for the replicas' output");
        }
    }
}

fn stored_apps(root: &Path) -> Vec<AppKey> {
    let names = |folder: &Path| -> Vec<String> {
        let listed = std::fs::read_dir(folder).and_then(|entries| entries.collect::<io::Result<Vec<_>>>());
        let listed = listed.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(folder = %folder.display(), %error, "cannot list a folder of logs; it is left alone");
            }
            Vec::new()
        });
        listed.into_iter().filter_map(|entry| entry.file_name().into_string().ok()).collect()
    };
    let of_tenant =
        |tenant: String| names(&root.join(&tenant)).into_iter().filter_map(move |name| AppKey::new(&tenant, &name));
    names(root).into_iter().flat_map(of_tenant).collect()
}

/// `root` is created with the first line, and may be a mount of its own. Some file systems report no size.
fn disk_of(root: &Path) -> Option<LogDisk> {
    let disk = root.ancestors().find_map(|folder| rustix::fs::statvfs(folder).ok()).filter(|disk| disk.f_blocks > 0)?;
    Some(LogDisk { size: Bytes(disk.f_blocks * disk.f_frsize), free: Bytes(disk.f_bavail * disk.f_frsize) })
}
