//! Moves replicas to repair a `spread`, to relieve nodes that stay overloaded, and to use nodes that are nearly empty.
//!
//! A move starts the replacement on a chosen node, and makes the old replica outdated. The app's plan then retires it when the
//! replacement is ready. `projection` checks and adds up the moves of one round; `shortages`, `spread` and `load` find
//! them.

mod load;
mod projection;
mod shortages;
mod spread;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::retire::{may_retire, retire, unpark_one};
use bellows_types::{AppId, Millis, Reason, ReplicaId};

use self::projection::{MoveCause, Projection, is_in_service};
pub use self::projection::{PlannedMove, RebalanceScope};
pub use self::shortages::{replicas_beyond_cpu, replicas_in_the_way};
use super::start::start_on;
use super::workers::is_only_moved;
use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::plan::bookings::keep_while_freed;
use crate::rules::{RetirementCost, retirement_cost};
use crate::state::placement::StartReason;
use crate::state::rebalance::RunningMove;
use crate::state::replica::{Reachability, Replica, ReplicaRole, RetirementCause, RetirementStage};

/// An app is not moved for this long after a move has failed.
const PAUSE_AFTER_FAILURE: Millis = Millis(1_800_000);
/// A parked replica that is still busy then has work of its own, or connections that stay open.
const LONGEST_WAIT_FOR_IDLE: Millis = Millis(120_000);

/// Starts the moves that are due, once per `Limits::rebalance_every`.
pub fn plan(ctx: &mut LeaderContext<'_>) {
    let is_due = ctx.now >= ctx.state.rebalanced_at + ctx.limits.rebalance_every;
    if !is_due || !ctx.model.rebalances || ctx.view().may_miss_replicas() {
        return;
    }
    ctx.state.rebalanced_at = ctx.now;
    // A move can also end because time has passed.
    ctx.state
        .to_plan
        .extend(ctx.state.apps.iter().filter(|(_, status)| !status.moves.running.is_empty()).map(|(app, _)| *app));
    load::observe_nodes(ctx);
    let projection = project(ctx.view(), RebalanceScope::Due);
    let (moves, unhelped) = (projection.moves, projection.unhelped);
    load::note_round(ctx, &moves, &unhelped);
    moves.into_iter().for_each(|planned| start_move(ctx, planned));
    keep_freed_room(ctx);
}

/// An app with a volume may need the room of several replicas that move one after the other. A waiting app would take each part.
fn keep_freed_room(ctx: &mut LeaderContext<'_>) {
    let running = ctx.state.apps.values().flat_map(|status| status.moves.running.values());
    let waiting: BTreeSet<AppId> =
        running.filter_map(|one| one.for_app).filter(|app| ctx.state.unplaced.contains(app)).collect();
    waiting.into_iter().for_each(|app| keep_while_freed(ctx, app));
}

/// Returns the moves that would follow if nothing else changed, whether or not rebalancing is on.
pub fn all_moves(view: ClusterView<'_>) -> Vec<PlannedMove> {
    project(view, RebalanceScope::All).moves
}

