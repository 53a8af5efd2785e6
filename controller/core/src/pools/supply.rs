//! What one pool can add at the moment, and why it cannot help an app.

use bellows_types::AppSpec;

use super::MAX_CALLS;
use super::packing::Bin;
use super::servers::{ObservedServer, PoolServerState};
use crate::context::ClusterView;
use crate::model::pools::ServerPhase;
use crate::state::pools::{DeliveredServer, PoolStatus};

/// Where a server that a plan adds comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServerSource<'a> {
    /// The drain of the server with this key is cancelled.
    Kept(&'a str),
    /// It was ordered earlier and is late. No other pool could take its place.
    Late,
    Ordered,
}

#[derive(Clone)]
pub(super) struct PoolSupply<'a> {
    pub status: &'a PoolStatus,
    /// Servers that the pool is draining. The last one is kept first.
    draining: Vec<(&'a str, Bin<'a>)>,
    /// Servers that should have joined by now.
    late: usize,
    orders_left: usize,
    /// Servers that count for the pool's `min`.
    pub serving: usize,
    /// Recent failures, and one for being late. Pools with fewer come first.
    pub failures: u32,
    is_at_max: bool,
}

impl<'a> PoolSupply<'a> {
    pub fn all(view: &ClusterView<'a>, servers: &'a [Vec<ObservedServer<'a>>]) -> Vec<Self> {
        view.state.pools.pools.iter().zip(servers).map(|(pool, servers)| Self::new(view, pool, servers)).collect()
    }

    fn new(view: &ClusterView<'a>, status: &'a PoolStatus, servers: &'a [ObservedServer<'a>]) -> Self {
        let count = |filter: &dyn Fn(&ObservedServer<'_>) -> bool| servers.iter().filter(|one| filter(one)).count();
        let is_own_drain = |one: &&ObservedServer<'_>| {
            one.state == PoolServerState::Draining
                && one.record.is_some_and(|record| record.phase == ServerPhase::Draining)
        };
        // Its replicas count as unplaced, or have their replacements.
        let bin = |one: &'a ObservedServer<'a>| {
            let facts = &view.state.node(one.node?).filter(|status| !status.facts.is_disk_full)?.facts;
            Some((one.key, Bin { node: one.node, ..Bin::of_facts(facts) }))
        };
        // A server that shuts down needs its successor before it is gone.
        let shuts_down = |one: &ObservedServer<'_>| {
            one.state == PoolServerState::Draining && one.node.is_some_and(|node| view.shutdown_of(node).is_some())
        };
        let below_max = (status.spec.max as usize).saturating_sub(count(&|one| one.may_exist && !shuts_down(one)));
        let calls = count(&|one| {
            one.state == PoolServerState::Starting
                && one.progress.is_some_and(|own| own.ordered_for.is_some() && own.call_ended.is_none())
        });
        // The first list shows the servers that no record has.
        let may_order = view.now >= status.paused_until && (status.listing.is_some() || status.list_error.is_some());
        let late = count(&|one| one.is_late);
        Self {
            status,
            draining: servers.iter().filter(|one| !one.is_changing).filter(is_own_drain).filter_map(bin).collect(),
            late,
            orders_left: if may_order { below_max.min(MAX_CALLS.saturating_sub(calls)) } else { 0 },
            serving: count(&|one| one.is_serving()),
            failures: status.recent_failures(view.now) + u32::from(late > 0),
            is_at_max: below_max == 0,
        }
    }

    /// Returns the supply for a replacement: only new servers, and none unless `is_cheaper`.
    ///
    /// No replica waits for these, so a pool that has failed is tried again as soon as its pause is over.
    pub fn for_replacement(&self, is_cheaper: bool) -> Self {
        let orders_left = if is_cheaper && self.late == 0 { self.orders_left } else { 0 };
        Self { draining: Vec::new(), late: 0, orders_left, failures: 0, ..*self }
    }

    pub fn has_draining(&self) -> bool {
        !self.draining.is_empty()
    }

    pub fn can_order(&self) -> bool {
        self.orders_left > 0
    }

    pub fn next_bin(&self) -> Option<Bin<'a>> {
        let new = || (self.late + self.orders_left > 0).then(|| Bin::of_pool(&self.status.spec));
        self.draining.last().map(|(_, bin)| *bin).or_else(new)
    }

    /// Takes the server that [`Self::next_bin`] has returned.
    pub fn take_next(&mut self) -> ServerSource<'a> {
        if let Some((key, _)) = self.draining.pop() {
            return ServerSource::Kept(key);
        }
        if self.late > 0 {
            self.late -= 1;
            return ServerSource::Late;
        }
        self.take_order();
        ServerSource::Ordered
    }

    pub fn take_order(&mut self) {
        self.orders_left = self.orders_left.saturating_sub(1);
    }

    pub fn return_order(&mut self) {
        self.orders_left += 1;
    }

    /// Returns why no server of this pool can run the app.
    pub fn mismatch(&self, view: &ClusterView<'_>, spec: &AppSpec) -> Option<String> {
        let pool = &self.status.spec;
        if !spec.runs_on(pool.architecture) {
            return Some(format!(
                "pool {} is {}, which image {} lacks",
                pool.name, pool.architecture, spec.template.main.image
            ));
        }
        if !pool.suits(spec) {
            let what =
                if spec.accepts_labels(&pool.labels) { "are too small" } else { "do not meet the `constraints`" };
            return Some(format!("the servers of pool {} {what}", pool.name));
        }
        let DeliveredServer { key, facts, .. } = self.status.recent_server(view.now)?;
        let suits = spec.resources().fits(&facts.capacity)
            && spec.accepts_labels(&facts.labels)
            && spec.runs_on(facts.architecture)
            && !view.is_outdated(facts);
        (!suits).then(|| {
            format!(
                "server {key} lacked the size, labels, architecture or version that pool {} promises; correct its provider. The pool tries again after an hour", pool.name
            )
        })
    }

    /// Returns why the pool adds no server for an app that its servers could run.
    pub fn obstacle(&self, view: &ClusterView<'_>) -> String {
        let spec = &self.status.spec;
        match self.status.recent_failure(view.now) {
            _ if self.is_at_max => format!("pool {} has reached its `max` of {}", spec.name, spec.max),
            // Clients of the app see this text, so it leaves out what the provider has printed.
            Some(_) => format!("pool {} pauses after a failure that `bellows pool ls` shows", spec.name),
            None if self.orders_left == 0 => format!("pool {} waits for its provider", spec.name),
            None => format!("a server of pool {} would not help the `spread`", spec.name),
        }
    }
}
