//! Routes and replicas in their wire format. Agent and ingress both keep them, so that whichever survives can pass them on.

use std::collections::{BTreeMap, BTreeSet};

use bellows_agent_core::{AppId, ReplicaId};
use bellows_proto::ingress::{AppEntrance, RouteUpdate};
use bellows_proto::node::{AppRoutes, RouteReplica};

/// As many as a leader names.
const MAX_REMOVED_NODES: usize = 1_000;

#[derive(Debug, Default)]
pub struct WireRoutes {
    /// `None` until a whole list has arrived.
    apps: Option<BTreeMap<AppId, AppEntrance>>,
    removed_nodes: BTreeSet<u32>,
    is_draining: Option<bool>,
    backends: BTreeMap<AppId, KnownBackends>,
}

#[derive(Debug)]
struct KnownBackends {
    /// The latest report, without its replicas.
    report: AppRoutes,
    replicas: BTreeMap<ReplicaId, RouteReplica>,
}

impl WireRoutes {
    pub fn update(&mut self, update: &RouteUpdate) {
        self.is_draining = update.draining.or(self.is_draining);
        self.removed_nodes.extend(&update.removed_nodes);
        while self.removed_nodes.len() > MAX_REMOVED_NODES {
            self.removed_nodes.pop_first();
        }
        let changed = update.apps.iter().filter_map(|app| Some((AppId(app.entrance.as_ref()?.app), app.clone())));
        if update.whole {
            let earlier = self.apps.replace(changed.collect()).unwrap_or_default();
            let gone: Vec<_> = earlier.into_keys().filter(|app| self.app(*app).is_none()).collect();
            gone.into_iter().for_each(|app| self.forget_backends(app));
        } else if let Some(apps) = &mut self.apps {
            for app in update.gone.iter().copied().map(AppId) {
                apps.remove(&app);
                self.backends.remove(&app);
            }
            apps.extend(changed);
        }
    }

    pub fn app(&self, app: AppId) -> Option<&AppEntrance> {
        self.apps.as_ref()?.get(&app)
    }

    pub fn has_apps_with_ports(&self) -> bool {
        let mut apps = self.apps.iter().flat_map(BTreeMap::values).filter_map(|app| app.entrance.as_ref());
        apps.any(|app| app.all_ports || !app.ports.is_empty() || !app.routes.is_empty())
    }

    pub fn is_draining(&self) -> Option<bool> {
        self.is_draining
    }

    /// Returns one update with all apps.
    pub fn whole(&self) -> Option<RouteUpdate> {
        Some(RouteUpdate {
            whole: true,
            apps: self.apps.as_ref()?.values().cloned().collect(),
            gone: Vec::new(),
            draining: self.is_draining,
            removed_nodes: self.removed_nodes.iter().copied().collect(),
        })
    }

    /// Merges a report as the balancer does.
    pub fn update_backends(&mut self, mut report: AppRoutes) {
        let app = AppId(report.app);
        if !report.whole && self.backends.get(&app).is_some_and(|known| report.version <= known.report.version) {
            return;
        }
        let earlier = self.backends.remove(&app).filter(|_| !report.whole);
        let mut replicas = earlier.map(|known| known.replicas).unwrap_or_default();
        for gone in report.gone.drain(..).flat_map(ReplicaId::try_from) {
            replicas.remove(&gone);
        }
        let with_id = |replica: RouteReplica| Some((ReplicaId::try_from(replica.id?).ok()?, replica));
        replicas.extend(report.replicas.drain(..).filter_map(with_id));
        if !report.removed {
            self.backends.insert(app, KnownBackends { report, replicas });
        }
    }

    pub fn forget_backends(&mut self, app: AppId) {
        self.backends.remove(&app);
    }

    /// Returns one whole report for each app.
    pub fn backends(&self) -> impl Iterator<Item = AppRoutes> + '_ {
        let whole = |known: &KnownBackends| AppRoutes {
            whole: true,
            replicas: known.replicas.values().cloned().collect(),
            ..known.report.clone()
        };
        self.backends.values().map(whole)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_reports_add_up_to_a_whole_one() {
        let id = |counter| ReplicaId { counter, ..ReplicaId::default() }.into();
        let report = |version, whole, replicas: &[u64], gone: &[u64]| AppRoutes {
            version,
            whole,
            replicas: replicas.iter().map(|n| RouteReplica { id: Some(id(*n)), ..RouteReplica::default() }).collect(),
            gone: gone.iter().copied().map(id).collect(),
            ..AppRoutes::default()
        };
        let mut routes = WireRoutes::default();
        routes.update_backends(report(7, true, &[1, 2], &[]));
        routes.update_backends(report(8, false, &[3], &[1]));
        routes.update_backends(report(8, false, &[4], &[]));
        assert_eq!(routes.backends().collect::<Vec<_>>(), [report(8, true, &[2, 3], &[])]);
        routes.update_backends(report(1, true, &[9], &[]));
        assert_eq!(routes.backends().collect::<Vec<_>>(), [report(1, true, &[9], &[])]);
    }
}
