//! Decides which servers are added: for a pool's `min`, for unplaced replicas that would fit on them, for borrowed CPU,
//! and for headroom.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::plan::rebalance::{replicas_beyond_cpu, replicas_in_the_way};
use bellows_types::{AppId, AppSpec, Millis};

use super::packing::{Bin, Packing};
use super::servers::{ObservedServer, PoolServerState};
use super::{MAX_CALLS, propose};
use crate::context::{ClusterView, LeaderContext};
use crate::model::pools::{PoolStep, ServerPhase};
use crate::placement::measured::placed_spec;
use crate::state::app::Unplaced;
use crate::state::pools::{DeliveredServer, PoolStatus};
use crate::state::replica::ReplicaSlot;

/// Idle replicas of other apps have made room by then, if they can.
const UNPLACED_FOR: Millis = Millis(2_000);

#[derive(Default)]
pub(super) struct Growth {
    /// The pool, the key of a draining server that is kept instead of ordering one, and the reason.
    additions: Vec<(usize, Option<String>, String)>,
    notes: BTreeMap<AppId, String>,
}

/// What one pool can add now.
struct PoolSupply<'a> {
    status: &'a PoolStatus,
    /// The last one is kept first.
    draining: Vec<(&'a str, Bin<'a>)>,
    orders_left: usize,
    serving: usize,
    is_at_max: bool,
}

pub(super) fn plan<'a>(packing: &mut Packing<'a>, servers: &'a [Vec<ObservedServer<'a>>]) -> Growth {
    let (view, mut growth) = (packing.view, Growth::default());
    let mut supplies: Vec<PoolSupply<'a>> = view
        .state
        .pools
        .pools
        .iter()
        .zip(servers)
        .map(|(pool, servers)| PoolSupply::new(&view, pool, servers))
        .collect();
    for (at, supply) in supplies.iter_mut().enumerate() {
        let missing = (supply.status.spec.min as usize).saturating_sub(supply.serving);
        growth.add_empty(packing, (at, supply), missing as u64, "the pool has less than its `min`");
    }
    let unplaced =
        view.state.unplaced.iter().filter_map(|app| Some((*app, view.state.apps.get(app)?.unplaced.as_ref()?)));
    let mut unplaced: Vec<_> = unplaced.filter(|(_, one)| view.now >= one.since + UNPLACED_FOR).collect();
    unplaced.sort_by_key(|(app, one)| (Reverse(view.priority(*app)), one.since));
    unplaced.into_iter().for_each(|(app, one)| growth.add_for_app(packing, &mut supplies, app, one));
    growth.add_for_moves(packing, &mut supplies, replicas_beyond_cpu(view));
    for (at, supply) in supplies.iter_mut().enumerate() {
        let (spec, sample) = (&supply.status.spec, supply.status.recent_server(view.now));
        let would_count = sample.is_none_or(|server| spec.has_labels(&server.facts.labels));
        let missing = if would_count { packing.servers_for_headroom(spec, Default::default()) } else { 0 };
        growth.add_empty(packing, (at, supply), missing, "the pool has less than its `headroom`");
        let is_first = packing.bins.is_empty() && !view.model.apps.is_empty();
        growth.add_empty(
            packing,
            (at, supply),
            is_first.into(),
            "without a node, no request and no metric can start an app",
        );
    }
    growth
}

