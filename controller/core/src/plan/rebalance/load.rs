//! Finds the moves away from overloaded nodes, and those to nodes that are nearly empty.
//!
//! Overload is measured. Evenness is judged by reservations, which do not change with each request, so that the moves come to an end.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bellows_types::pool::{PoolHeadroom, PoolSpec};
use bellows_types::{Millis, NodeId, Permille, Reason, Resources, Timestamp};

use super::projection::{MoveCause, PlannedMove, Projection, RebalanceScope, is_in_service, share};
use crate::context::LeaderContext;
use crate::state::rebalance::NodeBalance;
use crate::state::replica::ReplicaSlot;

/// Longer than most starts and bursts.
const OVERLOADED_FOR: Millis = Millis(30_000);
/// A node that has just come back may leave again.
const UNDERUSED_FOR: Millis = Millis(10_000);
/// A move loads no node up to this. Relief ends at this load.
const MODERATE_LOAD: Permille = Permille(700);
/// A replica that uses less of its node would not relieve it. In millionths.
const NOTICEABLE_USE: u64 = 10_000;
/// After the last move to a node has ended, the next ones may begin within this time.
const FILLS_FOR: Millis = Millis(20_000);
/// Load that comes and goes must not make replicas move back and forth.
const SKIPPED_AFTER_RELIEF: Millis = Millis(3_600_000);
const SKIPPED_AFTER_SEARCH: Millis = Millis(30_000);

/// Notes since when each node is overloaded or underused.
pub(super) fn observe_nodes(ctx: &mut LeaderContext<'_>) {
    let (view, now) = (ctx.view(), ctx.now);
    let serving = || view.state.nodes().filter(|(node, status)| is_in_service(&view, *node, status));
    let average = average_share(serving().map(|(_, status)| (status.reserved, status.facts.capacity)));
    let balance = serving().map(|(node, status)| {
        let mut balance = view.state.balance.get(&node).copied().unwrap_or_default();
        let load =
            Permille(u32::try_from(share(status.measured.used, status.facts.capacity) / 1_000).unwrap_or(u32::MAX));
        let reserved = share(status.reserved, status.facts.capacity);
        balance.overloaded_since = status.is_overloaded(load).then(|| balance.overloaded_since.unwrap_or(now));
        balance.underused_since = (reserved * 2 < average).then(|| balance.underused_since.unwrap_or(now));
        (node, balance)
    });
    ctx.state.balance = balance.collect();
    for running in ctx.state.apps.values().flat_map(|status| status.moves.running.values()) {
        if let Some(balance) = ctx.state.balance.get_mut(&running.to).filter(|balance| now < balance.fills_until) {
            balance.fills_until = now + FILLS_FOR;
        }
    }
}

fn average_share(nodes: impl Iterator<Item = (Resources, Resources)>) -> u64 {
    let (reserved, capacity) = nodes.fold(Default::default(), |(reserved, capacity): (Resources, Resources), node| {
        (reserved + node.0, capacity + node.1)
    });
    share(reserved, capacity)
}

pub(super) fn note_round(ctx: &mut LeaderContext<'_>, moves: &[PlannedMove], unhelped: &[NodeId]) {
    let now = ctx.now;
    for planned in moves {
        let from = ctx.state.replicas.at(planned.slot).node;
        match planned.cause {
            MoveCause::Volume(_) | MoveCause::BorrowedCpu | MoveCause::Spread => {}
            MoveCause::Underused => ctx.state.balance.entry(planned.to).or_default().fills_until = now + FILLS_FOR,
            // The next moves wait until the effect of these is measured.
            MoveCause::Overloaded => drop(
                ctx.state
                    .balance
                    .insert(from, NodeBalance { skipped_until: now + SKIPPED_AFTER_RELIEF, ..NodeBalance::default() }),
            ),
        }
    }
    for node in unhelped {
        let balance = ctx.state.balance.entry(*node).or_default();
        balance.skipped_until = balance.skipped_until.max(now + SKIPPED_AFTER_SEARCH);
        balance.overloaded_since = None;
    }
}

impl Projection<'_> {
    fn balance(&self, node: NodeId) -> NodeBalance {
        self.view.state.balance.get(&node).copied().unwrap_or_default()
    }

    fn has_lasted(&self, since: Option<Timestamp>, length: Millis) -> bool {
        self.scope == RebalanceScope::All || since.is_some_and(|since| self.view.now >= since + length)
    }

    fn is_skipped(&self, node: NodeId) -> bool {
        self.view.now < self.balance(node).skipped_until
    }

    /// The pool would order another server for such a move.
    fn would_use_headroom(&self, from: NodeId, to: NodeId) -> bool {
        let counts_for = |pool: &PoolSpec, node| {
            self.view
                .state
                .node(node)
                .is_some_and(|status| pool.shares_headroom(&status.facts.labels, status.facts.architecture))
        };
        let mut pools = self.view.state.pools.pools.iter().map(|pool| &pool.spec);
        pools.any(|pool| pool.headroom != PoolHeadroom::None && counts_for(pool, to) && !counts_for(pool, from))
    }

    fn is_overloaded(&self, node: NodeId) -> bool {
        self.view
            .state
            .node(node)
            .is_some_and(|status| status.is_overloaded(self.nodes[&node].load_with(Resources::default())))
    }

    /// Makes the next rounds go on with other nodes, if this one was too short for all.
    fn note_unhelped(&mut self, nodes: Vec<NodeId>) {
        if self.has_no_checks_left() {
            self.unhelped.extend(nodes);
        }
    }
}

