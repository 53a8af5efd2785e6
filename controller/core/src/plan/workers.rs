//! What the retirement of a replica owes to the jobs that it works on.

use bellows_types::app::Scale;
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;

use super::retire::drain_deadline;
use super::shutdown::stop_deadline;
use crate::capacity::ranks::AppRanks;
use crate::context::ClusterView;
use crate::effect::OrderAction;
use crate::ids::AppId;
use crate::input::Activity;
use crate::state::replica::{OwnershipStatus, Replica, ReplicaRole, Retirement, RetirementCause, RetirementStage};

/// For a worker that is unlikely to be in a job, while another replica may wait for its end.
const SHORT_GRACE: Millis = Millis(45_000);
/// A worker whose checks declare no start time has this long to pass them.
const USUAL_START: Millis = Millis(10_000);
/// Jobs and open requests get at least this long when the leader stops a replica only to save a pool's server, or for
/// an app that may not cut work.
const UNHURRIED_DRAIN: Millis = Millis(3_600_000);

pub fn is_worker(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let was_worker = || view.state.apps.get(&replica.app).is_some_and(|status| status.is_worker);
    view.spec_of(&replica.origin()).map_or_else(was_worker, |spec| spec.takes_jobs())
}

/// Returns whether the app's metrics tell how many replicas it needs. Such a worker may be in a job although it looks idle.
pub fn has_metrics(view: &ClusterView<'_>, replica: &Replica) -> bool {
    view.model.apps.get(&replica.app).is_some_and(|declared| !declared.current.spec.metrics().is_empty())
}

/// Returns whether the replica runs the revision that its app serves.
fn is_serving(view: &ClusterView<'_>, replica: &Replica) -> bool {
    view.model.apps.get(&replica.app).is_some_and(|declared| declared.serving().runs_like(replica.revision))
}

/// Returns the time from SIGTERM to SIGKILL. An orphan has no app that could say it.
///
/// A release that lowers the time does so for its own program. The one that it replaces may need longer to save its data.
pub fn stop_grace(view: &ClusterView<'_>, replica: &Replica) -> Millis {
    let own = (!replica.ownership.counts()).then(|| view.spec_of(&replica.origin())).flatten();
    let of_app = || view.stop_times(replica.app).0.max(stop_grace_before_release(view, replica).unwrap_or_default());
    own.map_or_else(of_app, |spec| spec.stop_grace)
}

/// Returns what was last declared for the replica's program. The revisions of a removed app are gone, so its old replicas get the longest.
fn stop_grace_before_release(view: &ClusterView<'_>, replica: &Replica) -> Option<Millis> {
    match view.model.apps.get(&replica.app) {
        Some(declared) => declared.newest_like(replica.revision).map(|kept| kept.spec.stop_grace),
        None => {
            let status = view.state.apps.get(&replica.app)?;
            let (_, newest_since) = status.runs_since;
            (replica.revision < newest_since).then_some(status.longest_stop_grace)
        }
    }
}

/// Returns how long a retiring replica may finish its work.
pub fn drain_time(view: &ClusterView<'_>, replica: &Replica) -> Millis {
    let declared = view.stop_times(replica.app).1;
    let is_awaited =
        |app: &&crate::model::App| app.recreates() && (app.is_stopped_for_run() || !is_serving(view, replica));
    if let Some(app) = view.model.apps.get(&replica.app).filter(is_awaited).filter(|_| !is_worker(view, replica)) {
        // New requests are held meanwhile. Most of their time is left for the stop and the next start.
        return declared.min(Millis(app.current.spec.traffic.hold.time.0 / 4));
    }
    let is_unhurried = view.model.is_drained_by_pool(replica.node) && is_worker(view, replica);
    if is_unhurried { declared.max(UNHURRIED_DRAIN) } else { declared }
}

/// Returns whether a drain ends workers of the app within the time that they have for a job. Each of them needs its stop signal soon,
/// or it would take a job that it cannot finish.
pub fn is_drain_urgent(view: &ClusterView<'_>, app: AppId) -> bool {
    let Some(status) = view.state.apps.get(&app).filter(|status| status.is_worker && status.counts.outdated > 0) else {
        return false;
    };
    let mut deadlines = status.per_node.keys().filter_map(|node| drain_deadline(view, *node));
    deadlines.any(|deadline| deadline <= view.now + status.drain_deadline)
}

/// Returns when a drain stops a worker of a queue although its replacement is not ready. Later it might take a job that it cannot
/// finish, while jobs that wait in the queue are safe.
pub fn last_stop_in_drain(view: &ClusterView<'_>, replica: &Replica) -> Option<Timestamp> {
    let deadline = stop_deadline(view, replica)?;
    let has_no_ports = view.spec_of(&replica.origin()).is_some_and(|spec| spec.ports().is_empty());
    (has_no_ports && has_metrics(view, replica))
        .then(|| Timestamp(deadline.0.saturating_sub(view.stop_times(replica.app).1.0)))
}

