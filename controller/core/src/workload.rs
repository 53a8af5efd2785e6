//! Generated clusters and requests for planner benchmarks. The caller measures the time around `Core::step`.

use std::collections::BTreeMap;

use crate::ids::{LogIndex, NodeId, SessionId, SpecDigest};
use crate::input::{AgentIdentity, AgentReport, Input, Lifecycle, NodeFacts, NodeUsage, ReplicaReport};
use crate::model::command::{Change, Command};
use crate::state::replica::ReplicaSlot;
use crate::step::Core;
use bellows_types::app::{AppSpec, ReplicaLimits, Scale, Spread, WhenFull};
use bellows_types::time::Timestamp;
use bellows_types::units::{Bytes, CpuMilli, Millis, Resources};

/// What the apps demand beyond resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacementRule {
    None,
    /// Even spread over ten zones.
    Zones,
    MaxPerNode(u32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Workload {
    /// Nodes, in ten zones.
    pub nodes: u32,
    /// Apps that are scaled in turn.
    pub apps: u32,
    /// Scale requests.
    pub requests: u32,
    /// Replicas that each request adds.
    pub replicas_each: u32,
    pub rule: PlacementRule,
}

/// What a heartbeat reports of the replicas on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportedState {
    Starting,
    Running,
}

/// Time of the setup.
pub const BEGIN: Timestamp = Timestamp(1_000_000_000);
const NODE_MEMORY: Bytes = Bytes(128 << 30);

impl Workload {
    /// Returns the inputs for `BEGIN`: nodes join and say hello, and apps are declared with 0 replicas.
    pub fn setup(&self) -> Vec<Input> {
        let mut log = Log::default();
        let mut inputs = Vec::new();
        for node in 1..=self.nodes {
            let labels = zone(node);
            inputs.push(log.commit(Change::JoinNode { name: format!("node{node}"), machine: machine(node), labels }));
        }
        inputs.push(log.commit(Change::FoundCluster { cluster: "bench".to_owned(), incarnation: 1, rebalances: true }));
        inputs.push(Input::BecameLeader { term: 1 });
        for node in 1..=self.nodes {
            let (node, session) = (NodeId(node), SessionId(u64::from(node)));
            let obeyed = Default::default();
            let agent = AgentIdentity { machine: machine(node.0), ..AgentIdentity::default() };
            inputs.push(Input::Connecting { node, session, agent, obeyed });
            let capacity = Resources { cpu: CpuMilli(32_000), memory: NODE_MEMORY };
            let facts = NodeFacts { boot: "boot".to_owned(), capacity, labels: zone(node.0), ..NodeFacts::default() };
            inputs.push(Input::Hello {
                node,
                session,
                facts: Box::new(facts),
                inventory: Vec::new(),
                remembered: Vec::new(),
            });
        }
        for app in 0..self.apps {
            let (spec, digest) = (Box::new(self.spec(app)), SpecDigest::default());
            inputs.push(log.commit(Change::ApplyApp { spec, digest, expected: None }));
        }
        inputs
    }

    /// Returns the scale requests, each a step to measure.
    pub fn requests(&self) -> impl Iterator<Item = Input> + use<> {
        let own = *self;
        // The log continues after the nodes, the founding and the apps.
        let mut log = Log { index: u64::from(own.nodes) + 1 + u64::from(own.apps) };
        (0..own.requests).map(move |request| {
            let (tenant, name) = ("default".to_owned(), name(request % own.apps));
            let replicas = (request / own.apps + 1) * own.replicas_each;
            log.commit(Change::ScaleApp { tenant, name, replicas, expected: None })
        })
    }

