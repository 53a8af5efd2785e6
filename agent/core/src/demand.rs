//! The demand at this node's ingress, on its way to the leader, and the routes that this node is subscribed to.

use bellows_types::Allowance;
use bellows_types::outcomes::ReplicaOutcomes;
use bellows_types::reason::{TRIAL, TRIAL_ON_BORROWED_CPU};
use bellows_types::request_totals::MeteredRequests;
use std::collections::{BTreeMap, BTreeSet};

use crate::core::AgentCore;
use crate::effect::Effect;
use crate::ids::{AppId, ReplicaId};
use crate::replica::ManagedReplica;
use crate::traffic::{Demand, RejectedRequests};
use crate::units::{Millis, Timestamp};

/// After this long without a request, the node unsubscribes from an app's routes: one hour.
const QUIET_AFTER: Millis = Millis(3_600_000);

/// Demand for one app at this node's ingress, as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct AppDemand {
    /// Requests of this ingress's own clients that are in replicas now, on any node.
    pub forwarded: u32,
    /// Requests that are held now.
    pub held: u32,
    /// Requests that arrived since the session began.
    pub arrivals: u64,
    /// How long the oldest held request has waited.
    pub oldest_held: Millis,
    /// Requests that were refused since the session began.
    pub refused: u64,
    /// Why the last of them was refused, and how long ago.
    pub last_refusal: Option<(String, Millis)>,
    /// Counted since the ingress started. The leader uses the difference between two reports.
    pub metered: MeteredRequests,
    /// See `Demand::callers`.
    #[serde(default)]
    pub callers: Vec<AppId>,
    /// The results of requests since the previous report.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outcomes: Vec<ReplicaOutcomes>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DemandState {
    /// Every app that this node is subscribed to.
    pub(crate) apps: BTreeMap<AppId, LocalDemand>,
    pub(crate) allowances: BTreeMap<ReplicaId, Allowance>,
    /// Apps to subscribe to in this step.
    subscribe: BTreeSet<AppId>,
    /// Apps to unsubscribe from in this step.
    unsubscribe: BTreeSet<AppId>,
    /// Totals of apps that were unsubscribed from, so that later demand for them does not count twice.
    unsubscribed: BTreeMap<AppId, Totals>,
    /// Apps whose demand must be reported.
    changed: BTreeSet<AppId>,
    /// Replicas whose requests in flight must be reported.
    changed_replicas: BTreeSet<ReplicaId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LocalDemand {
    pub(crate) held: u32,
    forwarded: u32,
    arrivals: u64,
    refused: RejectedRequests,
    oldest_held: Option<Timestamp>,
    metered: MeteredRequests,
    callers: Vec<AppId>,
    /// Not reported yet. Empty without a session, because a later leader must not judge a revision by old results.
    outcomes: BTreeMap<ReplicaId, ReplicaOutcomes>,
    /// Totals at the beginning of the session. The leader receives the difference.
    reported_from: Totals,
    changed_at: Timestamp,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    arrivals: u64,
    refused: u64,
}

impl LocalDemand {
    fn totals(&self) -> Totals {
        Totals { arrivals: self.arrivals, refused: self.refused.count }
    }

    fn take_report(&mut self, now: Timestamp) -> AppDemand {
        let refused = self.refused.count.saturating_sub(self.reported_from.refused);
        AppDemand {
            held: self.held,
            forwarded: self.forwarded,
            arrivals: self.arrivals.saturating_sub(self.reported_from.arrivals),
            oldest_held: self.oldest_held.map_or(Millis(0), |since| now - since),
            refused,
            metered: self.metered,
            callers: self.callers.clone(),
            outcomes: std::mem::take(&mut self.outcomes).into_values().collect(),
            last_refusal: (refused > 0).then(|| (self.refused.why.clone(), now - self.refused.at)),
        }
    }
}

