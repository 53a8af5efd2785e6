//! Finds the replicas that an app can give up for another one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bellows_types::app::MetricValue;
use bellows_types::report::StandbyState;
use bellows_types::time::Timestamp;
use bellows_types::units::{CpuMilli, Millis, Resources};

use super::preemption::above_min;
use super::{RoomClaim, Urgency};
use crate::context::ClusterView;
use crate::ids::{AppId, NodeId};
use crate::input::Activity;
use crate::plan::retire::is_retirable;
use crate::plan::victims::{spread_of, victims};
use crate::plan::workers::{has_metrics, is_worker};
use crate::state::app::AppStatus;
use crate::state::replica::{Reachability, Replica, ReplicaRole, ReplicaSlot, RetirementCause, RetirementStage};

/// A start is overdue after twice the measured time plus this.
const START_MARGIN: Millis = Millis(5_000);
/// A start may take this long without a measured time, or in a new revision. Half of the longer hold time.
const SLOW_START: Millis = Millis(30_000);
/// A worker without a job has ended by then after its stop signal.
const LONG_JOB: Millis = Millis(5_000);
/// Celery uses up to 3m to poll an empty queue.
const MAX_POLLING_CPU: CpuMilli = CpuMilli(10);
/// A replica must be idle for this long before it yields to an app whose clients do not wait.
pub(super) const IDLE_FOR_OTHERS: Millis = Millis(5_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VictimKind {
    Idle,
    /// It is not ready, and its app has no demand for it.
    Unready,
    /// Its app has demand for it, but it does not become ready.
    Overdue,
    /// Its requests get no answers. They may wait for the app that needs its room.
    Stalled,
    /// It tries a new revision, and has crashed or is overdue.
    Trial,
    /// The same before that. It is not ended yet, but a claim can wait for it.
    StartingTrial,
    /// It starts in the background, with its full reservation.
    StartingStandby,
    /// It is swapped out. It frees little, and its end costs a later request a whole start.
    Standby,
    /// Any replica in service. See `preemption`.
    Working,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Victim {
    pub kind: VictimKind,
    /// Zero unless it is `Idle`, `Unready`, `Trial` or `StartingStandby`.
    pub unused_for: Millis,
    /// The highest goes first. It is `unused_for`, except that the replicas of an app with a spread swap theirs.
    pub rank: Millis,
    pub slot: ReplicaSlot,
    pub app: AppId,
    pub priority: i32,
    pub node: NodeId,
    pub resources: Resources,
    /// Parking does not stop its work, so its end may cut a job. Set only for `Working`.
    pub may_lose_work: bool,
}

impl Victim {
    pub(super) fn new(
        slot: ReplicaSlot,
        replica: &Replica,
        priority: i32,
        kind: VictimKind,
        unused_for: Millis,
    ) -> Self {
        let (app, node, resources) = (replica.app, replica.node, replica.resources);
        Self { kind, unused_for, rank: unused_for, slot, app, priority, node, resources, may_lose_work: false }
    }
}

/// How many replicas of each kind an app may give up.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Spare {
    idle: u32,
    /// The idle ones that may go for `Urgency::Growth`.
    unneeded: u32,
    /// The ready ones that no metric requires. Workers offer no others as idle.
    beyond_metrics: u32,
    unready: u32,
    overdue: u32,
    stalled: u32,
    above_min: u32,
}

/// Returns `None` for an app that keeps all its replicas.
pub(super) fn candidates(view: &ClusterView<'_>, app: AppId, status: &AppStatus) -> Option<(Vec<Victim>, Spare)> {
    let counts = status.counts;
    let (min, spare) = match view.bounds(view.model.apps.get(&app)?) {
        Some(bounds) => (bounds.min, bounds.spare),
        // Only its trial can go.
        None => (u32::MAX, 0),
    };
    let (running, ready) = (counts.current + counts.outdated, counts.current_ready + counts.outdated_ready);
    if running + counts.retiring <= min && counts.trial + counts.standby == 0 {
        return None;
    }
    let (needed, priority) = (view.needed(app).max(min), view.priority(app));
    // A client that has given up on a slow start tries again. Otherwise apps could take the room from each other for ever.
    let is_starting =
        |(_, one): (ReplicaSlot, &Replica)| one.counts().starting > 0 && !is_start_hopeless(view, status, one);
    let kept = u32::from(ready == 0 && view.replicas_of(app).any(is_starting));
    let unready = if status.requests.held > 0 { 0 } else { running.saturating_sub(needed.max(kept)) };
    // The replica that stays is the one that began first. The others may only be waiting for its migration.
    let first_start = view.replicas_of(app).filter(|(_, one)| one.counts().starting > 0);
    let first_start = first_start.max_by_key(|(_, one)| (one.observed.running_for, Reverse(one.id)));
    let stays = first_start.filter(|_| kept > 0 || (ready == 0 && status.requests.held > 0)).map(|(slot, _)| slot);
    let victim = |(slot, one): (ReplicaSlot, &Replica)| {
        let (kind, unused_for) = kind_of(view, status, one, unready > 0).filter(|_| stays != Some(slot))?;
        Some(Victim::new(slot, one, priority, kind, unused_for))
    };
    // Those that yield already come first, so that no further ones are parked while their requests end.
    let yielding = view.replicas_of(app).filter(|(_, one)| is_yielding(view, one) && !is_about_to_end(view, one));
    let mut found: Vec<Victim> = yielding.filter_map(victim).filter(|one| one.kind == VictimKind::Stalled).collect();
    let parked = u32::try_from(found.len()).unwrap_or(u32::MAX);
    found.extend(
        view.replicas_of(app).filter(|(_, one)| is_retirable(one) && !one.observed.busy_mark).filter_map(victim),
    );
    if spread_of(view, app).is_some() {
        rank_for_spread(view, app, &mut found);
    }
    let idle = u32::try_from(found.iter().filter(|one| one.kind == VictimKind::Idle).count()).unwrap_or(u32::MAX);
    let for_metrics = match status.scaling.as_ref().filter(|_| !status.is_worker) {
        Some(scaling) if scaling.lacks_metric() => needed,
        Some(scaling) => scaling.reading.required_by_metrics.min(needed),
        None => 0,
    };
    let spare = Spare {
        beyond_metrics: ready.saturating_sub(for_metrics),
        above_min: above_min(view, app, status),
        idle: ready.saturating_sub(min.max(kept_for_metrics(view, app, status))).min(idle.saturating_sub(spare)),
        unneeded: ready.saturating_sub(needed.max(1)),
        unready,
        overdue: running.saturating_sub(min.max(1)),
        stalled: parked + ready.saturating_sub(replicas_without_stall(view, status).unwrap_or(ready).max(min).max(1)),
    };
    Some((found, spare))
}

/// A worker looks idle while its job waits for I/O. Its metrics know better, and without a value none of its replicas counts as unneeded.
fn kept_for_metrics(view: &ClusterView<'_>, app: AppId, status: &AppStatus) -> u32 {
    let Some(scaling) = status.scaling.as_ref().filter(|scaling| status.is_worker && !scaling.metrics.is_empty())
    else {
        return 0;
    };
    if scaling.lacks_metric() {
        return u32::MAX;
    }
    // Each one that turns out to be in a job accounts for one job of the value. If the rest needs fewer, another one is tried.
    let retiring = status.retiring.iter().filter_map(|id| view.state.replicas.get(*id));
    let found = retiring.filter(|one| one.is_retiring_for_room() && is_in_long_job(view, one)).count();
    let metrics = view.model.apps.get(&app).into_iter().flat_map(|declared| declared.current.spec.metrics());
    let target = metrics.map(|metric| metric.target).fold(MetricValue::whole(1), MetricValue::max);
    let (jobs, required) = (MetricValue::whole(found as u64), scaling.reading.required(0));
    let kept = match jobs.0 / target.0 {
        0 => view.needed(app),
        fewer => required.saturating_sub(u32::try_from(fewer).unwrap_or(u32::MAX)),
    };
    // If the value lacks jobs in progress, the last worker may be in one too. New jobs would then have neither a worker nor room.
    let lacks_jobs = jobs.0 > target.0.saturating_mul(required.into());
    kept.max(lacks_jobs.into())
}

/// Returns how many replicas the app needs beside those for requests that get no answers. `None` while it has no such requests.
pub(super) fn replicas_without_stall(view: &ClusterView<'_>, status: &AppStatus) -> Option<u32> {
    let partly = || status.scaling.as_ref()?.reading.demand.replicas_without_longer;
    status.requests.is_stalled(view.now).then_some(0).or_else(partly)
}

/// A start may run a migration, so the time that its own health checks declare is respected.
fn is_start_overdue(view: &ClusterView<'_>, status: &AppStatus, replica: &Replica) -> bool {
    let usual = status.start_time.unwrap_or_default();
    let declared = view.spec_of(&replica.origin()).map(|spec| spec.health.declared_start_time());
    replica.observed.running_for > (usual + usual + START_MARGIN).max(declared.unwrap_or_default())
}

pub fn is_start_hopeless(view: &ClusterView<'_>, status: &AppStatus, replica: &Replica) -> bool {
    let observed = &replica.observed;
    observed.attempt > 1 || (is_start_overdue(view, status, replica) && observed.running_for > SLOW_START)
}

/// Returns why a replica could go, and for how long it has been unused.
fn kind_of(
    view: &ClusterView<'_>,
    status: &AppStatus,
    replica: &Replica,
    has_surplus: bool,
) -> Option<(VictimKind, Millis)> {
    let (observed, is_stalled) = (&replica.observed, replicas_without_stall(view, status).is_some());
    let ready_after = observed.ready_after.unwrap_or_default().min(observed.running_for);
    let is_unready_trial = replica.role == ReplicaRole::Trial && !observed.ready;
    match replica.standby_state() {
        Some(StandbyState::Starting) => return Some((VictimKind::StartingStandby, Millis(u64::MAX))),
        Some(StandbyState::SwappedOut) => return Some((VictimKind::Standby, Millis(0))),
        Some(StandbyState::Awake) | None => {}
        // It is on its way into standby, or out of it.
        Some(_) => return None,
    }
    Some(match idle_for(view, replica) {
        _ if is_unready_trial && is_start_hopeless(view, status, replica) => (VictimKind::Trial, observed.running_for),
        _ if is_unready_trial => (VictimKind::StartingTrial, Millis(0)),
        _ if !replica.role.gets_requests() => return None,
        _ if replica.was_never_ready() && has_surplus => (VictimKind::Unready, observed.running_for),
        _ if replica.was_never_ready() && is_start_overdue(view, status, replica) => (VictimKind::Overdue, Millis(0)),
        Some(time) if !observed.ready => (VictimKind::Unready, time),
        // A start that waits for I/O also counts as idle time.
        Some(time) if status.requests.held == 0 => {
            (VictimKind::Idle, time.min(Millis(observed.running_for.0 - ready_after.0)))
        }
        None if is_stalled && observed.requests > 0 => (VictimKind::Stalled, Millis(0)),
        Some(_) | None => return None,
    })
}

/// Lets the idle replicas of an app go in the order that keeps the rest spread.
fn rank_for_spread(view: &ClusterView<'_>, app: AppId, of_app: &mut [Victim]) {
    let order: BTreeMap<ReplicaSlot, usize> =
        victims(view, app, ReplicaRole::Current, usize::MAX).into_iter().zip(0..).collect();
    of_app.sort_by_key(|victim| order.get(&victim.slot).copied());
    let is_idle = |victim: &Victim| victim.kind == VictimKind::Idle;
    let mut ranks: Vec<Millis> = of_app.iter().filter(|victim| is_idle(victim)).map(|victim| victim.rank).collect();
    ranks.sort_unstable_by_key(|rank| Reverse(*rank));
    of_app.iter_mut().filter(|victim| is_idle(victim)).zip(ranks).for_each(|(victim, rank)| victim.rank = rank);
}

/// Returns whether a replica's room is promised to another app. Its own app's count may rise again at once, when the other replicas are busy.
pub fn is_yielding(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let Some(status) = view.state.apps.get(&replica.app).filter(|_| replica.is_retiring_for_room()) else {
        return false;
    };
    let is_stalled = replicas_without_stall(view, status).is_some() && !view.state.awaiting_room.is_empty();
    is_stalled || (idle_for(view, replica).is_some() && status.requests.held == 0)
}

/// Workers such as Celery's poll their queue, so they never look idle. Their metrics say how many of them are. One that uses more CPU
/// than polling needs counts as in a job, unless it marks its jobs.
fn idle_for(view: &ClusterView<'_>, replica: &Replica) -> Option<Millis> {
    let may_only_poll = || {
        let observed = &replica.observed;
        (observed.used.cpu <= MAX_POLLING_CPU || observed.marked_at > Timestamp(0))
            && !observed.busy_mark
            && is_worker(view, replica)
            && has_metrics(view, replica)
    };
    match replica.observed.activity {
        Activity::Idle { duration } => Some(duration),
        Activity::Busy { requests: 0 } if may_only_poll() => Some(IDLE_FOR_OTHERS),
        Activity::Busy { .. } => None,
    }
}

/// A worker that outlasts its stop signal may need an hour. One that ends for a claim still counts, or more and more would be ended.
/// That does not hold for one that its metrics can spare, or for a preempted one whose node is no longer promised to a claim.
pub(super) fn is_in_long_job(view: &ClusterView<'_>, replica: &Replica) -> bool {
    replica.retirement.as_ref().is_some_and(|one| {
        let is_spare = one.cause != RetirementCause::Preempted && has_metrics(view, replica);
        let is_unclaimed = one.cause == RetirementCause::Preempted
            && !view.state.promised.on(replica.node).any(|promise| promise.is_preemption);
        (is_spare || is_unclaimed || !replica.is_retiring_for_room()) && view.now >= one.since + LONG_JOB
    })
}

/// A replica in standby may have to read its memory back before it ends, and have its whole `stop_grace` for that. A
/// preempted one has no limit unless its work may be cut.
pub(super) fn is_slow_to_stop(view: &ClusterView<'_>, replica: &Replica) -> bool {
    replica.retirement.as_ref().filter(|one| view.now >= one.since + LONG_JOB).is_some_and(|one| {
        let is_draining = one.cause == RetirementCause::Preempted && one.stage <= RetirementStage::Parked;
        replica.is_standby() || (is_draining && !super::may_be_cut(view, replica))
    })
}

pub(super) fn is_about_to_end(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let Some(retirement) = replica.retirement.as_deref() else { return false };
    let was_confirmed_idle = retirement.stage == RetirementStage::StoppingIfIdle;
    let is_unused = was_confirmed_idle || retirement.never_ready || idle_for(view, replica).is_some();
    replica.reachability == Reachability::Reachable && (is_unused || retirement.cause == RetirementCause::Preempted)
}

impl Spare {
    /// An app with a higher priority gives up only what it does not need. It would take the rest back at once.
    pub(super) fn allows(self, victim: &Victim, claim: RoomClaim) -> bool {
        let (is_lower, is_higher) = (victim.priority < claim.priority.0, victim.priority > claim.priority.0);
        match victim.kind {
            VictimKind::Idle => self.idle > 0 && (self.unneeded > 0 || (claim.urgency < Urgency::Growth && !is_higher)),
            VictimKind::Unready => self.unready > 0,
            VictimKind::StartingStandby => true,
            _ if is_higher => false,
            VictimKind::Working if victim.may_lose_work && !claim.may_cut(victim.priority) => false,
            VictimKind::Working => (is_lower && claim.lacking > 0) || (claim.below_min > 0 && self.above_min > 0),
            VictimKind::Overdue => self.overdue > 0,
            VictimKind::Stalled => self.stalled > 0,
            VictimKind::Trial | VictimKind::StartingTrial | VictimKind::Standby => true,
        }
    }

    /// Returns whether a claim can have this idle replica only by preemption, which takes lower priorities first. Its app would replace it
    /// at once. A claim that cannot preempt it, or an equal app that holds requests, gets it as an idle one.
    pub(super) fn needs_preemption(self, victim: &Victim, claim: RoomClaim) -> bool {
        victim.kind == VictimKind::Idle
            && self.beyond_metrics == 0
            && (victim.priority < claim.priority.0 || claim.urgency > Urgency::Held)
            && self.allows(&Victim { kind: VictimKind::Working, ..*victim }, claim)
    }

    pub(super) fn without(self, kind: VictimKind) -> Self {
        let less = |count: u32| count.saturating_sub(1);
        let Self { idle, unneeded, beyond_metrics, unready, overdue, stalled, above_min } = self;
        match kind {
            VictimKind::Trial | VictimKind::StartingTrial | VictimKind::StartingStandby | VictimKind::Standby => self,
            VictimKind::Unready | VictimKind::Overdue => {
                Self { unready: less(unready), overdue: less(overdue), above_min: less(above_min), ..self }
            }
            VictimKind::Idle | VictimKind::Stalled | VictimKind::Working => Self {
                above_min: less(above_min),
                idle: less(idle),
                unneeded: less(unneeded),
                beyond_metrics: less(beyond_metrics),
                overdue: less(overdue),
                stalled: less(stalled),
                unready,
            },
        }
    }
}
