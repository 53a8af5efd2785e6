//! The CPU and memory that an app's replicas use, beside what they reserve and may use.

use bellows_types::AppId;
use bellows_types::app::AppSpec;
use bellows_types::units::{Bytes, CpuMilli, Permille, Resources};

use super::View;
use crate::model::App;
use crate::state::replica::{Reachability, Replica};

/// Covers every replica on a node that is not lost: also starting, standby and stopping ones, and the runs of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppUsage {
    pub replicas: u32,
    /// The sum of the latest measurements.
    pub used: Resources,
    /// The sum of the reservations. A standby replica reserves less than its app declares.
    pub reserved: Resources,
    /// The sum of the limits. `None` if a replica has no CPU limit.
    pub cpu_limit: Option<CpuMilli>,
    pub memory_limit: Bytes,
    /// The most that a single replica uses. CPU and memory may be those of different replicas.
    pub largest: Resources,
    /// The share of the last seconds in which the most throttled replica reached its CPU limit.
    pub throttled: Permille,
}

impl AppUsage {
    fn add(&mut self, replica: &Replica, spec: &AppSpec) {
        let observed = &replica.observed;
        self.replicas += 1;
        self.used += observed.used;
        self.reserved += replica.resources;
        self.cpu_limit = self.cpu_limit.zip(cpu_limit(spec)).map(|(sum, limit)| sum + limit);
        self.memory_limit += spec.memory_limit();
        self.largest = self.largest.max(observed.used);
        self.throttled = self.throttled.max(observed.cpu_throttled);
    }
}

impl View<'_> {
    /// Returns `None` on a follower, and for an app that is not declared. It visits each replica of the app once.
    pub fn usage(&self, app: AppId) -> Option<AppUsage> {
        let (state, declared) = (self.state()?, self.model().apps.get(&app)?);
        let mut usage =
            AppUsage { cpu_limit: cpu_limit(&declared.serving().spec).map(|_| CpuMilli(0)), ..AppUsage::default() };
        let Some(status) = self.app_status(app) else { return Some(usage) };
        // A service's migrations and commands would distort what its replicas need.
        let runs = status.runs.iter().filter(|_| declared.current.spec.job().is_some());
        for app in [&app].into_iter().chain(runs) {
            let Some((declared, status)) = self.model().apps.get(app).zip(self.app_status(*app)) else { continue };
            let replicas = status.replicas.values().map(|slot| state.replicas.at(*slot));
            for replica in replicas.filter(|replica| is_counted(replica)) {
                usage.add(replica, spec_of(declared, replica));
            }
        }
        Some(usage)
    }
}

fn is_counted(replica: &Replica) -> bool {
    replica.ownership.counts() && matches!(replica.reachability, Reachability::Reachable | Reachability::Silent)
}

/// The serving revision stands in for one that is no longer stored.
fn spec_of<'a>(app: &'a App, replica: &Replica) -> &'a AppSpec {
    &app.revisions().find(|revision| revision.runs_like(replica.revision)).unwrap_or_else(|| app.serving()).spec
}

fn cpu_limit(spec: &AppSpec) -> Option<CpuMilli> {
    (!spec.template.main.limits.no_cpu_limit)
        .then(|| spec.template.main.limits.cpu_limit.unwrap_or(spec.resources().cpu))
}