impl AgentCore {
    pub(crate) fn demand_changed(&mut self, now: Timestamp, app: AppId, demand: Demand) {
        for (replica, requests) in demand.in_flight {
            if self.replicas.get(&replica).is_some_and(|known| known.observed.activity.requests() != requests) {
                self.demand.changed_replicas.insert(replica);
                self.requests(now, replica, requests);
            }
        }
        for (replica, at) in demand.last_requests {
            if let Some(known) = self.replicas.get_mut(&replica) {
                known.observed.activity.note_request(at);
                if known.woken_at().is_some_and(|woken| woken < at) {
                    self.answered_after_wake(now, replica, None);
                }
            }
        }
        for (replica, wake_time) in demand.wake_times {
            self.answered_after_wake(now, replica, Some(wake_time));
        }
        if !self.demand.apps.contains_key(&app) {
            self.demand.subscribe.insert(app);
        }
        let reported_from = self.demand.unsubscribed.remove(&app).unwrap_or_default();
        let new = || LocalDemand { reported_from, ..LocalDemand::default() };
        let local = self.demand.apps.entry(app).or_insert_with(new);
        let before = (local.held, local.forwarded, local.totals(), local.metered);
        (local.held, local.arrivals, local.oldest_held) = (demand.held, demand.arrivals, demand.oldest_held);
        (local.refused, local.forwarded) = (demand.refused, demand.forwarded);
        local.metered = demand.metered;
        local.callers = demand.callers;
        for outcomes in demand.outcomes.into_iter().filter(|_| self.session.is_some()) {
            local.outcomes.entry(outcomes.replica).and_modify(|earlier| earlier.add(outcomes)).or_insert(outcomes);
        }
        if (local.held, local.forwarded, local.totals(), local.metered) != before
            || !local.outcomes.is_empty()
            || self.demand.subscribe.contains(&app)
        {
            local.changed_at = now;
            self.demand.changed.insert(app);
        }
        self.offer_starting_standby(app);
        self.start_by_allowance(now, app);
    }

    /// Unsubscribes from apps without requests for long, unless a replica of theirs runs or may be started here.
    pub(crate) fn unsubscribe_quiet_apps(&mut self, now: Timestamp) {
        let quiet = |local: &LocalDemand| local.held + local.forwarded == 0 && now - local.changed_at >= QUIET_AFTER;
        let needed = |app: AppId| {
            self.replicas.values().any(|replica| replica.app == app)
                || self.demand.allowances.values().any(|allowance| allowance.app == app)
        };
        let apps = self.demand.apps.iter().filter(|(app, local)| quiet(local) && !needed(**app));
        let apps: Vec<AppId> = apps.map(|(app, _)| *app).collect();
        for app in apps {
            let totals = self.demand.apps.remove(&app).map(|local| local.totals()).unwrap_or_default();
            self.demand.unsubscribed.insert(app, totals);
            self.demand.subscribe.remove(&app);
            self.demand.unsubscribe.insert(app);
        }
    }

    /// Subscribes again and reports everything, because a new leader knows nothing of it.
    pub(crate) fn restart_demand_reports(&mut self) {
        for local in self.demand.apps.values_mut() {
            local.reported_from = local.totals();
        }
        self.demand.subscribe = self.demand.apps.keys().copied().collect();
        self.demand.unsubscribe.clear();
        self.demand.changed.clone_from(&self.demand.subscribe);
        let serving = self.replicas.values().filter(|replica| replica.observed.activity.requests() > 0);
        self.demand.changed_replicas = serving.map(|replica| replica.id).collect();
    }

    /// Comes after the report, so that the leader knows a replica that was started here before it learns of the demand.
    pub(crate) fn report_demand(&mut self, now: Timestamp) {
        let Some(session) = self.session else {
            return; // the next session reports everything
        };
        let (fence, session) = (session.fence, session.id);
        let apps: Vec<AppId> = std::mem::take(&mut self.demand.subscribe).into_iter().collect();
        let dropped: Vec<AppId> = std::mem::take(&mut self.demand.unsubscribe).into_iter().collect();
        if !apps.is_empty() || !dropped.is_empty() {
            self.effects.push(Effect::Subscribe { fence, session, apps, dropped });
        }
        let changed = std::mem::take(&mut self.demand.changed);
        let changed_replicas = std::mem::take(&mut self.demand.changed_replicas);
        if changed.is_empty() && changed_replicas.is_empty() {
            return;
        }
        let demand_of = |app: &AppId| Some((*app, self.demand.apps.get_mut(app)?.take_report(now)));
        let requests_of = |id: &ReplicaId| Some((*id, self.replicas.get(id)?.observed.activity.requests()));
        let apps = changed.iter().filter_map(demand_of).collect();
        let replicas = changed_replicas.iter().filter_map(requests_of).collect();
        self.effects.push(Effect::Traffic { fence, session, apps, replicas });
    }

    pub fn was_started_for_trial(&self, id: ReplicaId) -> bool {
        // The leader puts only replicas of the serving revision into standby.
        let is_on_trial = |replica: &ManagedReplica| {
            [TRIAL, TRIAL_ON_BORROWED_CPU].contains(&&*replica.reason.code) && replica.standby.is_none()
        };
        self.replicas.get(&id).is_some_and(is_on_trial)
    }

    /// Tells the ingress of each changed replica before the leader learns of it: what the leader believes to be parked is parked.
    pub(crate) fn publish_endpoints(&mut self) {
        for id in &self.unreported {
            let Some(replica) = self.replicas.get_mut(id) else { continue };
            let Some(endpoint) = replica.endpoint() else { continue };
            if replica.published.as_ref() != Some(&endpoint) {
                replica.published = Some(endpoint.clone());
                self.effects.push(Effect::PublishEndpoint(endpoint));
            }
        }
    }
}
