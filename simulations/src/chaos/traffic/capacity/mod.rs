//! The workload for clusters that are too small. It draws traffic, priorities, metrics, volumes, standby, hanging
//! starts, call chains, quotas, pools and all faults together.
//!
//! After the faults the demand stays constant for a while, and the cluster must come to rest. `checks::capacity`
//! judges.

mod apps;
mod metrics;
mod pool;

use std::collections::BTreeMap;

use bellows_core::state::metrics::MetricAssignment;
use bellows_types::AppId;
use bellows_types::app::Scale;

pub(super) use apps::draw_competing_apps;
pub(crate) use apps::{QUOTA_TENANT, draw_small_cluster, has_quota, quota};
pub(crate) use pool::{POOL_SERVERS, draw_pools};

use super::requests::RequestSender;
use super::{AppIndex, TrafficEvent};
use crate::chaos::network::StreamIndex;
use crate::chaos::simulation::Simulation;
use crate::chaos::traffic::apps::WorkKind;

/// The cluster has this long to come to rest under constant demand.
pub(super) const LONGEST_UNREST_MS: u64 = 600_000;
/// Longer than a replica rests, and than requests are held.
pub(super) const REST_MS: u64 = 70_000;
/// A client with constant demand sends its next request this long after a failure.
const RETRY_MS: u64 = 100;

#[derive(Default)]
pub(crate) struct CapacityWorkload {
    /// The stream on which each app's metrics are to be reported.
    readers: BTreeMap<AppId, (StreamIndex, MetricAssignment)>,
    /// Until then the queue of the workers does not answer.
    metric_fails_until: u64,
    /// Since when the demand has been constant.
    pub(super) steady_since: Option<u64>,
}

impl Simulation {
    /// Lets some of the apps have a fixed number of clients, each of which always has one request open.
    ///
    /// A policy's estimate wavers even under such a load. So each app gets a new `max`, and no clients or more than
    /// that many replicas can serve.
    pub(super) fn begin_steady_demand(&mut self) {
        if !self.clients.open.is_empty() {
            return self.traffic_at(self.now + RETRY_MS, TrafficEvent::BeginSteadyDemand);
        }
        self.event_log.note(self.now, "demand is constant", 0, 0);
        self.traffic.capacity.steady_since = Some(self.now);
        // A caller has a higher index than its callee, which gets a client of its own for the time between two calls.
        let mut called = Vec::new();
        for index in (0..self.traffic.apps.len()).rev() {
            let drawn: u32 = self.traffic.random.pick(&[0, 1, 1, 2, 4, 8]).unwrap_or_default();
            let replicas = drawn.max(called.contains(&index).into());
            let app = &mut self.traffic.apps[index];
            if let (WorkKind::Calls(callee), 1..) = (app.program.work, replicas) {
                called.push(callee);
            }
            // This also ends the arrivals of the earlier phase.
            app.phase += if app.is_active() == (replicas > 0) { 2 } else { 1 };
            app.program.variation_ms = 0;
            let clients = match app.program.work {
                WorkKind::Jobs { .. } => 0,
                _ if replicas <= 1 => replicas,
                _ => (replicas + 1) * app.concurrency_target().unwrap_or(1).min(2),
            };
            if let Scale::Auto(bounds) = &mut app.spec.scale {
                bounds.max = bounds.max.min(replicas.max(1)).max(bounds.min);
                bounds.standby.replicas = bounds.standby.replicas.min(bounds.max);
                bounds.spare = bounds.spare.min(bounds.max);
                app.record.was_changed = true;
                self.apply_app(index);
            }
            (0..clients).for_each(|_| self.send_steady_request(index));
        }
    }

    pub(super) fn send_steady_request(&mut self, app: AppIndex) {
        let server = self.traffic.random.below(2) as usize;
        if !self.send_to_ingress(app, server, RequestSender::Steady) {
            self.repeat_steady_request(app, false);
        }
    }

    pub(super) fn repeat_steady_request(&mut self, app: AppIndex, was_answered: bool) {
        self.traffic_at(self.now + if was_answered { 0 } else { RETRY_MS }, TrafficEvent::SteadyArrival { app });
    }
}
