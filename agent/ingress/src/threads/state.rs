//! State that all threads of the ingress share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bellows_agent_core::AppId;
use bellows_agent_core::traffic::{NodeHealth, RouteChange};
use tokio::sync::watch;

use super::listeners::Listeners;
use super::routes::RouteLog;
use super::thread_balance::ThreadBalance;
use crate::apps::app::AppIngress;
use crate::apps::demand::DemandNotifier;
use crate::apps::local_replicas::LocalReplicas;
use crate::calls::callers::Callers;
use crate::clock::IngressClock;
use crate::config::{IngressConfig, IngressError, Timeouts};
use crate::handover::{DirectRequestWatch, Handover};
use crate::link::LinkTls;
use crate::resolver::OutsideResolver;
use crate::responses::https::HttpsResponder;
use crate::tls::Tls;
use crate::trusted_proxies::TrustedProxies;

pub(crate) struct IngressState {
    pub(crate) threads: usize,
    pub(crate) timeouts: Timeouts,
    pub(crate) descriptor_limit: u64,
    pub(crate) trusted_proxies: TrustedProxies,
    /// Absent if this ingress has no links to other nodes.
    pub(crate) link_tls: Option<LinkTls>,
    pub(crate) tls: Tls,
    pub(crate) https: HttpsResponder,
    /// `IngressConfig::on_demand_tls_port`, and the port whose routes it serves.
    pub(crate) on_demand_tls: Option<(u16, u16)>,
    pub(crate) routes: Arc<RouteLog>,
    pub(crate) demand: Arc<DemandNotifier>,
    pub(crate) thread_balance: ThreadBalance,
    pub(crate) clock: IngressClock,
    pub(crate) listeners: watch::Sender<Listeners>,
    pub(crate) local_replicas: LocalReplicas,
    pub(crate) callers: Callers,
    pub(crate) resolver: OutsideResolver,
    pub(crate) access_log: Arc<crate::apps::access_log::AccessLog>,
    pub(crate) health: Mutex<NodeHealth>,
    apps: Mutex<BTreeMap<AppId, Arc<AppIngress>>>,
    /// Set while `apps` is locked.
    handover: OnceLock<Arc<Handover>>,
}

impl IngressState {
    pub(crate) fn new(config: &IngressConfig) -> Result<Arc<Self>, IngressError> {
        let link_tls = config.identity.as_ref().map(LinkTls::new).transpose()?;
        let tls = Tls::new(config.tls_ports.clone(), config.all_shared_ports())?;
        Ok(Arc::new(Self {
            threads: config.threads.max(1),
            timeouts: config.timeouts,
            descriptor_limit: config.descriptor_limit,
            trusted_proxies: config.trusted_proxies.clone(),
            link_tls,
            access_log: Arc::default(),
            tls,
            https: HttpsResponder::new(config),
            on_demand_tls: config.on_demand_tls_port.zip(config.shared_ports.first().copied()),
            routes: Arc::default(),
            demand: Arc::default(),
            thread_balance: ThreadBalance::new(config.threads.max(1)),
            clock: IngressClock::start(),
            listeners: watch::Sender::default(),
            local_replicas: LocalReplicas::default(),
            callers: Callers::default(),
            resolver: OutsideResolver::default(),
            health: Mutex::default(),
            apps: Mutex::default(),
            handover: OnceLock::new(),
        }))
    }

    /// Returns the app's state, which is created by its first use.
    pub(crate) fn app(&self, app: AppId) -> Arc<AppIngress> {
        let mut apps = self.apps.lock().unwrap_or_else(PoisonError::into_inner);
        apps.entry(app).or_insert_with(|| self.new_app(app)).clone()
    }

    fn new_app(&self, id: AppId) -> Arc<AppIngress> {
        let app = AppIngress::new(id, self.demand.clone(), self.clock);
        if let Some(routed) = self.routes.app(id) {
            app.set_app(routed);
        }
        if let Some(handover) = self.handover.get() {
            app.hand_over(handover);
        }
        app
    }

    /// Sends all further requests for replicas of this node to another ingress.
    pub(crate) fn hand_over(&self, successor: &str) -> DirectRequestWatch {
        let apps = self.apps.lock().unwrap_or_else(PoisonError::into_inner);
        let handover = self.handover.get_or_init(Arc::default);
        let watch = handover.set_successor(successor);
        apps.values().for_each(|app| app.hand_over(handover));
        watch
    }

    pub(crate) fn existing_app(&self, app: AppId) -> Option<Arc<AppIngress>> {
        self.apps.lock().unwrap_or_else(PoisonError::into_inner).get(&app).cloned()
    }

    pub(crate) fn apps(&self) -> Vec<Arc<AppIngress>> {
        self.apps.lock().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    pub(crate) fn update_routes(&self, change: RouteChange) {
        let affected = self.routes.apply(change);
        let mut apps = self.apps.lock().unwrap_or_else(PoisonError::into_inner);
        let removed: Vec<_> = affected.removed_apps.iter().filter_map(|app| apps.remove(app)).collect();
        drop(apps);
        removed.iter().for_each(|app| app.remove());
        let changed: BTreeSet<AppId> = affected.changed_apps.iter().map(|routed| routed.app).collect();
        for routed in affected.changed_apps {
            if let Some(app) = self.existing_app(routed.app) {
                app.set_app(routed);
            }
        }
        // A restored cluster can lack an app and adopt it later. The agent does not report its replicas again.
        for (app, replica) in self.local_replicas.of_apps(&changed) {
            self.app(app).update_local(replica);
        }
    }
}
