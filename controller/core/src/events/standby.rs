//! Takes in what an agent reports about a replica's standby. The wanted count follows the wakes that the agent decides.

use crate::autoscale::decide::UnorderedStart;
use crate::autoscale::evaluate::{accept_running, lower_wanted_to_running};
use crate::context::{EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::ids::{AppId, OrderSequence};
use crate::input::ReplicaReport;
use crate::plan::standby::{REFILL_AFTER_WAKE, postpone_refill};
use crate::state::replica::ReplicaSlot;
use crate::state::standby::ReplicaStandby;
use bellows_types::reason::Reason;
use bellows_types::report::{StandbyReport, StandbyState};
use bellows_types::units::Millis;

const NO_ROOM: &str = "a standby replica has no room to wake on its node";
const YIELDED: &str = "its node needed the room to wake another replica";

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
    if before.is_some_and(|before| before.order > Some(obeyed)) || (before.is_none() && report.standby.is_none()) {
        return;
    }
    let (app, state_before, was_standby) = (replica.app, replica.standby_state(), replica.is_standby());
    let subject = EventSubject::replica(app, replica.id, replica.node);
    let next = take_from(report);
    let news = next.as_ref().map(|next| StandbyNews::between(before.map(|before| &before.report), &next.report));
    ctx.state.change(slot, |replica| replica.set_standby(next));
    note_news(ctx, subject, app, news.unwrap_or_default());
    let replica = ctx.state.replicas.at(slot);
    if replica.standby_state() == state_before {
        return;
    }
    ctx.state.to_plan.insert(app);
    if replica.retirement.is_some() || replica.is_stopping() || replica.standby.is_none() {
        return;
    }
    let has_no_room = replica.standby_state() == Some(StandbyState::NoRoom);
    match (was_standby, replica.is_standby()) {
        (true, false) => {
            ctx.emit(EventKind::Unparked, subject, Reason::new("woken", "a request woke it from standby"));
            postpone_refill(ctx, app, REFILL_AFTER_WAKE);
            accept_running(ctx, app, UnorderedStart::Wake);
        }
        (false, true) => {
            let why = if has_no_room {
                ctx.emit(EventKind::Unplaced, subject, Reason::new("no_room_to_wake", NO_ROOM));
                NO_ROOM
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

/// What a report adds to the previous one.
#[derive(Default)]
struct StandbyNews {
    problem: Option<String>,
    wakes: u32,
    wake_time: Option<Millis>,
}

impl StandbyNews {
    fn between(before: Option<&StandbyReport>, after: &StandbyReport) -> Self {
        let first = StandbyReport::default();
        let before = before.unwrap_or(&first);
        Self {
            problem: after.problem.as_ref().filter(|_| after.problem != before.problem).cloned(),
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
