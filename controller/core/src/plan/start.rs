//! Starts replicas and reports those that no node can take.

use std::collections::BTreeSet;

use super::{layer_moves, reservations};
use crate::capacity::borrowing::may_start_on_borrowed_cpu;
use crate::capacity::ledger::{NodeLedger, available_to, has_booked};
use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::ids::{AppId, NodeId, ReplicaId};
use crate::model::Revision;
use crate::placement::choose::choose;
use crate::placement::classes::{ClassOf, take_class};
use crate::placement::filters::{PlacementRequest, lacks_only_room};
use crate::placement::layers::{node_of_layer, with_files};
use crate::placement::measured::{
    UnusedMemoryFilter, follows_peak, is_measured, placed_resources, placed_spec, reservation_up_to,
    unmeasured_reservation,
};
use crate::placement::rank::rank;
use crate::placement::reason::placement_reason;
use crate::placement::spread::SpreadState;
use crate::placement::succession;
use crate::state::allowance::{Allowance, GrantedAllowance};
use crate::state::app::Unplaced;
use crate::state::bookings::BookingPurpose;
use crate::state::outbox::PendingOrder;
use crate::state::placement::{PlacementDecision, StartReason};
use crate::state::rejections::Rejections;
use crate::state::replica::{ObservedReplica, OwnershipStatus, PlacementRecord, Reachability, Replica, ReplicaRole};
use bellows_types::report::StandbyState;
use bellows_types::{AppSpec, Bytes, CpuMilli, Reason, Resources};

/// Below this cost a search is always cheaper than a class of its own.
const CHEAP_SEARCH: u64 = 64;

/// Starts up to `count` replicas and returns how many found a node.
pub fn start_replicas(ctx: &mut LeaderContext<'_>, app: AppId, count: u32, reason: StartReason) -> u32 {
    let Some(declared) = ctx.model.apps.get(&app).filter(|_| count > 0) else {
        return 0;
    };
    let view = ctx.view();
    let revision = if reason == StartReason::Trial { &declared.current } else { declared.serving() };
    let spec = &*placed_spec(&view, app, revision);
    if view.volume_obstacle(app, spec).is_some() {
        return 0;
    }
    let unused_memory =
        (reason == StartReason::Standby).then(|| UnusedMemoryFilter::for_background(&view, app, revision));
    let batch = StartBatch { app, revision, spec, unused_memory, count, reason };
    let mut placed = start_batch(ctx, batch);
    if placed < count && reason != StartReason::Standby && ctx.state.bookings.has_app(app) {
        placed += start_booked(ctx, StartBatch { count: count - placed, ..batch });
    }
    if placed > 0 {
        return placed;
    }
    let as_declared = &*with_files(&ctx.view(), app, revision, std::borrow::Cow::Borrowed(&revision.spec));
    if reason != StartReason::Standby {
        placed = start_successor(ctx, StartBatch { spec: as_declared, count: 1, ..batch });
    }
    if placed > 0 || !may_overcommit(&ctx.view(), app, reason) {
        return placed;
    }
    let Some(filter) = UnusedMemoryFilter::for_overcommit(&ctx.view(), app, revision) else { return 0 };
    start_batch(ctx, StartBatch { spec: as_declared, unused_memory: Some(filter), count: 1, ..batch })
}

/// Starts a replica by what its app declares, if only measured memory keeps it out, and waiting would not help.
///
/// That holds on the node of its volumes, and beside the app's only replica, which must serve until its successor does.
/// It also holds for the test of an app without replicas, because the measurement is that of an earlier revision.
fn start_successor(ctx: &mut LeaderContext<'_>, batch: StartBatch<'_>) -> u32 {
    let StartBatch { app, revision, spec, reason, .. } = batch;
    let view = ctx.view();
    let Some(counts) = view.state.apps.get(&app).map(|status| status.counts) else { return 0 };
    let is_larger = follows_peak(spec) && placed_resources(&view, app, revision) != spec.resources();
    let is_successor = counts.staying() <= 1 && (reason.is_trial() || counts.outdated == 1);
    let beside_predecessor = || {
        let mut replicas = view.replicas_of(app).map(|(_, replica)| replica);
        Some(replicas.find(|replica| replica.counts().staying() > 0)?.node)
    };
    let Some(node) = view.model.volume_node(spec).or_else(|| is_successor.then(beside_predecessor)?) else {
        return if is_successor && is_larger { start_batch(ctx, batch) } else { 0 };
    };

    let lacking = spec.resources() - available_to(&view, node, app);
    let is_kept_out = is_larger || lacking.memory > Bytes(0);
    if !is_kept_out || lacking.cpu > CpuMilli(0) || lacking.memory > reservations::beyond_declared(&view, node) {
        return 0;
    }
    let suits = with_request(ctx, app, spec, reason.is_trial(), |view, request, class| {
        !request.delayed_wakes.contains_key(&node) && lacks_only_room(view, node, request, &class.class)
    });
    if !suits {
        return 0;
    }
    reservations::give_up(ctx, node, lacking.memory);
    use_booking(ctx, app, node);
    start_revision_on(ctx, (app, revision), None, node, reason).into()
}

