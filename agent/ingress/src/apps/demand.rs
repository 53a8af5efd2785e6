//! Collects the apps whose demand changed: reported at once when a request is held or wakes a replica, otherwise in batches.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bellows_agent_core::AppId;
use tokio::sync::Notify;

/// Longest delay of a change that is not urgent.
const BATCH_DELAY: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(crate) struct DemandNotifier {
    apps: Mutex<BTreeSet<AppId>>,
    pending: Notify,
    urgent: Notify,
    /// Apps that began to hold a request.
    holding: Mutex<BTreeSet<AppId>>,
    /// Wakes the task that expires held requests.
    pub(crate) queued: Notify,
}

impl DemandNotifier {
    pub(crate) fn notify(&self, app: AppId, urgent: bool) {
        let first = {
            let mut apps = self.apps.lock().unwrap_or_else(PoisonError::into_inner);
            let first = apps.is_empty();
            apps.insert(app);
            first
        };
        if urgent {
            self.urgent.notify_one();
        }
        if urgent || first {
            self.pending.notify_one();
        }
    }

    /// Reports at once that an app holds a request, and starts the request's timer.
    pub(crate) fn notify_held(&self, app: AppId) {
        self.notify(app, true);
        self.holding.lock().unwrap_or_else(PoisonError::into_inner).insert(app);
        self.queued.notify_one();
    }

    /// Takes the apps that began to hold a request since the previous call.
    pub(crate) fn take_holding(&self) -> BTreeSet<AppId> {
        std::mem::take(&mut *self.holding.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Waits for changed apps and takes them. Dropping the future before it is ready loses nothing.
    pub(crate) async fn next(&self) -> Vec<AppId> {
        loop {
            self.pending.notified().await;
            // Either an urgent change or the end of the batch.
            drop(tokio::time::timeout(BATCH_DELAY, self.urgent.notified()).await);
            let apps = std::mem::take(&mut *self.apps.lock().unwrap_or_else(PoisonError::into_inner));
            if !apps.is_empty() {
                return apps.into_iter().collect();
            }
        }
    }
}
