//! Decides what servers are added for: a pool's `min`, replicas that have no node or must leave theirs, and headroom.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bellows_types::{AppId, Millis, NodeId, Timestamp};

use super::packing::Packing;
use super::selection::{AdditionCause, DemandOutcome, NeededReplicas, ServerPlan};
use super::supply::{PoolSupply, ServerSource};
use super::{order, propose};
use crate::context::{ClusterView, LeaderContext};
use crate::model::pools::PoolStep;
use crate::placement::measured::placed_spec;
use crate::plan::rebalance::{replicas_beyond_cpu, replicas_in_the_way};
use crate::state::replica::{ReplicaRole, ReplicaSlot};

/// Idle replicas of other apps have made room by then, if they can.
const UNPLACED_FOR: Millis = Millis(2_000);

#[derive(Default)]
pub(super) struct Growth {
    /// The pool, the key of a draining server that is kept instead of ordering one, and the reason.
    additions: Vec<(usize, Option<String>, String)>,
    notes: BTreeMap<AppId, String>,
    /// Apps with unplaced replicas that will get a node, and whether that node has yet to join.
    will_be_placed: BTreeMap<AppId, bool>,
}

/// The app that lacks replicas until a demand is placed.
#[derive(Clone, Copy)]
struct WaitingApp {
    app: AppId,
    /// The demand is that of another app, which has to leave this node.
    volume_node: Option<NodeId>,
}

/// The replicas that need a node, the most important first.
#[derive(Default)]
struct Demands<'a> {
    all: Vec<NeededReplicas<'a>>,
    /// One for each demand.
    waiting: Vec<Option<WaitingApp>>,
}

/// Also returns the packing with the added servers, and what the pools can still add.
pub(super) fn plan<'a>(mut packing: Packing<'a>, supplies: Vec<PoolSupply<'a>>) -> (Growth, ServerPlan<'a>) {
    let view = packing.view;
    let demands = Demands::collect(&mut packing);
    let has_prices = supplies.iter().all(|supply| supply.status.spec.price.is_some());
    let mut plan = ServerPlan::new(packing, supplies, has_prices);

    // The `min` comes first, because its servers are added in any case and can hold replicas.
    for pool in 0..plan.supplies.len() {
        let supply = &plan.supplies[pool];
        let missing = (supply.status.spec.min as usize).saturating_sub(supply.serving);
        plan.add_for_minimum(pool, missing);
    }
    let mut plan = plan.cheapest(&demands.all);
    if plan.packing.bins.is_empty() && !view.model.apps.is_empty() {
        plan.add_first_node();
    }
    (Growth::of(&plan, &demands), plan)
}

impl<'a> Demands<'a> {
    fn collect(packing: &mut Packing<'a>) -> Self {
        let (view, mut demands) = (packing.view, Self::default());
        let mut leaving = leaving_replicas(&view);
        let unplaced =
            view.state.unplaced.iter().filter_map(|app| Some((*app, view.state.apps.get(app)?.unplaced.as_ref()?)));
        let mut unplaced: Vec<_> = unplaced.filter(|(_, one)| view.now >= one.since + UNPLACED_FOR).collect();
        unplaced.sort_by_key(|(app, one)| (Reverse(view.priority(*app)), one.since));

        for (app, unplaced) in unplaced {
            let Some(declared) = view.model.apps.get(&app) else { continue };
            if !declared.has_volumes() {
                // The unplaced replicas are the first replacements of those that leave.
                let count = unplaced.count.max(leaving.remove(&app).unwrap_or(0));
                let spec = placed_spec(&view, app, declared.revision_to_start(unplaced.trial));
                demands.add(NeededReplicas { app, spec, count }, Some(WaitingApp { app, volume_node: None }));
            } else if let Some((home, slots)) = replicas_in_the_way(view, app) {
                // It runs only on the node of its volumes, so others have to leave that node.
                packing
                    .bins
                    .iter_mut()
                    .filter(|bin| bin.node == Some(home))
                    .for_each(|bin| bin.free = Default::default());
                demands.add_moves(&view, slots, Some(WaitingApp { app, volume_node: Some(home) }));
            }
        }
        leaving.into_iter().for_each(|(app, count)| demands.add_serving(&view, app, count, None));
        demands.add_moves(&view, replicas_beyond_cpu(view), None);
        demands
    }

    fn add(&mut self, demand: NeededReplicas<'a>, waiting: Option<WaitingApp>) {
        self.all.push(demand);
        self.waiting.push(waiting);
    }

    fn add_serving(&mut self, view: &ClusterView<'a>, app: AppId, count: u32, waiting: Option<WaitingApp>) {
        if let Some(declared) = view.model.apps.get(&app) {
            self.add(NeededReplicas { app, spec: placed_spec(view, app, declared.serving()), count }, waiting);
        }
    }

    fn add_moves(&mut self, view: &ClusterView<'a>, slots: Vec<ReplicaSlot>, waiting: Option<WaitingApp>) {
        slots.into_iter().for_each(|slot| self.add_serving(view, view.state.replicas.at(slot).app, 1, waiting));
    }
}

