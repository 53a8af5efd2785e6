//! Keeps a service that follows Docker with its stored layer.
//!
//! The leader deletes a file only after a removal of the service, after a change for which Docker creates a new
//! container, or when a later state of that file is in use. `orphans` lists the other files that are left over.

use std::collections::BTreeSet;

use bellows_types::volume::HeldLayer;
use bellows_types::{AppId, AppSpec, Millis, NodeId, Reason};

use super::{layer_moves, replacements};
use crate::context::{ClusterView, LeaderContext};
use crate::model::{App, Revision};
use crate::placement::layers::{first_file, has_layer, is_usable, layer_of, node_with_files, users_of_layer};
use crate::state::replica::Replica;
use crate::task::Task;

/// A deletion that has failed is repeated after this time.
const SWEEP_INTERVAL: Millis = Millis(5_000);

/// Returns whether the next replica has to wait for its files: for a replica that leaves them, or for their copy.
pub fn awaits_files(view: &ClusterView<'_>, declared: &App, revision: &Revision) -> bool {
    let spec = &revision.spec;
    if spec.template.like_docker.is_none() || view.wanted(declared.id) > 1 {
        return false;
    }
    if layer_moves::move_for(view, declared.id, spec).is_some() {
        return true;
    }
    let Some(home) = view.model.volume_node(spec).or_else(|| node_with_files(view, declared.id, spec)) else {
        return false;
    };
    let leaves_files = |replica: &Replica| replica.node == home && !replica.stays() && has_layer(view, replica, spec);
    view.replicas_of(declared.id).any(|(_, replica)| leaves_files(replica))
}

/// Deletes the files that are not needed, and returns services to their own files.
pub fn sweep(ctx: &mut LeaderContext<'_>) {
    if ctx.now < ctx.state.volumes.layer_sweep_due || ctx.view().waits_for_id_skip() || ctx.model.observing {
        return;
    }
    ctx.state.volumes.layer_sweep_due = ctx.now + SWEEP_INTERVAL;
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
        if view.state.draining.contains(&node) {
            // See `start::move_stopped_files`.
            ctx.state.to_plan.insert(layer.layer.app);
        }
    }
    with_unused_files.into_iter().for_each(|app| return_to_files(ctx, app));
}

fn is_unneeded(view: &ClusterView<'_>, file: HeldLayer, node: NodeId) -> bool {
    let layer = file.layer;
    let Some(app) = view.model.apps.get(&layer.app) else { return view.model.has_given_out(layer.app) };
    let has_it = |spec: &AppSpec| layer_of(view, app.id, spec) == Some(layer);
    let may_take_it = |replica: &Replica| replica.node == node && view.spec_of(&replica.origin()).is_none_or(has_it);
    if view.replicas_of(app.id).any(|(_, replica)| may_take_it(replica)) {
        return false;
    }
    if app.active_specs().any(has_it) {
        let works = |later: HeldLayer| view.state.replicas.get(later.last).is_some_and(|user| user.observed.ready);
        let mut others = view.state.volumes.files_of_layer(layer).map(|(other, _)| other);
        return others.any(|other| other.is_same_file(&file) && other.last > file.last && works(other));
    }
    // After a restore, it may belong to a revision that the backup lacks.
    view.model.incarnation <= 1 || app.history().iter().any(|kept| has_it(&kept.spec))
}

/// Replaces the only replica of a service if it has stood in with other files, and the service's own are back. If it
/// cannot run on their node, they move.
fn return_to_files(ctx: &mut LeaderContext<'_>, app: AppId) {
    let view = ctx.view();
    let Some(declared) = view.model.apps.get(&app).filter(|_| view.wanted(app) == 1) else { return };
    let spec = &declared.serving().spec;
    let own = layer_of(&view, app, spec).and_then(|layer| first_file(&view, layer, |node| !view.is_gone(node)));
    let Some((own, home)) = own else { return };
    if !view.model.nodes.keys().any(|node| is_usable(&view, *node, spec)) {
        return;
    }
    let Some(session) = view.state.node(home).and_then(|status| status.live_session()) else { return };
    let attempt = Some((own, session.id));
    let [replica] = users_of_layer(&view, app, spec).collect::<Vec<_>>()[..] else { return };
    let is_its_file = |(file, node): &(HeldLayer, NodeId)| (file.last, *node) == (replica.id, replica.node);
    let used = view.state.volumes.files_of_layer(own.layer).find(is_its_file);
    let is_new = view.state.apps.get(&app).is_some_and(|status| status.returned_to != attempt);
    if is_new && replica.stays() && used.is_some_and(|(file, _)| !file.is_same_file(&own)) {
        let text = format!(
            "the service returns to its files from {}, and `bellows orphan ls` keeps those of this replica",
            view.node_name(home)
        );
        replacements::replace_one(ctx, replica.id, Reason::new("files_back", text));
        ctx.state.apps.entry(app).or_default().returned_to = attempt;
    }
}
