//! Takes the stored layer of a service's only replica along when the service has to leave a node that still runs.
//!
//! The start that would lack the files becomes a move: its node is booked and pulls the image, the old replica stops,
//! the layer is copied, and then the files choose the node as usual. A drain also moves the layers of stopped services.

use bellows_types::capacity::LATE_AFTER;
use bellows_types::{AppId, AppSpec, NodeId, Reason, Resources, Timestamp};

use super::{REPEAT_AFTER, bookings, failures, prefetch};
use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::{Effect, EventKind};
use crate::model::App;
use crate::own_layer::{first_file, layer_of};
use crate::placement::layers::{is_usable, node_of_layer, users_of_layer};
use crate::state::bookings::{Booking, BookingPurpose};
use crate::state::replica::Replica;
use crate::state::volumes::{LayerMove, LayerMoveStage};
use crate::task::{Task, TaskId, TaskResult};

/// Returns the node whose files a replica of this spec would lack on `target`.
pub fn source_for(view: &ClusterView<'_>, app: AppId, spec: &AppSpec, target: NodeId) -> Option<NodeId> {
    node_of_layer(view, app, spec).filter(|node| !is_usable(view, *node, spec) && !view.has_previous_agent(target))
}

/// Returns the move of the layer that replicas of this spec get.
pub fn move_for<'a>(view: &ClusterView<'a>, app: AppId, spec: &AppSpec) -> Option<&'a LayerMove> {
    view.state.volumes.layer_moves.get(&app).filter(|moving| layer_of(view, app, spec) == Some(moving.layer))
}

/// Returns whether a stopped replica's layer has to move too, after the one of another revision.
pub fn is_queued(view: &ClusterView<'_>, app: AppId, spec: &AppSpec) -> bool {
    view.state.volumes.layer_moves.contains_key(&app)
        && node_of_layer(view, app, spec).is_some_and(|node| !is_usable(view, node, spec))
        && users_of_layer(view, app, spec).next().is_none()
}

/// Does nothing while other files of the app move, nor if [`advance`] would end this move at once.
pub fn begin(ctx: &mut LeaderContext<'_>, app: AppId, spec: &AppSpec, (from, to): (NodeId, NodeId), size: Resources) {
    let view = ctx.view();
    let Some(layer) = layer_of(&view, app, spec).filter(|_| !view.state.volumes.layer_moves.contains_key(&app)) else {
        return;
    };
    let moving = LayerMove { layer, from, to, stage: LayerMoveStage::Waiting };
    if spec_to_move(&view, &moving).is_none() {
        return;
    }
    let text = format!(
        "its files move from {} to {}, and it is stopped for the copy",
        view.node_name(from),
        view.node_name(to)
    );
    ctx.emit(EventKind::Rollout, EventSubject::app(app), Reason::new("files_move", text));
    ctx.state.volumes.layer_moves.insert(app, moving);
    ctx.state.book(to, Booking::new(app, BookingPurpose::Replica, size, ctx.now));
    bookings::keep_until(ctx, app, to, ctx.now + LATE_AFTER);
    ctx.state.images.prefetch_planned_at = Timestamp::default();
    ctx.state.route_changes.changed_nodes.insert(from);
    ctx.state.to_plan.insert(app);
}

/// Copies the layer when that is possible, and ends a move that is complete or has lost its purpose.
pub fn advance(ctx: &mut LeaderContext<'_>, app: AppId) {
    let view = ctx.view();
    let Some(moving) = view.state.volumes.layer_moves.get(&app) else { return };
    let &LayerMove { layer, from, to, .. } = moving;
    let has_expired = matches!(moving.stage, LayerMoveStage::Ended { retry_at, .. } if ctx.now >= retry_at);
    let Some(spec) = spec_to_move(&view, moving).filter(|_| !has_expired) else { return end(ctx, app) };

    let is_possible = moving.stage == LayerMoveStage::Waiting
        && view.is_connected(from)
        && view.is_connected(to)
        && users_of_layer(&view, app, spec).next().is_none();
    if let Some((file, _)) = first_file(&view, layer, |node| node == from).filter(|_| is_possible) {
        let stage = LayerMoveStage::Copying(ctx.start_task(Task::CopyLayer { from, to, layer: file }));
        ctx.state.volumes.layer_moves.insert(app, LayerMove { layer, from, to, stage });
    }
    bookings::keep_until(ctx, app, to, ctx.now + LATE_AFTER);
    ctx.state.to_plan_at_tick.insert(app);
}