/// An uneven spread risks an outage, and an overloaded node slows requests down. So these come before an even use of the nodes.
fn project(view: ClusterView<'_>, scope: RebalanceScope) -> Projection<'_> {
    let mut projection = Projection::new(view, scope);
    shortages::make_room(&mut projection);
    spread::repair(&mut projection);
    load::relieve_overloaded(&mut projection);
    shortages::return_borrowed_cpu(&mut projection);
    load::fill_underused(&mut projection);
    projection
}

fn start_move(ctx: &mut LeaderContext<'_>, PlannedMove { slot, to, reason, cause }: PlannedMove) {
    let replica = ctx.state.replicas.at(slot);
    let (app, id, from) = (replica.app, replica.id, replica.node);
    let replacement = ctx.state.next_replica_id();
    if !start_on(ctx, (replacement, app), to, StartReason::Rebalance) {
        return;
    }
    let for_app = if let MoveCause::Volume(other) = cause { Some(other) } else { None };
    let text = format!("it moves to {}, because {}", ctx.view().node_name(to), reason.text);
    ctx.emit(EventKind::Rollout, EventSubject::replica(app, id, from), Reason::new("rebalance", text));
    ctx.state
        .apps
        .entry(app)
        .or_default()
        .moves
        .running
        .insert(id, RunningMove { replacement, to, reason, since: ctx.now, for_app });
    ctx.state.change(slot, |replica| replica.role = ReplicaRole::Outdated);
}

/// Forgets complete moves, and gives up those whose replacement does not work or whose replica stays busy.
/// Call it before the app's replicas are counted.
pub fn follow_moves(ctx: &mut LeaderContext<'_>, app: AppId) {
    let view = ctx.view();
    let Some(status) = view.state.apps.get(&app).filter(|status| !status.moves.running.is_empty()) else { return };
    let running = status.moves.running.iter();
    let ended: Vec<ReplicaId> = running.filter(|(id, one)| has_ended(&view, **id, one)).map(|(id, _)| *id).collect();
    for id in ended {
        let moves = &mut ctx.state.apps.entry(app).or_default().moves;
        let Some(RunningMove { replacement, to, .. }) = moves.running.remove(&id) else { continue };
        let Some(slot) = ctx.state.replicas.find(id) else { continue };
        if ctx.state.replicas.at(slot).retirement.is_some() {
            unpark_one(ctx, slot, Reason::new("busy", "it does not become idle, so it is not moved"));
        }
        let origin = ctx.state.replicas.at(slot).origin();
        let role = ctx.view().classify(&origin).1;
        ctx.state.change(slot, |replica| replica.role = role);
        // The plan might choose the old replica again, because parking has left it without requests.
        let replacement = ctx.state.replicas.find(replacement);
        if let Some(new) = replacement
            .filter(|new| role == ReplicaRole::Current && is_best_to_end(&ctx.view(), ctx.state.replicas.at(*new)))
        {
            retire(
                ctx,
                new,
                RetirementCause::Surplus,
                Reason::new("move_given_up", "the replica that it was to replace stays"),
                None,
            );
        }
        // A move that a release, a drain or a lost node has interrupted does not count as failed.
        let has_target = ctx.state.node(to).is_some_and(|status| is_in_service(&ctx.view(), to, status));
        let text = if role != ReplicaRole::Current {
            "its move is given up, because it is replaced anyway".to_owned()
        } else if has_target {
            ctx.state.apps.entry(app).or_default().moves.paused_until = ctx.now + PAUSE_AFTER_FAILURE;
            format!("its move is given up, and none of this app follows for {PAUSE_AFTER_FAILURE}")
        } else {
            format!("its move is given up, because {} takes no replicas now", ctx.view().node_name(to))
        };
        ctx.emit(EventKind::Rollout, EventSubject::replica(app, id, origin.node), Reason::new("move_given_up", text));
    }
}

/// A replacement stays if the plan can retire an unready replica instead, or an idle one instead of a busy one.
fn is_best_to_end(view: &ClusterView<'_>, replacement: &Replica) -> bool {
    let rough_cost = |one: &Replica| match retirement_cost(one) {
        RetirementCost::Idle(_) => RetirementCost::Idle(Reverse(0)),
        RetirementCost::Busy(_) | RetirementCost::Marked => RetirementCost::Busy(0),
        unused => unused,
    };
    let others = view.replicas_of(replacement.app).map(|(_, one)| one);
    let mut others = others.filter(|one| one.role == ReplicaRole::Current && may_retire(one));
    may_retire(replacement) && others.all(|one| rough_cost(one) >= rough_cost(replacement))
}

fn has_ended(view: &ClusterView<'_>, id: ReplicaId, running: &RunningMove) -> bool {
    let Some(replica) = view.state.replicas.get(id) else { return true };
    if replica.retirement.is_some() || replica.is_stopping() {
        let parked = replica
            .retirement
            .as_ref()
            .filter(|one| one.stage == RetirementStage::Parked && is_only_moved(view, replica, one));
        return parked.is_some_and(|one| view.now >= one.since + LONGEST_WAIT_FOR_IDLE);
    }
    let declared =
        view.spec_of(&replica.origin()).map(|spec| spec.template.main.health.declared_start_time()).unwrap_or_default();
    let is_in_time = view.now < running.since + view.limits.max_start_time.max(declared);
    let works = view.state.replicas.get(running.replacement).is_some_and(|new| {
        let is_staying =
            new.role == ReplicaRole::Current && new.retirement.is_none() && new.reachability != Reachability::Lost;
        is_staying && new.observed.attempt <= 1 && (new.observed.ready || is_in_time)
    });
    !works
}
