//! Single requests for one app, through real balancers to replicas that may fail them. The clock moves in steps of 10
//! ms.

use std::collections::BTreeMap;
use std::ops::Range;

use bellows_agent_core::traffic::{
    AppBalancer, Dequeued, RequestDecision, RequestKey, RequestOutcome, RequestResult, ResponseStart, ResultKind,
};
use bellows_core::input::{AppTraffic, Input, TrafficReport};
use bellows_types::{AppId, Bytes, Millis, NodeId, ReplicaId, RevisionNumber, SessionId, Timestamp};

use super::cluster::ElasticCluster;
use crate::random::RandomStream;
use crate::routes::backend_update;

const STEP_MS: u64 = 10;
/// As in a live ingress.
const REPORT_EVERY_MS: u64 = 50;
/// A replica finds its database again up to this long after an outage.
const RECONNECT_MS: u64 = 500;

/// What the clients ask for, and what goes wrong.
#[derive(Clone, Debug, Default)]
pub(super) struct RequestLoad {
    pub per_second: u64,
    /// The number of different URLs.
    pub pages: u64,
    /// The mean time of a success.
    pub service_ms: u64,
    /// Share of the requests that fail in any replica.
    pub error_permille: u64,
    /// All requests fail meanwhile, each after this time.
    pub outage: Option<(Range<Timestamp>, Millis)>,
    /// Their replicas fail every request at once.
    pub broken_revision: Option<RevisionNumber>,
    pub broken_replica: Option<ReplicaId>,
    /// These send a successful header first, and then close the connection.
    pub breaks_off: bool,
}

#[derive(Default)]
struct FlowIngress {
    balancer: AppBalancer,
    subscribed_in: Option<SessionId>,
    has_changed: bool,
}

pub(super) struct SingleRequests {
    pub cluster: ElasticCluster,
    pub load: RequestLoad,
    pub random: RandomStream,
    pub app: AppId,
    /// Requests that a replica has failed, or that an ingress has refused.
    pub failed: u64,
    /// Requests that were sent to each revision.
    pub sent: BTreeMap<RevisionNumber, u64>,
    ingresses: BTreeMap<NodeId, FlowIngress>,
    /// By the time of their end, and a number.
    open: BTreeMap<(Timestamp, u64), (NodeId, RequestResult)>,
    last_request: u64,
    /// The revision of each replica that has been routed to.
    revisions: BTreeMap<ReplicaId, RevisionNumber>,
}

impl SingleRequests {
    /// Every node of the cluster gets requests.
    pub fn new(mut cluster: ElasticCluster, app: AppId, random: RandomStream) -> Self {
        let nodes: Vec<NodeId> = cluster.agents.keys().copied().collect();
        cluster.routes = nodes.iter().map(|node| (*node, Vec::new())).collect();
        Self {
            cluster,
            load: RequestLoad::default(),
            random,
            app,
            failed: 0,
            sent: BTreeMap::new(),
            ingresses: nodes.into_iter().map(|node| (node, FlowIngress::default())).collect(),
            open: BTreeMap::new(),
            last_request: 0,
            revisions: BTreeMap::new(),
        }
    }

    pub fn run(&mut self, seconds: u64) {
        self.run_until(seconds, |_| false);
    }

    /// Returns after how many seconds the condition held. `None` if it did not within `most`.
    pub fn run_until(&mut self, most: u64, holds: impl Fn(&Self) -> bool) -> Option<u64> {
        (1..=most).find(|_| {
            (0..1_000 / STEP_MS).for_each(|_| self.step());
            self.count_requests_in_replicas();
            self.cluster.end_second();
            holds(self)
        })
    }

    fn step(&mut self) {
        self.cluster.now = self.cluster.now + Millis(STEP_MS);
        let now = self.cluster.now;
        while let Some(entry) = self.open.first_entry().filter(|entry| entry.key().0 <= now) {
            let (node, result) = entry.remove();
            self.finish(node, result);
        }
        let nodes: Vec<NodeId> = self.ingresses.keys().copied().collect();
        let expected_permille = self.load.per_second * STEP_MS;
        for _ in 0..expected_permille / 1_000 + u64::from(self.random.permille(expected_permille % 1_000)) {
            let Some(node) = self.random.pick(&nodes) else { return };
            let decision = self.balancer(node).arrive(now, Bytes(0), None).1;
            self.carry_out(node, decision);
        }
        for node in nodes {
            self.take_routes(node);
            if now.0.is_multiple_of(REPORT_EVERY_MS) {
                self.report(node);
            }
        }
    }