/// A standby replica gets the same room from its agent, and its wake is faster than a start.
fn may_overcommit(view: &ClusterView<'_>, app: AppId, reason: StartReason) -> bool {
    match reason {
        StartReason::Standby => false,
        StartReason::Trial => true,
        _ => view.state.apps.get(&app).is_none_or(|status| status.counts.standby == 0),
    }
}

#[derive(Clone, Copy)]
struct StartBatch<'a> {
    app: AppId,
    revision: &'a Revision,
    /// The revision's spec, with the resources that must fit beside a node's reservations.
    spec: &'a AppSpec,
    unused_memory: Option<UnusedMemoryFilter>,
    count: u32,
    reason: StartReason,
}

fn start_batch(ctx: &mut LeaderContext<'_>, batch: StartBatch<'_>) -> u32 {
    let StartBatch { app, revision, spec, unused_memory, count, reason } = batch;
    let trial = reason == StartReason::Trial;
    let own = needs_own_class(ctx, app, count);
    let mut classes = std::mem::take(&mut ctx.state.classes);
    let mut class = take_class(&mut classes, &ctx.view(), (app, spec), own);
    let spread = SpreadState::of(&ctx.view(), app, spec, &class.class, class.is_own());
    let mut request = PlacementRequest::new(&ctx.view(), app, spec, spread, trial);
    request.unused_memory = unused_memory;
    let (mut placed, mut last, mut nodes) = (0, None, Vec::new());
    while placed < count {
        let Some(decision) = choose(&ctx.view(), &request, &class, reason) else {
            break;
        };
        let node = decision.rank.node;
        let id = ctx.state.next_replica_id();
        last = start(ctx, (id, app), revision, decision).map(|id| (id, node)).or(last);
        placed += 1;
        class.note_placed(&ctx.view(), app, node);
        if let Some(spread) = &mut request.spread {
            spread.note_placed(&ctx.view(), (app, spec), &class.class, node);
        }
        if !class.is_own() {
            nodes.push(node);
        }
    }
    // The next request of a shared class may come from another app.
    nodes.into_iter().for_each(|node| class.restore(&ctx.view(), node));
    // Only the nodes above changed since, and the class already includes them.
    class.class.position = ctx.state.node_changes.end();
    class.put_back(&mut classes);
    ctx.state.classes = classes;
    report_placed(ctx, app, placed, last);
    placed
}

/// Starts replicas in the bookings whose capacity has become free.
fn start_booked(ctx: &mut LeaderContext<'_>, batch: StartBatch<'_>) -> u32 {
    let nodes: BTreeSet<NodeId> = ctx.state.bookings.of_app(batch.app).map(|(id, _)| id.node).collect();
    let mut placed = 0;
    for node in nodes {
        while placed < batch.count && start_one_booked(ctx, batch, node) {
            placed += 1;
        }
    }
    placed
}

fn start_one_booked(ctx: &mut LeaderContext<'_>, batch: StartBatch<'_>, node: NodeId) -> bool {
    let StartBatch { app, revision, spec, reason, .. } = batch;
    let (view, is_trial) = (ctx.view(), reason == StartReason::Trial);
    let needed = size_in_booking(&view, batch, node);
    // This test spares the ledger while the sources are still there.
    let unreserved = view.state.node(node).map(|status| status.facts.capacity - status.reserved);
    if unreserved.is_none_or(|unreserved| needed.memory > unreserved.memory) || !has_booked(&view, app, node) {
        return false;
    }
    let lacking = needed - available_to(&view, node, app);
    let reason = match lacking == Resources::default() {
        true => reason,
        false if !may_start_on_borrowed_cpu(&view, app, is_trial, node, lacking) => return false,
        false if is_trial => StartReason::TrialOnBorrowedCpu,
        false => StartReason::BorrowedCpu,
    };
    let suits = with_request(ctx, app, spec, is_trial, |view, request, class| {
        !request.delayed_wakes.contains_key(&node) && lacks_only_room(view, node, request, &class.class)
    });
    if suits {
        use_booking(ctx, app, node);
    }
    suits && start_revision_on(ctx, (app, revision), None, node, reason)
}

