//! Node pools: adds servers for replicas that find no room, and drains and deletes those that are not needed.
//!
//! `servers` tells the state of each server, and `lifecycle` takes it to the next one. `grow` and `shrink` decide how many there are, by
//! trying placements in a `packing`. `closing` tells whether a server can go, and `replace` which cheaper servers would allow that.
//! `selection` chooses among what each pool's `supply` offers.
//!
//! A server is created once: only by the leader that recorded it. None is leaked, because its record stays until the provider's list lacks it.

mod closing;
mod grow;
mod lifecycle;
mod packing;
mod replace;
mod selection;
pub(crate) mod servers;
mod shrink;
mod supply;

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::pool::PROVIDER_TIMEOUT;
use bellows_types::{Millis, Reason};

use self::packing::Packing;
use self::servers::{PoolServerState, all_servers};
pub(crate) use self::shrink::why_pinned;
use self::supply::PoolSupply;
use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::model::command::Change;
use crate::model::pools::{PoolChange, PoolStep};
use crate::task::{ProviderCall, Task, TaskId, TaskResult};

const CHECK_EVERY: Millis = Millis(1_000);
const SHRINK_EVERY: Millis = Millis(5_000);
/// Clouds limit the rate of calls.
const LIST_EVERY: Millis = Millis(60_000);
const LIST_WHILE_CHANGING_EVERY: Millis = Millis(5_000);
/// A proposal that is not committed by then is lost.
const PROPOSAL_TIME: Millis = Millis(30_000);
/// Another leader's call of `create` has ended by then.
const CREATE_ENDS_WITHIN: Millis = Millis(PROVIDER_TIMEOUT.0 + 10_000);
/// Providers that run at a time, for each pool.
const MAX_CALLS: usize = 50;

pub fn advance(ctx: &mut LeaderContext<'_>) {
    let view = ctx.view();
    if view.state.pools.pools.is_empty() || view.now < view.state.pools.due || !may_act(&view) {
        return;
    }
    ctx.state.pools.due = ctx.now + CHECK_EVERY;
    lifecycle::advance(ctx);
    list_if_due(ctx);
    if ctx.now < ctx.state.pools.growth_due {
        return;
    }
    ctx.state.pools.growth_due = ctx.now + CHECK_EVERY;
    let view = ctx.view();
    let servers = all_servers(&view);
    let (growth, grown) = grow::plan(Packing::new(view, &servers), PoolSupply::all(&view, &servers));
    let unneeded = (view.now >= view.state.pools.shrinking_due).then(|| shrink::find_unneeded(grown, &servers));
    let may_replace = growth.is_empty();
    grow::carry_out(ctx, growth);
    if let Some(unneeded) = unneeded {
        ctx.state.pools.shrinking_due = ctx.now + SHRINK_EVERY;
        shrink::carry_out(ctx, unneeded, may_replace);
    }
}

/// Until all nodes have reported, their room looks missing.
fn may_act(view: &ClusterView<'_>) -> bool {
    let is_leading =
        view.state.has_quorum && view.model.incarnation > 0 && !view.model.observing && !view.waits_for_id_skip();
    is_leading && !view.may_miss_replicas()
}

fn list_if_due(ctx: &mut LeaderContext<'_>) {
    let servers = all_servers(&ctx.view());
    let changes =
        |state| matches!(state, PoolServerState::Starting | PoolServerState::Failed | PoolServerState::Deleting);
    let is_changing: Vec<bool> =
        servers.iter().map(|servers| servers.iter().any(|server| changes(server.state))).collect();
    for (at, is_changing) in is_changing.into_iter().enumerate() {
        let pool = &ctx.state.pools.pools[at];
        let pause = if is_changing || pool.list_error.is_some() { LIST_WHILE_CHANGING_EVERY } else { LIST_EVERY };
        if pool.list_task.is_none() && pool.list_began.is_none_or(|began| ctx.now >= began + pause) {
            let task = call(ctx, at, ProviderCall::List);
            let pool = &mut ctx.state.pools.pools[at];
            (pool.list_task, pool.list_began) = (Some(task), Some(ctx.now));
        }
    }
}

