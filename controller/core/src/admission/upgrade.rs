//! The gate of an upgrade: decides when the cluster leaves the previous release's feature level.
//!
//! Until then, the log must have nothing that the previous release cannot read.

use bellows_types::AppSpec;
use bellows_types::app::mounts::{OnConflict, OnNewImage, VolumeMount};

use super::AdmittedAction;
use crate::context::ClusterView;
use crate::model::command::{Change, Outcome, Refusal};
use crate::model::{Model, migrate};

/// Raises the level to `offered`, the lowest one of the controllers, if all connected agents offer it too.
///
/// A node that is down does not hold the cluster back. See [`ClusterView::has_outdated_agent`] for its return.
pub(super) fn raise_level(view: &ClusterView<'_>, offered: u32) -> AdmittedAction {
    let connected = view.state.nodes().filter(|(_, status)| status.live_session().is_some());
    let level = connected.map(|(_, status)| status.facts.feature_level).fold(offered, u32::min);
    let rises = level > view.model.group.level_in_use() && !view.may_miss_replicas();

    let mut changes = migrate::explicit_quotas(view.model);
    if rises {
        // The level comes last, so that the next leader repeats what this one could not finish.
        changes.extend(super::migrate::stop_single_writers_first(view));
        changes.push(Change::RaiseFeatureLevel(level));
    }
    if changes.is_empty() { AdmittedAction::Answer(Outcome::Done) } else { AdmittedAction::Propose(changes) }
}

/// Refuses a request that would store `what`, which the previous release cannot read, until the cluster has left it.
pub fn require_latest(model: &Model, what: &str) -> Result<(), Refusal> {
    if model.group.stores_new_data() {
        return Ok(());
    }
    Err(Refusal::Conflict(format!(
        "{what} needs version 0.5 on all servers; finish the upgrade, and remove `--feature-level` from controllers that have it"
    )))
}

pub(super) fn check_fields(model: &Model, spec: &AppSpec) -> Result<(), Refusal> {
    let mounts = &spec.template.main.mounts;
    let has_rules = |volume: &VolumeMount| {
        volume.on_new_image != OnNewImage::Keep
            || volume.on_conflict != OnConflict::Stop
            || !volume.gitignore.is_empty()
            || volume.tracked
            || !volume.checkout.is_empty()
    };
    let has_source = mounts.has_any_source() || mounts.volumes.iter().any(has_rules);
    let new = [
        (!spec.disposable.is_empty(), "`disposable`"),
        (has_source, "a volume that follows a folder or an image"),
        (mounts.volumes.iter().any(|volume| !volume.owner.is_empty()), "a volume with an `owner`"),
        (spec.packed_files().next().is_some(), "mounting more than 250 KiB of files"),
    ];
    new.into_iter().filter(|(is_used, _)| *is_used).try_for_each(|(_, what)| require_latest(model, what))
}
