//! Replaces single replicas: one that stays ejected, that an operator restarts, or that lacks its files or its volume.
//!
//! The replica becomes outdated, so its replacement starts first, as in a drain. A new leader does not know of it. The
//! ingresses then report an ejected replica again.

use bellows_types::{AppId, Reason, ReplicaId};

use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::EventKind;
use crate::model::command::Refusal;
use crate::plan::failures;
use crate::plan::retire::{is_retirable, retire};
use crate::state::replica::{OwnershipStatus, Replica, ReplicaRole, ReplicaSlot, RetirementCause};

/// Replaces one replica of an app at a time, because the replacements may fail for the same cause.
pub fn replace_failing(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot) {
    let Replica { app, node, role, .. } = *ctx.state.replicas.at(slot);
    if role != ReplicaRole::Current || ctx.state.apps.get(&app).is_none_or(|status| !status.to_replace.is_empty()) {
        return;
    }
    failures::note_errors(ctx, app, node);
    replace(ctx, slot, Reason::new("errors", "it was ejected for its errors, and has not recovered"));
}

/// Stops a process that has begun since its app has got a volume for its files, as after a crash or a reboot. Only
/// that creates the volume. It waits until the process is ready, so that no half-initialised database is copied.
pub fn replace_without_volume(ctx: &mut LeaderContext<'_>, app: AppId) {
    let view = ctx.view();
    let Some((key, unsaved)) = view.model.unsaved_folders_of(app).next() else { return };
    let is_due = |(_, replica): &(ReplicaSlot, &Replica)| {
        replica.stays()
            && replica.observed.ready
            && unsaved.spared != Some((replica.id, replica.observed.attempt))
            && view.volume_users_on(key, replica.node).any(|user| user.id == replica.id)
    };
    let Some((slot, _)) = view.replicas_of(app).find(is_due) else { return };
    replace(ctx, slot, Reason::new("volume", format!("it has started without volume {key}, which gets its files now")));
}

/// Stops a replica whose files a shared volume is to get. Its successor and other apps wait for that volume, so no
/// rollout would come to this stop.
pub fn stop_for_shared_volume(ctx: &mut LeaderContext<'_>, app: AppId) {
    let view = ctx.view();
    let Some(key) = view.unsaved_shared_volume(app) else { return };
    let reason = Reason::new("volume", format!("volume {key} gets its files"));
    // An outdated agent would delete the files.
    let home = view.model.volumes.get(key).map(|record| record.node).filter(|node| !view.has_previous_agent(*node));
    let writers = view.replicas_of(app).filter(|(_, one)| Some(one.node) == home && is_retirable(one));
    for slot in writers.map(|(slot, _)| slot).collect::<Vec<_>>() {
        // A current replica would be unparked again.
        replace(ctx, slot, reason.clone());
        retire(ctx, slot, RetirementCause::Drained, reason.clone(), None);
    }
}

pub fn check_restart(view: &ClusterView<'_>, id: ReplicaId) -> Result<(), Refusal> {
    let unknown = || Refusal::NotFound(format!("no replica {id} is running; `bellows replicas` lists them"));
    let replica = view.state.replicas.get(id).ok_or_else(unknown)?;
    let is_of_service = replica.ownership == OwnershipStatus::Declared
        && view.model.apps.get(&replica.app).is_some_and(|declared| declared.run.is_none());
    if !is_of_service {
        return Err(Refusal::Conflict(format!(
            "replica {id} belongs to no declared service, so nothing would replace it; see `bellows explain {id}`"
        )));
    }
    Ok(())
}

pub fn restart(ctx: &mut LeaderContext<'_>, id: ReplicaId, by: &str) {
    replace_one(ctx, id, Reason::new("restarted", format!("{by} ran `bellows restart {id}`")));
}

pub fn replace_one(ctx: &mut LeaderContext<'_>, id: ReplicaId, reason: Reason) {
    if let Some(slot) = ctx.state.replicas.find(id) {
        replace(ctx, slot, reason);
    }
}

fn replace(ctx: &mut LeaderContext<'_>, slot: ReplicaSlot, reason: Reason) {
    let replica = ctx.state.replicas.at(slot);
    let (id, app, node, origin) = (replica.id, replica.app, replica.node, replica.origin());
    let event = Reason { text: format!("it is being replaced: {}", reason.text), ..reason.clone() };
    if ctx.state.apps.entry(app).or_default().to_replace.insert(id, reason).is_none() {
        ctx.emit(EventKind::Rollout, EventSubject::replica(app, id, node), event);
    }
    let (_, role) = ctx.view().classify(&origin);
    ctx.state.change(slot, |replica| replica.role = role);
}