    fn balancer(&mut self, node: NodeId) -> &mut AppBalancer {
        let ingress = self.ingresses.entry(node).or_default();
        ingress.has_changed = true;
        &mut ingress.balancer
    }

    fn deliver(&mut self, node: NodeId, dequeued: Vec<Dequeued>) {
        dequeued.into_iter().for_each(|held| self.carry_out(node, held.decision));
    }

    fn carry_out(&mut self, node: NodeId, decision: RequestDecision) {
        let replica = match decision {
            RequestDecision::Forward(replica) => replica,
            RequestDecision::Hold => return,
            RequestDecision::Reject(_) => return self.failed += 1,
        };
        let (now, revision) = (self.cluster.now, self.revisions.get(&replica).copied().unwrap_or_default());
        *self.sent.entry(revision).or_default() += 1;
        let load = &self.load;
        let reconnect = Millis(replica.counter * 137 % RECONNECT_MS);
        let outage = load.outage.as_ref().filter(|(time, _)| (time.start..time.end + reconnect).contains(&now));
        let is_broken = load.broken_revision == Some(revision) || load.broken_replica == Some(replica);
        let (kind, took) = match outage {
            Some((_, after)) => (ResultKind::Failure, *after),
            None if is_broken && load.breaks_off => (ResultKind::BrokenOff, Millis(1)),
            None if is_broken || self.random.permille(load.error_permille) => (ResultKind::Failure, Millis(1)),
            None => (ResultKind::Success, Millis(self.random.between(1, 2 * load.service_ms))),
        };
        let key = RequestKey::new(&self.random.below(load.pages.max(1)).to_string(), None);
        self.last_request += 1;
        self.open.insert((now + took, self.last_request), (node, RequestResult { replica, key, sent_at: now, kind }));
    }

    fn finish(&mut self, node: NodeId, result: RequestResult) {
        let (now, is_server_error) = (self.cluster.now, result.kind == ResultKind::Failure);
        self.failed += u64::from(result.kind != ResultKind::Success);
        let balancer = self.balancer(node);
        balancer.response_began(
            now,
            result.replica,
            ResponseStart { sent_at: result.sent_at, ahead: 0, is_server_error },
        );
        if result.kind == ResultKind::BrokenOff {
            balancer.record(now, RequestResult { kind: ResultKind::Success, ..result });
        }
        balancer.record(now, result);
        balancer.response_ended(now);
        let dequeued = balancer.done(now, result.replica, RequestOutcome::Answered);
        self.deliver(node, dequeued);
    }

    /// All replicas count as remote, so that no agent has to publish its own.
    fn take_routes(&mut self, node: NodeId) {
        let now = self.cluster.now;
        for update in self.cluster.routes.get_mut(&node).map(std::mem::take).unwrap_or_default() {
            let replicas = self.cluster.core.state().map(|state| &state.replicas);
            let known = update.replicas.iter().filter_map(|routed| replicas?.get(routed.id));
            self.revisions.extend(known.map(|replica| (replica.id, replica.revision)));
            let dequeued = self.balancer(node).update(now, backend_update(update, None));
            self.deliver(node, dequeued);
        }
        if self.ingresses[&node].balancer.wake_at(now).is_some_and(|at| at <= now) {
            let dequeued = self.balancer(node).tick(now);
            self.deliver(node, dequeued);
        }
    }

    fn report(&mut self, node: NodeId) {
        let (app, now) = (self.app, self.cluster.now);
        let Some(session) = self.cluster.agents.get(&node).and_then(|agent| agent.session()) else { return };
        let ingress = self.ingresses.entry(node).or_default();
        if ingress.subscribed_in.replace(session) != Some(session) {
            self.cluster.step(Input::Subscribe { node, session, apps: vec![app], dropped: Vec::new() });
        } else if !std::mem::take(&mut ingress.has_changed) {
            return;
        }
        let demand = ingress.balancer.demand();
        let counts = AppTraffic {
            app,
            forwarded: Some(demand.forwarded),
            held: demand.held,
            arrivals: demand.arrivals,
            oldest_held: demand.oldest_held.map_or(Millis(0), |since| now - since),
            metered: Some(demand.metered),
            outcomes: ingress.balancer.take_outcomes(),
            ..AppTraffic::default()
        };
        let report = TrafficReport { apps: vec![counts], replicas: Vec::new() };
        self.cluster.step(Input::Traffic { node, session, report });
    }

    fn count_requests_in_replicas(&mut self) {
        for (id, process) in self.cluster.agents.values_mut().flat_map(|agent| &mut agent.processes) {
            process.requests = self.ingresses.values().map(|ingress| ingress.balancer.in_flight(*id)).sum();
        }
    }
}
