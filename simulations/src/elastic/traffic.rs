//! Requests for one app through one ingress, as a flow: what the replicas cannot answer within a second waits for the next one.

use std::collections::BTreeMap;

use bellows_core::ids::{AppId, NodeId, SessionId};
use bellows_core::input::{AppTraffic, Input, TrafficReport};
use bellows_types::request_totals::{AnswerTimes, MeteredRequests};
use bellows_types::{CpuMilli, Millis};

use super::cluster::ElasticCluster;
use crate::random::RandomStream;

pub(super) const SERVICE_MS: u64 = 100;
/// Requests that one replica works on at once.
const THREADS: u64 = 10;
const PER_REPLICA_SECOND: u64 = THREADS * 1_000 / SERVICE_MS;
/// Requests that would wait longer are refused.
const HOLD_SECONDS: u64 = 10;

pub(super) struct RequestFlow {
    pub arrivals: u64,
    /// They were still waiting at the end of the second in which they arrived.
    pub late: u64,
    app: AppId,
    ingress: NodeId,
    subscribed_in: Option<SessionId>,
    waiting: u64,
    metered: MeteredRequests,
    random: RandomStream,
}

impl RequestFlow {
    pub fn new(app: AppId, ingress: NodeId) -> Self {
        Self {
            arrivals: 0,
            late: 0,
            app,
            ingress,
            subscribed_in: None,
            waiting: 0,
            metered: MeteredRequests::default(),
            random: RandomStream::new(1, "arrivals"),
        }
    }

    /// Lets a minute pass. The seconds vary as those of independent clients do.
    pub fn run_minute(
        &mut self,
        cluster: &mut ElasticCluster,
        requests: u64,
        mut each_second: impl FnMut(&mut ElasticCluster),
    ) {
        for second in 0..60 {
            let mean = requests * (second + 1) / 60 - requests * second / 60;
            // The sum of twelve uniform draws is about normal, with the width of one draw as its deviation.
            let deviation = mean.isqrt();
            let noise: u64 = (0..12).map(|_| self.random.between(0, deviation)).sum();
            self.run_second(cluster, (mean + noise).saturating_sub(6 * deviation));
            each_second(cluster);
        }
    }

    fn run_second(&mut self, cluster: &mut ElasticCluster, arrivals: u64) {
        let reports = cluster.agents.values().flat_map(|agent| agent.reports());
        let serving: BTreeMap<_, _> = (reports
            .filter(|report| report.app == self.app && report.ready && !report.parked))
        .zip(0..)
        .map(|(report, place)| (report.id, (place, report.reserved.cpu)))
        .collect();
        let capacity = serving.len() as u64 * PER_REPLICA_SECOND;
        let served = capacity.min(self.waiting + arrivals);
        self.waiting += arrivals;
        self.waiting -= served;
        (self.arrivals, self.late) = (self.arrivals + arrivals, self.late + arrivals.min(self.waiting));
        self.waiting = self.waiting.min(capacity * HOLD_SECONDS);
        let (in_flight, count) = (served * SERVICE_MS / 1_000, serving.len() as u64);
        let processes = cluster.agents.values_mut().flat_map(|agent| &mut agent.processes);
        for (id, process) in processes.filter(|(_, process)| process.app == self.app) {
            (process.requests, process.cpu) = serving.get(id).map_or((0, CpuMilli(0)), |(place, cpu)| {
                (u32::try_from((in_flight + place) / count).unwrap_or(u32::MAX), CpuMilli(cpu.0 * served / capacity))
            });
        }
        self.metered.totals.open_ms += served * SERVICE_MS + self.waiting * 1_000;
        self.metered.totals.answers.add(AnswerTimes { count: served, total_ms: served * SERVICE_MS });
        cluster.advance();
        self.report(cluster, in_flight, Millis((self.waiting * 1_000).checked_div(capacity).unwrap_or(0)));
    }

    fn report(&mut self, cluster: &mut ElasticCluster, in_flight: u64, oldest_held: Millis) {
        let (node, app) = (self.ingress, self.app);
        let Some(session) = cluster.agents.get(&node).and_then(|agent| agent.session()) else { return };
        if self.subscribed_in.replace(session) != Some(session) {
            cluster.step(Input::Subscribe { node, session, apps: vec![app], dropped: Vec::new() });
        }
        let (forwarded, held) = (u32::try_from(in_flight).ok(), u32::try_from(self.waiting).unwrap_or(u32::MAX));
        let counts = AppTraffic {
            app,
            forwarded,
            held,
            arrivals: self.arrivals,
            oldest_held,
            metered: Some(self.metered),
            ..AppTraffic::default()
        };
        cluster.step(Input::Traffic {
            node,
            session,
            report: TrafficReport { apps: vec![counts], replicas: Vec::new() },
        });
    }
}
