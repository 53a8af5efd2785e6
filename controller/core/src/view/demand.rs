//! An app's replica counts, and the signals that decide them. They are read every second, so no text is built.

use bellows_types::AppId;
use bellows_types::app::ScalingPolicy;

use super::View;
use crate::autoscale::memory::{memory_load, target_bytes};
use crate::autoscale::metrics::value_of;
use crate::autoscale::policy::cpu_load;
use crate::model::App;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DemandRow {
    pub wanted: u32,
    pub ready: u32,
    pub starting: u32,
    pub standby: u32,
    /// All replicas that are not in standby, also parked and stopping ones.
    pub running: u32,
    /// The `max` that applies now, when policies decide.
    pub max: Option<u32>,
    /// Requests that wait for a replica.
    pub held: u64,
    /// Requests in replicas whose responses have not begun.
    pub unanswered: u64,
    pub signals: Vec<SignalRow>,
}

/// A quantity that a policy compares with a target.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScalingSignal {
    Concurrency,
    RequestsPerSecond,
    /// In CPUs.
    Cpu,
    /// In MiB.
    Memory,
    Metric(String),
}

/// The signal requires `value / target` replicas, rounded up. Both are in thousandths of its unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignalRow {
    pub signal: ScalingSignal,
    /// For the whole app. `None` for a metric that cannot be read.
    pub value: Option<u64>,
    /// For each replica.
    pub target: u64,
}

impl View<'_> {
    /// Returns `None` on a follower, and for an app that is not declared.
    pub fn demand(&self, app: AppId) -> Option<DemandRow> {
        let (cluster, declared) = (self.cluster()?, self.model().apps.get(&app)?);
        let status = self.app_status(app);
        let counts = status.map(|status| status.counts).unwrap_or_default();
        let ready = counts.ready();
        Some(DemandRow {
            wanted: cluster.wanted(app),
            ready,
            starting: counts.current + counts.outdated + counts.trial - ready,
            standby: counts.standby,
            running: counts.alive() - counts.standby,
            max: self.bounds(declared).map(|bounds| bounds.max),
            held: status.map_or(0, |status| status.requests.held),
            unanswered: status.map_or(0, |status| status.requests.unanswered()),
            signals: self.signals(declared).unwrap_or_default(),
        })
    }

    fn signals(&self, declared: &App) -> Option<Vec<SignalRow>> {
        let (cluster, bounds, status) = (self.cluster()?, self.bounds(declared)?, self.app_status(declared.id)?);
        let (scaling, spec) = (status.scaling.as_ref()?, &declared.current.spec);
        let thousandths = |count: u64| count.saturating_mul(1_000);
        let of_policy = |policy: &ScalingPolicy| {
            let demand = scaling.reading.demand;
            let (signal, value, target) = match *policy {
                ScalingPolicy::Concurrency { target } => {
                    (ScalingSignal::Concurrency, thousandths(demand.concurrent), thousandths(target.into()))
                }
                ScalingPolicy::RequestsPerSecond { target } => {
                    (ScalingSignal::RequestsPerSecond, thousandths(demand.per_second), thousandths(target.into()))
                }
                ScalingPolicy::Cpu { target } => {
                    let wanted = scaling.wanted.saturating_sub(bounds.spare);
                    let load = cpu_load(&status.counts, spec.resources().cpu, target, wanted);
                    (ScalingSignal::Cpu, load.0, spec.resources().cpu.0 * u64::from(target.0) / 1_000)
                }
                ScalingPolicy::Memory { target } => {
                    let load = memory_load(&cluster, status, spec.resources().memory, target);
                    let each = target_bytes(spec.resources().memory, target);
                    (ScalingSignal::Memory, thousandths(load.0) >> 20, thousandths(each.0) >> 20)
                }
            };
            SignalRow { signal, value: Some(value), target: target.max(1) }
        };
        let metrics = spec.metrics().iter().map(|metric| {
            let observed = scaling.metrics.get(&metric.name);
            SignalRow {
                signal: ScalingSignal::Metric(metric.name.clone()),
                value: observed.and_then(|one| value_of(&cluster, declared, metric, one).ok()).map(|value| value.0),
                target: metric.target.0.max(1),
            }
        });
        Some(bounds.policies.iter().map(of_policy).chain(metrics).collect())
    }
}