/// Returns the time between SIGTERM and SIGKILL for a replica that seems unused. A worker also looks idle while its job waits for I/O.
pub fn grace_when_idle(view: &ClusterView<'_>, replica: &Replica, is_for_room: bool) -> Millis {
    stop_grace(view, replica) + job_time_when_idle(view, replica, is_for_room)
}

/// Returns the time for a job that a replica which seems unused has in addition to its `stop_grace`.
pub fn job_time_when_idle(view: &ClusterView<'_>, replica: &Replica, is_for_room: bool) -> Millis {
    if !is_worker(view, replica) {
        return Millis(0);
    }
    // Requests that wait for its room are held for a limited time. That does not justify the loss of a job from a queue.
    let is_hurried = (is_for_room && !has_metrics(view, replica)) || has_failed_to_start(view, replica);
    let most = if is_hurried { SHORT_GRACE.0.saturating_sub(stop_grace(view, replica).0) } else { u64::MAX };
    drain_time(view, replica).min(Millis(most))
}

/// Such a worker may hang. With the whole time for a job, it would keep the revision that corrects it from its room or its volume.
fn has_failed_to_start(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let observed = &replica.observed;
    let declared =
        view.spec_of(&replica.origin()).map(|spec| spec.template.main.health.declared_start_time()).unwrap_or_default();
    replica.was_never_ready()
        && !observed.busy_mark
        && !observed.failures().unhealthy.is_empty()
        && observed.running_for > declared.max(USUAL_START)
}

/// Returns how long an orphan that an operator has removed may finish its job. One with a volume may write to outdated data.
pub fn time_when_discarded(view: &ClusterView<'_>, replica: &Replica) -> Millis {
    let spec = view.spec_of(&replica.origin()).filter(|spec| spec.volumes().is_empty());
    let can_stop_after_job = stop_after_job(view, replica, view.now).is_some();
    spec.filter(|_| can_stop_after_job).map_or(Millis(0), |spec| spec.drain_deadline)
}

/// Returns the order that stops a worker between two jobs. Parking does not keep jobs away from it, and neither does a readiness check.
///
/// The deadline of a drain is never part of it, because an agent does not postpone a stop and the drain may be cancelled.
pub fn stop_after_job(view: &ClusterView<'_>, replica: &Replica, deadline: Timestamp) -> Option<OrderAction> {
    // Connections to undeclared ports may last for ever, so they get time only if a successor serves meanwhile.
    let has_successor = view.model.apps.get(&replica.app).is_some_and(|app| !app.has_no_trial());
    let has_ports = view
        .spec_of(&replica.origin())
        .is_some_and(|spec| !spec.ports().is_empty() || (spec.template.network.all_ports && has_successor));
    let is_routed = has_ports && replica.ownership.counts() && !replica.was_never_ready() && !replica.is_stopping();
    let may_have_requests = is_routed && (!replica.observed.parked || replica.observed.requests > 0);
    if !is_worker(view, replica) || may_have_requests {
        return None;
    }
    Some(OrderAction::StopAfterJob { deadline: deadline - view.now, grace: stop_grace(view, replica) })
}

/// Returns whether the replica ends only because an elastic app can do without it.
pub fn is_by_autoscaler(view: &ClusterView<'_>, replica: &Replica, retirement: &Retirement) -> bool {
    let Some(declared) = view.model.apps.get(&replica.app) else { return false };
    retirement.cause == RetirementCause::Surplus
        && matches!(declared.current.spec.scale, Scale::Auto(_))
        && is_serving(view, replica)
        && !view.is_paused(declared)
        && stop_deadline(view, replica).is_none_or(|deadline| view.now < deadline)
}

/// Returns whether a busy worker keeps running until it is idle. Otherwise it gets its stop signal, and time to finish its job.
///
/// Workers such as Celery's poll their queue, so they never look idle. For them, the metric shows that fewer are enough.
pub fn waits_until_idle(view: &ClusterView<'_>, replica: &Replica, retirement: &Retirement) -> bool {
    // A restarted agent reports the mark only after its first measurement.
    let session = view.state.node(replica.node).and_then(|status| status.live_session());
    let may_hold_mark =
        replica.observed.busy_mark || session.is_none_or(|one| view.now < one.since + view.limits.min_observation);
    is_only_moved(view, replica, retirement)
        || (is_by_autoscaler(view, replica, retirement) && (may_hold_mark || !has_metrics(view, replica)))
}