    /// Returns the inputs that follow `setup` in place of `requests`. The first list fills each node with ten replicas.
    /// The second one declares apps of different sizes, for which no replica gives up its capacity.
    pub fn overfill(&self, waiting_apps: u32) -> (Vec<Input>, Vec<Input>) {
        let mut log = Log { index: u64::from(self.nodes) + 1 + u64::from(self.apps) };
        let mut declare = |app: u32, replicas: u32, memory: u64| {
            let plain = self.spec(self.apps + app);
            let resources = Resources { memory: Bytes(memory), ..plain.resources() };
            let spec = Box::new(AppSpec { scale: Scale::Fixed { replicas }, ..plain }.with_resources(resources));
            log.commit(Change::ApplyApp { spec, digest: SpecDigest::default(), expected: None })
        };
        let running_apps = self.nodes / 10;
        let filling = (0..running_apps).map(|app| declare(app, 100, NODE_MEMORY.0 / 10));
        let mut filling: Vec<Input> = filling.collect();
        filling.push(declare(running_apps, self.nodes % 10 * 10, NODE_MEMORY.0 / 10));
        let waiting = (1..=waiting_apps).map(|app| declare(running_apps + app, 1, u64::from(64 + app) << 20));
        (filling, waiting.collect())
    }

    /// Returns a heartbeat that reports all replicas of a node. `None` while the core does not lead.
    pub fn heartbeat(core: &Core, node: u32, reported: ReportedState) -> Option<Input> {
        let (state, node) = (core.state()?, NodeId(node));
        let status = state.node(node)?;
        // Each heartbeat measures another value.
        let used = Resources { cpu: CpuMilli(10 + core.now().0 / 1_000 % 10), memory: Bytes(8 << 20) };
        let report = |slot: &ReplicaSlot| {
            let replica = state.replicas.at(*slot);
            let report = ReplicaReport {
                id: replica.id,
                app: replica.app,
                revision: replica.revision,
                digest: replica.digest,
                reserved: replica.resources,
                attempt: 1,
                ..ReplicaReport::default()
            };
            match reported {
                ReportedState::Starting => ReplicaReport { lifecycle: Lifecycle::Starting, ..report },
                ReportedState::Running => ReplicaReport {
                    lifecycle: Lifecycle::Running,
                    ready: true,
                    used,
                    address: "10.101.102.103".to_owned(),
                    uptime: core.now() - BEGIN,
                    ..report
                },
            }
        };
        let replicas: Vec<ReplicaReport> = status.replicas.values().map(report).collect();
        let used = replicas.iter().fold(Resources::default(), |sum, replica| sum + replica.used);
        let usage = Some(NodeUsage { used, ..NodeUsage::default() });
        let session = status.session.as_ref()?;
        let report = AgentReport { acknowledged: session.sent, usage, replicas, ..AgentReport::default() };
        Some(Input::Report { node, session: session.id, report })
    }

    /// Returns the replicas that all requests add together.
    pub fn replicas(&self) -> u64 {
        u64::from(self.requests) * u64::from(self.replicas_each)
    }

    pub fn spec(&self, app: u32) -> AppSpec {
        let spread = Spread { by: "zone".to_owned(), max_skew: 1, when_full: WhenFull::Refuse };
        AppSpec {
            name: name(app),
            tenant: "default".to_owned(),
            scale: Scale::Fixed { replicas: 0 },
            stop_grace: Millis(10_000),
            drain_deadline: Millis(30_000),
            constraints: Vec::new(),
            spread: (self.rule == PlacementRule::Zones).then_some(spread),
            max_per_node: match self.rule {
                PlacementRule::MaxPerNode(most) => Some(most),
                _ => None,
            },
            ..AppSpec::default()
        }
        .with_image("bench:1")
        .with_resources(Resources { cpu: CpuMilli(100), memory: Bytes(64 << 20) })
        .with_template(|template| {
            template.main.limits = ReplicaLimits {
                processes: 100,
                scratch: Bytes(1 << 20),
                log: Bytes(1 << 20),
                ..ReplicaLimits::default()
            };
        })
    }
}

#[derive(Default)]
struct Log {
    index: u64,
}

impl Log {
    fn commit(&mut self, change: Change) -> Input {
        self.index += 1;
        let command = Command { at: BEGIN, by: "bench".to_owned(), key: String::new(), change };
        Input::Committed { index: LogIndex(self.index), token: None, command }
    }
}

fn name(app: u32) -> String {
    format!("app{app}")
}

fn machine(node: u32) -> String {
    format!("machine{node}")
}

fn zone(node: u32) -> BTreeMap<String, String> {
    BTreeMap::from([("zone".to_owned(), format!("zone{}", node % 10))])
}
