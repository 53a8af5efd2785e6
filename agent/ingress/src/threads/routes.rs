//! Distributes changes of the routes to the threads. Each thread has its own table, so that requests need no shared lock.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use bellows_agent_core::AppId;
use bellows_agent_core::traffic::{AffectedRoutes, RouteChange, RouteTable, RoutedApp};
use tokio::sync::watch;

/// Changed apps kept for threads that have not applied them yet, beside the latest change. A thread that is further behind gets the whole table.
const MAX_LOG: usize = 1024;

#[derive(Debug)]
pub(crate) struct RouteLog {
    state: Mutex<LogState>,
    /// Number of changes so far.
    version: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct LogState {
    table: RouteTable,
    /// The latest changes, oldest first.
    recent: VecDeque<Arc<RouteChange>>,
    /// The sum of their sizes.
    recent_size: usize,
    version: u64,
}

impl Default for RouteLog {
    fn default() -> Self {
        Self { state: Mutex::default(), version: watch::channel(0).0 }
    }
}

impl RouteLog {
    pub(crate) fn apply(&self, change: RouteChange) -> AffectedRoutes {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let affected = state.table.update(&change);
        let size = |change: &RouteChange| (change.changed.len() + change.removed.len()).max(1);
        state.recent_size += size(&change);
        while state.recent_size > MAX_LOG
            && let Some(oldest) = state.recent.pop_front()
        {
            state.recent_size -= size(&oldest);
        }
        state.recent.push_back(Arc::new(change));
        state.version += 1;
        self.version.send_replace(state.version);
        affected
    }

    pub(crate) fn app(&self, app: AppId) -> Option<Arc<RoutedApp>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).table.shared_app(app)
    }

    pub(crate) fn has_certificate(&self, port: u16, host: &str) -> bool {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).table.has_certificate(port, host)
    }

    pub(crate) fn has_routes(&self) -> bool {
        *self.version.borrow() > 0
    }

    /// The receiver is notified of each change.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    /// Returns the changes after `position`, and moves it to the end of the log.
    pub(crate) fn take(&self, position: &LogPosition) -> Vec<Arc<RouteChange>> {
        if *self.version.borrow() == position.0.get() {
            return Vec::new();
        }
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let missing = usize::try_from(state.version - position.0.replace(state.version)).unwrap_or(usize::MAX);
        match state.recent.len().checked_sub(missing) {
            Some(known) => state.recent.range(known..).cloned().collect(),
            None => vec![Arc::new(state.table.snapshot())],
        }
    }
}

/// Number of changes that a thread has applied.
#[derive(Debug, Default)]
pub(crate) struct LogPosition(Cell<u64>);

#[cfg(test)]
mod tests {
    use bellows_agent_core::traffic::IngressRoute;

    use super::*;

    fn add(app: u32) -> RouteChange {
        let routes = vec![IngressRoute { listen: 80, host: format!("h{app}"), ..IngressRoute::default() }];
        let changed = vec![Arc::new(RoutedApp { app: AppId(app), routes, ..RoutedApp::default() })];
        RouteChange { changed, ..RouteChange::default() }
    }

    #[test]
    fn large_changes_do_not_pile_up() {
        let log = RouteLog::default();
        let all = || RouteChange {
            full: true,
            changed: (0..600).flat_map(|app| add(app).changed).collect(),
            removed: Vec::new(),
        };
        (0..5).for_each(|_| drop(log.apply(all())));
        assert_eq!(log.state.lock().expect("no panic").recent.len(), 1);
    }

    #[test]
    fn a_thread_gets_only_new_changes_unless_it_is_far_behind() {
        let log = RouteLog::default();
        let (current, late) = (LogPosition::default(), LogPosition::default());
        let mut table = RouteTable::default();
        for app in 0..=MAX_LOG as u32 {
            log.apply(add(app));
            let changes = log.take(&current);
            assert_eq!(changes.len(), 1);
            table.update(&changes[0]);
        }
        assert_eq!(log.take(&current).len(), 0);
        let [snapshot] = &log.take(&late)[..] else { panic!("one change replaces all") };
        assert!(snapshot.full);
        let mut copy = RouteTable::default();
        copy.update(snapshot);
        assert_eq!(copy, table);
    }
}
