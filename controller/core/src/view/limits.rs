//! Limits of an app's own file and of its quota that keep it from handling its load.

use super::View;
use crate::autoscale::memory::{idle_memory_above, memory_target, target_bytes};
use crate::ids::AppId;
use crate::state::schedule::BoundsSource;
use bellows_types::app::Scale;
use bellows_types::reason::{Reason, count};
use bellows_types::units::Permille;

/// Less throttling is not shown. The usual alert for Kubernetes, CPUThrottlingHigh, has the same threshold.
const HIGH_THROTTLING: Permille = Permille(250);

impl View<'_> {
    /// Returns each limit that the app has reached, with what to raise.
    pub(super) fn reached_limits(&self, app: AppId) -> impl Iterator<Item = Reason> + use<> {
        [self.at_quota(app).or_else(|| self.at_max(app)), self.unreachable_memory_target(app), self.throttling(app)]
            .into_iter()
            .flatten()
    }

    pub fn at_quota(&self, app: AppId) -> Option<Reason> {
        crate::autoscale::quota::shortage(&self.cluster()?, self.model().apps.get(&app)?)
    }

    fn at_max(&self, app: AppId) -> Option<Reason> {
        let bounds = self.bounds(self.model().apps.get(&app)?)?;
        let scaling = self.app_status(app)?.scaling.as_ref()?;
        let (required, max) = (scaling.reading.required(0), bounds.max);
        (required > max && scaling.wanted >= max).then(|| {
            let limit = match self.bounds_source(app) {
                BoundsSource::Policy => format!("policy.max is {max}; raise it"),
                BoundsSource::Schedule => format!("the schedule allows {max} now; raise its `max`"),
                BoundsSource::Override { .. } => format!("an override sets {max}; `bellows scale --resume` ends it"),
            };
            Reason::new("at_max", format!("the load requires {required} replicas, but {limit}"))
        })
    }

    fn unreachable_memory_target(&self, app: AppId) -> Option<Reason> {
        let spec = &self.model().apps.get(&app)?.current.spec;
        let Scale::Auto(bounds) = &spec.scale else { return None };
        let declared = spec.resources.memory;
        let target = memory_target(bounds)?;
        let idle = idle_memory_above(self.app_status(app)?, target_bytes(declared, target))?;
        let percent = target.0 / 10;
        let text = format!(
            "policy.memory adds no replicas: an idle one uses {idle}, more than {percent}% of the {declared} declared; raise `resources.memory`"
        );
        Some(Reason::new("memory_target", text))
    }

    fn throttling(&self, app: AppId) -> Option<Reason> {
        let (state, status) = (self.state()?, self.app_status(app)?);
        let shares = status.replicas.values().map(|slot| state.replicas.at(*slot).observed.cpu_throttled);
        let high: Vec<Permille> = shares.filter(|share| *share >= HIGH_THROTTLING).collect();
        let percent = high.iter().max()?.0 / 10;
        let limits = &self.model().apps.get(&app)?.serving().spec.limits;
        let advice = if limits.cpu_limit.is_some() { "raise" } else { "raise `resources.cpu`, or set" };
        let replicas = count(high.len() as u64, "replica is", "replicas are");
        let text = format!(
            "{replicas} throttled by the CPU limit, up to {percent}% of the time; {advice} `resources.cpu_limit`"
        );
        Some(Reason::new("throttled", text))
    }
}
