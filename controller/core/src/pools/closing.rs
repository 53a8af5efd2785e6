//! Tries whether servers can go, one after the other: their replicas must fit on the other nodes, with the headroom to spare.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bellows_types::{AppId, NodeId, Resources};

use super::packing::{Bin, PackedReplica, Packing, scaled};
use crate::context::ClusterView;
use crate::placement::measured::placed_resources;
use crate::state::pools::PoolStatus;
use crate::state::replica::Replica;

/// Replicas may use more than they reserve. The remaining nodes must stay below the load at which they count as overloaded.
const MAX_LOAD_PERMILLE: u64 = 800;

/// A packing without the servers that were found to be unneeded so far.
pub(super) struct RemainingNodes<'a> {
    pub packing: Packing<'a>,
    /// Bins of servers that have not connected. They are closed until [`Self::count_on_starting_servers`].
    starting: Vec<usize>,
    totals: OpenTotals,
    /// For each pool, the replicas that were packed on other nodes and could run on its own. The real placement prefers the emptiest
    /// node, so they would use up its headroom.
    strays: Vec<Resources>,
}

/// Sums over the open bins.
#[derive(Clone, Copy, Default)]
struct OpenTotals {
    bins: usize,
    capacity: Resources,
    free: Resources,
    used: Resources,
}

impl<'a> RemainingNodes<'a> {
    pub fn new(mut packing: Packing<'a>) -> Self {
        let view = packing.view;
        // A server that is on its way may never come.
        let is_connected = |bin: &Bin<'_>| bin.node.is_some_and(|node| view.is_connected(node));
        let starting: Vec<usize> = (0..packing.bins.len()).filter(|at| !is_connected(&packing.bins[*at])).collect();
        starting.iter().for_each(|at| packing.bins[*at].is_open = false);
        view.model.draining_nodes().for_each(|node| drop(move_replicas(&mut packing, node)));
        keep_room_for_retries(&mut packing);

        let mut totals = OpenTotals::default();
        packing.bins.iter().filter(|bin| bin.is_open).for_each(|bin| totals.add(&view, bin));
        Self { packing, starting, totals, strays: vec![Resources::default(); view.state.pools.pools.len()] }
    }

    pub fn count_on_starting_servers(&mut self) {
        // A node that has joined and is silent is not starting.
        self.starting.retain(|at| self.packing.bins[*at].node.is_none());
        self.packing.reopen(&self.starting);
        for at in std::mem::take(&mut self.starting) {
            self.totals.add(&self.packing.view, &self.packing.bins[at]);
        }
    }

    /// Returns whether the bin is open, and holds no replicas of the servers that were closed before.
    pub fn may_close(&self, bin: usize) -> bool {
        self.packing.bins[bin].is_open && self.packing.bins[bin].received == 0 && self.packing.has_checks_left()
    }

