//! Takes each server to its next phase: creates it, gives it up, or deletes it.

use crate::plan::retire::drain_deadline;
use bellows_types::{Millis, NodeId};

use super::servers::{NodesWithData, ObservedServer, PoolServerState, all_servers, creation_failure};
use super::{CREATE_ENDS_WITHIN, MAX_CALLS, call, propose};
use crate::context::{ClusterView, LeaderContext};
use crate::input::NodeFacts;
use crate::limits::Limits;
use crate::model::pools::{PoolServer, PoolStep, ServerPhase};
use crate::placement::layers::services_with_files;
use crate::state::node::Liveness;
use crate::state::pools::{DeliveredServer, PoolStatus};
use crate::task::ProviderCall;

/// After a server has failed. Doubled with each further one.
const FIRST_PAUSE: Millis = Millis(10_000);
const LONGEST_PAUSE: Millis = Millis(600_000);
/// Load balancers need some health checks to notice a drain.
const EMPTY_BEFORE_DELETION: Millis = Millis(10_000);
/// For the clients whose requests pass through the node's ingress.
const LONGEST_WAIT_FOR_CLIENTS: Millis = Millis(300_000);
/// Added to the time after which a lost server is deleted, while most nodes are lost.
const WAIT_IN_MINORITY: Millis = Millis(1_800_000);
const RETRY_DELETE_AFTER: Millis = Millis(15_000);
/// A drain that has not ended by then is given up, long before its deadline would stop replicas without a replacement.
pub(super) const LONGEST_DRAIN: Millis = Millis(12 * 3_600_000);

enum ServerAction {
    Create,
    CallDelete,
    Propose(PoolStep, String),
    NoteJoin(Millis, Box<NodeFacts>),
    NoteFailure(String),
    NoteEmpty(bool),
}

struct ServerJudge<'a> {
    view: ClusterView<'a>,
    data: NodesWithData,
    nodes_up: usize,
}

pub(super) fn advance(ctx: &mut LeaderContext<'_>) {
    let (now, records) = (ctx.now, &ctx.model.pools.servers);
    ctx.state.pools.servers.retain(|key, progress| records.contains_key(key) || now < progress.proposed_until);
    let view = ctx.view();
    let nodes_up = view.state.nodes().filter(|(_, status)| status.liveness == Liveness::Up).count();
    let judge = ServerJudge { view, data: NodesWithData::new(&view), nodes_up };
    let mut actions = Vec::new();
    for (at, servers) in all_servers(&view).into_iter().enumerate() {
        let mut calls =
            servers.iter().filter(|server| server.progress.is_some_and(|progress| progress.task.is_some())).count();
        for server in servers.iter().filter(|server| !server.is_changing) {
            let Some(action) = judge.next(&view.state.pools.pools[at], server) else { continue };
            calls += usize::from(matches!(action, ServerAction::CallDelete));
            if calls <= MAX_CALLS || !matches!(action, ServerAction::CallDelete) {
                actions.push((at, server.key.to_owned(), action));
            }
        }
    }
    actions.into_iter().for_each(|(pool, key, action)| perform(ctx, pool, key, action));
}