/// Counts the replicas that have no replacement yet, on nodes that an operator or a shutdown drains.
///
/// A drain replaces a few replicas at a time. Its deadline may leave time for only one boot, so servers are ordered for all of them.
fn leaving_replicas(view: &ClusterView<'_>) -> BTreeMap<AppId, u32> {
    let nodes = view.state.draining.iter().filter(|node| !view.model.is_drained_by_pool(**node));
    let replicas = nodes.flat_map(|node| view.replicas_of_node(*node));
    let mut counts: BTreeMap<AppId, u32> = BTreeMap::new();
    for replica in replicas.filter(|one| one.role == ReplicaRole::Outdated && one.retirement.is_none()) {
        *counts.entry(replica.app).or_default() += 1;
    }
    counts.retain(|app, count| {
        let current = view.state.apps.get(app).map_or(0, |status| status.counts.current);
        *count = view.wanted(*app).saturating_sub(current).min(*count);
        *count > 0 && view.model.apps.get(app).is_some_and(|app| app.run.is_none() && !app.has_volumes())
    });
    counts
}

impl Growth {
    fn of(plan: &ServerPlan<'_>, demands: &Demands<'_>) -> Self {
        let (view, mut growth) = (plan.packing.view, Self::default());
        for addition in &plan.additions {
            let kept = match addition.source {
                ServerSource::Kept(key) => Some(key.to_owned()),
                ServerSource::Ordered => None,
                ServerSource::Late => continue,
            };
            growth.additions.push((addition.pool, kept, describe_cause(plan, addition.cause, &demands.all)));
        }
        for ((demand, outcome), waiting) in demands.all.iter().zip(&plan.outcomes).zip(&demands.waiting) {
            let Some(WaitingApp { app, volume_node }) = *waiting else { continue };
            let mut note = describe_outcome(plan, demand, outcome);
            if let Some(node) = volume_node {
                note = format!("other replicas have to leave {}: {note}", view.node_name(node));
            }
            growth.notes.insert(app, note);
            if outcome.placed > 0 {
                let awaits_server = outcome.bins.iter().any(|bin| plan.packing.bins[*bin].node.is_none());
                *growth.will_be_placed.entry(app).or_default() |= awaits_server;
            }
        }
        growth
    }

    pub fn is_empty(&self) -> bool {
        self.additions.is_empty()
    }
}

fn describe_cause(plan: &ServerPlan<'_>, cause: AdditionCause, demands: &[NeededReplicas<'_>]) -> String {
    match cause {
        AdditionCause::Minimum => "the pool has less than its `min`".to_owned(),
        AdditionCause::FirstNode => "without a node, no request and no metric can start an app".to_owned(),
        AdditionCause::Headroom(pool) => {
            format!("pool {} has less than its `headroom`", plan.supplies[pool].status.spec.name)
        }
        AdditionCause::Replicas(at) => {
            format!("replicas of {}/{} need capacity", demands[at].spec.tenant, demands[at].spec.name)
        }
    }
}

/// Returns what the pools do for a demand.
fn describe_outcome(plan: &ServerPlan<'_>, demand: &NeededReplicas<'_>, outcome: &DemandOutcome) -> String {
    let (view, placed) = (&plan.packing.view, outcome.placed);
    let is_stuck = placed < demand.count && plan.packing.has_checks_left();
    let obstacles = plan.supplies.iter().filter(|_| is_stuck);
    let obstacles =
        obstacles.map(|supply| supply.mismatch(view, &demand.spec).unwrap_or_else(|| supply.obstacle(view)));
    let coming = (placed > 0)
        .then(|| format!("{placed} will fit on servers that are starting, or in capacity that is being freed"));
    coming.into_iter().chain(obstacles).collect::<Vec<_>>().join("; ")
}

pub(super) fn carry_out(ctx: &mut LeaderContext<'_>, Growth { additions, notes, will_be_placed }: Growth) {
    ctx.state.pools.notes = notes;
    hold_requests(ctx, &will_be_placed);
    for (at, kept, why) in additions {
        ctx.state.pools.pools[at].unneeded_since.clear();
        match kept {
            Some(key) => {
                ctx.state.pools.pools[at].cancelled_drains += 1;
                propose(ctx, key, PoolStep::Keep, why);
            }
            None => order(ctx, at, why),
        }
    }
}

/// Holds the requests of apps while their server boots, and then until the queue has been served.
///
/// The queue of an overloaded app is never served, so the hold ends at the latest when the requests from the boot have timed out.
fn hold_requests(ctx: &mut LeaderContext<'_>, will_be_placed: &BTreeMap<AppId, bool>) {
    let (view, before) = (ctx.view(), &ctx.state.pools.held_apps);
    let is_still_held = |(app, since): &(AppId, Timestamp)| {
        let is_recent = view.state.pools.wait_for_server(*app).is_some_and(|wait| view.now < *since + wait);
        view.state.apps.get(app).is_some_and(|status| {
            let has_prospect = will_be_placed.contains_key(app) || status.counts.starting + status.counts.ready() > 0;
            is_recent && status.requests.held > 0 && has_prospect
        })
    };
    let mut held: BTreeMap<AppId, Timestamp> =
        before.iter().map(|(app, since)| (*app, *since)).filter(is_still_held).collect();
    held.extend(will_be_placed.iter().filter(|(_, awaits_server)| **awaits_server).map(|(app, _)| (*app, view.now)));

    let has_changed = |app: &&AppId| held.contains_key(app) != before.contains_key(app);
    ctx.state.route_changes.apps.extend(held.keys().chain(before.keys()).filter(has_changed));
    ctx.state.pools.held_apps = held;
}
