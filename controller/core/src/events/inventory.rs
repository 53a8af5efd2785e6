//! Takes in what agents report about their node: the inventory of a hello, heartbeats, rejected orders.
//!
//! The resources of a start order stay reserved until a heartbeat acknowledges the order, whatever became of it.

use std::collections::BTreeSet;

use crate::context::{EventSubject, LeaderContext};
use crate::effect::{Effect, EventKind};
use crate::events::{
    assignments, changes, liveness, memory, node_ports, replica_report, sessions, shutdown, terminated, traffic,
    volumes,
};
use crate::ids::{AppId, NodeId, OrderSequence, ReplicaId, SessionId};
use crate::input::{
    Activity, AgentReport, ExitStatus, InventoryDigest, InventorySummary, NodeFacts, NodeUsage, RejectedOrder,
    RejectionCause, ReplicaReport,
};
use crate::plan::{allowances, bookings, failures};
use crate::state::replica::{ReplicaSlot, RetirementStage};
use bellows_types::reason::Reason;
use bellows_types::report::KernelResource;
use bellows_types::time::Timestamp;
use bellows_types::units::Resources;

/// What an agent sends when it has persisted this leader's fence.
pub struct Hello {
    pub facts: NodeFacts,
    pub inventory: Vec<ReplicaReport>,
    /// Terminated replicas that an earlier leader acknowledged.
    pub remembered: Vec<ReplicaReport>,
}

pub fn hello(ctx: &mut LeaderContext<'_>, node: NodeId, session: SessionId, hello: Hello) {
    let Hello { mut facts, inventory, remembered } = hello;
    let (files, specs) = (std::mem::take(&mut facts.volumes), std::mem::take(&mut facts.specs));
    let now = ctx.now;
    let Some(status) = ctx.state.node_mut(node) else {
        return;
    };
    let Some(open) = status.session.as_mut().filter(|open| open.id == session && !open.live) else {
        return;
    };
    open.live = true;
    let ports = facts.ports.clone();
    let has_moved = status.facts.ingress != facts.ingress;
    let boot_before = std::mem::replace(&mut status.facts, facts).boot;
    let rebooted = !boot_before.is_empty() && boot_before != status.facts.boot;
    // The best estimate of the node's use before its first heartbeat.
    let used = inventory.iter().filter(|report| report.termination.is_none()).map(|report| report.used);
    status.measured =
        NodeUsage { used: used.fold(Resources::default(), |sum, next| sum + next), ..NodeUsage::default() };
    status.measured_at = Some(now);
    assignments::take_proofs(ctx, node, inventory.iter().chain(&remembered));
    // Before the replicas and the routes, which depend on both.
    ctx.state.reported_specs.extend(specs);
    node_ports::reported(ctx, ports);
    volumes::reported(ctx, node, Some(files));
    liveness::node_up(ctx, node);
    if has_moved {
        crate::routing::resend_replicas_on(ctx, node);
    }
    volumes::node_connected(ctx, node);
    traffic::session_started(ctx, node, session);
    ctx.state.update_accounted();
    if rebooted {
        report_reboot(ctx, node, &boot_before);
    }
    let reported: BTreeSet<ReplicaId> = inventory.iter().map(|report| report.id).collect();
    allowances::drop_ordered(ctx, node);
    end_unreported(ctx, node, &reported, rebooted);
    for mut report in remembered {
        // The proofs of ended replicas are not kept. Only the result of a run decides anything.
        let is_trusted = ctx.model.active_run(report.app).is_none()
            || assignments::may_report(&ctx.view(), node, report.app, report.id);
        if let Some(end) = report.termination.take().filter(|_| is_trusted) {
            terminated::remember_report(ctx, node, report, end);
        }
    }
    take_reports(ctx, node, session, inventory);
    bookings::adopt(ctx, node);
    memory::reported(ctx, node);
    allowances::adopt(ctx, node);
    assignments::send(ctx, node);
    ctx.state.tenant_limits.unsent.push(node);
    changes::node_changed(ctx, node);
    replica_report::resume_retirements(ctx, node);
    // Only the apps on this node are planned, so that 10,000 hellos to a new leader do not plan all apps 10,000 times.
    let here: Vec<AppId> = ctx.state.replicas_on(node).iter().map(|slot| ctx.state.replicas.at(*slot).app).collect();
    ctx.state.to_plan.extend(here);
}

