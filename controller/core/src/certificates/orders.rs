//! Starts ACME orders when they are due, and takes each through its phases.
//!
//! ```text
//! record the attempt -> (register -> record the account) -> place -> (publish the challenge) -> complete -> record the result
//! ```
//!
//! The leader commits the attempt before it sends a request to the authority. So a leader without a quorum orders nothing, and its successor waits.

use std::collections::BTreeMap;

use bellows_types::app::{CertificateScope, CertificateSource};
use bellows_types::{Millis, NodeId, Reason, Timestamp};

use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::{Effect, EventKind};
use crate::model::acme::{AcmeChange, AcmeFailure, AcmeHostChange};
use crate::model::command::Change;
use crate::state::certificates::{AcmeOrder, AcmePhase};
use crate::state::node::{Liveness, NodeStatus};
use crate::task::{AcmeResult, AcmeStep, HttpChallenge, Task, TaskId, TaskResult};

/// Let's Encrypt issues five certificates a week for one name, so an app that is removed and applied again must get the same one.
const KEPT_UNUSED: Millis = Millis(7 * 86_400_000);
const MAX_CONCURRENT_ORDERS: usize = 4;
/// One broken node, which the host's address may not even lead to, must not stop all renewals.
const CHALLENGE_WAIT: Millis = Millis(30_000);
/// Time for a proposal to be committed.
const COMMIT_WAIT: Millis = Millis(5_000);
const SCAN_INTERVAL: Millis = Millis(1_000);

pub(super) fn advance_all(ctx: &mut LeaderContext<'_>) {
    if ctx.now >= ctx.state.certificates.next_scan {
        ctx.state.certificates.next_scan = ctx.now + SCAN_INTERVAL;
        start_due(ctx);
    }
    if ctx.now >= ctx.state.certificates.next_use_record {
        ctx.state.certificates.next_use_record = ctx.now + COMMIT_WAIT;
        record_use(ctx);
    }
    for host in ctx.state.certificates.orders.keys().cloned().collect::<Vec<_>>() {
        advance(ctx, &host);
    }
    publish_challenges(ctx);
}