/// Returns the spec whose replica waits for the move.
fn spec_to_move<'a>(view: &ClusterView<'a>, &LayerMove { layer, from, to, .. }: &LayerMove) -> Option<&'a AppSpec> {
    let declared = view.model.apps.get(&layer.app).filter(|declared| view.wanted(declared.id) <= 1)?;
    let spec = declared.active_specs().find(|spec| layer_of(view, layer.app, spec) == Some(layer))?;
    let is_needed = source_for(view, layer.app, spec, to) == Some(from)
        && is_usable(view, to, spec)
        && !users_of_layer(view, layer.app, spec).any(Replica::stays);
    is_needed.then_some(spec)
}

fn end(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(moving) = ctx.state.volumes.layer_moves.remove(&app) else { return };
    match moving.stage {
        LayerMoveStage::Copying(id) => ctx.effects.push(Effect::CancelTask { id }),
        LayerMoveStage::Ended { error: Some(_), .. } => failures::note_errors(ctx, app, moving.to),
        _ => {}
    }
    bookings::keep_until(ctx, app, moving.to, ctx.now);
    ctx.state.route_changes.changed_nodes.insert(moving.from);
}

pub fn task_ended(ctx: &mut LeaderContext<'_>, task: TaskId, result: &TaskResult) {
    let mut moves = ctx.state.volumes.layer_moves.iter();
    let Some((&app, &LayerMove { layer, from, to, .. })) =
        moves.find(|(_, one)| one.stage == LayerMoveStage::Copying(task))
    else {
        return;
    };
    let error = match result {
        TaskResult::Failed(cause) | TaskResult::Interrupted(cause) => {
            let (from, to) = (ctx.view().node_name(from), ctx.view().node_name(to));
            Some(format!(
                "its files are still on {from}, because the copy to {to} has failed ({cause}). It is tried again; to run \
                 the service where they are, make {from} usable for it, such as with `bellows uncordon {from}`"
            ))
        }
        _ => None,
    };
    if let Some(text) = &error {
        ctx.emit(EventKind::Rollout, EventSubject::app(app), Reason::new("files_move_failed", text.clone()));
    }
    let stage = LayerMoveStage::Ended { error, retry_at: ctx.now + REPEAT_AFTER };
    ctx.state.volumes.layer_moves.insert(app, LayerMove { layer, from, to, stage });
    ctx.state.to_plan.insert(app);
}

/// Returns whether an old replica keeps serving: the target still pulls the image, or the move is not of its files.
pub fn keeps_old_replica(view: &ClusterView<'_>, declared: &App) -> bool {
    let spec = &declared.serving().spec;
    move_for(view, declared.id, spec).is_some_and(|moving| {
        prefetch::lacks_images(view, moving.to, spec) || users_of_layer(view, declared.id, spec).next().is_none()
    })
}

/// Returns why a service is stopped for its move.
pub fn reason(view: &ClusterView<'_>, app: AppId) -> Option<Reason> {
    let LayerMove { from, to, stage, .. } = view.state.volumes.layer_moves.get(&app)?;
    Some(match stage {
        LayerMoveStage::Ended { error: Some(text), .. } => Reason::new("volume", text.clone()),
        _ => Reason::new("paused", format!("its files move from {} to {}", view.node_name(*from), view.node_name(*to))),
    })
}