/// Takes in a heartbeat, or news between two heartbeats.
pub fn report(ctx: &mut LeaderContext<'_>, node: NodeId, session: SessionId, report: AgentReport) {
    if !sessions::is_live(ctx, node, session) {
        return;
    }
    let now = ctx.now;
    let Some(status) = ctx.state.node_mut(node) else {
        return;
    };
    status.heard = now;
    let heartbeat = report.usage.is_some();
    if let Some(measured) = report.usage {
        status.measured = measured;
        status.measured_at = Some(Timestamp(now.0.saturating_sub(measured.age.0)));
    }
    let was_late = std::mem::replace(&mut status.late, false);
    if let Some(open) = status.session.as_mut() {
        open.acknowledged = open.acknowledged.max(report.acknowledged);
    }
    if heartbeat || was_late {
        ctx.state.node_load_changed(node);
    }
    for rejected in report.rejected {
        order_rejected(ctx, node, rejected);
    }
    if heartbeat {
        note_disk(ctx, node);
        shutdown::reported(ctx, node);
        traffic::end_unreported_subscriptions(ctx, node);
        allowances::load_reported(ctx, node);
    }
    let is_complete = heartbeat && report.summary.is_none();
    if is_complete {
        end_vanished(ctx, node, report.acknowledged, &report.replicas);
    }
    let reserved = |ctx: &LeaderContext<'_>| ctx.state.node(node).map(|status| status.reserved);
    let reserved_before = reserved(ctx);
    take_reports(ctx, node, session, report.replicas);

    // The summary includes the changes that were just taken in.
    let is_summarised =
        report.summary.is_some_and(|summary| take_summary(ctx, node, session, report.acknowledged, &summary));
    if heartbeat || reserved(ctx) != reserved_before {
        memory::reported(ctx, node);
    }
    allowances::confirmed(ctx, node, report.allowances_version);
    if is_complete || is_summarised {
        assignments::forget_unused(ctx, node);
    }
}

/// Takes in the readings if the agent has exactly the replicas and reports that this leader knows. Otherwise it asks
/// for all reports, and returns false.
fn take_summary(
    ctx: &mut LeaderContext<'_>,
    node: NodeId,
    session: SessionId,
    acknowledged: OrderSequence,
    summary: &InventorySummary,
) -> bool {
    let mut slots = ctx.state.replicas_on(node);
    slots.retain(|slot| ctx.state.replicas.at(*slot).has_reached_agent(acknowledged));
    let mut digest = InventoryDigest::default();
    for replica in slots.iter().map(|slot| ctx.state.replicas.at(*slot)) {
        digest.add(replica.id, replica.observed.version);
    }
    if digest != summary.digest || slots.len() != summary.readings.len() {
        ctx.effects.push(Effect::RequestInventory { node, session });
        return false;
    }
    for (slot, readings) in slots.into_iter().zip(&summary.readings) {
        replica_report::unchanged(ctx, slot, readings);
    }
    true
}

fn note_disk(ctx: &mut LeaderContext<'_>, node: NodeId) {
    let Some(status) = ctx.state.node_mut(node) else { return };
    let is_full = status.measured.headroom == Some((KernelResource::DiskSpace, 0));
    if std::mem::replace(&mut status.facts.is_disk_full, is_full) != is_full {
        // Their allowances may have to move.
        let apps: Vec<AppId> = status.subscriptions.iter().copied().collect();
        ctx.state.to_plan.extend(apps);
        changes::node_changed(ctx, node);
    }
}

fn take_reports(ctx: &mut LeaderContext<'_>, node: NodeId, session: SessionId, mut reports: Vec<ReplicaReport>) {
    let mut ended = Vec::new();
    for report in &mut reports {
        if let Some(end) = report.termination.take() {
            // The agent repeats the result of a run with each heartbeat until it is in the log.
            // It also keeps the files of a service's last replica until the acknowledgement.
            let is_awaited = ctx.model.active_run(report.app).is_some_and(|run| run.awaits(report.id));
            let is_unstored = ctx.state.volumes.unstored(node).contains(&report.id);
            if !is_awaited && !is_unstored && !ctx.view().has_files_to_save(report.app, node) {
                ended.push(report.id);
            }
            replica_report::ended(ctx, node, std::mem::take(report), end);
        } else {
            replica_report::running(ctx, node, report);
        }
    }
    if !ended.is_empty() {
        ctx.effects.push(Effect::Acknowledge { node, session, ended });
    }
}

