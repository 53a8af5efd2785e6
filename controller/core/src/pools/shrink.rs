//! Decides which servers are drained, and which ones are replaced by cheaper servers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bellows_types::pool::size_as_cost;
use bellows_types::{NodeId, Timestamp};

use super::closing::RemainingNodes;
use super::lifecycle::LONGEST_DRAIN;
use super::replace::try_replacing;
use super::selection::ServerPlan;
use super::servers::{NodesWithData, ObservedServer, PoolServerState};
use super::{order, propose};
use crate::context::{ClusterView, LeaderContext};
use crate::model::pools::PoolStep;
use crate::state::pools::UnneededKind;
use crate::state::replica::{OwnershipStatus, Replica};

/// No replacement begins while this share of all servers is starting. Karpenter's default budget is the same.
const MOST_STARTING_PERCENT: usize = 10;

pub(super) struct UnneededServer {
    key: String,
    node: NodeId,
    kind: UnneededKind,
}

pub(super) struct Shrinkage {
    /// For each pool. Those that can be drained now come first, the emptiest first.
    unneeded: Vec<Vec<UnneededServer>>,
    /// Replacements may begin until they have ordered this many servers.
    orders_left: usize,
}

/// An active server that its pool could delete.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    bin: usize,
    node: NodeId,
    pool: usize,
    key: &'a str,
    /// A replica there must not be moved until its work is done.
    is_working: bool,
}

/// The search for unneeded servers.
struct Search<'a> {
    remaining: RemainingNodes<'a>,
    /// For each pool, the servers above its `min`.
    spare: Vec<usize>,
    unneeded: Vec<Vec<UnneededServer>>,
}

pub(super) fn find_unneeded<'a>(grown: ServerPlan<'a>, servers: &[Vec<ObservedServer<'a>>]) -> Shrinkage {
    let ServerPlan { packing, mut supplies, .. } = grown;
    let (view, mut search) = (packing.view, Search::new(RemainingNodes::new(packing), servers));
    let (working, mut movable): (Vec<_>, Vec<_>) =
        search.candidates(servers).into_iter().partition(|one| one.is_working);
    let close = |kind: UnneededKind| {
        move |remaining: &mut RemainingNodes<'a>, one: Candidate<'_>| {
            remaining.try_closing(one.bin, one.node, &[]).then(|| kind.clone())
        }
    };

    // Deleting a server saves more than replacing it, and waits for no boot.
    search.try_each(&movable, close(UnneededKind::Now));

    // The work of one search is bounded, so the servers that cost the most for what they run come first.
    let spec = |one: &Candidate<'_>| &view.state.pools.pools[one.pool].spec;
    movable.sort_by_cached_key(|one| {
        let bin = &search.remaining.packing.bins[one.bin];
        Reverse((u128::from(spec(one).cost()) << 32) / u128::from(size_as_cost(bin.capacity - bin.free) + 1))
    });
    search.remaining.count_on_starting_servers();
    search.try_each(&movable, |remaining, one| {
        close(UnneededKind::AfterBoot)(remaining, one).or_else(|| {
            try_replacing(remaining, &mut supplies, (one.bin, one.node), spec(&one)).map(UnneededKind::Replaceable)
        })
    });

    // Work can last for days, so these servers must not take the capacity that lets another one go now.
    search.try_each(&working, close(UnneededKind::AfterWork));

    let count = |state| servers.iter().flatten().filter(|one| one.state == state).count();
    let most_starting = (count(PoolServerState::Active) * MOST_STARTING_PERCENT).div_ceil(100);
    Shrinkage { unneeded: search.unneeded, orders_left: most_starting.saturating_sub(count(PoolServerState::Starting)) }
}

