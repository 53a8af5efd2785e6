//! Keeps a service that follows Docker with its stored layer, and deletes the files that `unused_layers` gives up.

use std::collections::BTreeSet;

use bellows_types::volume::HeldLayer;
use bellows_types::{AppId, Millis, NodeId, Reason};

use super::{layer_moves, replacements, runs};
use crate::context::{ClusterView, LeaderContext};
use crate::model::runs::RunStep;
use crate::model::{App, Revision};
use crate::own_layer::{due_record, is_superseded};
use crate::placement::layers::{has_layer, node_with_files};
use crate::state::replica::Replica;
use crate::task::Task;
use crate::unused_layers::{LayerReturn, due_return, is_unneeded};

/// A deletion that has failed is repeated after this time.
const SWEEP_INTERVAL: Millis = Millis(5_000);

/// Returns whether the next replica has to wait for its files: for a replica that leaves them, or for their copy.
pub fn awaits_files(view: &ClusterView<'_>, declared: &App, revision: &Revision) -> bool {
    let spec = &revision.spec;
    if spec.template.like_docker.is_none() || view.wanted(declared.id) > 1 {
        return false;
    }
    if layer_moves::move_for(view, declared.id, spec).is_some() || layer_moves::is_queued(view, declared.id, spec) {
        return true;
    }
    let Some(home) = view.model.volume_node(spec).or_else(|| node_with_files(view, declared.id, spec)) else {
        return false;
    };
    let leaves_files = |replica: &Replica| replica.node == home && !replica.stays() && has_layer(view, replica, spec);
    view.replicas_of(declared.id).any(|(_, replica)| leaves_files(replica))
}

/// Records which files the services with a stored layer on this node use.
pub fn record_own_layers(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let apps = ctx.state.volumes.apps_with_layers_on(node);
    for declared in apps.iter().filter_map(|app| ctx.model.apps.get(app)) {
        if let Some(own) = due_record(&ctx.view(), declared) {
            runs::propose(ctx, declared.id, RunStep::UsesLayer(own));
        }
    }
}

/// Deletes the files that are not needed, and returns services to their own files.
pub fn sweep(ctx: &mut LeaderContext<'_>) {
    if ctx.now < ctx.state.volumes.layer_sweep_due || ctx.view().waits_for_id_skip() || ctx.model.observing {
        return;
    }
    ctx.state.volumes.layer_sweep_due = ctx.now + SWEEP_INTERVAL;
    if ctx.state.has_quorum {
        hold_unsaved_files(ctx);
        ctx.model.nodes.keys().for_each(|node| record_own_layers(ctx, *node));
    }
    let view = ctx.view();
    let reachable: Vec<_> = view.state.volumes.all_layers().filter(|(_, node)| view.is_connected(*node)).collect();
    let mut with_unused_files = BTreeSet::new();
    for (layer, node) in reachable {
        let view = ctx.view();
        if view.state.replicas.get(layer.last).is_some_and(|user| user.node == node) {
            continue;
        }
        if is_unneeded(&view, layer, node) {
            ctx.start_task(Task::DeleteLayer { node, layer });
            continue;
        }
        with_unused_files.insert(layer.layer.app);
        if is_superseded(&view, layer) {
            ctx.start_task(Task::RankLayer { node, layer: HeldLayer { rank: HeldLayer::SET_ASIDE, ..layer } });
        } else if view.state.draining.contains(&node) {
            // See `start::move_stopped_files`.
            ctx.state.to_plan.insert(layer.layer.app);
        }
    }
    with_unused_files.into_iter().for_each(|app| return_to_files(ctx, app));
}

/// Lets the files that only a stop can save outlast a process that ends while its agent is down.
fn hold_unsaved_files(ctx: &mut LeaderContext<'_>) {
    let view = ctx.view();
    let of_volumes = view.model.unsaved_folders.values().flat_map(|unsaved| view.replicas_of(unsaved.folder.app));
    let of_layers = view.model.nodes.keys().flat_map(|node| view.state.volumes.unstored(*node));
    let replicas =
        of_volumes.map(|(_, replica)| replica).chain(of_layers.filter_map(|id| view.state.replicas.get(*id)));
    let unsaved = replicas.filter(|one| one.observed.ever_ready && view.must_hold_files(one.id, one.node));
    let in_session = |one: &Replica| Some((one.id, one.node, view.state.node(one.node)?.live_session()?.id));
    let due: BTreeSet<_> = unsaved.filter_map(in_session).collect();

    let ordered = std::mem::replace(&mut ctx.state.volumes.held_files, due.clone());
    for &(replica, node, _) in due.difference(&ordered) {
        ctx.order(
            node,
            replica,
            ctx.view().order_to_hold_files(replica),
            Reason::new("volume", "its files have yet to be saved"),
        );
    }
}

/// Replaces the only replica of a service by one with the service's own files. If it cannot run on their node, they move.
fn return_to_files(ctx: &mut LeaderContext<'_>, app: AppId) {
    let view = ctx.view();
    let Some(LayerReturn { replica, home, attempt }) = due_return(&view, app) else { return };
    let text = format!(
        "the service returns to its files from {}, and `bellows orphan ls` keeps those of this replica",
        view.node_name(home)
    );
    replacements::replace_one(ctx, replica, Reason::new("files_back", text));
    ctx.state.apps.entry(app).or_default().returned_to = Some(attempt);
}