pub(super) fn relieve_overloaded(projection: &mut Projection<'_>) {
    let is_due = |node: &NodeId| {
        projection.is_overloaded(*node)
            && projection.has_lasted(projection.balance(*node).overloaded_since, OVERLOADED_FOR)
    };
    let overloaded: Vec<NodeId> = projection.nodes.keys().copied().filter(is_due).collect();
    if overloaded.is_empty() {
        return;
    }
    let targets = projection.nodes.iter().filter(|(node, _)| !projection.is_skipped(**node));
    let mut lightest: BTreeSet<_> = targets.map(|(node, one)| (one.load_with(Resources::default()), *node)).collect();
    let mut searched = Vec::new();
    for node in overloaded {
        if !projection.is_full() {
            relieve(projection, node, &mut lightest);
            searched.push(node);
        }
    }
    projection.note_unhelped(searched);
}

/// Moves the replicas that use the most first, so that few have to move.
fn relieve(projection: &mut Projection<'_>, node: NodeId, lightest: &mut BTreeSet<(Permille, NodeId)>) {
    let capacity = projection.nodes[&node].capacity;
    let load = |projection: &Projection<'_>, node: NodeId| projection.nodes[&node].load_with(Resources::default());
    // Other programs overload its machine, and every replica that works there is slow.
    let is_foreign = load(projection, node) < MODERATE_LOAD;
    let mut slots: Vec<(Reverse<u64>, ReplicaSlot)> = projection
        .movable_on(node)
        .into_iter()
        .map(|slot| (Reverse(share(projection.replica(slot).observed.used, capacity)), slot))
        .collect();
    slots.sort_unstable();
    for (_, slot) in slots.into_iter().take_while(|(used, _)| used.0 >= NOTICEABLE_USE) {
        if projection.is_full() || (!is_foreign && load(projection, node) <= MODERATE_LOAD) {
            return;
        }
        let replica = projection.replica(slot);
        let mut light = lightest.iter().take_while(|(load, _)| *load < MODERATE_LOAD);
        let found = projection
            .is_movable(slot)
            .then(|| light.find(|(_, to)| projection.accepts(*to, replica, Some(MODERATE_LOAD))));
        let Some(target @ (_, to)) = found.flatten().copied() else { continue };
        let reason = Reason::new("overloaded", format!("node {} stayed overloaded", projection.view.node_name(node)));
        projection.add(PlannedMove { slot, to, cause: MoveCause::Overloaded, reason });
        lightest.remove(&target);
        lightest.insert((load(projection, to), to));
    }
}

/// A node that has less than half the average is filled up to the average. Small differences therefore move nothing.
pub(super) fn fill_underused(projection: &mut Projection<'_>) {
    let average = average_share(projection.nodes.values().map(|node| (node.reserved, node.capacity)));
    let mut fullest: BTreeSet<_> =
        projection.nodes.iter().map(|(node, one)| (Reverse(one.reserved_share()), *node)).collect();
    let is_due = |(Reverse(reserved), node): &&(Reverse<u64>, NodeId)| {
        let balance = projection.balance(*node);
        let is_underused = reserved * 2 < average && projection.has_lasted(balance.underused_since, UNDERUSED_FOR);
        (is_underused || projection.view.now < balance.fills_until)
            && !projection.is_skipped(*node)
            && !projection.view.state.pools.unneeded.contains_key(node)
    };
    let mut emptiest: BTreeSet<_> = fullest.iter().filter(is_due).map(|(reserved, node)| (reserved.0, *node)).collect();
    let (mut movable, mut unhelped) = (BTreeMap::new(), Vec::new());
    while let Some((_, to)) = emptiest.pop_first().filter(|(reserved, _)| *reserved < average && !projection.is_full())
    {
        let mut sources = fullest.iter().take_while(|(reserved, _)| reserved.0 > average);
        let found = sources.find_map(|source @ (_, from)| {
            if projection.would_use_headroom(*from, to) {
                return None;
            }
            let slots = movable.entry(*from).or_insert_with(|| projection.movable_on(*from));
            Some((*source, best_replica(projection, slots, to)?))
        });
        let Some((source @ (_, from), slot)) = found else {
            unhelped.push(to);
            continue;
        };
        let reason = Reason::new(
            "underused",
            format!("node {} had much less to run than the others", projection.view.node_name(to)),
        );
        projection.add(PlannedMove { slot, to, cause: MoveCause::Underused, reason });
        fullest.remove(&source);
        fullest.insert((Reverse(projection.nodes[&from].reserved_share()), from));
        emptiest.insert((projection.nodes[&to].reserved_share(), to));
    }
    projection.note_unhelped(unhelped);
}

/// Returns the replica whose move spreads its app the most, among those that leave the target no fuller than the source.
fn best_replica(projection: &mut Projection<'_>, slots: &mut Vec<ReplicaSlot>, to: NodeId) -> Option<ReplicaSlot> {
    slots.retain(|slot| projection.is_movable(*slot));
    let rank = |slot: &ReplicaSlot| {
        let replica = projection.replica(*slot);
        let (source, target) = (projection.nodes[&replica.node], projection.nodes[&to]);
        let evens_out = share(target.reserved + replica.resources, target.capacity)
            <= share(source.reserved - replica.resources, source.capacity);
        let surplus =
            projection.count_on(replica.app, replica.node).saturating_sub(projection.count_on(replica.app, to));
        let size = share(replica.resources, target.capacity);
        (evens_out && surplus > 0 && projection.accepts(to, replica, Some(MODERATE_LOAD))).then_some((
            surplus,
            size,
            Reverse(replica.observed.requests),
            *slot,
        ))
    };
    slots.iter().filter_map(rank).max().map(|(.., slot)| slot)
}
