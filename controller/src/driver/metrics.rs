//! Metrics of the controller.

use prometheus::{Gauge, Histogram, HistogramOpts, IntCounter, IntGauge, Registry};

/// From 10 us, which a heartbeat takes, to 2.6 s.
const STEP_BUCKETS: [f64; 10] =
    [0.000_01, 0.000_04, 0.000_16, 0.000_64, 0.002_56, 0.010_24, 0.040_96, 0.163_84, 0.655_36, 2.621_44];

/// Gauges are set at each scrape.
pub(crate) struct Metrics {
    pub(super) step_seconds: Histogram,
    pub(super) orders_sent: IntCounter,
    pub(super) placements: IntCounter,
    pub(super) inventories_requested: IntCounter,
    pub(crate) messages_dropped: IntCounter,
    pub(super) backlog_seconds: Gauge,
    pub(crate) apps: IntGauge,
    pub(crate) sessions: IntGauge,
    pub(crate) leading: IntGauge,
    pub(crate) term: IntGauge,
    pub(crate) applied: IntGauge,
    pub(crate) proposals_waiting: IntGauge,
    pub(crate) violations: IntGauge,
}

impl Metrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let counter = |name: &str, help: &str| registered(registry, IntCounter::new(name, help)?);
        let gauge = |name: &str, help: &str| registered(registry, IntGauge::new(name, help)?);
        let step = HistogramOpts::new("bellows_step_seconds", "Time that the core needed for one input.");
        Ok(Self {
            step_seconds: registered(registry, Histogram::with_opts(step.buckets(STEP_BUCKETS.to_vec()))?)?,
            orders_sent: counter("bellows_orders_sent_total", "Commands sent to agents.")?,
            placements: counter("bellows_placements_total", "Replicas placed on nodes.")?,
            inventories_requested: counter(
                "bellows_inventories_requested_total",
                "Heartbeats that differed from what the leader knew, so that it asked for all of the node's replicas.",
            )?,
            messages_dropped: counter(
                "bellows_raft_letters_dropped_total",
                "Raft messages that could not be sent to another controller.",
            )?,
            backlog_seconds: registered(
                registry,
                Gauge::new("bellows_backlog_seconds", "How long the oldest unread message of an agent has waited.")?,
            )?,
            apps: gauge("bellows_apps", "Declared apps.")?,
            sessions: gauge("bellows_agent_sessions", "Open sessions of agents.")?,
            leading: gauge("bellows_leading", "1 when this controller leads with a quorum.")?,
            term: gauge("bellows_raft_term", "Raft's current term.")?,
            applied: gauge("bellows_raft_applied_index", "Index of the last applied entry of the Raft log.")?,
            proposals_waiting: gauge("bellows_raft_proposals_waiting", "Proposals that are not committed yet.")?,
            violations: gauge(
                "bellows_check_violations",
                "Violated invariants of the core. Any value above 0 is a defect.",
            )?,
        })
    }
}

fn registered<C: prometheus::core::Collector + Clone + 'static>(
    registry: &Registry,
    metric: C,
) -> Result<C, prometheus::Error> {
    registry.register(Box::new(metric.clone()))?;
    Ok(metric)
}
