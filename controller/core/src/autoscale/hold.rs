//! Decides when requests are held for longer than usual, because their replicas come late for a known reason.

use bellows_types::ExitStatus;
use bellows_types::app::Autoscaling;
use bellows_types::capacity::LATE_AFTER;
use bellows_types::report::StandbyState;
use bellows_types::units::Millis;

use crate::context::{ClusterView, LeaderContext};
use crate::input::Lifecycle;
use crate::model::App;
use crate::state::app::AppStatus;
use crate::state::replica::Replica;
use crate::state::requests::LASTING;

/// Most images are on the node, and their replicas run within this time.
const USUAL_PULL: Millis = Millis(2_000);

pub(super) fn update(ctx: &mut LeaderContext<'_>, declared: &App, bounds: &Autoscaling, oldest_held: Millis) {
    let Some(status) = ctx.state.apps.get(&declared.id) else { return };
    let is_longer = status.requests.held > 0
        && (status.requests.holds_longer || has_reason(&ctx.view(), (declared, bounds), status, oldest_held));
    if is_longer != status.requests.holds_longer {
        ctx.state.set_holds_longer(declared.id, is_longer);
    }
}

fn has_reason(
    view: &ClusterView<'_>,
    (declared, bounds): (&App, &Autoscaling),
    status: &AppStatus,
    oldest_held: Millis,
) -> bool {
    if status.counts.current_ready + status.counts.outdated_ready == 0 {
        let is_pulling =
            || view.replicas_of(declared.id).any(|(_, replica)| replica.observed.lifecycle == Lifecycle::Pulling);
        // The program has worked, so the cause may be the node, for example its full disk. The replacement avoids that node.
        let was_not_launched = status.failed_start.is_some_and(|(_, exit)| exit == ExitStatus::NotStarted);
        let tries_other_node = was_not_launched && declared.last_good.is_some() && status.backoff.delay.level == 1;
        // A wake that cannot get capacity has been reported by then.
        let gets_room = |(_, replica): (_, &Replica)| match replica.standby_state() {
            Some(StandbyState::WaitingForRoom) => oldest_held >= LATE_AFTER,
            state => state == Some(StandbyState::WaitingForStops),
        };
        let awaits_wake = || !status.standby.replicas.is_empty() && view.replicas_of(declared.id).any(gets_room);
        // A replica that has been in standby reads its memory back from swap to shut down.
        let stops_slowly = |(_, replica): (_, &Replica)| replica.is_stopping() && replica.standby.is_some();
        let is_place_limited = declared.stops_first() || declared.current.spec.max_per_node.is_some();
        let awaits_stop = || is_place_limited && view.replicas_of(declared.id).any(stops_slowly);
        // The test replica serves once it has passed, and gives up its capacity if it fails.
        let awaits_trial = status.counts.trial > 0 && status.unplaced.is_some();
        if awaits_trial
            || tries_other_node
            || (oldest_held >= USUAL_PULL && is_pulling())
            || awaits_wake()
            || awaits_stop()
        {
            return true;
        }
    } else if status.start_time.is_none() && oldest_held > declared.current.spec.traffic.hold.time {
        // A start that an earlier leader began is not measured, so the hold time would fall when it ends.
        return true;
    }
    // A queue has to show that it is slow before replicas start for it, so they are ready later than one start after it formed.
    let could_grow = view.wanted(declared.id) < bounds.max && status.requests.silence(view.now) >= LASTING;
    let is_growing = status.counts.starting > 0 && status.requests.history.working() > 0;
    bounds.concurrency_target().is_some() && (could_grow || is_growing) && oldest_held >= LASTING
}