impl<'a> Search<'a> {
    fn new(remaining: RemainingNodes<'a>, servers: &[Vec<ObservedServer<'a>>]) -> Self {
        let pools = remaining.packing.view.state.pools.pools.iter().zip(servers);
        let spare = pools.map(|(pool, servers)| {
            let serving = servers.iter().filter(|one| one.state == PoolServerState::Active && one.is_serving());
            serving.count().saturating_sub(pool.spec.min as usize)
        });
        Self { spare: spare.collect(), unneeded: servers.iter().map(|_| Vec::new()).collect(), remaining }
    }

    /// Returns the most expensive servers first, and among those the emptiest.
    fn candidates(&self, servers: &[Vec<ObservedServer<'a>>]) -> Vec<Candidate<'a>> {
        let (packing, view) = (&self.remaining.packing, &self.remaining.packing.view);
        let by_pool = servers.iter().enumerate().flat_map(|(at, servers)| servers.iter().map(move |one| (at, one)));
        let active = by_pool.filter(|(_, one)| one.state == PoolServerState::Active && !one.is_changing);
        let active: BTreeMap<NodeId, (usize, &str)> =
            active.filter_map(|(at, one)| Some((one.node?, (at, one.key)))).collect();
        let data = NodesWithData::new(view);
        let candidate = |bin: usize| {
            let node = packing.bins[bin].node?;
            let (pool, key) = *active.get(&node)?;
            let is_working = why_working(view, node).is_some();
            why_kept(view, &data, node).is_none().then_some(Candidate { bin, node, pool, key, is_working })
        };
        let mut candidates: Vec<_> = (0..packing.bins.len()).rev().filter_map(candidate).collect();
        candidates.sort_by_key(|one| Reverse(view.state.pools.pools[one.pool].spec.cost()));
        candidates
    }

    fn try_each(
        &mut self,
        candidates: &[Candidate<'a>],
        mut close: impl FnMut(&mut RemainingNodes<'a>, Candidate<'a>) -> Option<UnneededKind>,
    ) {
        for candidate @ &Candidate { bin, node, pool, key, .. } in candidates {
            let may_close = self.spare[pool] > 0 && self.remaining.may_close(bin);
            if let Some(kind) = may_close.then(|| close(&mut self.remaining, *candidate)).flatten() {
                self.spare[pool] -= 1;
                self.unneeded[pool].push(UnneededServer { key: key.to_owned(), node, kind });
            }
        }
    }
}

/// Returns why a node is not drained, whatever room the others have.
pub(crate) fn why_pinned(view: &ClusterView<'_>, data: &NodesWithData, node: NodeId) -> Option<&'static str> {
    why_kept(view, data, node).or_else(|| why_working(view, node))
}

/// Returns a reason that does not end by itself.
fn why_kept(view: &ClusterView<'_>, data: &NodesWithData, node: NodeId) -> Option<&'static str> {
    let why = |replica: &Replica| match view.spec_of(&replica.origin()) {
        _ if replica.ownership == OwnershipStatus::Orphan => Some("it runs a replica of an unknown app"),
        Some(spec) if spec.template.main.mounts.has_writable_host_folder() => {
            Some("a replica writes to a folder of the node (`host_folders`)")
        }
        _ if view.model.active_run(replica.app).is_some() => None,
        _ if view.model.apps.get(&replica.app).is_some_and(|app| view.is_single_server(app)) => {
            Some("it runs the only replica of an app with a TCP port")
        }
        _ => None,
    };
    data.obstacle(view, node).or_else(|| view.replicas_of_node(node).find_map(why))
}

/// Returns a reason that ends with the work of a replica.
fn why_working(view: &ClusterView<'_>, node: NodeId) -> Option<&'static str> {
    view.replicas_of_node(node).find_map(|replica| match view.model.active_run(replica.app) {
        Some(_) => Some("a job runs there"),
        None => replica.observed.busy_mark.then_some("a replica holds its busy mark"),
    })
}

pub(super) fn carry_out(
    ctx: &mut LeaderContext<'_>,
    Shrinkage { unneeded, orders_left }: Shrinkage,
    may_replace: bool,
) {
    note_for_placement(ctx, &unneeded);
    // A pool orders no server while it has one to spare.
    let has_spare = |servers: &Vec<UnneededServer>| servers.iter().any(|one| one.kind == UnneededKind::Now);
    let with_spare: BTreeSet<usize> = (0..unneeded.len()).filter(|at| has_spare(&unneeded[*at])).collect();
    let mut orders_left = if may_replace { orders_left } else { 0 };

    for (at, mut servers) in unneeded.into_iter().enumerate() {
        servers.retain(|one| one.kind != UnneededKind::AfterWork);
        let pool = &mut ctx.state.pools.pools[at];
        pool.unneeded_since.resize(servers.len(), ctx.now);
        if pool.current_listing().is_some() && !ctx.model.is_deletion_paused() {
            let drained = drain_due(ctx, at, &servers);
            replace_due(ctx, at, &servers[drained..], &with_spare, &mut orders_left);
        }
    }
}

fn note_for_placement(ctx: &mut LeaderContext<'_>, unneeded: &[Vec<UnneededServer>]) {
    let now: BTreeMap<NodeId, UnneededKind> =
        unneeded.iter().flatten().map(|one| (one.node, one.kind.clone())).collect();
    let before = &ctx.state.pools.unneeded;
    let has_changed = |node: &&NodeId| now.contains_key(node) != before.contains_key(node);
    let changed: Vec<NodeId> = now.keys().chain(before.keys()).filter(has_changed).copied().collect();
    ctx.state.pools.unneeded = now;
    changed.into_iter().for_each(|node| ctx.state.node_load_changed(node));
}

/// Drains the first servers of a pool, as far as they have been unneeded for long enough. Returns their number.
fn drain_due(ctx: &mut LeaderContext<'_>, at: usize, servers: &[UnneededServer]) -> usize {
    let is_empty = |one: &&UnneededServer| ctx.state.node(one.node).is_some_and(|status| status.replicas.is_empty());
    let empty = servers.iter().take_while(is_empty).count();
    let (now, pool) = (ctx.now, &mut ctx.state.pools.pools[at]);
    let (wait, longer) = (pool.spec.unneeded_after, pool.wait_before_drain());
    let is_due = |(place, since): &(usize, &Timestamp)| {
        servers[*place].kind == UnneededKind::Now && now >= **since + if *place < empty { wait } else { longer }
    };
    let due = pool.unneeded_since.iter().enumerate().take_while(is_due).count();
    pool.unneeded_since.drain(..due);
    for server in &servers[..due] {
        let step = PoolStep::Drain { deadline: now + LONGEST_DRAIN + LONGEST_DRAIN };
        let why = format!("it has been unneeded for {wait}, and the other nodes have capacity for its replicas");
        propose(ctx, server.key.clone(), step, why);
    }
    due
}

/// Orders the cheaper servers for those servers of a pool that have been replaceable for long enough.
fn replace_due(
    ctx: &mut LeaderContext<'_>,
    at: usize,
    servers: &[UnneededServer],
    with_spare: &BTreeSet<usize>,
    orders_left: &mut usize,
) {
    let pool = &ctx.state.pools.pools[at];
    let due =
        pool.unneeded_since.iter().take_while(|since| ctx.now >= **since + pool.wait_before_replacement()).count();
    let mut has_ordered = false;
    for server in &servers[..due] {
        let UnneededKind::Replaceable(pools) = &server.kind else { continue };
        if *orders_left == 0 || pools.iter().any(|pool| with_spare.contains(pool)) {
            continue;
        }
        *orders_left = orders_left.saturating_sub(pools.len());
        has_ordered = true;
        ctx.state.pools.unneeded.insert(server.node, UnneededKind::AfterBoot);
        pools.iter().for_each(|pool| order(ctx, *pool, format!("cheaper servers can replace {}", server.key)));
    }
    ctx.state.pools.pools[at].replacement_attempts += u32::from(has_ordered);
}
