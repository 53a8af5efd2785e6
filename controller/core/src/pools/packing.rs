//! Tries replicas on nodes and on servers that do not exist yet, by first fit. It orders nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::{Spread, WhenFull};
use bellows_types::pool::{PoolHeadroom, PoolSpec};
use bellows_types::{AppId, AppSpec, Architecture, Bytes, CpuMilli, NodeId, Resources};

use super::servers::{ObservedServer, PoolServerState};
use crate::context::ClusterView;
use crate::input::NodeFacts;
use crate::state::node::Liveness;

/// Bounds one packing to some tens of milliseconds.
const MAX_CHECKS: usize = 2_000_000;

type NodeLabels = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug)]
pub(super) struct Bin<'a> {
    /// `None` for a server that has not connected.
    pub node: Option<NodeId>,
    pub labels: &'a NodeLabels,
    pub architecture: Architecture,
    pub capacity: Resources,
    pub free: Resources,
    /// A closed one is treated as if it did not exist.
    pub is_open: bool,
    /// Replicas that this packing has put there.
    pub received: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum BinZone<'a> {
    Bin(usize),
    Label(&'a str),
}

#[derive(Clone)]
pub(super) struct Packing<'a> {
    pub view: ClusterView<'a>,
    /// In the order in which they are filled: nodes outside the pools, then the cheapest servers with replicas, the fullest first.
    pub bins: Vec<Bin<'a>>,
    added: BTreeMap<(AppId, usize), u32>,
    /// Bins before this one have refused a replica of this app and size.
    first_bins: BTreeMap<(AppId, u64, u64), usize>,
    /// Measures the work so far.
    pub checks: usize,
}

/// One replica in a bin.
#[derive(Clone, Copy, Debug)]
pub(super) struct PackedReplica {
    pub app: AppId,
    pub size: Resources,
    pub bin: usize,
}

impl<'a> Bin<'a> {
    fn empty(labels: &'a NodeLabels, architecture: Architecture, capacity: Resources) -> Self {
        Self { node: None, labels, architecture, capacity, free: capacity, is_open: true, received: 0 }
    }

    /// Returns an empty server as the pool promises it.
    pub fn of_pool(spec: &'a PoolSpec) -> Self {
        Self::empty(&spec.labels, spec.architecture, spec.size)
    }

    /// Returns an empty server as an agent has reported it.
    pub fn of_facts(facts: &'a NodeFacts) -> Self {
        Self::empty(&facts.labels, facts.architecture, facts.capacity)
    }

    /// Returns whether its free capacity counts for the pool's headroom.
    pub fn is_like(&self, pool: &PoolSpec) -> bool {
        pool.shares_headroom(self.labels, self.architecture)
    }
}

