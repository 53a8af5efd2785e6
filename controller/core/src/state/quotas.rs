//! Sums of what the apps of tenants with a quota take of it. They let the autoscaler decide without visiting other apps.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::ids::AppId;
use crate::model::quota::QuotaUse;

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct QuotaShare {
    /// Wanted and standby replicas, and `runs`.
    pub all: QuotaUse,
    /// The part of an app that is not given up for others: the declared replicas, or the first one.
    pub kept: QuotaUse,
    /// Started runs that no release waits for.
    pub runs: QuotaUse,
    /// The other started runs. They are not in `all`, so no elastic app shrinks for them.
    pub for_releases: QuotaUse,
    /// The first replica of an app that only runs keep from waking. No further run gets that room.
    pub waking: QuotaUse,
}

impl QuotaShare {
    /// Returns what no elastic app gives up for a run.
    pub fn ahead_of_runs(&self) -> QuotaUse {
        self.kept + self.runs + self.for_releases + self.waking
    }

    fn combine(self, other: Self, each: fn(QuotaUse, QuotaUse) -> QuotaUse) -> Self {
        Self {
            all: each(self.all, other.all),
            kept: each(self.kept, other.kept),
            runs: each(self.runs, other.runs),
            for_releases: each(self.for_releases, other.for_releases),
            waking: each(self.waking, other.waking),
        }
    }
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct QuotaSums {
    by_tenant: BTreeMap<String, QuotaShare>,
    by_app: BTreeMap<AppId, (String, QuotaShare)>,
    /// By tenant: the runs that wait for room.
    waiting: BTreeMap<String, BTreeSet<AppId>>,
    /// By tenant with a disk quota: its images and app logs. They are part of `all` and `kept` in `by_tenant`.
    stored: BTreeMap<String, QuotaUse>,
    /// The tenants for which `stored` may have changed in this step.
    pub outdated: BTreeSet<String>,
    /// The tenants whose memory has changed since it was last compared with what the agents know.
    pub changed_memory: BTreeSet<String>,
}

impl QuotaSums {
    pub fn set(&mut self, app: AppId, tenant: &str, share: QuotaShare) {
        let others = self.without(tenant, app);
        self.set_sum(tenant, others.combine(share, |sum, one| sum + one));
        self.by_app.insert(app, (tenant.to_owned(), share));
    }

    fn set_sum(&mut self, tenant: &str, sum: QuotaShare) {
        let before = self.by_tenant.insert(tenant.to_owned(), sum).unwrap_or_default();
        if before.all.memory() != sum.all.memory() {
            self.changed_memory.insert(tenant.to_owned());
        }
    }

    /// Returns zero for a tenant without a disk quota.
    pub fn stored(&self, tenant: &str) -> QuotaUse {
        self.stored.get(tenant).copied().unwrap_or_default()
    }

    /// Returns whether the amount has changed.
    pub fn set_stored(&mut self, tenant: &str, stored: QuotaUse) -> bool {
        let before = self.stored.insert(tenant.to_owned(), stored).unwrap_or_default();
        let sum = self.by_tenant.entry(tenant.to_owned()).or_default();
        sum.all = sum.all + stored - before;
        sum.kept = sum.kept + stored - before;
        stored != before
    }

    pub fn remove(&mut self, app: AppId) {
        if let Some((tenant, _)) = self.by_app.get(&app).cloned() {
            self.set_waiting(app, &tenant, false);
            self.set_sum(&tenant, self.without(&tenant, app));
            self.by_app.remove(&app);
        }
    }

    /// Returns the tenant and the share that were last set.
    pub fn recorded(&self, app: AppId) -> Option<&(String, QuotaShare)> {
        self.by_app.get(&app)
    }

    /// Returns whether the run has begun to wait.
    pub fn set_waiting(&mut self, run: AppId, tenant: &str, waits: bool) -> bool {
        if waits {
            return self.waiting.entry(tenant.to_owned()).or_default().insert(run);
        }
        if let Some(runs) = self.waiting.get_mut(tenant) {
            runs.remove(&run);
        }
        false
    }

    pub fn is_waiting(&self, run: AppId, tenant: &str) -> bool {
        self.waiting.get(tenant).is_some_and(|runs| runs.contains(&run))
    }

    pub fn waiting(&self, tenant: &str) -> impl Iterator<Item = AppId> {
        self.waiting.get(tenant).into_iter().flatten().copied()
    }

    pub fn of(&self, tenant: &str) -> QuotaShare {
        self.by_tenant.get(tenant).copied().unwrap_or_default()
    }

    /// Returns the sums of the tenant's other apps.
    pub fn without(&self, tenant: &str, app: AppId) -> QuotaShare {
        let sum = self.of(tenant);
        let own = self.by_app.get(&app).map(|(_, share)| *share).unwrap_or_default();
        sum.combine(own, |sum, one| sum - one)
    }
}
