//! Selects the pools whose servers are added for some replicas and for the headroom.
//!
//! The cheapest set of servers is a bin-packing problem. This tries one plan for each pool: it fills servers of that pool, and then swaps
//! each server for the cheapest one that holds the same replicas. The cheapest plan wins.

use std::borrow::Cow;

use bellows_types::pool::PoolSpec;
use bellows_types::{AppId, AppSpec, Resources};

use super::packing::{Bin, Packing};
use super::supply::{PoolSupply, ServerSource};

/// Replicas of one app that need a node.
pub(super) struct NeededReplicas<'a> {
    pub app: AppId,
    /// Has the size of one replica as its `resources`.
    pub spec: Cow<'a, AppSpec>,
    pub count: u32,
}

/// Why a plan adds a server.
#[derive(Clone, Copy, Debug)]
pub(super) enum AdditionCause {
    Minimum,
    FirstNode,
    /// The headroom of the pool at this position.
    Headroom(usize),
    /// The demand at this position.
    Replicas(usize),
}

#[derive(Clone, Debug)]
pub(super) struct Addition<'a> {
    pub pool: usize,
    pub source: ServerSource<'a>,
    pub cause: AdditionCause,
    bin: usize,
}

/// What a plan does for one demand.
#[derive(Clone, Debug, Default)]
pub(super) struct DemandOutcome {
    pub placed: u32,
    /// The bins that have its replicas, without repeats in a row.
    pub bins: Vec<usize>,
}

/// A packing, with the servers that were added to it.
#[derive(Clone)]
pub(super) struct ServerPlan<'a> {
    pub packing: Packing<'a>,
    pub supplies: Vec<PoolSupply<'a>>,
    pub additions: Vec<Addition<'a>>,
    /// One for each demand.
    pub outcomes: Vec<DemandOutcome>,
    /// Whether the price decides between pools. Otherwise their order in the file does.
    is_by_cost: bool,
}

/// How good a plan is; smaller is better. Compared field by field: their order is the policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PlanRank {
    unplaced: u64,
    cost: u64,
    servers: usize,
}

impl<'a> ServerPlan<'a> {
    pub fn new(packing: Packing<'a>, supplies: Vec<PoolSupply<'a>>, is_by_cost: bool) -> Self {
        Self { packing, supplies, additions: Vec::new(), outcomes: Vec::new(), is_by_cost }
    }

