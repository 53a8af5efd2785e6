//! Keeps the images of apps that scale to zero on some nodes, so that the first request does not wait for a download.
//! The node to which a service's files or volumes move gets the images too, before the service stops.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::{AppSpec, Millis};

use crate::context::{ClusterView, LeaderContext};
use crate::effect::Effect;
use crate::ids::{NodeId, SessionId};
use crate::input::ImageReport;
use crate::model::App;
use crate::model::operations::{Operation, Transfer, TransferSource};
use crate::placement::filters::out_of_service;

/// One of them may fail or be full.
const NODES_PER_APP: usize = 2;
const INTERVAL: Millis = Millis(2_000);

/// Takes in a node's images. Reports of older sessions are ignored.
pub fn reported(ctx: &mut LeaderContext<'_>, node: NodeId, session: SessionId, report: ImageReport) {
    if is_open(&ctx.view(), node, session) {
        ctx.state.images.update(node, session, report);
        ctx.state.operations.due |= !ctx.model.operations.is_empty();
    }
}

/// Sends each node its list of images to keep, if that has changed.
pub fn plan(ctx: &mut LeaderContext<'_>) {
    // A new leader waits for all nodes: the first ones to connect would otherwise pull every image.
    if ctx.state.images.nodes.is_empty()
        || ctx.now < ctx.state.images.prefetch_planned_at + INTERVAL
        || ctx.view().may_miss_replicas()
    {
        return;
    }
    ctx.state.images.prefetch_planned_at = ctx.now;
    forget_disconnected(ctx);
    let mut wanted: BTreeMap<NodeId, BTreeSet<String>> = BTreeMap::new();
    let view = ctx.view();
    let kept = view.model.apps.values().flat_map(|app| nodes_for(&view, app).into_iter().map(move |node| (node, app)));
    let moves = view.model.operations.values().filter_map(Operation::transfer);
    let moving = moves.flat_map(|transfer| running_users(&view, transfer).map(|app| (transfer.to, app)));
    for (node, app) in kept.chain(moving) {
        wanted.entry(node).or_default().extend(needed_on(&view, node, &app.serving().spec).map(str::to_owned));
    }
    for (node, status) in &mut ctx.state.images.nodes {
        let images = wanted.remove(node).unwrap_or_default();
        if status.kept.as_ref() != Some(&images) {
            ctx.effects.push(Effect::KeepImages {
                node: *node,
                session: status.session,
                digests: images.iter().cloned().collect(),
            });
            status.kept = Some(images);
        }
    }
}

fn needed_on<'s>(view: &ClusterView<'_>, node: NodeId, spec: &'s AppSpec) -> impl Iterator<Item = &'s str> + use<'s> {
    let architecture = view.state.node(node).map(|status| status.facts.architecture);
    architecture.into_iter().flat_map(|architecture| spec.needed_manifests_for(architecture))
}

/// Returns whether a node would have to pull something before a replica starts there.
pub fn lacks_images(view: &ClusterView<'_>, node: NodeId, spec: &AppSpec) -> bool {
    let Some(status) = view.state.images.nodes.get(&node) else { return false };
    needed_on(view, node, spec).any(|digest| !status.report.ready.contains(digest))
}

/// Returns the apps that a move stops, and that are to run again afterwards. An app can come up more than once.
pub fn running_users<'a>(view: &ClusterView<'a>, transfer: &Transfer) -> impl Iterator<Item = &'a App> {
    let keys = transfer.volumes.keys().filter(|_| transfer.source == TransferSource::Nodes);
    keys.flat_map(|key| view.volume_users(key)).filter(|app| app.run.is_none() && !app.runs.is_stopped)
}

/// Returns the nodes that keep an app's image. Those that have it come first; the digest spreads different images over the others.
pub fn nodes_for(view: &ClusterView<'_>, app: &App) -> BTreeSet<NodeId> {
    let mut chosen = BTreeSet::from_iter(view.state.volumes.layer_moves.get(&app.id).map(|moving| moving.to));
    if !app.current.spec.scales_to_zero() {
        return chosen;
    }
    let (spec, images) = (&app.serving().spec, &view.state.images);
    let hash = spec
        .template
        .main
        .image_digest
        .bytes()
        .fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
    let first = NodeId(1 + hash % view.model.last_node.0.max(1));
    let others = images.nodes.range(first..).chain(images.nodes.range(..first)).map(|(node, _)| *node);
    let can_run = |node: &NodeId| {
        out_of_service(view, *node, spec).is_none()
            && view.state.node(*node).is_some_and(|status| spec.resources().fits(&status.facts.capacity))
    };
    let mut candidates = images.holders(spec.manifest_digests(), first).chain(others).filter(can_run);
    while chosen.len() < NODES_PER_APP
        && let Some(node) = candidates.next()
    {
        chosen.insert(node);
    }
    chosen
}

fn forget_disconnected(ctx: &mut LeaderContext<'_>) {
    let view = ctx.view();
    let closed = view.state.images.nodes.iter().filter(|(node, status)| !is_open(&view, **node, status.session));
    for node in closed.map(|(node, _)| *node).collect::<Vec<_>>() {
        ctx.state.images.remove(node);
    }
}

fn is_open(view: &ClusterView<'_>, node: NodeId, session: SessionId) -> bool {
    view.state.node(node).and_then(|status| status.session.as_ref()).is_some_and(|open| open.id == session)
}
