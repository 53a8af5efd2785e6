//! Reports how the replacement of outdated replicas goes, and what blocks it.

use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::ids::{AppId, NodeId};
use crate::input::Lifecycle;
use crate::model::command::NodeState;
use crate::placement::layers::services_to_move;
use crate::state::node::NodeStatus;
use crate::state::replica::{OwnershipStatus, Replica};
use crate::state::rollout::RolloutProgress;
use bellows_types::reason::{Reason, count};
use bellows_types::time::Timestamp;
use bellows_types::units::Millis;

/// Emits an event at the start and at the end of a rollout.
pub fn report(ctx: &mut LeaderContext<'_>, app: AppId) {
    let Some(declared) = ctx.model.apps.get(&app) else {
        return;
    };
    let wanted = ctx.view().wanted(app);
    let number = declared.serving().number;
    let Some(status) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    let counts = status.counts;
    let replicas = &ctx.state.replicas;
    let older = |slot| !declared.serving().runs_like(replicas.at(slot).revision);
    let done = counts.outdated == 0 && counts.current_ready >= wanted;
    let event = if counts.outdated > 0 && !status.rollout_announced && status.replicas.values().any(|slot| older(*slot))
    {
        status.rollout_announced = true;
        let outdated = count(counts.outdated, "replica", "replicas");
        Some(Reason::new("rollout_begins", format!("revision {number} replaces {outdated}")))
    } else if done && status.rollout_announced {
        status.rollout_announced = false;
        let ready = count(wanted, "replica", "replicas");
        Some(Reason::new("rollout_done", format!("revision {number} is rolled out, {ready} ready")))
    } else {
        None
    };
    if let Some(reason) = event {
        ctx.emit(EventKind::Rollout, EventSubject::app(app), reason);
    }
}

/// Emits an event when the replacement has not advanced for `Limits::stuck_after`.
pub fn watch_progress(ctx: &mut LeaderContext<'_>, app: AppId) {
    let (now, timeout) = (ctx.now, ctx.limits.rollout_stuck_after);
    let Some(status) = ctx.state.apps.get_mut(&app) else {
        return;
    };
    let counts = status.counts;
    if counts.outdated == 0 {
        status.rollout = None;
        return;
    }
    let (outdated, ready) = (counts.outdated, counts.current_ready);
    let advanced = |before: &RolloutProgress| {
        outdated != before.outdated || ready > before.ready || counts.retiring + counts.stopping > 0
    };
    let unchanged = status.rollout.filter(|before| !advanced(before));
    let progress = unchanged.unwrap_or(RolloutProgress { outdated, ready, since: now, reported: false });
    let due = progress.since + timeout;
    let report = now >= due && !progress.reported;
    status.rollout = Some(RolloutProgress { reported: progress.reported || report, ..progress });
    if report {
        let text = stuck_text(&ctx.view(), app, now - progress.since);
        ctx.emit(EventKind::Rollout, EventSubject::app(app), Reason::new("replacement_stuck", text));
    } else if !progress.reported {
        ctx.plan_at(app, due);
    }
}

fn stuck_text(view: &ClusterView<'_>, app: AppId, length: Millis) -> String {
    let outdated = view.state.apps.get(&app).map_or(0, |status| status.counts.outdated);
    let replicas = count(outdated, "outdated replica is", "outdated replicas are");
    format!("no progress for {length}, {replicas} left: {}", blockers(view, app))
}