    /// Closes a node's bin and adds `new` servers, if the node is unneeded with those. Otherwise nothing changes.
    pub fn try_closing(&mut self, bin: usize, node: NodeId, new: &[Bin<'a>]) -> bool {
        let (view, mut totals) = (self.packing.view, self.totals);
        new.iter().for_each(|bin| totals.add(&view, bin));
        if !totals.can_lose(&view, &self.packing.bins[bin]) {
            return false;
        }

        let earlier_bins = self.packing.bins.len();
        self.packing.bins.extend(new);
        self.packing.bins[bin].is_open = false;
        let (placed, is_complete) = move_replicas(&mut self.packing, node);
        let is_placed = is_complete && self.keeps_zones(bin, &placed);
        let Some(strays) = is_placed.then(|| self.strays_within_headroom(bin, &placed)).flatten() else {
            self.packing.undo(&placed);
            self.packing.truncate(earlier_bins);
            self.packing.bins[bin].is_open = true;
            return false;
        };
        totals.lose(self.packing.bins[bin].capacity);
        (self.totals, self.strays) = (totals, strays);
        true
    }

    fn keeps_zones(&mut self, closed: usize, placed: &[PackedReplica]) -> bool {
        let model = self.packing.view.model;
        let apps: BTreeSet<AppId> = placed.iter().map(|one| one.app).collect();
        let mut apps = apps.iter().filter_map(|app| model.apps.get(app));
        apps.all(|app| self.packing.keeps_zones(closed, app.id, &app.serving().spec))
    }

    /// Returns the new value of `strays`. `None` if a pool would lack headroom.
    fn strays_within_headroom(&mut self, closed: usize, placed: &[PackedReplica]) -> Option<Vec<Resources>> {
        let (view, mut strays) = (self.packing.view, self.strays.clone());
        for (PoolStatus { spec, .. }, more) in view.state.pools.pools.iter().zip(&mut strays) {
            let is_own = |at: usize| self.packing.bins[at].is_like(spec);
            let is_suited =
                |one: &&PackedReplica| view.model.apps.get(&one.app).is_some_and(|app| spec.suits(&app.serving().spec));
            placed.iter().filter(is_suited).filter(|one| !is_own(one.bin)).for_each(|one| *more += one.size);
            let is_affected = is_own(closed) || placed.iter().any(|one| is_suited(&one));
            if is_affected && self.packing.missing_headroom(spec, *more) != Resources::default() {
                return None;
            }
        }
        Some(strays)
    }
}

impl OpenTotals {
    fn add(&mut self, view: &ClusterView<'_>, bin: &Bin<'_>) {
        self.bins += 1;
        self.capacity += bin.capacity;
        self.free += bin.free;
        self.used +=
            bin.node.and_then(|node| view.state.node(node)).map(|status| status.measured.used).unwrap_or_default();
    }

    fn can_lose(&self, view: &ClusterView<'_>, bin: &Bin<'_>) -> bool {
        let stays_calm =
            bin.free == bin.capacity || self.used.fits(&scaled(self.capacity - bin.capacity, MAX_LOAD_PERMILLE));
        (self.bins > 1 || view.model.apps.is_empty()) && bin.capacity.fits(&self.free) && stays_calm
    }

    fn lose(&mut self, capacity: Resources) {
        self.bins -= 1;
        self.capacity = self.capacity - capacity;
        self.free = self.free - capacity;
    }
}

/// Otherwise a replica that keeps crashing would have its server deleted during each back-off, and another one ordered afterwards.
fn keep_room_for_retries(packing: &mut Packing<'_>) {
    let view = packing.view;
    for (app, status) in &view.state.apps {
        let Some(declared) = view.model.apps.get(app) else { continue };
        let missing = view.wanted(*app).saturating_sub(status.counts.current) as usize;
        let trials = usize::from(view.needs_trial(declared));
        for (backoff, revision, most) in
            [(&status.backoff, declared.serving(), missing), (&status.trial.backoff, &declared.current, trials)]
        {
            for _ in backoff.delay.retry_at.iter().filter(|at| **at > view.now).take(most) {
                packing.place(*app, &revision.spec, placed_resources(&view, *app, revision));
            }
        }
    }
}

/// Returns the replicas that a drain of the node would move, the largest first.
pub(super) fn replicas_to_move<'a>(view: &ClusterView<'a>, node: NodeId) -> Vec<&'a Replica> {
    let mut replicas: Vec<&Replica> =
        view.replicas_of_node(node).filter(|one| one.retirement.is_none() && !one.is_stopping()).collect();
    replicas.sort_by_key(|one| Reverse((one.resources.memory, one.resources.cpu)));
    replicas
}

/// Also returns whether all replicas found a bin.
fn move_replicas(packing: &mut Packing<'_>, node: NodeId) -> (Vec<PackedReplica>, bool) {
    let (view, mut placed) = (packing.view, Vec::new());
    for replica in replicas_to_move(&view, node) {
        let Some(declared) = view.model.apps.get(&replica.app) else { continue };
        let Some(one) = packing.place(replica.app, &declared.serving().spec, replica.resources) else {
            return (placed, false);
        };
        placed.push(one);
    }
    (placed, true)
}
