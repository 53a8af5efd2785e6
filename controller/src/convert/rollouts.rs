//! The phase of a rollout, as the log stores it.

use bellows_core::model::command::Change;
use bellows_core::model::rollout::RolloutPhase;
use bellows_proto::log::{self as wire, rollout_phase::Phase};
use bellows_types::{AppId, RevisionNumber, Timestamp};

pub(super) fn rollout_to_log(app: AppId, revision: RevisionNumber, phase: &RolloutPhase) -> wire::SetRollout {
    wire::SetRollout { app: app.0, revision: revision.0, phase: phase_to_log(phase) }
}

pub(super) fn rollout_from_log(set: wire::SetRollout) -> Change {
    Change::SetRollout { app: AppId(set.app), revision: RevisionNumber(set.revision), phase: phase_from_log(set.phase) }
}

/// Returns `None` for the default.
pub(super) fn phase_to_log(phase: &RolloutPhase) -> Option<wire::RolloutPhase> {
    let phase = match phase {
        RolloutPhase::Testing => return None,
        RolloutPhase::Canary { step, since } => {
            Phase::Canary(wire::CanaryPhase { step: *step, since_unix_ms: since.0 })
        }
        RolloutPhase::Stopped(why) => Phase::Stopped(why.clone()),
        RolloutPhase::Deferred => Phase::Deferred(true),
    };
    Some(wire::RolloutPhase { phase: Some(phase) })
}

pub(super) fn phase_from_log(phase: Option<wire::RolloutPhase>) -> RolloutPhase {
    match phase.and_then(|phase| phase.phase) {
        None => RolloutPhase::Testing,
        Some(Phase::Canary(canary)) => {
            RolloutPhase::Canary { step: canary.step, since: Timestamp(canary.since_unix_ms) }
        }
        Some(Phase::Stopped(why)) => RolloutPhase::Stopped(why),
        Some(Phase::Deferred(_)) => RolloutPhase::Deferred,
    }
}
