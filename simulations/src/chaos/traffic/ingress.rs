//! The ingress of a server: the real balancers, and their reports and timers as the live ingress runs them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bellows_agent_core as agent;
use bellows_agent_core::traffic::{
    AppBalancer, BackendUpdate, Demand, Dequeued, FallbackRoute, LocalReplica, RouteChange, RouteTable, RoutedApp,
    Ticket, TrafficPolicy,
};
use bellows_core::state::routes::{PublishedApp, PublishedFallback, RouteUpdate};
use bellows_types::AppId;

use super::TrafficEvent;
use super::requests::RequestNumber;
use crate::chaos::InjectedBug;
use crate::chaos::event::ServerIndex;
use crate::chaos::simulation::Simulation;

/// Longest delay of a change of demand while no request is held.
const BATCH_MS: u64 = 50;

/// Ends with the agent's process.
#[derive(Debug, Default)]
pub(crate) struct SimulatedIngress {
    pub(super) balancers: BTreeMap<AppId, AppBalancer>,
    routes: RouteTable,
    pub(super) held: BTreeMap<(AppId, Ticket), RequestNumber>,
    /// Other ingresses that wait for room in a replica of this server.
    pub(super) waiting_for_room: BTreeMap<agent::ReplicaId, BTreeSet<ServerIndex>>,
    pub(super) waiting_for_wake: BTreeMap<agent::ReplicaId, Vec<RequestNumber>>,
    unreported: BTreeSet<AppId>,
    report_at: Option<u64>,
    expiries: BTreeMap<AppId, u64>,
}

impl SimulatedIngress {
    pub(crate) fn in_flight(&self, app: AppId, replica: agent::ReplicaId) -> u32 {
        self.balancers.get(&app).map_or(0, |balancer| balancer.in_flight(replica))
    }

    pub(crate) fn forget_remote(&mut self, app: AppId) {
        self.balancers.entry(app).and_modify(AppBalancer::forget_remote);
    }

    /// Returns the balancer that the first request for an app would get.
    pub(super) fn new_balancer(&self, now: agent::Timestamp, app: AppId) -> AppBalancer {
        let mut balancer = AppBalancer::default();
        if let Some(routed) = self.routes.app(app) {
            balancer.set_app(now, Arc::new(routed.clone()));
        }
        balancer
    }
}

/// Simulated clients name the app, not a host and a path, so only the fallback route matters.
fn routed_app(app: PublishedApp) -> Arc<RoutedApp> {
    let fallback = app.fallback.map(|PublishedFallback { replicas, limit, hold }| FallbackRoute {
        replicas,
        policy: TrafficPolicy { limit, hold, ..TrafficPolicy::default() },
    });
    Arc::new(RoutedApp { app: app.app, name: app.name, fallback, ..RoutedApp::default() })
}

impl Simulation {
    /// Calls a balancer, and schedules the report and the timer that may follow.
    pub(super) fn with_balancer<R>(
        &mut self,
        server: ServerIndex,
        app: AppId,
        call: impl FnOnce(&mut AppBalancer, agent::Timestamp) -> R,
    ) -> R {
        let now = self.servers[server].clock(self.now);
        let ingress = &mut self.servers[server].ingress;
        let new = (!ingress.balancers.contains_key(&app)).then(|| ingress.new_balancer(now, app));
        let balancer = ingress.balancers.entry(app).or_insert_with(|| new.unwrap_or_default());
        let result = call(balancer, now);
        let report_delay = if balancer.take_wake_request() { 0 } else { BATCH_MS };
        let expiry = balancer.wake_at(now).map(|at| self.now + (at - now).0);
        ingress.unreported.insert(app);
        if let Some(at) = expiry.filter(|at| ingress.expiries.get(&app).is_none_or(|planned| at < planned)) {
            ingress.expiries.insert(app, at);
            self.traffic_at(at, TrafficEvent::ExpireHeld { server, app });
        }
        self.report_demand_at(server, self.now + report_delay);
        result
    }

    /// As `with_balancer`, for a call that may decide about held requests.
    pub(super) fn update_balancer(
        &mut self,
        server: ServerIndex,
        app: AppId,
        call: impl FnOnce(&mut AppBalancer, agent::Timestamp) -> Vec<Dequeued>,
    ) {
        let dequeued = self.with_balancer(server, app, call);
        self.deliver_dequeued(server, app, dequeued);
    }

