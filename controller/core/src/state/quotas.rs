//! Sums of what the apps of tenants with a quota take of it. They let the autoscaler decide without visiting other apps.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::ids::AppId;
use crate::model::quota::QuotaUse;

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct QuotaShare {
    /// Wanted and standby replicas.
    pub all: QuotaUse,
    /// The part that is not given up for other apps: the declared replicas, or the first one.
    pub kept: QuotaUse,
    /// Started runs that a release waits for. They are in neither of the other sums, so no elastic app shrinks for them.
    pub for_releases: QuotaUse,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct QuotaSums {
    by_tenant: BTreeMap<String, QuotaShare>,
    by_app: BTreeMap<AppId, (String, QuotaShare)>,
}

impl QuotaSums {
    pub fn set(&mut self, app: AppId, tenant: &str, share: QuotaShare) {
        let others = self.without(tenant, app);
        let sum = QuotaShare {
            all: others.all + share.all,
            kept: others.kept + share.kept,
            for_releases: others.for_releases + share.for_releases,
        };
        self.by_tenant.insert(tenant.to_owned(), sum);
        self.by_app.insert(app, (tenant.to_owned(), share));
    }

    pub fn remove(&mut self, app: AppId) {
        if let Some((tenant, _)) = self.by_app.get(&app) {
            self.by_tenant.insert(tenant.clone(), self.without(tenant, app));
            self.by_app.remove(&app);
        }
    }

    pub fn of(&self, tenant: &str) -> QuotaShare {
        self.by_tenant.get(tenant).copied().unwrap_or_default()
    }

    /// Returns the sums of the tenant's other apps.
    pub fn without(&self, tenant: &str, app: AppId) -> QuotaShare {
        let sum = self.of(tenant);
        let own = self.by_app.get(&app).map(|(_, share)| *share).unwrap_or_default();
        QuotaShare {
            all: sum.all - own.all,
            kept: sum.kept - own.kept,
            for_releases: sum.for_releases - own.for_releases,
        }
    }
}
