//! The replicas whose own metrics Prometheus scrapes.

use bellows_types::app::PrometheusEndpoint;
use bellows_types::{Lifecycle, NodeId, ReplicaId};

use super::View;
use crate::model::App;
use crate::state::replica::{Reachability, Replica};

pub struct ScrapeTarget {
    pub replica: ReplicaId,
    pub tenant: String,
    pub app: String,
    pub node: NodeId,
    pub endpoint: PrometheusEndpoint,
}

impl View<'_> {
    /// Returns the replicas that may have a [`Self::scrape_target`].
    pub fn scraped_replicas(&self) -> Vec<ReplicaId> {
        let Some(state) = self.state() else { return Vec::new() };
        let has_endpoint = |app: &&App| app.history().iter().any(|one| one.spec.observability.prometheus.is_some());
        let statuses = self.model().declared_apps().filter(has_endpoint).filter_map(|app| state.apps.get(&app.id));
        statuses.flat_map(|status| status.replicas.keys()).copied().collect()
    }

    pub fn scrape_target(&self, replica: ReplicaId) -> Option<ScrapeTarget> {
        self.target_for(self.state()?.replicas.get(replica)?)
    }

    /// A replica counts from its first readiness on, when it has opened its ports. During a release, an old one keeps the endpoint
    /// of its own program.
    fn target_for(&self, replica: &Replica) -> Option<ScrapeTarget> {
        let is_scraped = replica.observed.lifecycle == Lifecycle::Running
            && replica.observed.ready_after.is_some()
            && replica.is_awake()
            && !matches!(replica.reachability, Reachability::Lost);
        let spec = &self.model().apps.get(&replica.app).filter(|_| is_scraped)?.newest_like(replica.revision)?.spec;
        let endpoint = spec.observability.prometheus.clone()?;
        Some(ScrapeTarget {
            replica: replica.id,
            tenant: spec.tenant.clone(),
            app: spec.name.clone(),
            node: replica.node,
            endpoint,
        })
    }
}