fn call(ctx: &mut LeaderContext<'_>, pool: usize, call: ProviderCall) -> TaskId {
    ctx.start_task(Task::Provider(Box::new(ctx.state.pools.pools[pool].spec.clone()), call))
}

fn propose(ctx: &mut LeaderContext<'_>, key: String, step: PoolStep, why: String) {
    ctx.state.pools.servers.entry(key.clone()).or_default().proposed_until = ctx.now + PROPOSAL_TIME;
    ctx.propose(Change::Pool(PoolChange { key, step, why }));
}

/// Records a new server of a pool. `lifecycle` then creates it.
fn order(ctx: &mut LeaderContext<'_>, at: usize, why: String) {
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

/// The finalizer of SplitMix64.
fn mix(state: u64, value: u64) -> u64 {
    let mixed = (state ^ value).wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

fn report_failure(ctx: &mut LeaderContext<'_>, text: String) {
    ctx.emit(EventKind::NodeChanged, EventSubject::default(), Reason::new("provider_failed", text));
}

fn note_listed(ctx: &mut LeaderContext<'_>, task: TaskId, keys: &BTreeSet<String>) {
    let view = ctx.view();
    let Some(pool) = view.state.pools.pools.iter().find(|pool| pool.list_task == Some(task)) else { return };
    let own = view.model.pools.servers.iter().filter(|(_, record)| record.pool == pool.spec.name).map(|(key, _)| key);
    let connected: Vec<String> =
        own.filter(|key| view.model.node_named(key).is_some_and(|node| view.is_connected(node.id))).cloned().collect();
    for key in connected {
        let was_listed = Some(keys.contains(&key));
        ctx.state.pools.servers.entry(key).or_default().was_listed = was_listed;
    }
}

/// Takes in a result. Does nothing if the task was not a provider's.
pub fn task_ended(ctx: &mut LeaderContext<'_>, task: TaskId, result: &TaskResult) {
    let error = match result {
        TaskResult::Failed(cause) | TaskResult::Interrupted(cause) => Some(cause.clone()),
        _ => None,
    };
    if let TaskResult::Listed(keys) = result {
        note_listed(ctx, task, keys);
    }
    let (now, status) = (ctx.now, &mut ctx.state.pools);
    let (subject, earlier) = if let Some(pool) = status.pools.iter_mut().find(|pool| pool.list_task == Some(task)) {
        if let (TaskResult::Listed(keys), Some(began)) = (result, pool.list_began) {
            pool.listing = Some(crate::state::pools::ServerListing { keys: keys.clone(), began });
        }
        pool.list_task = None;
        (format!("pool {}", pool.spec.name), std::mem::replace(&mut pool.list_error, error.clone()))
    } else if let Some((key, progress)) = status.servers.iter_mut().find(|(_, progress)| progress.task == Some(task)) {
        (progress.task, progress.call_ended) = (None, Some(now));
        (format!("server {key}"), std::mem::replace(&mut progress.error, error.clone()))
    } else {
        return;
    };
    status.due = now;
    if let Some(error) = error.filter(|_| earlier.is_none()) {
        report_failure(ctx, format!("{subject}: {error}"));
    }
}

/// Returns the change that allows deletions again. Nodes that a pool has added after the backup become its servers again.
pub fn resume(view: &ClusterView<'_>) -> Change {
    let mut adopted = BTreeMap::new();
    for pool in &view.state.pools.pools {
        let listed = pool.listing.iter().flat_map(|listing| &listing.keys);
        let own = listed.filter(|key| pool.spec.is_key(key) && view.model.node_names.contains_key(*key));
        adopted.extend(own.map(|key| (key.clone(), pool.spec.name.clone())));
    }
    Change::Pool(PoolChange { key: String::new(), step: PoolStep::Resume { adopted }, why: String::new() })
}
