//! Takes in the volume files that agents report, and changes of the recorded volumes.

use std::collections::BTreeSet;

use bellows_types::volume::{VolumeFileState, VolumeReport};

use super::changes::re_evaluate_replica;
use crate::context::LeaderContext;
use crate::ids::{AppId, NodeId};
use crate::model::App;
use crate::model::volumes::{VolumeRecord, volume_keys};

/// Replaces a node's report. `None` for an agent without generations, and for a removed node.
pub fn reported(ctx: &mut LeaderContext<'_>, node: NodeId, report: Option<VolumeReport>) {
    for key in ctx.state.volumes.set_report(node, report) {
        changed(ctx, &key);
    }
    let moves = ctx.state.volumes.layer_moves.iter();
    ctx.state.to_plan.extend(moves.filter(|(_, moving)| moving.to == node).map(|(app, _)| *app));
    crate::plan::layers::record_own_layers(ctx, node);
}

/// A session has begun, so steps that waited for this node are possible.
pub fn node_connected(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let volumes = &mut ctx.state.volumes;
    let held: Vec<String> =
        volumes.disk(node).iter().flat_map(|disk| &disk.files).map(|file| file.label.key.clone()).collect();
    let replaced = ctx.model.replaced.keys().filter(|file| file.node == node).map(|file| &file.key);
    volumes.to_plan.extend(held.into_iter().chain(replaced.cloned()));
    // It also matters that the node lacks a recorded file, which its report cannot show as a change.
    let model = ctx.model;
    model.volumes.iter().filter(|(_, record)| record.node == node).for_each(|(key, _)| changed(ctx, key));
    ctx.state.operations.due = true;
}

/// The record or the files of a volume have changed, so replicas may use outdated data now, or may start.
pub fn changed(ctx: &mut LeaderContext<'_>, key: &str) {
    let view = ctx.view();
    let users = view.state.volumes.users.get(key).cloned().unwrap_or_default();
    let of_app =
        users.iter().filter_map(|app| view.state.apps.get(app)).flat_map(|status| status.replicas.values().copied());
    let holders = view.state.volumes.active_files(key).flat_map(|(node, _)| view.volume_users_on(key, node));
    let slots: BTreeSet<_> = holders.filter_map(|replica| view.state.replicas.find(replica.id)).chain(of_app).collect();
    slots.into_iter().for_each(|slot| re_evaluate_replica(ctx, slot));
    for app in users {
        ctx.state.classes.remove_app(app);
        ctx.state.to_plan.insert(app);
        ctx.state.route_changes.apps.insert(app);
    }
    ctx.state.volumes.to_plan.insert(key.to_owned());
    ctx.state.operations.due = true;
}

/// An operator has removed a volume, so its node deletes the file.
pub fn removed(ctx: &mut LeaderContext<'_>, key: &str, record: &VolumeRecord) {
    if ctx.model.nodes.contains_key(&record.node) {
        let held = ctx.state.volumes.file(key, record.node, record.generation);
        let state = held.map_or(VolumeFileState::Active, |held| held.state);
        ctx.state.volumes.delete(record.node, record.label(key), state);
    }
}

/// Notes which volumes an app uses now, and which its replicas may still have mounted.
pub fn app_changed(ctx: &mut LeaderContext<'_>, app: AppId, declared: Option<&App>) {
    let (status, volumes) = (ctx.state.apps.entry(app).or_default(), &mut ctx.state.volumes);
    for key in &status.volumes {
        if volumes.users.get_mut(key).is_some_and(|users| users.remove(&app) && users.is_empty()) {
            volumes.users.remove(key);
        }
    }
    let Some(declared) = declared else { return };
    status.volumes =
        declared.revisions().chain(&declared.earlier).flat_map(|revision| volume_keys(&revision.spec)).collect();
    for key in declared.volume_keys() {
        volumes.users.entry(key.clone()).or_default().insert(app);
        volumes.to_plan.insert(key);
    }
}
