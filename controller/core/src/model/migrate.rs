//! What earlier releases have left in the log and in the model, and what cannot be translated without the state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Model;
use super::access::AccessChange;
use super::command::Change;
use super::quota::QuotaLimits;
use super::volumes::VolumeRecord;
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
