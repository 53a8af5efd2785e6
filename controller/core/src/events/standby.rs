//! Takes in what an agent reports about a replica's standby. The wanted count follows the wakes that the agent decides.

use crate::autoscale::decide::UnorderedStart;
use crate::autoscale::evaluate::{accept_running, lower_wanted_to_running};
use crate::context::{EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::ids::{AppId, OrderSequence};
use crate::input::ReplicaReport;
use crate::placement::measured::{limit_warning, still_set_aside};
use crate::plan::standby::{REFILL_AFTER_WAKE, may_keep, postpone_refill};
use crate::state::replica::{ReplicaRole, ReplicaSlot};
use crate::state::standby::ReplicaStandby;
use bellows_types::app::AppSpec;
use bellows_types::reason::Reason;
use bellows_types::report::{StandbyReport, StandbyState};
use bellows_types::units::Millis;

const NO_ROOM: &str = "a standby replica cannot wake, because its node has no free capacity";
const SLOW_STOPS: &str = "the wake of a standby replica waits until other replicas on its node have stopped";
/// A report does not tell which of the two has happened.
const YIELDED: &str =
    "its node needed the capacity to wake another replica, or was cut off and missed the command to wake it";

pub(super) fn take_from(report: &mut ReplicaReport) -> Option<Box<ReplicaStandby>> {
    let declared = report.reserved;
    report.standby.take().map(|report| Box::new(ReplicaStandby { report: *report, order: None, declared }))
}

/// `obeyed`: the last order of this session that the report reflects.
pub(super) fn update(
    ctx: &mut LeaderContext<'_>,
    slot: ReplicaSlot,
    report: &mut ReplicaReport,
    obeyed: OrderSequence,
) {
    let replica = ctx.state.replicas.at(slot);
    let before = replica.standby.as_deref();
    if before.is_none() && report.standby.is_none() {
        return note_if_oversized(ctx, slot);
    }
    if before.is_some_and(|before| before.order > Some(obeyed)) {
        return;
    }
    let (app, state_before, was_standby) = (replica.app, replica.standby_state(), replica.is_standby());
    let subject = EventSubject::replica(app, replica.id, replica.node);
    let mut next = take_from(report);
    // The agent does not know what the leader has set aside for the start.
    let is_starting =
        |next: &&mut Box<ReplicaStandby>| [Some(next.report.state), state_before] == [Some(StandbyState::Starting); 2];
    if let Some(next) = next.as_mut().filter(is_starting) {
        next.report.reserved = next.report.reserved.max(still_set_aside(&ctx.view(), replica));
    }
    let declared = ctx.model.apps.get(&app).filter(|_| replica.role == ReplicaRole::Current);
    let spec = declared.map(|declared| declared.serving().spec.as_ref());
    let news = next.as_ref().map(|next| StandbyNews::between(spec, before.map(|before| &before.report), &next.report));
    ctx.state.change(slot, |replica| replica.set_standby(next));
    note_news(ctx, subject, app, news.unwrap_or_default());
    note_replacement_memory(ctx, slot);
    let replica = ctx.state.replicas.at(slot);
    let may_succeed = replica.observed.attempt <= 1 && replica.observed.running_for < ctx.limits.max_start_time;
    if replica.standby_state() == Some(StandbyState::Starting) && may_succeed {
        ctx.state.background_start_seen_at = Some(ctx.now);
    }
    if replica.standby_state() != state_before {
        ctx.state.to_plan.insert(app);
        follow_state_change(ctx, slot, was_standby);
    }
}

/// Does what [`update`] does for a report that differs from the last one only in its readings.
pub(super) fn unchanged(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    match &ctx.state.replicas.at(slot).standby {
        None => note_if_oversized(ctx, slot),
        Some(standby) if standby.order.is_none() => note_replacement_memory(ctx, slot),
        Some(_) => {}
    }
}

/// Adjusts the wanted count when an agent has woken a replica, or has put it back into standby.
fn follow_state_change(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, was_standby: bool) {
    let replica = ctx.state.replicas.at(slot);
    if replica.retirement.is_some() || replica.is_stopping() || replica.standby.is_none() {
        return;
    }
    let (app, subject) = (replica.app, EventSubject::replica(replica.app, replica.id, replica.node));
    let delay = match replica.standby_state() {
        Some(StandbyState::NoRoom) => Some(NO_ROOM),
        Some(StandbyState::WaitingForStops) => Some(SLOW_STOPS),
        _ => None,
    };
    match (was_standby, replica.is_standby()) {
        (true, false) => {
            ctx.emit(EventKind::Unparked, subject, Reason::new("woken", "a request woke it from standby"));
            postpone_refill(ctx, app, REFILL_AFTER_WAKE);
            accept_running(ctx, app, UnorderedStart::Wake);
        }
        (false, true) => {
            let why = if let Some(delay) = delay {
                ctx.emit(EventKind::Unplaced, subject, Reason::new("no_room_to_wake", delay));
                delay
            } else {
                ctx.emit(
                    EventKind::Parked,
                    subject,
                    Reason::new("standby", format!("it returned to standby: {YIELDED}")),
                );
                YIELDED
            };
            // Its request may have woken another replica meanwhile. If it is still held, the policies raise the count again.
            lower_wanted_to_running(ctx, app, why);
        }
        (true, true) | (false, false) => {}
    }
}

fn note_if_oversized(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let replica = ctx.state.replicas.at(slot);
    let (id, app) = (replica.id, replica.app);
    let Some(declared) = ctx.model.apps.get(&app).filter(|declared| declared.current.spec.standby().is_some()) else {
        return;
    };
    let observed = &replica.observed;
    // What was set aside for its start is an estimate. Its agent's measurement replaces it.
    let has_started = observed.ready && observed.running_for >= ctx.limits.min_ready;
    let has_estimate = has_started && replica.resources.memory > declared.serving().spec.resources().memory;
    if (observed.used.memory > replica.resources.memory || has_estimate)
        && may_keep(replica)
        && let Some(status) = ctx.state.apps.get_mut(&app)
    {
        status.standby.oversized.insert(id);
        ctx.state.to_plan.insert(app);
    }
}

pub(super) fn note_replacement_memory(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let replica = ctx.state.replicas.at(slot);
    let standby = replica.standby.as_ref().filter(|_| replica.role == ReplicaRole::Current);
    let Some((standby, status)) = standby.zip(ctx.state.apps.get_mut(&replica.app)) else { return };
    if let Some(memory) = standby.report.replacement_memory {
        status.standby.replacement_memory = Some((replica.digest, memory));
    }
}

/// What a report adds to the previous one.
#[derive(Default)]
struct StandbyNews {
    problem: Option<String>,
    wakes: u32,
    wake_time: Option<Millis>,
}

impl StandbyNews {
    /// `spec` is `None` for an outdated replica.
    fn between(spec: Option<&AppSpec>, before: Option<&StandbyReport>, after: &StandbyReport) -> Self {
        let first = StandbyReport::default();
        let before = before.unwrap_or(&first);
        let beyond_limit = || limit_warning(spec.filter(|spec| limit_warning(spec, before).is_none())?, after);
        Self {
            problem: after.problem.as_ref().filter(|_| after.problem != before.problem).cloned().or_else(beyond_limit),
            wakes: after.wakes.saturating_sub(before.wakes),
            wake_time: after.wake_time.filter(|_| after.wake_time != before.wake_time),
        }
    }
}

fn note_news(ctx: &mut LeaderContext<'_>, subject: EventSubject, app: AppId, news: StandbyNews) {
    if let Some(problem) = news.problem {
        ctx.emit(EventKind::Unhealthy, subject, Reason::new("standby_problem", problem));
    }
    let Some(status) = ctx.state.apps.get_mut(&app) else { return };
    status.standby.wakes += u64::from(news.wakes);
    status.standby.wake_time = news.wake_time.or(status.standby.wake_time);
}