    pub(super) fn report_demand_at(&mut self, server: ServerIndex, at: u64) {
        let ingress = &mut self.servers[server].ingress;
        if ingress.report_at.is_none_or(|planned| at < planned) {
            ingress.report_at = Some(at);
            self.traffic_at(at, TrafficEvent::ReportDemand { server });
        }
    }

    pub(super) fn report_demand(&mut self, server: ServerIndex) {
        let ingress = &mut self.servers[server].ingress;
        if ingress.report_at.take_if(|at| *at <= self.now).is_none() {
            return;
        }
        for app in std::mem::take(&mut ingress.unreported) {
            let Some(balancer) = self.servers[server].ingress.balancers.get_mut(&app) else { continue };
            let demand = Demand { outcomes: balancer.take_outcomes(), ..balancer.demand() };
            self.agent(server, [agent::Input::Demand { app, demand }]);
        }
    }

    pub(super) fn expire_held(&mut self, server: ServerIndex, app: AppId) {
        let expiries = &mut self.servers[server].ingress.expiries;
        if expiries.get(&app) == Some(&self.now) {
            expiries.remove(&app);
            self.update_balancer(server, app, AppBalancer::tick);
        }
    }

    pub(crate) fn receive_entrances(
        &mut self,
        server: ServerIndex,
        full: bool,
        apps: Vec<PublishedApp>,
        removed: Vec<AppId>,
    ) {
        let now = self.servers[server].clock(self.now);
        let change = RouteChange { full, changed: apps.into_iter().map(routed_app).collect(), removed };
        for routed in self.servers[server].ingress.routes.update(&change).changed_apps {
            let app = routed.app;
            let balancer = self.servers[server].ingress.balancers.get_mut(&app);
            let dequeued = balancer.map(|balancer| balancer.set_app(now, routed)).unwrap_or_default();
            if !dequeued.is_empty() {
                self.update_balancer(server, app, |_, _| dequeued);
            }
        }
    }

    pub(crate) fn receive_routes(&mut self, server: ServerIndex, updates: Vec<RouteUpdate>) {
        for update in updates {
            let app = update.app;
            let update = self.backend_update(server, update);
            self.update_balancer(server, app, |balancer, now| balancer.update(now, update));
        }
    }

    fn backend_update(&self, server: ServerIndex, update: RouteUpdate) -> BackendUpdate {
        let mut update = crate::routes::backend_update(update, self.servers[server].node);
        if self.options.injected_bug == InjectedBug::HideStandbyRoutes {
            update.replicas.iter_mut().for_each(|replica| replica.standby = false);
        }
        update
    }

    pub(crate) fn publish_endpoint(&mut self, server: ServerIndex, endpoint: agent::ReplicaEndpoint) {
        let agent::ReplicaEndpoint { id: replica, app, attempt, address, ready, parked, standby, ended } = endpoint;
        if ended {
            self.with_balancer(server, app, |balancer, _| balancer.remove_local(replica));
            return self.recheck_wake(server, app, replica);
        }
        if ready {
            self.note_ready((replica, attempt));
        }
        let trial = self.servers[server].agent.as_ref().is_some_and(|core| core.was_started_for_trial(replica));
        let local =
            LocalReplica { replica, attempt, address, ready, parked, standby, trial, ..LocalReplica::default() };
        self.update_balancer(server, app, |balancer, now| balancer.update_local(now, local));
        self.recheck_wake(server, app, replica);
        self.announce_room(server, app, replica);
    }

    /// Tells the ingresses that were declined when a replica of this server accepts requests again.
    pub(super) fn announce_room(&mut self, server: ServerIndex, app: AppId, replica: agent::ReplicaId) {
        let now = self.servers[server].clock(self.now);
        let ingress = &mut self.servers[server].ingress;
        if !ingress.balancers.get(&app).is_some_and(|balancer| balancer.has_room(now, replica)) {
            return;
        }
        for other in ingress.waiting_for_room.remove(&replica).unwrap_or_default() {
            if self.servers[other].ingress.balancers.contains_key(&app) {
                self.update_balancer(other, app, |balancer, now| balancer.reopened(now, replica));
            }
        }
    }
}