/// Returns whether the replica ends only to even out the cluster.
pub(super) fn is_only_moved(view: &ClusterView<'_>, replica: &Replica, retirement: &Retirement) -> bool {
    retirement.cause == RetirementCause::Moved
        && is_serving(view, replica)
        && view.wanted(replica.app) > 0
        && drain_deadline(view, replica.node).is_none()
}

/// Returns whether a release has made a replica outdated that the autoscaler keeps for its busy mark.
pub fn is_overtaken_by_release(view: &ClusterView<'_>, replica: &Replica, retirement: &Retirement) -> bool {
    retirement.cause == RetirementCause::Surplus
        && retirement.stage <= RetirementStage::Parked
        && replica.observed.busy_mark
        && view.model.apps.contains_key(&replica.app)
        && !is_serving(view, replica)
        && drain_deadline(view, replica.node).is_none()
}

/// Returns whether an app that needs capacity may cut the work of another one: for a higher priority, or for its `min`.
pub fn may_cut(view: &ClusterView<'_>, app: AppId, victim: AppId) -> bool {
    let ranks = AppRanks::of(view, app);
    let current = view.state.apps.get(&app).map_or(0, |status| status.counts.current);
    ranks.priority > view.priority(victim) || current < ranks.min
}

fn may_be_cut(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let mut bookings = view.state.bookings.waiting_for(replica.node, replica.id);
    bookings.any(|booking| booking.app != replica.app && may_cut(view, booking.app, replica.app))
}

/// Returns the deadline of a replica whose work must not be cut. The leader postpones other deadlines while a replica
/// is busy, but it cannot postpone one that it has sent to the agent or that is due at once.
pub fn uncut_deadline(view: &ClusterView<'_>, replica: &Replica) -> Timestamp {
    let declared = drain_time(view, replica);
    let is_final = is_worker(view, replica) || declared == Millis(0);
    view.now + if is_final { declared.max(UNHURRIED_DRAIN) } else { declared }
}

/// Returns the deadline to send with a worker's stop. It may have taken its busy mark since its last report.
pub fn final_deadline(view: &ClusterView<'_>, replica: &Replica, retirement: &Retirement) -> Timestamp {
    let marks_jobs = replica.observed.marked_at > Timestamp(0)
        || view.state.apps.get(&replica.app).is_some_and(|status| status.counts.marked > 0);
    match marks_jobs && is_by_autoscaler(view, replica, retirement) && !may_be_cut(view, replica) {
        true => uncut_deadline(view, replica),
        false => deadline(view, replica, retirement),
    }
}

/// Returns whether a preempted replica runs past its deadline, because no higher priority and no minimum waits for it.
fn outlasts_preemption(view: &ClusterView<'_>, replica: &Replica, retirement: &Retirement) -> bool {
    retirement.cause == RetirementCause::Preempted
        && retirement.stage != RetirementStage::Stopping
        && view.now >= retirement.deadline
        && replica.role == ReplicaRole::Current
        && replica.ownership == OwnershipStatus::Declared
}

/// Returns when a busy replica is stopped. For the autoscaler, the time starts again while the replica holds its busy
/// mark. No work is cut off for a move either, or for an app that only lacks its first replica or takes idle ones.
pub fn deadline(view: &ClusterView<'_>, replica: &Replica, retirement: &Retirement) -> Timestamp {
    let observed = &replica.observed;
    let is_busy = matches!(observed.activity, Activity::Busy { .. });
    let is_moved = is_only_moved(view, replica, retirement);
    if may_be_cut(view, replica) {
        return retirement.deadline;
    }
    let is_protected = observed.busy_mark || (is_busy && (is_moved || replica.is_retiring_for_room()));
    let marked_at =
        if is_protected { Some(view.now) } else { Some(observed.marked_at).filter(|at| *at > Timestamp(0)) };
    // The mark is read once per heartbeat, so a pause between two jobs may look that long.
    let length = view.stop_times(replica.app).1.max(view.limits.min_observation);
    let extended = marked_at.filter(|_| is_moved || is_by_autoscaler(view, replica, retirement)).map(|at| at + length);
    // A release must not wait for them, because this replica counts for the app's budget.
    let is_unhurried =
        observed.requests > 0 && view.model.is_drained_by_pool(replica.node) && is_serving(view, replica);
    let next_report = view.now + view.limits.min_observation;
    let for_requests = is_unhurried.then(|| next_report.min(retirement.since + UNHURRIED_DRAIN));
    let for_preempted = outlasts_preemption(view, replica, retirement).then_some(next_report);
    [extended, for_requests, for_preempted].into_iter().flatten().fold(retirement.deadline, Timestamp::max)
}
