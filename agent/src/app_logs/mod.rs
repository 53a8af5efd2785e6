//! The log of each app on this node: the output of all its replicas, and its access log. It outlives the replicas.
//!
//! A container's init writes into two files that it overwrites in turn, and never waits for a reader. One thread copies from there into
//! files of JSON lines, which only grow and are deleted as a whole. Log collectors follow these, and `bellows logs` searches them.
//!
//! | module | purpose |
//! | --- | --- |
//! | `line` | the format of a line |
//! | `series` | the files of one log |
//! | `source` | reads the output of one attempt |
//! | `app_log`, `checkpoint` | merges the attempts of an app, and continues after a restart without repeating a line |
//! | `collector`, `watcher` | the thread, and how it learns that a replica has written |
//! | `search` | reads a log |

mod app_log;
mod checkpoint;
mod collector;
mod line;
mod search;
mod series;
mod source;
#[cfg(test)]
mod tests;
mod watcher;

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use bellows_agent_core::{AppId, ReplicaId, Timestamp};
use bellows_proto::ingress::AccessRecords;
use bellows_proto::node::{Entrance, LoggedApp};
use bellows_proto::types::AppSpec;
use bellows_runtime::handle::LogPaths;
use bellows_types::app::LogOptions;
use bellows_types::app::bounds::is_name;
use nix::sys::eventfd::{EfdFlags, EventFd};
use prost::Message;
use tokio::sync::{oneshot, watch};

pub(crate) use self::collector::{Collector, ROUND_INTERVAL};
pub(crate) use self::search::{LineSelection, LogSearch};
pub(crate) use self::series::SeriesReader;

/// Access records of one app that wait for the disk. Further ones are counted and dropped.
const MAX_QUEUED_ACCESS_BYTES: usize = 8 << 20;

/// Tenant and name of an app. Both are safe as names of folders.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AppKey {
    tenant: String,
    name: String,
}

/// A replica and the number of its attempt.
pub(crate) type AttemptKey = (ReplicaId, u32);

/// The logs of an app that has lines on this node.
#[derive(Clone)]
pub(crate) struct AppReaders {
    pub(crate) output: SeriesReader,
    pub(crate) access: SeriesReader,
}

/// A container whose output is copied.
pub(crate) struct LoggedAttempt {
    pub(crate) attempt: AttemptKey,
    pub(crate) files: LogPaths,
    /// Absent for a container from before a restart whose spec the journal has dropped.
    pub(crate) spec: Option<Arc<AppSpec>>,
}

/// Passes work to the thread. No method waits for the disk.
pub(crate) struct AppLogs {
    inbox: Mutex<LogInbox>,
    /// Readable while the inbox has work.
    has_work: EventFd,
    /// Ends the thread's pause between two rounds.
    is_urgent: Condvar,
    index: watch::Sender<BTreeMap<AppKey, AppReaders>>,
}

/// Bounded by the node's containers, apps and open calls.
#[derive(Default)]
struct LogInbox {
    is_signalled: bool,
    started: Vec<LoggedAttempt>,
    released: Vec<(AttemptKey, Box<dyn FnOnce() + Send>)>,
    published: Vec<PublishedOptions>,
    /// With their size in bytes.
    access: BTreeMap<AppKey, (AccessRecords, usize)>,
    flushes: Vec<(AppKey, oneshot::Sender<Option<Timestamp>>)>,
    is_closed: bool,
}

/// An update of the leader's list of services.
struct PublishedOptions {
    whole: bool,
    changed: Vec<(AppId, AppKey, LogOptions)>,
    gone: Vec<AppId>,
}

impl AppKey {
    pub(crate) fn new(tenant: &str, name: &str) -> Option<Self> {
        (is_name(tenant) && is_name(name)).then(|| Self { tenant: tenant.to_owned(), name: name.to_owned() })
    }

    pub(crate) fn from_wire(app: Option<&LoggedApp>) -> Option<Self> {
        app.and_then(|app| Self::new(&app.tenant, &app.name))
    }

    pub(crate) fn to_wire(&self) -> LoggedApp {
        LoggedApp { tenant: self.tenant.clone(), name: self.name.clone() }
    }
}