/// Returns why an app's outdated replicas still run.
pub fn blockers(view: &ClusterView<'_>, app: AppId) -> String {
    let Some(status) = view.state.apps.get(&app) else {
        return String::new();
    };
    let counts = status.counts;
    let mut texts = Vec::new();
    texts.extend(status.unplaced.as_ref().map(|unplaced| unplaced.text.clone()));
    if let Some(retry) = status.backoff.delay.next_retry(view.now) {
        let crashes = count(status.backoff.delay.level, "time", "times");
        texts
            .push(format!("new replicas exited early {crashes} in a row, the next one starts in {}", retry - view.now));
    }
    if counts.current > counts.current_ready {
        let unready = count(counts.current - counts.current_ready, "new replica is", "new replicas are");
        texts.push(format!("{unready} not ready yet"));
    }
    if counts.retiring + counts.stopping > 0 {
        texts.push(format!("{} stopping", count(counts.retiring + counts.stopping, "replica is", "replicas are")));
    }
    let budget = view.model.apps.get(&app).and_then(|declared| declared.current.spec.disruption_budget);
    texts.extend(budget.map(|budget| format!("`disruption_budget` allows {} at a time", budget.of(view.wanted(app)))));
    texts.extend(
        status
            .moves
            .running
            .values()
            .next()
            .map(|one| format!("rebalancing moves replicas, because {}", one.reason.text)),
    );
    if texts.is_empty() {
        texts.push("new replicas are about to start".to_owned());
    }
    texts.extend(draining_nodes(view, app).map(|(name, deadline)| match deadline > view.now {
        true => format!("the drain of {name} stops its replicas in {} in any case", deadline - view.now),
        false => format!("the drain deadline of {name} has passed"),
    }));
    texts.join("; ")
}

/// Returns the draining nodes that run replicas of an app, with their deadlines.
fn draining_nodes(view: &ClusterView<'_>, app: AppId) -> impl Iterator<Item = (String, Timestamp)> {
    let nodes = view.state.apps.get(&app).into_iter().flat_map(|status| status.per_node.keys());
    nodes.filter_map(|node| match view.model.nodes.get(node)?.state {
        NodeState::Draining { deadline } => Some((view.node_name(*node).into_owned(), deadline)),
        _ => None,
    })
}

/// Returns how far the drain of a node is; `None` for a node that is not draining.
pub fn drain_progress(view: &ClusterView<'_>, node: NodeId, status: &NodeStatus) -> Option<String> {
    let NodeState::Draining { deadline } = view.model.nodes.get(&node)?.state else {
        return None;
    };
    let replicas = || status.replicas.values().map(|slot| view.state.replicas.at(*slot));
    let number = |filter: fn(&Replica) -> bool| replicas().filter(|replica| filter(replica)).count();
    let orphans = number(|replica| replica.ownership == OwnershipStatus::Orphan);
    let stopping = number(|replica| replica.retirement.is_some() || replica.observed.lifecycle >= Lifecycle::Stopping);
    let stays = |replica: &&Replica| view.model.apps.get(&replica.app).is_some_and(|app| app.has_volumes());
    let staying = replicas().filter(stays).count();
    let waiting = replicas().count().saturating_sub(orphans + stopping + staying);
    let rest = match (replicas().count(), deadline > view.now) {
        (all, _) if all == staying && !services_to_move(view, node).is_empty() => {
            let is_copying = view.state.volumes.layer_moves.values().any(|one| one.from == node);
            return Some(match is_copying {
                true => "draining: the files of services are being copied to other nodes".to_owned(),
                false => "draining: the files of services wait for a node with room for them".to_owned(),
            });
        }
        (0, _) => return Some("drained: no replicas are left".to_owned()),
        (all, _) if all == staying && stopping > 0 => {
            return Some(
                "draining: replicas with volumes are stopping, within the `drain_deadline` of their apps".to_owned(),
            );
        }
        (all, _) if all == staying => {
            return Some("drained: only replicas with volumes are left; `bellows volume move` moves them".to_owned());
        }
        (_, true) if view.shutdown_of(node).is_some() => "the rest is stopped in time for the shutdown".to_owned(),
        (_, true) => format!("the rest is stopped in {}", deadline - view.now),
        (_, false) => "the deadline has passed".to_owned(),
    };
    Some(format!(
        "draining: {waiting} wait for a ready replacement, {stopping} are parked or stopping, \
         {orphans} belong to no known app and keep running; {rest}"
    ))
}
