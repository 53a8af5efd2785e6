//! Finds cheaper servers that would make a server unneeded.
//!
//! A replacement only orders those servers. Once they have joined, the old server is drained like any other unneeded one, so a new
//! leader needs no record of the replacement. Each replacement lowers the cost, so under constant load they come to an end.

use std::borrow::Cow;

use bellows_types::pool::PoolSpec;
use bellows_types::{NodeId, Resources};

use super::closing::{RemainingNodes, replicas_to_move};
use super::packing::Bin;
use super::selection::{NeededReplicas, ServerPlan};
use super::supply::PoolSupply;
use crate::context::ClusterView;

/// Closes the node's bin if cheaper servers can take its place, and returns the pool of each of those.
pub(super) fn try_replacing<'a>(
    remaining: &mut RemainingNodes<'a>,
    supplies: &mut [PoolSupply<'a>],
    (bin, node): (usize, NodeId),
    old: &PoolSpec,
) -> Option<Vec<usize>> {
    let cheaper: Vec<PoolSupply<'a>> =
        supplies.iter().map(|supply| supply.for_replacement(is_cheaper([&supply.status.spec], old))).collect();
    if !cheaper.iter().any(PoolSupply::can_order) {
        return None;
    }

    // The cheapest servers that hold the replicas may lose a zone, or leave the nodes too loaded. One further server can mend that.
    let (packed, left) = cheapest_servers(remaining, &cheaper, bin, node);
    let mut choices = vec![packed.clone()];
    for pool in (0..cheaper.len()).filter(|pool| cheaper[*pool].can_order()) {
        choices.push(vec![pool]);
        choices.extend(left[pool].can_order().then(|| [&packed[..], &[pool]].concat()));
    }
    let spec = |pool: &usize| &cheaper[*pool].status.spec;
    choices.retain(|pools| !pools.is_empty() && is_cheaper(pools.iter().map(spec), old));
    // The next search fills the new servers in this order.
    choices.iter_mut().for_each(|pools| pools.sort_by_key(|pool| spec(pool).cost()));
    choices.sort_by_key(|pools| pools.iter().map(|pool| spec(pool).cost()).sum::<u64>());
    choices.dedup();

    let view = remaining.packing.view;
    let delivered = |pool: &usize| {
        let latest = cheaper[*pool].status.recent_server(view.now);
        latest.map_or(Bin::of_pool(spec(pool)), |server| Bin::of_facts(&server.facts))
    };
    let chosen = choices
        .into_iter()
        .find(|pools| remaining.try_closing(bin, node, &pools.iter().map(delivered).collect::<Vec<_>>()))?;
    chosen.iter().for_each(|pool| supplies[*pool].take_order());
    Some(chosen)
}

/// Without prices, servers are cheaper if together they have less of CPU or memory, and no more of the other.
fn is_cheaper<'p>(new: impl IntoIterator<Item = &'p PoolSpec>, old: &PoolSpec) -> bool {
    let sum = |(cost, size): (u64, Resources), one: &PoolSpec| (cost + one.cost(), size + one.size);
    let (cost, size) = new.into_iter().fold(Default::default(), sum);
    if old.price.is_some() { cost < old.cost() } else { size.fits(&old.size) && size != old.size }
}

/// Returns the pools of the servers that growth would add if the node were gone, and what the pools could add beside those.
fn cheapest_servers<'a>(
    remaining: &mut RemainingNodes<'a>,
    supplies: &[PoolSupply<'a>],
    bin: usize,
    node: NodeId,
) -> (Vec<usize>, Vec<PoolSupply<'a>>) {
    let mut packing = remaining.packing.clone();
    packing.count_copy();
    packing.bins[bin].is_open = false;
    let demands = demands_of(&packing.view, node);
    let plan = ServerPlan::new(packing, supplies.to_vec(), true).cheapest(&demands);
    remaining.packing.checks = plan.packing.checks;
    (plan.additions.iter().map(|one| one.pool).collect(), plan.supplies)
}

fn demands_of<'a>(view: &ClusterView<'a>, node: NodeId) -> Vec<NeededReplicas<'a>> {
    let mut demands: Vec<NeededReplicas<'a>> = Vec::new();
    for replica in replicas_to_move(view, node) {
        let (app, resources) = (replica.app, replica.resources);
        if let Some(same) = demands.last_mut().filter(|last| last.app == app && last.spec.resources() == resources) {
            same.count += 1;
        } else if let Some(spec) = view.model.apps.get(&app).map(|declared| &*declared.serving().spec) {
            let spec = match spec.resources() == resources {
                true => Cow::Borrowed(spec),
                false => Cow::Owned(spec.clone().with_resources(resources)),
            };
            demands.push(NeededReplicas { app, spec, count: 1 });
        }
    }
    demands
}