    fn spec(&self, pool: usize) -> &'a PoolSpec {
        &self.supplies[pool].status.spec
    }

    pub fn add_for_minimum(&mut self, pool: usize, count: usize) {
        // Late servers count for the `min` already, so this passes over them.
        for _ in 0..count {
            while self.add_server(pool, AdditionCause::Minimum).is_some()
                && self.additions.last().is_some_and(|added| added.source == ServerSource::Late)
            {}
        }
    }

    pub fn add_first_node(&mut self) {
        let mut pools: Vec<usize> = (0..self.supplies.len()).collect();
        self.sort_pools(&mut pools, None);
        pools.into_iter().find_map(|pool| self.add_server(pool, AdditionCause::FirstNode));
    }

    /// Adds an empty server. Returns its capacity, or `None` if the pool has no server.
    fn add_server(&mut self, pool: usize, cause: AdditionCause) -> Option<Resources> {
        let bin = self.supplies[pool].next_bin()?;
        self.packing.bins.push(bin);
        self.note_added(pool, cause);
        Some(bin.capacity)
    }

    fn note_added(&mut self, pool: usize, cause: AdditionCause) {
        let source = self.supplies[pool].take_next();
        self.additions.push(Addition { pool, source, cause, bin: self.packing.bins.len() - 1 });
    }

    /// Returns the cheapest plan that places the demands, in their order, and keeps the headroom free.
    pub fn cheapest(mut self, demands: &[NeededReplicas<'_>]) -> Self {
        // All plans begin by filling the servers that exist.
        self.outcomes = vec![DemandOutcome::default(); demands.len()];
        for (at, demand) in demands.iter().enumerate() {
            while self.lacks(at, demand) && self.place(at, demand) {}
        }
        let lacks_replicas = demands.iter().enumerate().any(|(at, demand)| self.lacks(at, demand));
        if !lacks_replicas && self.missing_headroom().iter().all(|missing| *missing == Resources::default()) {
            return self;
        }

        let pools = (0..self.supplies.len()).filter(|pool| self.is_by_cost && self.supplies[*pool].can_order());
        let mut best: Option<(PlanRank, Self)> = None;
        for preferred in pools.collect::<Vec<_>>() {
            let mut plan = self.clone();
            plan.packing.count_copy();
            plan.complete(demands, Some(preferred));
            plan.swap_for_cheaper(demands);
            self.packing.checks = plan.packing.checks;
            let rank = plan.rank(demands);
            if best.as_ref().is_none_or(|(best, _)| rank < *best) {
                best = Some((rank, plan));
            }
            if !self.packing.has_checks_left() {
                break;
            }
        }
        let Some((_, mut best)) = best else {
            self.complete(demands, None);
            return self;
        };
        best.packing.checks = self.packing.checks;
        best
    }

    fn rank(&self, demands: &[NeededReplicas<'_>]) -> PlanRank {
        let unplaced = demands.iter().zip(&self.outcomes).map(|(demand, outcome)| demand.count - outcome.placed);
        PlanRank {
            unplaced: unplaced.map(u64::from).sum(),
            cost: self.additions.iter().map(|one| self.spec(one.pool).cost()).sum(),
            servers: self.additions.len(),
        }
    }

    fn lacks(&self, at: usize, demand: &NeededReplicas<'_>) -> bool {
        self.outcomes[at].placed < demand.count && self.packing.has_checks_left()
    }

    fn place(&mut self, at: usize, NeededReplicas { app, spec, .. }: &NeededReplicas<'_>) -> bool {
        let Some(packed) = self.packing.place(*app, spec, spec.resources()) else { return false };
        self.outcomes[at].note_placed(packed.bin);
        true
    }

    /// Adds servers for the replicas that are left, and then for the headroom.
    fn complete(&mut self, demands: &[NeededReplicas<'_>], preferred: Option<usize>) {
        for (at, demand) in demands.iter().enumerate() {
            while self.lacks(at, demand) && (self.place(at, demand) || self.place_on_new_server(at, demand, preferred))
            {
            }
        }
        for pool in 0..self.supplies.len() {
            self.add_headroom(pool, preferred);
        }
    }

    /// Sorts pools into the order in which they are tried.
    fn sort_pools(&self, pools: &mut [usize], preferred: Option<usize>) {
        pools.sort_by_key(|pool| {
            let supply = &self.supplies[*pool];
            let cost = self.is_by_cost.then(|| supply.status.spec.cost());
            (supply.failures, Some(*pool) != preferred, cost, *pool)
        });
    }

    fn place_on_new_server(&mut self, at: usize, demand: &NeededReplicas<'_>, preferred: Option<usize>) -> bool {
        let (view, NeededReplicas { app, spec, .. }) = (self.packing.view, demand);
        let mut pools: Vec<usize> = (0..self.supplies.len()).collect();
        pools.retain(|pool| self.supplies[*pool].mismatch(&view, spec).is_none());
        self.sort_pools(&mut pools, preferred);
        // The emptiest zone of a `spread` outweighs that order. So does a server that is being drained, because it needs no boot.
        let counts = self.packing.counts_beside_pools(*app, spec);
        pools.sort_by_key(|pool| (counts[*pool], !self.supplies[*pool].has_draining()));

        for pool in pools {
            let bin = self.supplies[pool].next_bin();
            if let Some(packed) = bin.and_then(|bin| self.packing.place_with(bin, *app, spec, spec.resources())) {
                self.note_added(pool, AdditionCause::Replicas(at));
                self.outcomes[at].note_placed(packed.bin);
                return true;
            }
        }
        false
    }

    fn add_headroom(&mut self, owner: usize, preferred: Option<usize>) {
        let mut missing = self.packing.missing_headroom(self.spec(owner), Resources::default());
        if missing == Resources::default() {
            return;
        }
        let mut pools: Vec<usize> = (0..self.supplies.len()).filter(|pool| self.gives_headroom(*pool, owner)).collect();
        while missing != Resources::default() {
            self.sort_pools(&mut pools, preferred);
            let added = pools.iter().find_map(|pool| self.add_server(*pool, AdditionCause::Headroom(owner)));
            let Some(capacity) = added else { return };
            missing = missing - capacity;
        }
    }

    /// Returns whether a pool's servers may be added for the headroom of `owner`.
    fn gives_headroom(&self, pool: usize, owner: usize) -> bool {
        let (status, owner_spec) = (self.supplies[pool].status, self.spec(owner));
        let delivered = status.recent_server(self.packing.view.now).map(|server| Bin::of_facts(&server.facts));
        (self.is_by_cost || pool == owner)
            && Bin::of_pool(&status.spec).is_like(owner_spec)
            && delivered.is_none_or(|server| server.is_like(owner_spec))
    }

    fn missing_headroom(&mut self) -> Vec<Resources> {
        let pools = &self.packing.view.state.pools.pools;
        pools.iter().map(|pool| self.packing.missing_headroom(&pool.spec, Resources::default())).collect()
    }

    /// Swaps each new server for the cheapest one that does its work. That mostly concerns the last ones, which are not full.
    fn swap_for_cheaper(&mut self, demands: &[NeededReplicas<'_>]) {
        let mut by_cost: Vec<usize> = (0..self.supplies.len()).collect();
        by_cost.sort_by_key(|pool| self.spec(*pool).cost());
        let missing = self.missing_headroom();
        for at in (0..self.additions.len()).rev() {
            let Addition { pool: old, source, cause, bin } = self.additions[at];
            if source != ServerSource::Ordered || matches!(cause, AdditionCause::Minimum) {
                continue;
            }
            let is_in_bin = |(_, outcome): &(_, &DemandOutcome)| outcome.bins.contains(&bin);
            let apps: Vec<&AppSpec> =
                demands.iter().zip(&self.outcomes).filter(is_in_bin).map(|(demand, _)| &*demand.spec).collect();
            self.packing.checks += demands.len();

            let cost = self.spec(old).cost();
            let cheaper: Vec<usize> = by_cost.iter().copied().filter(|pool| self.spec(*pool).cost() < cost).collect();
            let new = cheaper
                .into_iter()
                .find(|new| self.can_take_over(*new, &self.additions[at], &apps) && self.try_swap(bin, *new, &missing));
            if let Some(new) = new {
                self.supplies[old].return_order();
                self.supplies[new].take_order();
                self.additions[at].pool = new;
            }
        }
    }

    /// Returns whether a server of pool `new` could run these apps in place of an addition, in the same zones.
    fn can_take_over(&self, new: usize, addition: &Addition<'_>, apps: &[&AppSpec]) -> bool {
        let (view, supply, old) = (&self.packing.view, &self.supplies[new], &self.supplies[addition.pool]);
        let keeps_zone = |app: &AppSpec| {
            let zone = |supply: &PoolSupply<'a>| supply.status.spec.labels.get(&app.spread.as_ref()?.by);
            zone(supply) == zone(old)
        };
        let keeps_cause = match addition.cause {
            AdditionCause::Headroom(owner) => self.gives_headroom(new, owner),
            AdditionCause::Minimum | AdditionCause::FirstNode | AdditionCause::Replicas(_) => true,
        };
        self.packing.has_checks_left()
            && supply.can_order()
            && supply.failures <= old.failures
            && keeps_cause
            && apps.iter().all(|app| supply.mismatch(view, app).is_none() && keeps_zone(app))
    }

    /// Gives a bin the size and labels of a pool, if its replicas fit then and no more headroom than `missing` is lacking.
    fn try_swap(&mut self, bin: usize, pool: usize, missing: &[Resources]) -> bool {
        let (old, spec) = (self.packing.bins[bin], self.spec(pool));
        let used = old.capacity - old.free;
        if !used.fits(&spec.size) {
            return false;
        }
        self.packing.bins[bin] = Bin { free: spec.size - used, received: old.received, ..Bin::of_pool(spec) };
        let keeps_headroom = self.missing_headroom().iter().zip(missing).all(|(now, before)| now.fits(before));
        if !keeps_headroom {
            self.packing.bins[bin] = old;
        }
        keeps_headroom
    }
}

impl DemandOutcome {
    fn note_placed(&mut self, bin: usize) {
        self.placed += 1;
        if self.bins.last() != Some(&bin) {
            self.bins.push(bin);
        }
    }
}
