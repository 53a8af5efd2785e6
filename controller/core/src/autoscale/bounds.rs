//! Decides which `min` and `max` apply now. An override comes first, then the schedule, then the policy. The tenant's quota may lower both.

use std::sync::Arc;

use bellows_types::app::schedule::WindowPhase;
use bellows_types::app::{Autoscaling, ScheduleWindow};
use bellows_types::{Millis, Reason, Timestamp};

use crate::context::{EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::model::App;
use crate::state::cluster::ClusterState;
use crate::state::schedule::{ActiveBounds, BoundsSource, WindowStatus};

/// Covers the pull of an image, and the search for room on a full cluster.
const LEAD_MARGIN: Millis = Millis(30_000);
/// A new leader has measured no start.
const UNMEASURED_LEAD: Millis = Millis(120_000);

/// Follows the clock and the quota, and moves the wanted count into the new bounds at once.
pub(super) fn follow_clock(ctx: &mut LeaderContext<'_>, declared: &App, policy: &Autoscaling) {
    let (now, lead) = (ctx.now, lead_time(ctx.state, declared));
    let quota = super::quota::room(&ctx.view(), declared);
    let Some(status) = ctx.state.apps.get_mut(&declared.id) else { return };
    let Some(scaling) = &mut status.scaling else { return };
    let (earlier_source, before) = (scaling.bounds.source, scaling.wanted);
    let earlier_bounds = scaling.bounds.without_quota;
    scaling.bounds.quota = quota;
    let Some((min, max)) = scaling.bounds.update(now, declared, policy, lead) else { return };
    let is_only_quota = earlier_source == scaling.bounds.source && earlier_bounds == scaling.bounds.without_quota;
    let cause = match (earlier_source, scaling.bounds.source) {
        _ if is_only_quota => "the free quota of the app's tenant has changed",
        (BoundsSource::Override { .. }, _) => "the override has expired",
        (_, BoundsSource::Policy) => "a window of the schedule has ended",
        _ => "a window of the schedule starts or ends now, or after the time that replicas need to start",
    };
    scaling.wanted = before.clamp(min, max);
    let change = if scaling.wanted == before { String::new() } else { format!(": {before} -> {}", scaling.wanted) };
    let reason = Reason::new("bounds_changed", format!("{cause}; between {min} and {max}{change}"));
    // The room changes whenever another app of the tenant scales.
    if !is_only_quota || scaling.wanted != before {
        (scaling.reason, scaling.decided_at) = (reason.clone(), now);
        ctx.emit(EventKind::Scaled, EventSubject::app(declared.id), reason);
    }
    ctx.state.to_plan.insert(declared.id);
    ctx.state.waiting_reason_changed(declared.id);
}

/// Returns how long before a window its replicas start. A pool may have to add servers for them first.
pub fn lead_time(state: &ClusterState, declared: &App) -> Millis {
    let spec = &declared.serving().spec;
    let start = match state.apps.get(&declared.id).and_then(|status| status.start_time) {
        Some(took) => took + took + LEAD_MARGIN,
        None => UNMEASURED_LEAD.max(spec.template.main.health.declared_start_time() + LEAD_MARGIN),
    };
    start + state.pools.boot_time_for(spec)
}

impl ActiveBounds {
    /// Returns `min` and `max` if they or their source have changed.
    pub fn update(&mut self, now: Timestamp, declared: &App, policy: &Autoscaling, lead: Millis) -> Option<(u32, u32)> {
        self.advance_windows(now, &policy.schedule, lead);
        let (source, (min, max)) = match declared.override_at(now) {
            Some(one) => (BoundsSource::Override { until: one.until }, (one.replicas, one.replicas)),
            None => self
                .scheduled(policy)
                .map_or((BoundsSource::Policy, (policy.min, policy.max)), |bounds| (BoundsSource::Schedule, bounds)),
        };
        self.without_quota = Some((min, max));
        let max = self.quota.map_or(max, |room| max.min(room.replicas.max(declared.declared_replicas(now))));
        let min = min.min(max);
        let earlier = self.policy.as_deref().unwrap_or(policy);
        if (source, min, max) == (self.source, earlier.min, earlier.max) {
            return None;
        }
        self.source = source;
        self.policy = (source != BoundsSource::Policy || max != policy.max)
            .then(|| Arc::new(Autoscaling { min, max, ..policy.clone() }));
        Some((min, max))
    }

    fn advance_windows(&mut self, now: Timestamp, schedule: &[ScheduleWindow], lead: Millis) {
        // Admission has parsed each window, but another version may have done that.
        let status_of = |window: &ScheduleWindow| WindowStatus {
            window: window.clone(),
            phase: window.phase(now).unwrap_or(WindowPhase::Closed { until: Timestamp(u64::MAX) }),
            is_preparing: false,
        };
        if self.windows.iter().map(|status| &status.window).ne(schedule) {
            self.windows = schedule.iter().map(status_of).collect();
        }
        for status in &mut self.windows {
            if now >= status.phase.until() {
                *status = status_of(&status.window);
            }
            status.is_preparing |= now + lead >= status.phase.until();
        }
    }

    /// A higher `min` that applies soon applies already. So replicas are also ready at the end of a window that has lowered it,
    /// unless that window's `max` forbids them.
    fn scheduled(&self, policy: &Autoscaling) -> Option<(u32, u32)> {
        let now = self.bounds_of(policy, WindowStatus::is_open);
        let (min, max) = now.unwrap_or((policy.min, policy.max));
        let changes = self.windows.iter().filter(|status| status.is_preparing).map(|status| status.phase.until());
        let after = |at: Timestamp| self.bounds_of(policy, |status| status.is_open() != (status.phase.until() <= at));
        let soon = changes.map(|at| after(at).map_or(policy.min, |(min, _)| min)).max();
        let is_capped = self.windows.iter().any(|status| status.is_open() && status.window.max == Some(max));
        let soon = soon.map(|soon| if is_capped { soon.min(max) } else { soon });
        soon.filter(|soon| *soon > min).map(|soon| (soon, max.max(soon))).or(now)
    }

    /// Of several open windows, the highest `min` and the highest `max` apply.
    fn bounds_of(&self, policy: &Autoscaling, is_open: impl Fn(&WindowStatus) -> bool) -> Option<(u32, u32)> {
        let open = self.windows.iter().filter(|status| is_open(status)).map(|status| status.window.bounds(policy));
        open.reduce(|(min, max), other| (min.max(other.0), max.max(other.1)))
    }
}
