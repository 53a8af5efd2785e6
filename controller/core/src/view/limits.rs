//! Limits of an app's own file and of its quota that keep it from handling its load.

use super::View;
use crate::autoscale::concurrency::decimal;
use crate::autoscale::memory::{idle_memory_above, memory_target, target_bytes};
use crate::autoscale::quota;
use crate::ids::AppId;
use crate::state::growth::GrowthPhase;
use crate::state::schedule::BoundsSource;
use bellows_types::app::Scale;
use bellows_types::reason::{Reason, count};
use bellows_types::units::{Millis, Permille};

/// Less throttling is not shown. The usual alert for Kubernetes, CPUThrottlingHigh, has the same threshold.
const HIGH_THROTTLING: Permille = Permille(250);
/// Runs that take turns within a quota wait for a while as a matter of course.
const LONG_WAIT: Millis = Millis(60_000);

impl View<'_> {
    /// Returns each limit that the app has reached, with what to raise.
    pub(super) fn reached_limits(&self, app: AppId) -> impl Iterator<Item = Reason> + use<> {
        let replicas = self.futile_growth(app).or_else(|| self.at_quota(app)).or_else(|| self.at_max(app));
        [replicas, self.waiting_run(app), self.unreachable_memory_target(app), self.throttling(app)]
            .into_iter()
            .flatten()
    }

    pub(super) fn at_quota(&self, app: AppId) -> Option<Reason> {
        quota::shortage(&self.cluster()?, self.model().apps.get(&app)?)
    }

    /// Describes the oldest run of the app that has waited long for room in the quota.
    pub(super) fn waiting_run(&self, app: AppId) -> Option<Reason> {
        let (cluster, declared) = (self.cluster()?, self.model().apps.get(&app)?);
        let spec = &declared.current.spec;
        let mut waiting = self.model().active_runs(declared).filter(|run| {
            self.now() >= run.changed_at + LONG_WAIT && cluster.state.quotas.is_waiting(run.id, &spec.tenant)
        });
        let run = waiting.next()?;
        let limit = quota::limit_of_run(&cluster, self.model().apps.get(&run.id)?)?.describe();
        let text = format!(
            "run {} has waited since {}, because it does not fit into {limit}; ask an admin to raise it (`bellows quota ls`), or scale down other apps of the tenant",
            run.id.0,
            run.changed_at.utc()
        );
        Some(Reason::new("at_quota", text))
    }

    fn futile_growth(&self, app: AppId) -> Option<Reason> {
        let GrowthPhase::Futile { before, after } = self.app_status(app)?.scaling.as_ref()?.growth.phase else {
            return None;
        };
        let text = format!(
            "{} replicas answered {} requests a second, and {} answered {}, so the limit is elsewhere; check what the app waits for, such as a database",
            after.replicas,
            decimal(after.per_second_milli),
            before.replicas,
            decimal(before.per_second_milli)
        );
        Some(Reason::new("limit_elsewhere", text))
    }

    fn at_max(&self, app: AppId) -> Option<Reason> {
        let max = self.bounds(self.model().apps.get(&app)?)?.max;
        let required = self.app_status(app)?.scaling.as_ref()?.required_above(max)?;
        Some(self.max_reason(app, required, max))
    }

    /// Unlike `at_max`, it ignores short bursts and dips, and a `max` that the quota has lowered.
    pub(super) fn stuck_at_max(&self, app: AppId) -> Option<Reason> {
        let max = self.bounds(self.model().apps.get(&app)?)?.max;
        let scaling = self.app_status(app)?.scaling.as_ref()?;
        let is_lowered = scaling.bounds.without_quota.is_some_and(|(_, declared)| declared > max);
        let shortage = scaling.max_shortage.filter(|one| one.is_stuck() && one.required > max && !is_lowered)?;
        Some(self.max_reason(app, shortage.required, max))
    }

    fn max_reason(&self, app: AppId, required: u32, max: u32) -> Reason {
        let limit = match self.bounds_source(app) {
            BoundsSource::Policy => format!("policy.max is {max}; raise it in the app file"),
            BoundsSource::Schedule => format!("the schedule allows {max} now; raise its `max`"),
            BoundsSource::Override { .. } => format!("an override sets {max}; `bellows scale --resume` cancels it"),
        };
        Reason::new("at_max", format!("the load requires {}, but {limit}", count(required, "replica", "replicas")))
    }

    fn unreachable_memory_target(&self, app: AppId) -> Option<Reason> {
        let spec = &self.model().apps.get(&app)?.current.spec;
        let Scale::Auto(bounds) = &spec.scale else { return None };
        let declared = spec.resources().memory;
        let target = memory_target(bounds)?;
        let idle = idle_memory_above(self.app_status(app)?, target_bytes(declared, target))?;
        let percent = target.0 / 10;
        let text = format!(
            "policy.memory adds no replicas: an idle one uses {idle}, more than {percent}% of the {declared} declared; raise `resources.memory`"
        );
        Some(Reason::new("memory_target", text))
    }

    pub fn throttling(&self, app: AppId) -> Option<Reason> {
        let (state, status) = (self.state()?, self.app_status(app)?);
        let shares = status.replicas.values().map(|slot| state.replicas.at(*slot).observed.cpu_throttled);
        let high: Vec<Permille> = shares.filter(|share| *share >= HIGH_THROTTLING).collect();
        let percent = high.iter().max()?.0 / 10;
        let limits = &self.model().apps.get(&app)?.serving().spec.template.main.limits;
        let advice = if limits.cpu_limit.is_some() { "raise" } else { "raise `resources.cpu`, or set" };
        let replicas = count(high.len() as u64, "replica is", "replicas are");
        let text = format!(
            "{replicas} throttled by the CPU limit, up to {percent}% of the time; {advice} `resources.cpu_limit`"
        );
        Some(Reason::new("throttled", text))
    }
}
