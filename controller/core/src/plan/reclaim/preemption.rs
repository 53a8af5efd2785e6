//! Finds the working replicas that a claim may end when idle ones do not make enough room.

use bellows_types::units::Millis;

use super::RoomClaim;
use super::candidates::{Victim, VictimKind};
use crate::context::ClusterView;
use crate::ids::{AppId, ReplicaId};
use crate::plan::retire::may_retire;
use crate::plan::workers::{drain_time, has_metrics, is_worker};
use crate::rules::RetirementCost;
use crate::state::app::AppStatus;

/// The smallest is preempted first. Compared field by field: their order is the policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PreemptionRank {
    priority: i32,
    /// It can start again only on this node.
    has_volume: bool,
    is_only: bool,
    /// It is the one that its app keeps longest. That may run on another node than the others.
    is_last: bool,
    /// The claim may have to wait for its requests or its job.
    is_busy: bool,
    /// It is one of the replicas that its app keeps longest for its minimum.
    is_within_min: bool,
    cost: RetirementCost,
    id: std::cmp::Reverse<ReplicaId>,
}

/// Returns how many replicas an app has beyond its minimum. Its last one does not count, so that equals cause each other no outage.
pub(super) fn above_min(view: &ClusterView<'_>, app: AppId, status: &AppStatus) -> u32 {
    let bounds = view.model.apps.get(&app).and_then(|declared| view.bounds(declared));
    bounds.map_or(0, |bounds| (status.counts.current + status.counts.outdated).saturating_sub(bounds.min.max(1)))
}

/// Returns the replicas of an app that `strongest` may preempt.
pub(super) fn working_replicas(
    view: &ClusterView<'_>,
    app: AppId,
    status: &AppStatus,
    strongest: RoomClaim,
) -> Vec<(PreemptionRank, Victim)> {
    let (priority, above_min) = (view.priority(app), above_min(view, app, status));
    let is_lower = priority < strongest.priority.0 && strongest.lacking > 0;
    let is_over_share = priority <= strongest.priority.0 && strongest.below_min > 0 && above_min > 0;
    let Some(declared) = view.model.apps.get(&app).filter(|_| is_lower || is_over_share) else { return Vec::new() };
    let mut replicas: Vec<_> =
        view.replicas_of(app).filter(|(_, one)| may_retire(one) && (one.role.gets_requests() || is_lower)).collect();
    replicas.sort_by_cached_key(|(_, one)| ((view.rules.retirement_cost)(one), std::cmp::Reverse(one.id)));
    let count = replicas.len();
    let victims = replicas.into_iter().enumerate().map(|(place, (slot, one))| {
        let cost = (view.rules.retirement_cost)(one);
        // A worker whose metrics require it may look idle within a job.
        let is_busy = cost >= RetirementCost::Busy(0) || (is_worker(view, one) && has_metrics(view, one));
        let rank = PreemptionRank {
            is_busy,
            priority,
            has_volume: declared.has_volumes(),
            is_within_min: place >= above_min as usize,
            is_only: count == 1,
            is_last: place + 1 == count,
            cost,
            id: std::cmp::Reverse(one.id),
        };
        let may_lose_work = one.observed.busy_mark || is_worker(view, one) || drain_time(view, one) == Millis(0);
        (rank, Victim { may_lose_work, ..Victim::new(slot, one, priority, VictimKind::Working, Millis(0)) })
    });
    victims.collect()
}
