//! Refuses writes that would make the state too large to be copied to a new controller.

use std::collections::VecDeque;

use bellows_core::Core;
use bellows_core::model::Model;
use bellows_core::model::command::{Change, Refusal};
use bellows_member::MAX_COMMAND_BYTES;
use bellows_types::AppSpec;
use prost::Message as _;

use crate::convert::{change_alone_to_log, model_to_log};

/// Controllers of earlier releases receive snapshots of up to 96 MiB. The rest is left for the leader's own records.
pub(crate) const MAX_STATE_BYTES: usize = 80 << 20;

/// Measuring encodes the whole state, so it is done only when the sum of all later proposals could reach the limit.
#[derive(Default)]
pub(super) struct StateSize {
    /// At least the size after all proposals so far. `None` until this leader has measured.
    bound: Option<usize>,
    /// Index and weight of the proposals that may not be applied yet.
    proposed: VecDeque<(u64, usize)>,
}

impl StateSize {
    pub(super) fn check(&mut self, core: &Core, changes: &[&Change]) -> Result<(), Refusal> {
        let mut added = 0;
        for change in changes.iter().filter(|change| can_grow(change)) {
            let bytes = change_alone_to_log("", change).encoded_len();
            if bytes > MAX_COMMAND_BYTES - KEY_BYTES {
                return Err(Refusal::BadSpec(format!(
                    "the changed apps have {} MiB together; the limit is {} MiB. Apply them in several commands",
                    bytes.div_ceil(1 << 20),
                    MAX_COMMAND_BYTES >> 20
                )));
            }
            added += weight(change, bytes);
        }
        if added == 0 || self.bound.is_some_and(|bound| bound + added <= MAX_STATE_BYTES) {
            return Ok(());
        }
        self.forget_applied(core);
        let size = measure(core.model()) + self.proposed.iter().map(|(_, weight)| weight).sum::<usize>();
        self.bound = Some(size);
        match size + added <= MAX_STATE_BYTES {
            true => Ok(()),
            false => Err(Refusal::Conflict(format!(
                "the cluster's state has {} MiB, and this change would exceed the limit of {} MiB; remove large secrets or apps, or keep their data in images or volumes",
                size >> 20,
                MAX_STATE_BYTES >> 20
            ))),
        }
    }

    pub(super) fn proposed(&mut self, core: &Core, index: u64, change: &Change, bytes: usize) {
        self.forget_applied(core);
        self.proposed.push_back((index, weight(change, bytes)));
        self.bound = self.bound.map(|bound| bound + weight(change, bytes));
    }

    fn forget_applied(&mut self, core: &Core) {
        self.proposed.drain(..self.proposed.partition_point(|(index, _)| *index <= core.applied().0));
    }
}

/// Room in an entry for its idempotency key and its author.
const KEY_BYTES: usize = 1 << 10;

/// Everything else stays possible at the limit: removing, scaling, moving volumes, and adding nodes and controllers.
pub(super) fn can_grow(change: &Change) -> bool {
    match change {
        Change::StartOperation(start) => start.with.as_ref().is_some_and(can_grow),
        Change::SetSecret { value, .. } => value.is_some(),
        Change::SetRegistry { settings, .. } => *settings != Default::default(),
        Change::SetVolumes { volumes, .. } => volumes.values().any(Option::is_some),
        Change::Run(change) => matches!(change.step, bellows_core::model::runs::RunStep::Start(_)),
        Change::ApplyApp { .. } | Change::ApplyApps { .. } | Change::RegisterImage { .. } => true,
        _ => false,
    }
}

/// A spec is stored as the current revision, as the last good one, and with the reply to its request.
fn weight(change: &Change, bytes: usize) -> usize {
    if change.specs().is_empty() { bytes } else { 3 * bytes }
}

/// Includes the revisions that will be stored again once they have worked.
fn measure(model: &Model) -> usize {
    let unproven =
        model.apps.values().filter(|app| app.last_good.as_ref().is_none_or(|good| good.number != app.current.number));
    let spec_bytes = |spec: &AppSpec| bellows_proto::types::AppSpec::from(spec).encoded_len();
    model_to_log(model).encoded_len() + unproven.map(|app| spec_bytes(&app.current.spec)).sum::<usize>()
}