impl<'a> PoolSupply<'a> {
    fn new(view: &ClusterView<'a>, status: &'a PoolStatus, servers: &'a [ObservedServer<'a>]) -> Self {
        let count = |filter: &dyn Fn(&ObservedServer<'_>) -> bool| servers.iter().filter(|one| filter(one)).count();
        let is_own_drain = |one: &&ObservedServer<'_>| {
            one.state == PoolServerState::Draining
                && one.record.is_some_and(|record| record.phase == ServerPhase::Draining)
        };
        // Its replicas count as unplaced, or have their replacements.
        let bin = |one: &'a ObservedServer<'a>| {
            let facts = &view.state.node(one.node?).filter(|status| !status.facts.is_disk_full)?.facts;
            Some((
                one.key,
                Bin {
                    node: one.node,
                    labels: &facts.labels,
                    capacity: facts.capacity,
                    free: facts.capacity,
                    is_open: true,
                    received: 0,
                },
            ))
        };
        let below_max = (status.spec.max as usize).saturating_sub(count(&|one| one.may_exist));
        let calls = count(&|one| {
            one.state == PoolServerState::Starting
                && one.progress.is_some_and(|own| own.ordered_for.is_some() && own.call_ended.is_none())
        });
        // The first list shows the servers that no record has.
        let may_order = view.now >= status.paused_until && (status.listing.is_some() || status.list_error.is_some());
        Self {
            status,
            draining: servers.iter().filter(|one| !one.is_changing).filter(is_own_drain).filter_map(bin).collect(),
            orders_left: if may_order { below_max.min(MAX_CALLS.saturating_sub(calls)) } else { 0 },
            serving: count(&|one| one.is_serving()),
            is_at_max: below_max == 0,
        }
    }

    fn next_bin(&self) -> Option<Bin<'a>> {
        self.draining
            .last()
            .map(|(_, bin)| *bin)
            .or_else(|| (self.orders_left > 0).then(|| Bin::of_pool(&self.status.spec)))
    }

    /// Returns the key of the kept server, if it is not a new one.
    fn take_bin(&mut self) -> Option<String> {
        let kept = self.draining.pop().map(|(key, _)| key.to_owned());
        self.orders_left -= usize::from(kept.is_none());
        kept
    }

    /// Returns why no server of this pool can run the app.
    fn mismatch(&self, view: &ClusterView<'_>, spec: &AppSpec) -> Option<String> {
        let pool = &self.status.spec;
        if !pool.suits(spec) {
            let what =
                if spec.accepts_labels(&pool.labels) { "are too small" } else { "do not meet the `constraints`" };
            return Some(format!("the servers of pool {} {what}", pool.name));
        }
        let DeliveredServer { key, facts, .. } = self.status.recent_server(view.now)?;
        let suits = spec.resources.fits(&facts.capacity)
            && spec.accepts_labels(&facts.labels)
            && spec.agent_capabilities().all(|name| facts.has(name));
        (!suits).then(|| {
            format!(
                "server {key} lacked the size, labels or version that pool {} promises; correct its provider. The pool tries again after an hour", pool.name
            )
        })
    }

    fn obstacle(&self) -> String {
        let PoolStatus { spec, failure, .. } = self.status;
        match failure {
            _ if self.is_at_max => format!("pool {} has reached its `max` of {}", spec.name, spec.max),
            // Clients of the app see this text, so it leaves out what the provider has printed.
            Some(_) => format!("pool {} pauses after a failure that `bellows pool ls` shows", spec.name),
            None if self.orders_left == 0 => format!("pool {} waits for its provider", spec.name),
            None => format!("a server of pool {} would not help the `spread`", spec.name),
        }
    }
}

impl Growth {
    fn add_empty<'a>(
        &mut self,
        packing: &mut Packing<'a>,
        (at, supply): (usize, &mut PoolSupply<'a>),
        count: u64,
        why: &str,
    ) {
        for _ in 0..count {
            let Some(bin) = supply.next_bin() else { return };
            packing.bins.push(bin);
            self.additions.push((at, supply.take_bin(), why.to_owned()));
        }
    }

    fn add_for_app<'a>(
        &mut self,
        packing: &mut Packing<'a>,
        supplies: &mut [PoolSupply<'a>],
        app: AppId,
        unplaced: &Unplaced,
    ) {
        let view = packing.view;
        let Some(declared) = view.model.apps.get(&app) else { return };
        if !declared.has_volumes() {
            let spec = placed_spec(&view, app, declared.revision_to_start(unplaced.trial));
            let note = self.add_replicas(packing, supplies, (app, &spec), unplaced.count);
            self.notes.insert(app, note);
            return;
        }
        // It runs only on the node of its volumes, so others have to leave that node.
        let Some((home, slots)) = replicas_in_the_way(view, app) else { return };
        packing.bins.iter_mut().filter(|bin| bin.node == Some(home)).for_each(|bin| bin.free = Default::default());
        if let Some(note) = self.add_for_moves(packing, supplies, slots) {
            self.notes.insert(app, format!("other replicas have to leave {}: {note}", view.node_name(home)));
        }
    }