/// Ends replicas that a complete heartbeat does not name although their start order is acknowledged.
fn end_vanished(ctx: &mut LeaderContext<'_>, node: NodeId, acknowledged: OrderSequence, reports: &[ReplicaReport]) {
    let Some(status) = ctx.state.node(node) else {
        return;
    };
    let known = reports.iter().filter(|report| status.replicas.contains_key(&report.id)).count();
    if known == status.replicas.len() {
        return;
    }
    let reported: BTreeSet<ReplicaId> = reports.iter().map(|report| report.id).collect();
    let settled = |slot: &ReplicaSlot| ctx.state.replicas.at(*slot).has_reached_agent(acknowledged);
    let missing = status.replicas.iter().filter(|(id, slot)| !reported.contains(id) && settled(slot));
    let missing: Vec<ReplicaSlot> = missing.map(|(_, slot)| *slot).collect();
    for slot in missing {
        let why = Reason::new("vanished", "the agent's heartbeat does not list it any more");
        terminated::end_unreported(ctx, slot, ExitStatus::Unknown, why, false);
    }
}

/// Ends replicas that the inventory of a hello does not name. Orders of the old session are void for the others.
fn end_unreported(ctx: &mut LeaderContext<'_>, node: NodeId, reported: &BTreeSet<ReplicaId>, rebooted: bool) {
    let why = match rebooted {
        true => Reason::new("host_rebooted", "its server restarted"),
        false => Reason::new(
            "not_in_inventory",
            "the agent does not know it: the command to start it was lost with the connection, or the agent lost its state",
        ),
    };
    for slot in ctx.state.replicas_on(node) {
        if reported.contains(&ctx.state.replicas.at(slot).id) {
            ctx.state.change(slot, |replica| {
                replica.retirement = None;
                replica.start_order = None;
                replica.standby.iter_mut().for_each(|standby| standby.order = None);
            });
        } else {
            terminated::end_unreported(ctx, slot, ExitStatus::Unknown, why.clone(), false);
        }
    }
}

fn report_reboot(ctx: &mut LeaderContext<'_>, node: NodeId, before: &str) {
    let now = ctx.state.node(node).map(|status| status.facts.boot.as_str()).unwrap_or_default();
    let name = ctx.view().node_name(node);
    let text = format!("the server of node {name} restarted (boot {before}, now {now}); its replicas are gone");
    ctx.emit(EventKind::NodeReturned, EventSubject::node(node), Reason::new("host_rebooted", text));
}

fn order_rejected(ctx: &mut LeaderContext<'_>, node: NodeId, rejected: RejectedOrder) {
    let Some(slot) = ctx.state.replicas.find(rejected.replica) else {
        return;
    };
    let replica = ctx.state.replicas.at(slot);
    if replica.node != node {
        return;
    }
    let (app, role) = (replica.app, replica.role);
    let subject = EventSubject::replica(app, replica.id, node);
    let starting = replica.start_order.is_some_and(|order| order == rejected.sequence);
    let retiring = replica.retirement.as_ref().is_some_and(|one| one.order == rejected.sequence);
    let why = Reason::new(rejection_code(rejected.cause), rejected.message);
    ctx.emit(EventKind::Refused, subject, why.clone());
    match rejected.cause {
        RejectionCause::UnknownReplica => terminated::end_unreported(ctx, slot, ExitStatus::Unknown, why, false),
        RejectionCause::Busy if retiring => stop_rejected(ctx, app, slot),
        RejectionCause::NoRoom if starting => {
            failures::note_full(ctx, app, node, role);
            terminated::end_unreported(ctx, slot, ExitStatus::NotStarted, why, false);
        }
        RejectionCause::NoImage | RejectionCause::Failed if starting => {
            terminated::end_unreported(ctx, slot, ExitStatus::NotStarted, why, true);
        }
        RejectionCause::Fenced
        | RejectionCause::Busy
        | RejectionCause::NoRoom
        | RejectionCause::NoImage
        | RejectionCause::Failed => {}
    }
}

fn stop_rejected(ctx: &mut LeaderContext<'_>, app: AppId, slot: ReplicaSlot) {
    ctx.state.change(slot, |replica| {
        if let Some(retirement) = &mut replica.retirement {
            retirement.stage = RetirementStage::Parked;
        }
        if matches!(replica.observed.activity, Activity::Idle { .. }) {
            replica.observed.activity = Activity::Busy { requests: 0 };
        }
    });
    ctx.state.to_plan.insert(app);
}

fn rejection_code(why: RejectionCause) -> &'static str {
    match why {
        RejectionCause::Busy => "busy",
        RejectionCause::NoRoom => "no_room",
        RejectionCause::UnknownReplica => "unknown_replica",
        RejectionCause::NoImage => "no_image",
        RejectionCause::Failed => "failed",
        RejectionCause::Fenced => "fenced",
    }
}
