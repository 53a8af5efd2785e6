//! What earlier releases have left in the log and in the model, and what cannot be translated without the state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::access::AccessChange;
use super::command::Change;
use super::quota::QuotaLimits;
use super::volumes::VolumeRecord;
use super::{App, Model, Revision};
use crate::ids::{AppId, RevisionNumber};

/// An entry that no leader proposes. A new leader has applied all of them before it decides anything.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetiredChange {
    /// Declares the last good revision again, if this one is still on trial.
    RollBack { app: AppId, revision: RevisionNumber },
    /// Changes volumes together. Those without a record are removed.
    SetVolumes { volumes: BTreeMap<String, Option<VolumeRecord>>, description: String },
}

/// Returns whether a leader of version 0.4 has answered a request for this app with this change. The client may repeat
/// that request during the upgrade.
pub fn has_declared(change: &Change, app: &str) -> bool {
    matches!(change, Change::ApplyApp { spec, .. } if spec.name == app)
}

/// Returns whether a kept revision has rolled out the newest load of the app's image, and the app has another image now.
///
/// Feature level 11 records no rollbacks. Only the times tell whether the same content was loaded again afterwards.
pub(super) fn has_undone_load(model: &Model, app: &App) -> bool {
    let Some((_, image)) = model.named_image(app) else { return false };
    let has_image = |revision: &Revision| revision.spec.template.main.image_digest == image.digest;
    !has_image(&app.current) && app.history().into_iter().any(|old| has_image(old) && old.at >= image.at)
}

/// Records the rollbacks of feature level 11 when the cluster leaves it.
pub(super) fn record_rollbacks(model: &mut Model) {
    let rolled_back: Vec<AppId> =
        model.declared_apps().filter(|app| has_undone_load(model, app)).map(|app| app.id).collect();
    rolled_back.into_iter().for_each(|app| model.keep_restored_image(app));
}

/// Returns the changes that state in each quota of version 0.3 the priority that its apps have.
///
/// Such a quota allowed any priority unless it named one. Today it would allow 0.
pub fn explicit_quotas(model: &Model) -> Vec<Change> {
    let old = model.access.quotas.iter().filter(|(_, limits)| !limits.counts_use);
    let change = |(tenant, limits): (&String, &QuotaLimits)| {
        let in_use = model.apps_of(tenant).map(|app| app.current.spec.priority).max().filter(|highest| *highest > 0);
        let set = QuotaLimits { priority: limits.priority.or(in_use), counts_use: true, ..QuotaLimits::default() };
        Change::Access(Box::new(AccessChange::SetQuota { tenant: tenant.clone(), set, remove: QuotaLimits::default() }))
    };
    old.map(change).collect()
}