/// Returns why no order can start now.
pub fn obstacle(view: &ClusterView<'_>) -> Option<&'static str> {
    let can_answer = |status: &NodeStatus| status.live_session().is_some();
    if view.model.observing {
        Some("the cluster only observes")
    } else if view.may_miss_replicas() {
        Some("some nodes have not reported to this leader yet")
    } else if !view.state.nodes().any(|(_, status)| can_answer(status)) {
        Some("no node is connected that could answer the challenge")
    } else {
        None
    }
}

/// Returns the nodes that may get the authority's request, and have not confirmed this version of the challenges.
pub fn nodes_without_challenge(view: &ClusterView<'_>, version: u64) -> Vec<NodeId> {
    let confirmed = &view.state.certificates.confirmed;
    let nodes = view.state.nodes().filter(|(_, status)| status.liveness != Liveness::Lost);
    nodes.map(|(node, _)| node).filter(|node| confirmed.get(node).is_none_or(|seen| *seen < version)).collect()
}

fn is_needed(view: &ClusterView<'_>, host: &str) -> bool {
    let needed = view.state.certificates.needed.get(&CertificateScope::Host(host.to_owned()));
    needed.is_some_and(|needed| needed.source == CertificateSource::Auto)
}

/// Notes which hosts have lost or regained their routes, and removes those without one for long.
fn record_use(ctx: &mut LeaderContext<'_>) {
    for (host, record) in &ctx.model.acme.hosts {
        let change = match (is_needed(&ctx.view(), host), record.unused_since) {
            (true, Some(_)) => AcmeHostChange::Used(true),
            (false, None) => AcmeHostChange::Used(false),
            (false, Some(since)) if ctx.now >= since + KEPT_UNUSED => AcmeHostChange::Forget,
            _ => continue,
        };
        ctx.propose(Change::Acme(AcmeChange::Host(host.clone(), change)));
    }
}

/// The tenant with the fewest running orders starts first, with the host that is due longest. Slow orders of one tenant then delay no
/// other for long. Without an account only one starts, so that only one is registered.
fn start_due(ctx: &mut LeaderContext<'_>) {
    let (view, acme) = (ctx.view(), &ctx.model.acme);
    let status = &view.state.certificates;
    let due_at = |host: &String, changed| acme.hosts.get(host).map(|record| record.next_order(&acme.settings, changed));
    let hosts = status.needed.iter().filter_map(|(scope, needed)| match (scope, &needed.source) {
        (CertificateScope::Host(host), CertificateSource::Auto) => {
            Some((due_at(host, needed.changed).unwrap_or_default(), host, &needed.tenant))
        }
        _ => None,
    });
    let (running, others): (Vec<_>, Vec<_>) = hosts.partition(|(_, host, _)| status.orders.contains_key(*host));
    let mut due: Vec<_> = others.into_iter().filter(|(at, ..)| *at <= view.now).collect();
    if due.is_empty() || obstacle(&view).is_some() {
        return;
    }
    due.sort();
    let mut orders = BTreeMap::<&String, usize>::new();
    let mut count = |tenant| *orders.entry(tenant).and_modify(|count| *count += 1).or_insert(1);
    running.iter().for_each(|(.., tenant)| _ = count(*tenant));
    let mut due: Vec<_> = due.into_iter().map(|(at, host, tenant)| (count(tenant), at, host)).collect();
    due.sort();
    let limit = if acme.current_account().is_some() { MAX_CONCURRENT_ORDERS } else { 1 };
    let starting = due.into_iter().take(limit.saturating_sub(status.orders.len())).map(|(.., host)| host.clone());
    for host in starting.collect::<Vec<_>>() {
        let attempt =
            AcmeHostChange::Attempt(acme.hosts.get(&host).map_or(0, |record| record.attempts).saturating_add(1));
        let phase = AcmePhase::Recording(AcmeChange::Host(host.clone(), attempt), ctx.now);
        ctx.state.certificates.orders.insert(host, AcmeOrder { phase, challenge: None });
    }
}

fn advance(ctx: &mut LeaderContext<'_>, host: &str) {
    let Some(order) = ctx.state.certificates.orders.get(host) else { return };
    let phase = match order.phase.clone() {
        AcmePhase::Recording(change, at) if ctx.now >= at => {
            ctx.propose(Change::Acme(change.clone()));
            AcmePhase::Recording(change, ctx.now + COMMIT_WAIT)
        }
        AcmePhase::Ready | AcmePhase::Publishing { .. } if !is_needed(&ctx.view(), host) => {
            return drop(ctx.state.certificates.orders.remove(host));
        }
        AcmePhase::Ready => register_or_place(ctx, host),
        AcmePhase::Publishing { url, version, deadline } => {
            let missing = nodes_without_challenge(&ctx.view(), version);
            if !missing.is_empty() && ctx.now < deadline {
                return;
            }
            missing.into_iter().for_each(|node| report_unconfirmed(ctx, node, host));
            complete(ctx, host, url)
        }
        AcmePhase::Recording(..) | AcmePhase::Registering(_) | AcmePhase::Placing(_) | AcmePhase::Completing(_) => {
            return;
        }
    };
    set_phase(ctx, host, phase);
}

fn set_phase(ctx: &mut LeaderContext<'_>, host: &str, phase: AcmePhase) {
    if let Some(order) = ctx.state.certificates.orders.get_mut(host) {
        order.phase = phase;
    }
}

fn start_step(ctx: &mut LeaderContext<'_>, step: AcmeStep) -> TaskId {
    ctx.start_task(Task::Acme(ctx.model.acme.settings.clone(), step))
}

fn register_or_place(ctx: &mut LeaderContext<'_>, host: &str) -> AcmePhase {
    let acme = &ctx.model.acme;
    if let Some(account) = acme.current_account() {
        return AcmePhase::Placing(start_step(
            ctx,
            AcmeStep::Place { account: account.sealed.clone(), host: host.to_owned() },
        ));
    }
    let registers = |order: &AcmeOrder| {
        matches!(order.phase, AcmePhase::Registering(_) | AcmePhase::Recording(AcmeChange::Account(_), _))
    };
    if ctx.state.certificates.orders.values().any(registers) {
        return AcmePhase::Ready;
    }
    let account = acme.account.as_ref().map(|account| account.sealed.clone());
    AcmePhase::Registering(start_step(ctx, AcmeStep::Register(account)))
}

fn complete(ctx: &mut LeaderContext<'_>, host: &str, url: String) -> AcmePhase {
    // Another order may have found the account lost.
    let Some(account) = &ctx.model.acme.account else { return AcmePhase::Ready };
    let step = AcmeStep::Complete { account: account.sealed.clone(), host: host.to_owned(), url };
    AcmePhase::Completing(start_step(ctx, step))
}

fn report_unconfirmed(ctx: &mut LeaderContext<'_>, node: NodeId, host: &str) {
    let name = ctx.view().node_name(node);
    let text = format!(
        "{name} has not confirmed the challenge for {host} within {CHALLENGE_WAIT}; the certificate request continues without that node"
    );
    ctx.emit(EventKind::Certificate, EventSubject::node(node), Reason::new("challenge_unconfirmed", text));
}

/// Returns the version that the next change of the challenges gets. Its upper half is the term.
fn next_version(ctx: &LeaderContext<'_>) -> u64 {
    ctx.state.certificates.challenges_version.max(ctx.state.fence.term << 32) + 1
}

fn publish_challenges(ctx: &mut LeaderContext<'_>) {
    let version = next_version(ctx);
    let status = &mut ctx.state.certificates;
    let challenges: Vec<HttpChallenge> = status.orders.values().filter_map(|order| order.challenge.clone()).collect();
    let is_awaited =
        |order: &AcmeOrder| matches!(order.phase, AcmePhase::Publishing { version: awaited, .. } if awaited == version);
    if challenges != status.challenges || status.orders.values().any(is_awaited) {
        (status.challenges, status.challenges_version) = (challenges.clone(), version);
        ctx.effects.push(Effect::Challenges { version, challenges });
    }
}

pub(super) fn task_ended(ctx: &mut LeaderContext<'_>, task: TaskId, result: &TaskResult) {
    let orders = &ctx.state.certificates.orders;
    let Some(host) = orders.iter().find(|(_, order)| order.phase.task() == Some(task)).map(|(host, _)| host.clone())
    else {
        return;
    };
    let result = match result {
        TaskResult::Acme(result) => result.clone(),
        TaskResult::Failed(cause) | TaskResult::Interrupted(cause) => AcmeResult::Failed(AcmeFailure::new(cause)),
        _ => AcmeResult::Failed(AcmeFailure::new("the task had no result")),
    };
    let record = |change, now: Timestamp| AcmeOrder { phase: AcmePhase::Recording(change, now), challenge: None };
    let order = match result {
        AcmeResult::Registered(account) => record(AcmeChange::Account(account), ctx.now),
        AcmeResult::Issued(issued) => record(AcmeChange::Host(host.clone(), AcmeHostChange::Issued(issued)), ctx.now),
        AcmeResult::Failed(failure) => record(AcmeChange::Host(host.clone(), AcmeHostChange::Failed(failure)), ctx.now),
        AcmeResult::Placed { url, challenge: None } => AcmeOrder { phase: complete(ctx, &host, url), challenge: None },
        AcmeResult::Placed { url, challenge } => {
            let (version, deadline) = (next_version(ctx), ctx.now + CHALLENGE_WAIT);
            AcmeOrder { phase: AcmePhase::Publishing { url, version, deadline }, challenge }
        }
    };
    ctx.state.certificates.orders.insert(host, order);
    ctx.state.certificates.due = true;
}

/// Lets the order continue that waits for this change. New settings end all orders, because these have used the earlier ones.
pub(super) fn committed(ctx: &mut LeaderContext<'_>, change: &AcmeChange) {
    let orders = &mut ctx.state.certificates.orders;
    match change {
        AcmeChange::Settings(_) => {
            let tasks = std::mem::take(orders).into_values().filter_map(|order| order.phase.task());
            ctx.effects.extend(tasks.map(|id| Effect::CancelTask { id }));
        }
        _ => orders.retain(|_, order| {
            if !matches!(&order.phase, AcmePhase::Recording(awaited, _) if awaited == change) {
                return true;
            }
            order.phase = AcmePhase::Ready;
            matches!(change, AcmeChange::Account(_) | AcmeChange::Host(_, AcmeHostChange::Attempt(_)))
        }),
    }
}