    /// Returns what the pools do for the last of these replicas.
    fn add_for_moves<'a>(
        &mut self,
        packing: &mut Packing<'a>,
        supplies: &mut [PoolSupply<'a>],
        slots: Vec<ReplicaSlot>,
    ) -> Option<String> {
        let view = packing.view;
        let mut note = None;
        for moved in slots.into_iter().filter_map(|slot| view.model.apps.get(&view.state.replicas.at(slot).app)) {
            let spec = placed_spec(&view, moved.id, moved.serving());
            note = Some(self.add_replicas(packing, supplies, (moved.id, &spec), 1));
        }
        note
    }

    /// Returns what the pools do for these replicas.
    fn add_replicas<'a>(
        &mut self,
        packing: &mut Packing<'a>,
        supplies: &mut [PoolSupply<'a>],
        (app, spec): (AppId, &AppSpec),
        count: u32,
    ) -> String {
        let view = packing.view;
        let mismatches: Vec<Option<String>> = supplies.iter().map(|supply| supply.mismatch(&view, spec)).collect();
        let mut placed = 0;
        while placed < count && packing.has_checks_left() {
            if packing.place(app, spec, spec.resources).is_none() {
                let counts = packing.counts_beside_pools(app, spec);
                let mut order: Vec<usize> = (0..supplies.len()).filter(|at| mismatches[*at].is_none()).collect();
                order.sort_by_key(|at| {
                    (counts[*at], supplies[*at].draining.is_empty(), supplies[*at].status.recent_failures(view.now))
                });
                let fits = |at: &usize| {
                    supplies[*at].next_bin().is_some_and(|bin| packing.place_with(bin, app, spec, spec.resources))
                };
                let Some(at) = order.into_iter().find(fits) else { break };
                self.additions.push((
                    at,
                    supplies[at].take_bin(),
                    format!("replicas of {}/{} need capacity", spec.tenant, spec.name),
                ));
            }
            placed += 1;
        }
        let obstacles =
            supplies.iter().zip(mismatches).map(|(supply, mismatch)| mismatch.unwrap_or_else(|| supply.obstacle()));
        let obstacles = obstacles.filter(|_| placed < count && packing.has_checks_left());
        let coming = (placed > 0)
            .then(|| format!("{placed} will fit on servers that are starting, or in capacity that is being freed"));
        coming.into_iter().chain(obstacles).collect::<Vec<_>>().join("; ")
    }
}

pub(super) fn carry_out(ctx: &mut LeaderContext<'_>, Growth { additions, notes }: Growth) {
    ctx.state.pools.notes = notes;
    for (at, kept, why) in additions {
        ctx.state.pools.pools[at].unneeded_since.clear();
        if let Some(key) = kept {
            ctx.state.pools.pools[at].cancelled_drains += 1;
            propose(ctx, key, PoolStep::Keep, why);
            continue;
        }
        ctx.state.pools.last_key += 1;
        let (fence, state) = (ctx.state.fence, &mut *ctx.state);
        let spec = &state.pools.pools[at].spec;
        let random =
            [state.leadership_id, fence.incarnation, fence.term, state.pools.last_key].into_iter().fold(ctx.now.0, mix);
        let (key, pool) = (spec.key(random), spec.name.clone());
        if !ctx.model.pools.servers.contains_key(&key) && !ctx.model.node_names.contains_key(&key) {
            state.pools.servers.entry(key.clone()).or_default().ordered_for = Some(at);
            propose(ctx, key, PoolStep::Order { pool }, why);
        }
    }
}

/// The finalizer of SplitMix64.
fn mix(state: u64, value: u64) -> u64 {
    let mixed = (state ^ value).wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