impl ServerJudge<'_> {
    fn next(&self, pool: &PoolStatus, server: &ObservedServer<'_>) -> Option<ServerAction> {
        let (view, record) = (&self.view, server.record?);
        let progress = server.progress.cloned().unwrap_or_default();
        let is_uncounted = progress.ordered_for.is_some() && !progress.is_counted;
        match server.state {
            PoolServerState::Starting if progress.ordered_for.is_some() && !progress.has_create_begun => {
                Some(ServerAction::Create)
            }
            PoolServerState::Active if is_uncounted => Some(ServerAction::NoteJoin(
                view.now - record.ordered,
                Box::new(view.state.node(server.node?)?.facts.clone()),
            )),
            PoolServerState::Lost if is_uncounted => {
                Some(ServerAction::NoteFailure("it has joined, and has not connected".to_owned()))
            }
            _ if progress.task.is_some() => None,
            PoolServerState::Failed if is_uncounted => {
                creation_failure(view, pool, server.key, record).map(ServerAction::NoteFailure)
            }
            PoolServerState::Failed => self.delete(pool, server, creation_failure(view, pool, server.key, record)?),
            PoolServerState::Lost => self.next_of_lost(pool, server),
            PoolServerState::Draining => self.next_of_draining(pool, server, record),
            PoolServerState::Deleting => {
                let last_attempt = progress.call_ended.filter(|_| progress.has_delete_begun);
                let after = last_attempt.map_or(record.since.min(view.now), |ended| ended + RETRY_DELETE_AFTER);
                let is_listed = pool
                    .current_listing()
                    .is_some_and(|listing| listing.began > after && listing.keys.contains(server.key));
                (is_listed && !view.model.is_deletion_paused()).then_some(ServerAction::CallDelete)
            }
            // A list that is wrong must not leak it.
            PoolServerState::Deleted if !progress.has_delete_begun => (pool.current_listing().is_some()
                && !view.model.is_deletion_paused())
            .then_some(ServerAction::CallDelete),
            PoolServerState::Deleted if view.now >= record.ordered + pool.spec.join_timeout + CREATE_ENDS_WITHIN => {
                pool.current_listing().map(|_| ServerAction::Propose(PoolStep::Forget, String::new()))
            }
            _ if progress.empty_since.is_some() => Some(ServerAction::NoteEmpty(false)),
            _ => None,
        }
    }

    fn next_of_lost(&self, pool: &PoolStatus, server: &ObservedServer<'_>) -> Option<ServerAction> {
        if !server.may_exist
            && self.nodes_up > 0
            && server.progress.is_some_and(|progress| progress.was_listed == Some(true))
        {
            return self.delete(pool, server, "its node is lost, and the provider does not list it".to_owned());
        }
        // Until the deadline it may still run jobs, and only its agent may be away.
        let is_drained = drain_deadline(&self.view, server.node?).is_some_and(|deadline| self.view.now >= deadline);
        if is_drained && self.nodes_up > 0 && server.record?.phase == ServerPhase::Active {
            return self.delete(pool, server, "its node is lost, and the deadline of its drain has passed".to_owned());
        }
        let status = self.view.state.node(server.node?)?;
        let has_never_connected =
            !status.ever_heard && server.progress.is_some_and(|progress| progress.ordered_for.is_some());
        // The fewer nodes the leader hears, the more likely it is cut off itself, while the others serve on.
        let wait = match self.nodes_up {
            up if has_never_connected || up * 2 >= self.view.state.node_count() => pool.spec.join_timeout,
            0 => return None,
            _ => pool.spec.join_timeout + WAIT_IN_MINORITY,
        };
        (self.view.now >= status.heard + wait)
            .then(|| self.delete(pool, server, format!("its node was lost for {wait}")))?
    }

    fn next_of_draining(
        &self,
        pool: &PoolStatus,
        server: &ObservedServer<'_>,
        record: &PoolServer,
    ) -> Option<ServerAction> {
        let (view, node) = (&self.view, server.node?);
        let is_empty = view.state.node(node)?.replicas.is_empty()
            && view.is_connected(node)
            && services_with_files(view, node).all(|app| view.wanted(app.id) == 0);
        let is_stuck = !is_empty && view.now >= record.since + LONGEST_DRAIN;
        let why_kept = self.data.obstacle(view, node).or(is_stuck.then_some("its drain does not finish"));
        if let Some(why) = why_kept.filter(|_| record.phase == ServerPhase::Draining) {
            return Some(ServerAction::Propose(PoolStep::Keep, why.to_owned()));
        }
        let empty_since = server.progress.and_then(|progress| progress.empty_since);
        if is_empty != empty_since.is_some() {
            return Some(ServerAction::NoteEmpty(is_empty));
        }
        let wait = if has_clients(view, node) { LONGEST_WAIT_FOR_CLIENTS } else { EMPTY_BEFORE_DELETION };
        (view.now >= empty_since? + wait).then(|| self.delete(pool, server, "its node is drained".to_owned()))?
    }

    fn delete(&self, pool: &PoolStatus, server: &ObservedServer<'_>, why: String) -> Option<ServerAction> {
        let has_data = server.node.is_some_and(|node| self.data.obstacle(&self.view, node).is_some())
            || server.is_awaited(&self.view);
        let is_allowed = !has_data && pool.current_listing().is_some() && !self.view.model.is_deletion_paused();
        is_allowed.then_some(ServerAction::Propose(PoolStep::Delete { from: server.record?.phase }, why))
    }
}

fn has_clients(view: &ClusterView<'_>, node: NodeId) -> bool {
    let apps = view.state.node(node).into_iter().flat_map(|status| &status.subscriptions);
    let mut counts = apps.filter_map(|app| view.state.apps.get(app)?.requests.ingresses.get(&node));
    counts.any(|counts| counts.held + counts.forwarded.unwrap_or(0) > 0)
}

fn perform(ctx: &mut LeaderContext<'_>, at: usize, key: String, action: ServerAction) {
    let task = match action {
        ServerAction::Propose(step, why) => {
            if step == (PoolStep::Delete { from: ServerPhase::Draining }) {
                ctx.state.pools.pools[at].cancelled_drains = 0;
                ctx.state.pools.pools[at].replacement_attempts = 0;
            }
            return propose(ctx, key, step, why);
        }
        ServerAction::Create => Some(call(ctx, at, ProviderCall::Create(key.clone()))),
        ServerAction::CallDelete => Some(call(ctx, at, ProviderCall::Delete(key.clone()))),
        _ => None,
    };
    let (now, status) = (ctx.now, &mut ctx.state.pools);
    let (pool, progress) = (&mut status.pools[at], status.servers.entry(key.clone()).or_default());
    match action {
        ServerAction::NoteJoin(took, facts) => {
            pool.latest_server = Some(DeliveredServer { key, facts: *facts, joined: now });
            progress.is_counted = true;
            (pool.boot_time, pool.failure, pool.failures) = (Some(took), None, 0);
        }
        ServerAction::NoteFailure(why) => {
            progress.is_counted = true;
            pool.failure = Some(format!("server {key} failed: {why}"));
            // Servers that were ordered together count as one failure.
            if now >= pool.paused_until {
                pool.failures += 1;
                pool.paused_until = now + Limits::doubled(FIRST_PAUSE, LONGEST_PAUSE, pool.failures);
            }
            // That pause already delays the next attempt of a replacement.
            status.pools.iter_mut().for_each(|pool| pool.replacement_attempts = 0);
        }
        ServerAction::NoteEmpty(is_empty) => progress.empty_since = is_empty.then_some(now),
        ServerAction::Create => (progress.task, progress.has_create_begun) = (task, true),
        ServerAction::CallDelete => (progress.task, progress.has_delete_begun) = (task, true),
        ServerAction::Propose(..) => {}
    }
}
