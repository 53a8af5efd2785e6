//! Invariants of quotas.

use bellows_types::app::Scale;

use super::Checker;
use crate::autoscale::quota::memory_in_use;
use crate::model::App;
use crate::model::disk_quota::disk_of_spec;
use crate::model::quota::QuotaUse;

impl Checker<'_> {
    pub(super) fn check_quotas(&mut self) {
        let (model, state) = (self.view.model, self.view.state);
        let wanted = |app: &App| {
            state.apps.get(&app.id).and_then(|status| status.scaling.as_ref()).map_or(app.wanted, |one| one.wanted)
        };
        let view = self.view;
        let size = |app: &App| app.current.spec.resources().with_memory_of_at_least(memory_in_use(&view, app));
        let could_shrink = |app: &&App| match &app.current.spec.scale {
            Scale::Fixed { .. } => false,
            Scale::Auto(policy) => {
                wanted(app) > policy.min.max(app.scale_override.map_or(0, |one| one.replicas)).max(1)
            }
        };
        for (tenant, limits) in &model.access.quotas {
            let used =
                model.apps_of(tenant).fold(QuotaUse::default(), |sum, app| sum + QuotaUse::of(wanted(app), size(app)));
            let of_replicas = |app: &App| u128::from(wanted(app)) * u128::from(disk_of_spec(&app.current.spec).0);
            let disk = QuotaUse::of_disk(model.apps_of(tenant).map(of_replicas).sum());
            let used = used + disk + model.stored_use(tenant, self.view.now);
            for app in model.apps_of(tenant).filter(could_shrink) {
                self.require(limits.allows(used), 23, || {
                    format!("{} wants {}, with {used:?} of {limits:?}", app.id, wanted(app))
                });
            }
        }
    }
}
