//! The demand at all ingress processes of a node. After an upgrade, an earlier process serves its open connections beside the new one.

use std::collections::BTreeMap;

use bellows_types::request_totals::RequestTotals;

use super::{Demand, RejectedRequests};
use crate::ids::{AppId, ReplicaId};
use crate::units::Timestamp;

/// Tells the ingress processes of one agent apart. A later one has a higher number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IngressId(pub u32);

/// Sums up the reports of several processes. Totals begin with the agent and never fall, also when a process ends.
#[derive(Clone, Debug, Default)]
pub struct CombinedDemand {
    apps: BTreeMap<AppId, AppReports>,
}

#[derive(Clone, Debug, Default)]
struct AppReports {
    latest: BTreeMap<IngressId, Demand>,
    arrivals: u64,
    refused: RejectedRequests,
    totals: RequestTotals,
}

impl CombinedDemand {
    /// Takes in the first report of a process that has run before the agent. What it has counted until now is left out.
    pub fn begin(&mut self, ingress: IngressId, app: AppId, demand: Demand) -> Demand {
        let reports = self.apps.entry(app).or_default();
        reports.latest.insert(ingress, demand);
        reports.sum()
    }

    /// Takes in a report, and returns the demand at the node.
    pub fn report(&mut self, ingress: IngressId, app: AppId, mut demand: Demand) -> Demand {
        let outcomes = std::mem::take(&mut demand.outcomes);
        let reports = self.apps.entry(app).or_default();
        let before = reports.latest.remove(&ingress).unwrap_or_default();
        reports.add_growth(&before, &demand);
        reports.latest.insert(ingress, demand);
        Demand { outcomes, ..reports.sum() }
    }

    /// Drops the open requests of a process that has ended. Returns the demand for the apps that it has reported.
    pub fn end(&mut self, ingress: IngressId) -> Vec<(AppId, Demand)> {
        let end = |(app, reports): (&AppId, &mut AppReports)| {
            let ended = reports.latest.remove(&ingress)?;
            let mut demand = reports.sum();
            // A replica that is missing from a report keeps its previous count.
            let mut in_flight: BTreeMap<_, _> = ended.in_flight.iter().map(|(replica, _)| (*replica, 0)).collect();
            in_flight.extend(demand.in_flight);
            demand.in_flight = in_flight.into_iter().collect();
            Some((*app, demand))
        };
        self.apps.iter_mut().filter_map(end).collect()
    }

    /// Forgets an app that was removed.
    pub fn remove(&mut self, app: AppId) {
        self.apps.remove(&app);
    }
}

impl AppReports {
    fn add_growth(&mut self, before: &Demand, now: &Demand) {
        self.arrivals += now.arrivals.saturating_sub(before.arrivals);
        let refused = now.refused.count.saturating_sub(before.refused.count);
        if refused > 0 {
            self.refused = RejectedRequests { count: self.refused.count + refused, ..now.refused.clone() };
        }
        let (before, now) = (before.metered.totals, now.metered.totals);
        self.totals.open_ms += now.open_ms.saturating_sub(before.open_ms);
        self.totals.streaming_ms += now.streaming_ms.saturating_sub(before.streaming_ms);
        self.totals.answers.add(now.answers.since(before.answers));
        self.totals.first_answers.add(now.first_answers.since(before.first_answers));
    }

    fn sum(&self) -> Demand {
        let mut sum = Demand { arrivals: self.arrivals, refused: self.refused.clone(), ..Demand::default() };
        sum.metered.totals = self.totals;
        let mut in_flight = BTreeMap::<ReplicaId, u32>::new();
        let mut last_requests = BTreeMap::<ReplicaId, Timestamp>::new();
        let mut wake_times = BTreeMap::new();
        for demand in self.latest.values() {
            wake_times.extend(demand.wake_times.iter().copied());
            sum.forwarded = sum.forwarded.saturating_add(demand.forwarded);
            sum.held = sum.held.saturating_add(demand.held);
            sum.callers.extend(&demand.callers);
            sum.oldest_held = sum.oldest_held.into_iter().chain(demand.oldest_held).min();
            let metered = &mut sum.metered;
            metered.streaming = metered.streaming.saturating_add(demand.metered.streaming);
            metered.in_new_replicas = metered.in_new_replicas.saturating_add(demand.metered.in_new_replicas);
            metered.no_wake = metered.no_wake.saturating_add(demand.metered.no_wake);
            metered.usual_answer_ms = demand.metered.usual_answer_ms.or(metered.usual_answer_ms);
            for (replica, requests) in &demand.in_flight {
                let all = in_flight.entry(*replica).or_default();
                *all = all.saturating_add(*requests);
            }
            for (replica, at) in &demand.last_requests {
                let last = last_requests.entry(*replica).or_default();
                *last = (*last).max(*at);
            }
        }
        sum.wake_times = wake_times.into_iter().collect();
        Demand { in_flight: in_flight.into_iter().collect(), last_requests: last_requests.into_iter().collect(), ..sum }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const APP: AppId = AppId(1);
    const OLD: IngressId = IngressId(1);
    const NEW: IngressId = IngressId(2);

    fn demand(arrivals: u64, in_flight: u32) -> Demand {
        let mut demand = Demand { arrivals, forwarded: in_flight, ..Demand::default() };
        demand.in_flight = vec![(ReplicaId::default(), in_flight)];
        demand.metered.totals.open_ms = 10 * arrivals;
        demand
    }

    #[test]
    fn the_requests_of_both_processes_count_and_totals_outlast_the_earlier_one() {
        let mut combined = CombinedDemand::default();
        assert_eq!(combined.begin(OLD, APP, demand(1_000, 3)), demand(0, 3));
        assert_eq!(combined.report(NEW, APP, demand(5, 1)), demand(5, 4));
        assert_eq!(combined.report(OLD, APP, demand(1_002, 2)), demand(7, 3));
        assert_eq!(combined.end(OLD), [(APP, demand(7, 1))]);
        assert_eq!(combined.report(NEW, APP, demand(6, 0)), demand(8, 0));
    }

    #[test]
    fn a_killed_process_leaves_its_replicas_without_requests() {
        let mut combined = CombinedDemand::default();
        combined.report(OLD, APP, Demand { held: 4, ..demand(9, 2) });
        assert_eq!(combined.end(OLD), [(APP, demand(9, 0))]);
        assert_eq!(combined.end(OLD), []);
    }
}