/// Returns what a replica needs to start in a booking. The capacity of its predecessor is enough, whatever was measured.
fn size_in_booking(view: &ClusterView<'_>, batch: StartBatch<'_>, node: NodeId) -> Resources {
    if !follows_peak(batch.spec) {
        return batch.spec.resources();
    }
    let own = view.state.bookings.on(node).filter(|(_, booking)| booking.app == batch.app);
    let booked = own.map(|(_, booking)| booking.size.memory).max().unwrap_or_default();
    batch.revision.spec.resources().with_memory_of_at_least(booked.min(batch.spec.resources().memory))
}

/// Cancels the app's booking on a node that holds the most. One beside a volume shrinks when the app is planned.
fn use_booking(ctx: &mut LeaderContext<'_>, app: AppId, node: NodeId) {
    let ledger = NodeLedger::of(&ctx.view(), node);
    let own = ctx.state.bookings.on(node).filter(|(_, one)| one.app == app && one.purpose != BookingPurpose::Volume);
    if let Some(id) = own.map(|(id, _)| id).max_by_key(|id| ledger.shares[id].held.memory) {
        ctx.state.cancel_booking(id);
    }
}

/// Calls `decide` with the filters for one more replica of an app.
pub fn with_request<T>(
    ctx: &mut LeaderContext<'_>,
    app: AppId,
    spec: &AppSpec,
    is_trial: bool,
    decide: impl FnOnce(&ClusterView<'_>, &PlacementRequest<'_>, &ClassOf<'_>) -> T,
) -> T {
    let mut classes = std::mem::take(&mut ctx.state.classes);
    let view = ctx.view();
    let class = take_class(&mut classes, &view, (app, spec), false);
    let spread = SpreadState::of(&view, app, spec, &class.class, false);
    let result = decide(&view, &PlacementRequest::new(&view, app, spec, spread, is_trial), &class);
    class.put_back(&mut classes);
    ctx.state.classes = classes;
    result
}

/// Moves the files of a stopped service off a draining node, to where the service would start.
pub fn move_stopped_files(ctx: &mut LeaderContext<'_>, app: AppId) {
    let view = ctx.view();
    let may_move = !view.state.draining.is_empty() && !view.state.volumes.layer_moves.contains_key(&app);
    let Some(declared) = ctx.model.apps.get(&app).filter(|_| may_move && view.wanted(app) == 0) else { return };
    let spec = &declared.serving().spec;
    if node_of_layer(&view, app, spec).is_none_or(|node| !view.state.draining.contains(&node)) {
        return;
    }
    let decision = with_request(ctx, app, spec, false, |view, request, class| {
        choose(view, request, class, StartReason::Replacement)
    });
    if let Some(target) = decision.map(|decision| decision.rank.node)
        && let Some(source) = layer_moves::source_for(&ctx.view(), app, spec, target)
    {
        layer_moves::begin(ctx, app, spec, (source, target), Resources::default());
    }
}

/// Orders the replica of an allowance. The agent starts it once, whether or not it has used the allowance already.
pub fn start_allowed(ctx: &mut LeaderContext<'_>, granted: GrantedAllowance) -> bool {
    let Allowance { id, app, .. } = granted.allowance;
    start_on(ctx, (id, app), granted.node, StartReason::Allowance)
}

/// Orders a replica of the serving revision on a node that the caller has chosen.
pub fn start_on(ctx: &mut LeaderContext<'_>, (id, app): (ReplicaId, AppId), node: NodeId, reason: StartReason) -> bool {
    let Some(declared) = ctx.model.apps.get(&app) else { return false };
    start_revision_on(ctx, (app, declared.serving()), Some(id), node, reason) && ctx.state.replicas.get(id).is_some()
}

/// Without `id`, the replica gets a new one. Returns whether it, or the move of its files, has begun.
fn start_revision_on(
    ctx: &mut LeaderContext<'_>,
    (app, revision): (AppId, &Revision),
    id: Option<ReplicaId>,
    node: NodeId,
    reason: StartReason,
) -> bool {
    let id = id.unwrap_or_else(|| ctx.state.next_replica_id());
    let Some(status) = ctx.state.node(node) else { return false };
    let decision = PlacementDecision {
        rank: rank(&ctx.view(), node, ctx.view().staying_on(app, node), 0),
        reason,
        for_image: false,
        load: status.load(),
        load_age: ctx.now - status.measured_at.unwrap_or(ctx.now),
        runner_up: None,
        is_runner_up_overloaded: false,
        is_runner_up_unneeded: false,
    };
    let started = start(ctx, (id, app), revision, decision);
    report_placed(ctx, app, 1, started.map(|id| (id, node)));
    started.is_some() || ctx.state.volumes.layer_moves.contains_key(&app)
}

/// In a shared class each search passes the nodes that already run the app. A class of its own keeps them in order, but has to follow
/// all changes of all nodes: it pays off when the searches would cost more, or when many nodes run the app.
fn needs_own_class(ctx: &LeaderContext<'_>, app: AppId, count: u32) -> bool {
    let nodes = ctx.state.node_count() as u64;
    let used = ctx.state.apps.get(&app).map_or(0, |status| status.per_node.len() as u64);
    let count = u64::from(count);
    let searches = count * (used + count / 2);
    searches > 4 * nodes.max(CHEAP_SEARCH) || used > (nodes / 8).max(CHEAP_SEARCH)
}

/// Returns `None` if the node is not connected, or has to get the replica's files first.
fn start(
    ctx: &mut LeaderContext<'_>,
    (id, app): (ReplicaId, AppId),
    revision: &Revision,
    decision: PlacementDecision,
) -> Option<ReplicaId> {
    let view = ctx.view();
    let status = view.state.node(decision.rank.node)?;
    let resources = match decision.reason {
        StartReason::Standby if !is_measured(&view, app, revision) => unmeasured_reservation(&revision.spec, status),
        _ => reservation_up_to(placed_resources(&view, app, revision).memory, &revision.spec, status),
    };
    let role = if decision.reason.is_trial() { ReplicaRole::Trial } else { ReplicaRole::Current };
    let node = decision.rank.node;
    if let Some(source) = layer_moves::source_for(&view, app, &revision.spec, node) {
        // Rebalancing is no reason to stop a service.
        if decision.reason != StartReason::Rebalance {
            layer_moves::begin(ctx, app, &revision.spec, (source, node), resources);
        }
        return None;
    }
    let sequence = ctx.state.next_sequence(node)?;
    let slot = ctx.state.insert(Replica {
        id,
        app,
        revision: revision.number,
        digest: revision.digest,
        node,
        resources: (ctx.rules.reservation)(resources),
        placement: PlacementRecord::Decided(decision),
        since: ctx.now,
        start_order: Some(sequence),
        ownership: OwnershipStatus::Declared,
        role,
        surplus: false,
        reachability: Reachability::Reachable,
        is_released: false,
        is_last_resort: false,
        observed: ObservedReplica::default(),
        retirement: None,
        standby: None,
    });
    let is_newest = ctx.model.apps.get(&app).is_some_and(|declared| declared.current.number == revision.number);
    if let Some(starts) =
        ctx.state.apps.get_mut(&app).and_then(|status| status.release.starts.as_mut()).filter(|_| is_newest)
    {
        *starts += 1;
    }
    if let Some(status) = ctx.state.node_mut(node) {
        status.draws = status.draws.wrapping_add(1);
    }
    ctx.state.post(node, PendingOrder::Start { slot, sequence });
    if decision.reason == StartReason::Standby {
        ctx.state.background_start_seen_at = Some(ctx.now);
        super::standby::order(ctx, slot, StandbyState::Starting, Reason::new("standby", "it starts in the background"));
    }
    Some(id)
}

/// Emits one event per app and step, also for a burst of 100,000 replicas.
fn report_placed(ctx: &mut LeaderContext<'_>, app: AppId, placed: u32, last: Option<(ReplicaId, NodeId)>) {
    let Some((id, node)) = last else { return };
    if placed == 1 {
        let view = ctx.view();
        let reason = view.state.replicas.get(id).map(|replica| placement_reason(&view, replica));
        ctx.emit(EventKind::Placed, EventSubject::replica(app, id, node), reason.unwrap_or_default());
    } else {
        let text = format!("{placed} replicas placed; the last is {id} on {}", ctx.view().node_name(node));
        ctx.emit(EventKind::Placed, EventSubject::app(app), Reason::new("placed", text));
    }
}

/// Stores what found no node, and prepares an event when the cause is new.
pub fn report_unplaced(ctx: &mut LeaderContext<'_>, app: AppId, missing: u32, reason: StartReason) {
    let trial = reason == StartReason::Trial;
    if missing == 0 {
        // A trial without room stays reported while nothing else is missing.
        let status = ctx.state.apps.get(&app);
        let wanted_trials = || ctx.model.apps.get(&app).map_or(0, |declared| ctx.view().wanted_trials(declared));
        let waits = status.is_some_and(|status| {
            status.unplaced.as_ref().is_some_and(|one| one.trial) && status.counts.trial < wanted_trials()
        });
        let on_trial = ctx.model.apps.get(&app).is_some_and(|declared| declared.is_on_trial());
        if !trial && waits {
            return;
        }
        ctx.state.unplaced.remove(&app);
        let before = ctx.state.apps.get_mut(&app).and_then(|status| status.unplaced.take());
        // The trial has waited for the missing good replicas.
        if on_trial && before.is_some_and(|unplaced| !unplaced.trial) {
            ctx.state.to_plan.insert(app);
        }
        return;
    }
    let Some(declared) = ctx.model.apps.get(&app) else {
        return;
    };
    let revision = declared.revision_to_start(trial);
    let spec = &*placed_spec(&ctx.view(), app, revision);
    let (code, text, rejected_nodes, rejections) =
        match (succession::obstacle(&ctx.view(), app), ctx.view().volume_obstacle(app, spec)) {
            (Some(obstacle), _) => ("no_room", obstacle, 1, None),
            (None, Some(obstacle)) => ("no_volume", obstacle, 0, None),
            (None, None) => {
                let rejections = update_rejections(ctx, app, revision, trial);
                let note = ctx.state.pools.notes.get(&app).filter(|note| !note.is_empty());
                let pools = note.map(|note| format!(". Node pools: {note}")).unwrap_or_default();
                let orphans = ctx.view().orphan_notice(app).map(|notice| format!("{notice}; ")).unwrap_or_default();
                (
                    "no_room",
                    orphans + &rejections.summary(&ctx.view(), app, spec, missing) + &pools,
                    rejections.nodes(),
                    Some(rejections),
                )
            }
        };
    let Some(status) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    // More capacity would not help a revision that fails.
    let text = match status.trial.failure.as_ref().filter(|_| trial) {
        Some(failure) => format!(
            "its test replica has failed ({}), and the next one waits for capacity. See `bellows logs {name} --all`, or test it again with `bellows restart {name}`",
            failure.text,
            name = spec.name
        ),
        None => text,
    };
    let before = status.unplaced.take();
    let is_new = before.as_ref().is_none_or(|before| before.text != text);
    let since = before.map_or(ctx.now, |before| before.since);
    status.unplaced = Some(Unplaced { count: missing, trial, since, rejected_nodes, text: text.clone(), rejections });
    if ctx.state.unplaced.insert(app) {
        ctx.state.next_booking_pass = ctx.now;
    }
    if is_new {
        ctx.state.waiting_reason_changed(app);
        ctx.state.unplaced_events.insert(app, Reason::new(code, text));
    }
}

/// Call it at the end of a step. Otherwise an event would advise a new node for a replica that then evicts another.
pub fn emit_unplaced(ctx: &mut LeaderContext<'_>) {
    for (app, reason) in std::mem::take(&mut ctx.state.unplaced_events) {
        if ctx.state.unplaced.contains(&app) {
            ctx.emit(EventKind::Unplaced, EventSubject::app(app), reason);
        }
    }
}

fn update_rejections(ctx: &mut LeaderContext<'_>, app: AppId, revision: &Revision, trial: bool) -> Rejections {
    let earlier = ctx.state.apps.get_mut(&app).and_then(|status| status.unplaced.as_mut()?.rejections.take());
    let mut classes = std::mem::take(&mut ctx.state.classes);
    let rejections = Rejections::find(&ctx.view(), &mut classes, app, revision, trial, earlier);
    ctx.state.classes = classes;
    rejections
}