impl AppLogs {
    pub(crate) fn new() -> std::io::Result<Self> {
        Ok(Self {
            inbox: Mutex::default(),
            has_work: EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?,
            is_urgent: Condvar::new(),
            index: watch::Sender::default(),
        })
    }

    pub(crate) fn add_attempt(&self, attempt: LoggedAttempt) {
        self.send(|inbox| inbox.started.push(attempt));
    }

    /// Calls `forget` when the rest of an ended attempt's output is copied.
    pub(crate) fn release(&self, attempt: AttemptKey, forget: impl FnOnce() + Send + 'static) {
        self.send(|inbox| inbox.released.push((attempt, Box::new(forget))));
    }

    /// Takes the options that the leader has sent for services. They are newer than those in the specs of replicas.
    pub(crate) fn set_options(&self, whole: bool, changed: &[Entrance], gone: &[AppId]) {
        let options = |app: &Entrance| {
            Some((AppId(app.app), AppKey::new(&app.tenant, &app.name)?, LogOptions::from_wire(app.logs)))
        };
        let update =
            PublishedOptions { whole, changed: changed.iter().filter_map(options).collect(), gone: gone.to_vec() };
        self.send(|inbox| {
            inbox.published.retain(|_| !whole);
            inbox.published.push(update);
        });
    }

    pub(crate) fn add_requests(&self, mut more: AccessRecords) {
        let Some(app) = AppKey::from_wire(more.app.as_ref()) else { return };
        let more_bytes = more.encoded_len();
        self.send(|inbox| {
            let (queued, bytes) = inbox.access.entry(app).or_default();
            queued.dropped = queued.dropped.saturating_add(more.dropped);
            if *bytes < MAX_QUEUED_ACCESS_BYTES {
                *bytes += more_bytes;
                queued.records.append(&mut more.records);
            } else {
                queued.dropped = queued.dropped.saturating_add(more.records.len() as u64);
            }
        });
    }

    /// Copies one round's share of what the app's replicas have written. Returns the time of the first line beyond that.
    pub(crate) async fn flush(&self, app: &AppKey) -> Option<Timestamp> {
        let (reply, flushed) = oneshot::channel();
        self.send(|inbox| inbox.flushes.extend((!inbox.is_closed).then_some((app.clone(), reply))));
        self.is_urgent.notify_one();
        // There is no reply after the last round.
        flushed.await.ok().flatten()
    }

    /// Returns `None` for an app without lines.
    pub(crate) fn readers(&self, app: &AppKey) -> Option<AppReaders> {
        self.index.borrow().get(app).cloned()
    }

    pub(crate) fn index(&self) -> watch::Receiver<BTreeMap<AppKey, AppReaders>> {
        self.index.subscribe()
    }

    /// Lets the thread end after one more round.
    pub(crate) fn close(&self) {
        self.send(|inbox| inbox.is_closed = true);
        self.is_urgent.notify_one();
    }

    fn send(&self, add: impl FnOnce(&mut LogInbox)) {
        let mut inbox = self.lock();
        add(&mut inbox);
        if !std::mem::replace(&mut inbox.is_signalled, true)
            && let Err(error) = self.has_work.write(1)
        {
            tracing::error!(%error, "cannot wake the thread that copies logs");
        }
    }

    fn take_inbox(&self) -> LogInbox {
        let mut inbox = self.lock();
        if inbox.is_signalled
            && let Err(error) = self.has_work.read()
        {
            tracing::error!(%error, "cannot reset the signal of the thread that copies logs");
        }
        let empty = LogInbox { is_closed: inbox.is_closed, ..LogInbox::default() };
        std::mem::replace(&mut inbox, empty)
    }

    fn lock(&self) -> MutexGuard<'_, LogInbox> {
        self.inbox.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The inits take their times from this clock too. The agent's own clock does not follow its steps.
pub(crate) fn wall_clock() -> Timestamp {
    unix_time(SystemTime::now())
}

fn unix_time(time: SystemTime) -> Timestamp {
    Timestamp(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
}
