//! Combines what the ingress processes report, and passes their demand to the driver.

use std::collections::BTreeMap;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bellows_agent_core::traffic::{CombinedDemand, Demand, IngressId};
use bellows_agent_core::{AppId, Input};
use bellows_ingress::protocol::demand_from_wire;
use bellows_proto::ingress::AppDemand;
use bellows_proto::node::AppStatistics;
use tokio::sync::mpsc;

use crate::app_logs::AppLogs;
use crate::clock::Clock;
use crate::event::DriverEvent;

pub(super) struct Inbox {
    pub(super) app_logs: Arc<AppLogs>,
    clock: Clock,
    events: mpsc::Sender<DriverEvent>,
    supervisor: SyncSender<()>,
    /// Locked until a result is sent, so that the driver gets the sums in their order.
    demand: Mutex<CombinedDemand>,
    /// Kept apart, because the driver must not wait for the lock above: its holder may be waiting for the driver.
    removed_apps: Mutex<Vec<AppId>>,
    statistics: Mutex<BTreeMap<u32, AppStatistics>>,
}

impl Inbox {
    pub(super) fn new(
        clock: Clock,
        events: mpsc::Sender<DriverEvent>,
        supervisor: SyncSender<()>,
        app_logs: Arc<AppLogs>,
    ) -> Self {
        Self {
            app_logs,
            clock,
            events,
            supervisor,
            demand: Mutex::default(),
            removed_apps: Mutex::default(),
            statistics: Mutex::default(),
        }
    }

    /// Takes in the demand with which a process has greeted.
    pub(super) fn begin(&self, ingress: IngressId, apps: Vec<AppDemand>) {
        self.combine(apps, |combined, app, demand| combined.begin(ingress, app, demand));
    }

    pub(super) fn add_demand(&self, ingress: IngressId, apps: Vec<AppDemand>) {
        self.combine(apps, |combined, app, demand| combined.report(ingress, app, demand));
    }

    pub(super) fn end(&self, ingress: IngressId) {
        self.wake_supervisor();
        let mut combined = self.demand();
        combined.end(ingress).into_iter().for_each(|(app, demand)| self.forward(app, demand));
    }

    pub(super) fn remove_apps(&self, apps: &[AppId]) {
        lock(&self.removed_apps).extend(apps);
    }

    pub(super) fn wake_supervisor(&self) {
        if self.supervisor.try_send(()).is_err() {
            tracing::trace!("the supervisor of the ingress is woken already, or has ended");
        }
    }

    fn combine(&self, apps: Vec<AppDemand>, add: impl Fn(&mut CombinedDemand, AppId, Demand) -> Demand) {
        let now = self.clock.now();
        let mut combined = self.demand();
        for app in apps {
            match demand_from_wire(now, app) {
                Ok((app, demand)) => self.forward(app, add(&mut combined, app, demand)),
                Err(error) => tracing::error!(%error, "ignoring an invalid report of the ingress"),
            }
        }
    }

    fn demand(&self) -> MutexGuard<'_, CombinedDemand> {
        let mut combined = lock(&self.demand);
        lock(&self.removed_apps).drain(..).for_each(|app| combined.remove(app));
        combined
    }

    fn forward(&self, app: AppId, demand: Demand) {
        if self.events.blocking_send(DriverEvent::Core(Input::Demand { app, demand })).is_err() {
            tracing::debug!("demand was dropped: the driver has ended");
        }
    }

    pub(super) fn add_statistics(&self, apps: Vec<AppStatistics>) {
        let mut sums = lock(&self.statistics);
        for app in apps {
            match sums.get_mut(&app.app) {
                Some(sum) => add_counts(sum, app),
                None => drop(sums.insert(app.app, app)),
            }
        }
    }

    pub(super) fn take_statistics(&self) -> Vec<AppStatistics> {
        std::mem::take(&mut *lock(&self.statistics)).into_values().collect()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn add_counts(sum: &mut AppStatistics, more: AppStatistics) {
    add_buckets(&mut sum.responses, &more.responses);
    add_buckets(&mut sum.fine_latencies, &more.fine_latencies);
    sum.latency_sum_us = sum.latency_sum_us.saturating_add(more.latency_sum_us);
    sum.refused_calls = sum.refused_calls.saturating_add(more.refused_calls);
    if more.refused_calls > 0 {
        sum.last_refusal = more.last_refusal;
    }
    if !more.listen_failure.is_empty() {
        sum.listen_failure = more.listen_failure;
    }
    sum.starting_callers.extend(more.starting_callers);
    sum.starting_callers.sort_unstable();
    sum.starting_callers.dedup();
    // Each process knows the same replicas, but has its own connections.
    sum.replicas_without_names = sum.replicas_without_names.max(more.replicas_without_names);
    sum.tcp_connections = sum.tcp_connections.saturating_add(more.tcp_connections);
}

fn add_buckets(sums: &mut Vec<u64>, more: &[u64]) {
    sums.resize(sums.len().max(more.len()), 0);
    sums.iter_mut().zip(more).for_each(|(sum, more)| *sum = sum.saturating_add(*more));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_statistics_of_two_processes_are_added() {
        let inbox = Inbox::new(
            Clock::start(),
            mpsc::channel(1).0,
            std::sync::mpsc::sync_channel(1).0,
            Arc::new(AppLogs::new().expect("a descriptor")),
        );
        let counts = |responses: &[u64], tcp_connections| AppStatistics {
            app: 1,
            responses: responses.to_vec(),
            tcp_connections,
            replicas_without_names: 1,
            ..AppStatistics::default()
        };
        inbox.add_statistics(vec![counts(&[], 3)]);
        inbox.add_statistics(vec![counts(&[0, 7], 1)]);
        inbox.add_statistics(vec![counts(&[0, 2], 0)]);
        assert_eq!(inbox.take_statistics(), [counts(&[0, 9], 4)]);
        assert_eq!(inbox.take_statistics(), []);
    }
}
