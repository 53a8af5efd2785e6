//! The gate of an upgrade: decides when the cluster leaves the previous release's feature level.
//!
//! Until then, the log must have nothing that the previous release cannot read. The refusal of a request with such data
//! belongs here.

use super::AdmittedAction;
use crate::context::ClusterView;
use crate::model::command::{Change, Outcome};
use crate::model::migrate;

/// Raises the level to `offered`, the lowest one of the controllers, if all connected agents offer it too.
///
/// A node that is down does not hold the cluster back. See [`ClusterView::has_outdated_agent`] for its return.
pub(super) fn raise_level(view: &ClusterView<'_>, offered: u32) -> AdmittedAction {
    let connected = view.state.nodes().filter(|(_, status)| status.live_session().is_some());
    let level = connected.map(|(_, status)| status.facts.feature_level).fold(offered, u32::min);
    let rises = level > view.model.group.level_in_use() && !view.may_miss_replicas();

    let mut changes = migrate::explicit_quotas(view.model);
    changes.extend(rises.then_some(Change::RaiseFeatureLevel(level)));
    if changes.is_empty() { AdmittedAction::Answer(Outcome::Done) } else { AdmittedAction::Propose(changes) }
}