impl<'a> Packing<'a> {
    /// Has a bin for each node that takes replicas, also one that is silent for a moment, and for each server that is on its way
    /// and not late.
    pub fn new(view: ClusterView<'a>, servers: &[Vec<ObservedServer<'a>>]) -> Self {
        let changing: BTreeSet<NodeId> =
            servers.iter().flatten().filter(|one| one.is_changing).filter_map(|one| one.node).collect();
        let mut bins = Vec::new();
        for (node, status) in
            view.state.nodes().filter(|(_, status)| status.ever_heard && status.liveness != Liveness::Lost)
        {
            // A proposed step opens a draining node, or closes an active one.
            let is_open = view.is_schedulable(node) != changing.contains(&node) && !view.has_outdated_agent(node);
            if is_open {
                bins.push(Bin { node: Some(node), free: status.free(), ..Bin::of_facts(&status.facts) });
            }
        }
        // Empty servers come last, as they did in the plan that ordered them.
        bins.sort_by_cached_key(|bin| {
            let pool = bin.node.and_then(|node| view.pool_of(node));
            (pool.map(|pool| (bin.free == bin.capacity, pool.cost())), Reverse(fullness(bin)))
        });
        for (pool, servers) in view.state.pools.pools.iter().zip(servers) {
            let starting = servers.iter().filter(|one| one.state == PoolServerState::Starting && !one.is_late);
            bins.extend(starting.map(|_| Bin::of_pool(&pool.spec)));
        }
        Self { view, bins, added: BTreeMap::new(), first_bins: BTreeMap::new(), checks: 0 }
    }

    pub fn has_checks_left(&self) -> bool {
        self.checks < MAX_CHECKS
    }

    /// Counts the work of having cloned the packing.
    pub fn count_copy(&mut self) {
        self.checks += self.bins.len() + self.added.len() + self.first_bins.len();
    }

    pub fn reopen(&mut self, bins: &[usize]) {
        bins.iter().for_each(|bin| self.bins[*bin].is_open = true);
        self.first_bins.clear();
    }

    /// Removes the bins from this position on. They must be empty.
    pub fn truncate(&mut self, length: usize) {
        self.bins.truncate(length);
        self.first_bins.clear();
    }

    /// Puts one replica into the first bin that takes it.
    pub fn place(&mut self, app: AppId, spec: &AppSpec, size: Resources) -> Option<PackedReplica> {
        let spread = spec.spread.as_ref().filter(|spread| spread.when_full == WhenFull::Refuse);
        let zones = spread.map(|spread| (spread, self.zone_counts(app, spec, spread)));
        let most =
            zones.as_ref().map(|(spread, counts)| counts.values().min().map_or(0, |fewest| fewest + spread.max_skew));
        let has_place_in_zone = |at: usize| {
            zones.as_ref().is_none_or(|(spread, counts)| {
                self.zone(at, spread).and_then(|zone| counts.get(&zone)).is_some_and(|count| Some(*count) < most)
            })
        };
        let key = (app, size.cpu.0, size.memory.0);
        let first = if spread.is_some() { 0 } else { self.first_bins.get(&key).copied().unwrap_or(0) };
        let found = (first..self.bins.len()).find(|at| self.takes(*at, app, spec, size) && has_place_in_zone(*at));
        let end = found.unwrap_or(self.bins.len());
        self.checks += 1 + end.saturating_sub(first);
        self.first_bins.insert(key, end);
        let bin = &mut self.bins[found?];
        (bin.free, bin.received) = (bin.free - size, bin.received + 1);
        *self.added.entry((app, end)).or_default() += 1;
        Some(PackedReplica { app, size, bin: end })
    }

    /// As [`Self::place`], with one more bin. That is kept only if a replica was placed.
    pub fn place_with(&mut self, bin: Bin<'a>, app: AppId, spec: &AppSpec, size: Resources) -> Option<PackedReplica> {
        self.bins.push(bin);
        let placed = self.place(app, spec, size);
        if placed.is_none() {
            self.bins.pop();
            self.first_bins.insert((app, size.cpu.0, size.memory.0), self.bins.len());
        }
        placed
    }

    pub fn undo(&mut self, placed: &[PackedReplica]) {
        for PackedReplica { app, size, bin } in placed {
            self.bins[*bin].free += *size;
            self.bins[*bin].received -= 1;
            self.added.entry((*app, *bin)).and_modify(|count| *count -= 1);
        }
        self.first_bins.clear();
    }

    fn takes(&self, at: usize, app: AppId, spec: &AppSpec, size: Resources) -> bool {
        let (view, bin) = (&self.view, &self.bins[at]);
        let has_refused = |node| view.state.apps.get(&app).is_some_and(|status| status.backoff.is_full(node, view.now));
        size.fits(&bin.free)
            && self.is_eligible(bin, spec)
            && spec.max_per_node.is_none_or(|most| self.count(app, at) < most)
            && !bin.node.is_some_and(has_refused)
    }

    fn is_eligible(&self, bin: &Bin<'_>, spec: &AppSpec) -> bool {
        let status = bin.node.and_then(|node| self.view.state.node(node));
        bin.is_open
            && spec.accepts_labels(bin.labels)
            && spec.runs_on(bin.architecture)
            && status.is_none_or(|status| !status.facts.is_disk_full)
    }

    fn count(&self, app: AppId, at: usize) -> u32 {
        self.bins[at].node.map_or(0, |node| self.view.staying_on(app, node))
            + self.added.get(&(app, at)).copied().unwrap_or(0)
    }

    fn zone(&self, at: usize, spread: &Spread) -> Option<BinZone<'a>> {
        if spread.by == "node" {
            Some(BinZone::Bin(at))
        } else {
            self.bins[at].labels.get(&spread.by).map(|value| BinZone::Label(value))
        }
    }

    fn zone_counts(&mut self, app: AppId, spec: &AppSpec, spread: &Spread) -> BTreeMap<BinZone<'a>, u32> {
        // Each bin costs several lookups here.
        self.checks += 8 * self.bins.len();
        let mut counts = BTreeMap::new();
        for at in (0..self.bins.len()).filter(|at| self.is_eligible(&self.bins[*at], spec)) {
            if let Some(zone) = self.zone(at, spread) {
                *counts.entry(zone).or_default() += self.count(app, at);
            }
        }
        counts
    }

    /// Returns whether the app keeps the zone of a closed bin, or, if it is spread by node, two nodes.
    pub fn keeps_zones(&mut self, closed: usize, app: AppId, spec: &AppSpec) -> bool {
        let Some(spread) = spec.spread.as_ref().filter(|_| self.view.wanted(app) > 1) else { return true };
        let counts = self.zone_counts(app, spec, spread);
        match self.zone(closed, spread) {
            Some(BinZone::Bin(_)) => counts.len() > 1,
            Some(zone) => counts.contains_key(&zone),
            None => true,
        }
    }

    /// Returns the app's replicas in the zone that each pool is in.
    pub fn counts_beside_pools(&mut self, app: AppId, spec: &AppSpec) -> Vec<u32> {
        let pools = &self.view.state.pools.pools;
        let Some(spread) = spec.spread.as_ref().filter(|spread| spread.by != "node" && pools.len() > 1) else {
            return vec![0; pools.len()];
        };
        let counts = self.zone_counts(app, spec, spread);
        let count = |value: &'a String| counts.get(&BinZone::Label(value)).copied().unwrap_or(0);
        pools.iter().map(|pool| pool.spec.labels.get(&spread.by).map_or(u32::MAX, count)).collect()
    }

    /// Returns the capacity that the pool's headroom lacks, if its nodes also get `more` to run.
    pub fn missing_headroom(&mut self, spec: &PoolSpec, more: Resources) -> Resources {
        if spec.headroom == PoolHeadroom::None {
            return Resources::default();
        }
        self.checks += self.bins.len();
        let bins = self.bins.iter().filter(|bin| bin.is_open && bin.is_like(spec));
        let bins = bins.filter(|bin| !bin.node.is_some_and(|node| self.view.is_disk_full(node)));
        let (capacity, free) = bins.fold(Default::default(), |(capacity, free): (Resources, Resources), bin| {
            (capacity + bin.capacity, free + bin.free)
        });
        let free = free - more;
        let wanted = match spec.headroom {
            PoolHeadroom::None => Resources::default(),
            PoolHeadroom::Servers(servers) => scaled(spec.size, u64::from(servers) * 1_000),
            PoolHeadroom::Share(share) => scaled(capacity - free, share.0.into()),
        };
        wanted - free
    }
}

/// In thousandths.
fn fullness(bin: &Bin<'_>) -> u64 {
    let share = |free: u64, whole: u64| {
        1_000 - u64::try_from(u128::from(free) * 1_000 / u128::from(whole.max(1))).unwrap_or(1_000).min(1_000)
    };
    share(bin.free.cpu.0, bin.capacity.cpu.0).max(share(bin.free.memory.0, bin.capacity.memory.0))
}

pub(super) fn scaled(amount: Resources, permille: u64) -> Resources {
    let scale = |value: u64| u64::try_from(u128::from(value) * u128::from(permille) / 1_000).unwrap_or(u64::MAX);
    Resources { cpu: CpuMilli(scale(amount.cpu.0)), memory: Bytes(scale(amount.memory.0)) }
}
