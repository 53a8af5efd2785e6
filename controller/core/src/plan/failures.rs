//! Reacts to crashes, full nodes and lost nodes. Replacements are slowed down when the network is the likelier cause.

use crate::context::{EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::ids::{AppId, NodeId};
use crate::limits::Limits;
use crate::state::app::AppStatus;
use crate::state::backoff::{CrashBackoff, CrashDelay};
use crate::state::node::{Liveness, NodeStatus};
use crate::state::replica::ReplicaRole;
use bellows_types::reason::Reason;
use bellows_types::time::Timestamp;

/// Returns the record for replicas of the good revision, or for those that try a new one.
fn backoff(status: &mut AppStatus, role: ReplicaRole) -> &mut CrashBackoff {
    if role == ReplicaRole::Trial { &mut status.trial.backoff } else { &mut status.backoff }
}

/// Delays the replacement of a replica that crashed or could not be started, and ranks its node lower for this app.
pub fn note_crash(ctx: &mut LeaderContext<'_>, app: AppId, node: NodeId, role: ReplicaRole) {
    // The node is the likely cause, and it gets no replacement.
    if ctx.view().is_disk_full(node) && role != ReplicaRole::Trial {
        return;
    }
    let backoff = backoff(ctx.state.apps.entry(app).or_default(), role);
    let retry = delay_replacement(&mut backoff.delay, ctx.now, ctx.limits);
    distrust_node(backoff, node, ctx.now, ctx.limits);
    ctx.plan_at(app, retry);
}

/// As [`note_crash`], but delays only starts in the background. Otherwise a request would find an app less available than without standby.
pub fn note_crash_in_standby(ctx: &mut LeaderContext<'_>, app: AppId, node: NodeId) {
    let status = ctx.state.apps.entry(app).or_default();
    let retry = delay_replacement(&mut status.standby.crash_delay, ctx.now, ctx.limits);
    distrust_node(&mut status.backoff, node, ctx.now, ctx.limits);
    ctx.plan_at(app, retry);
}

/// Ranks a node lower for an app whose replica has failed requests there.
pub fn note_errors(ctx: &mut LeaderContext<'_>, app: AppId, node: NodeId) {
    distrust_node(&mut ctx.state.apps.entry(app).or_default().backoff, node, ctx.now, ctx.limits);
}

/// Returns when the replacement may start.
fn delay_replacement(delay: &mut CrashDelay, now: Timestamp, limits: &Limits) -> Timestamp {
    delay.level = if now < delay.last_crash + limits.crash_memory { delay.level + 1 } else { 1 };
    delay.last_crash = now;
    let retry = now + Limits::doubled(limits.crash_backoff, limits.max_crash_backoff, delay.level);
    delay.retry_at.retain(|at| *at > now);
    delay.retry_at.push(retry);
    retry
}

fn distrust_node(backoff: &mut CrashBackoff, node: NodeId, now: Timestamp, limits: &Limits) {
    backoff.distrusted.retain(|_, (_, until)| now < *until);
    let crashes = backoff.distrust(node, now) + 1;
    backoff.distrusted.insert(node, (crashes, now + limits.crash_memory));
}

/// Skips a node for a while that measured less room than this leader computed.
pub fn note_full(ctx: &mut LeaderContext<'_>, app: AppId, node: NodeId, role: ReplicaRole) {
    let (now, until) = (ctx.now, ctx.now + ctx.limits.full_node_pause);
    let full = &mut backoff(ctx.state.apps.entry(app).or_default(), role).full;
    full.retain(|_, until| now < *until);
    full.insert(node, until);
    ctx.plan_at(app, until);
}

/// Notes a lost node, and limits replacements when too many nodes are lost or silent at once.
pub fn note_loss(ctx: &mut LeaderContext<'_>) {
    let (now, limits) = (ctx.now, ctx.limits);
    // This visits every node, and thousands can be lost in one step. Further ones would only renew the limit.
    let limiter = &mut ctx.state.replacement_limiter;
    if limiter.active_until >= now + limits.limit_replacements_for {
        return limiter.recent_losses.push(now);
    }
    let nodes = ctx.state.node_count();
    // Nodes that are silent but not lost yet belong to the same incident.
    let is_silent = |status: &NodeStatus| {
        status.ever_heard && status.liveness != Liveness::Lost && now >= status.heard + limits.node_late_after
    };
    let silent = ctx.state.nodes().filter(|(_, status)| is_silent(status)).count();
    let window = limits.node_lost_after;
    let most = (nodes * limits.suspicious_share.0 as usize / 1_000).max(limits.suspicious_losses as usize);
    let limiter = &mut ctx.state.replacement_limiter;
    limiter.recent_losses.retain(|at| now < *at + window);
    limiter.recent_losses.push(now);
    let lost = limiter.recent_losses.len() + silent;
    if lost <= most {
        return;
    }
    let was_active = now < limiter.active_until;
    limiter.active_until = limiter.active_until.max(now + limits.limit_replacements_for);
    if !was_active {
        let rate = limits.limited_replacements_per_second;
        let text = format!(
            "{lost} of {nodes} nodes fell silent within {window}, probably a network failure: \
             starting at most {rate} replacements per second"
        );
        ctx.emit(EventKind::Brake, EventSubject::default(), Reason::new("brake", text));
    }
}

/// Returns how many replacements may start now. The app is planned again when more may.
pub fn grant_replacements(ctx: &mut LeaderContext<'_>, app: AppId, requested: u32) -> u32 {
    if requested == 0 || ctx.now >= ctx.state.replacement_limiter.active_until {
        return requested;
    }
    // Replicas have been stopped for these, so they start in any case.
    let awaited = ctx.state.bookings.replicas_of(app);
    let limiter = &mut ctx.state.replacement_limiter;
    let second = ctx.now.0 / 1_000;
    if limiter.second != second {
        (limiter.second, limiter.granted) = (second, 0);
    }
    let granted =
        requested.min(ctx.limits.limited_replacements_per_second.saturating_sub(limiter.granted).max(awaited));
    limiter.granted += granted;
    if granted < requested {
        let next = Timestamp((second + 1) * 1_000).min(limiter.active_until);
        ctx.plan_at(app, next);
    }
    granted
}

/// Gives back grants that have found no node. Otherwise apps without room would use them all.
pub fn return_replacements(ctx: &mut LeaderContext<'_>, unused: u32) {
    let limiter = &mut ctx.state.replacement_limiter;
    limiter.granted = limiter.granted.saturating_sub(unused);
}
