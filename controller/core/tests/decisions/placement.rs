//! Compares every placement with a naive search over all nodes. The planner's choice has to be among the best, and where it placed
//! nothing, nothing fits.

use std::collections::BTreeMap;

use bellows_core::effect::{Effect, OrderAction};
use bellows_core::ids::{AppId, LogIndex, NodeId, OrderSequence, ReplicaId, SessionId, SpecDigest};
use bellows_core::input::{AgentIdentity, AgentReport, Input, NodeFacts, NodeUsage};
use bellows_core::invariants::check;
use bellows_core::model::command::{Change, Command, NodeState};
use bellows_core::state::node::Liveness;
use bellows_core::{Config, Core};
use bellows_types::app::{AppSpec, Constraint, ConstraintOperator, Spread, WhenFull};
use bellows_types::time::Timestamp;
use bellows_types::units::{Bytes, CpuMilli, Millis, Resources};
use proptest::prelude::*;

use crate::support::app::{app, resources, spread};

/// A node as the naive search sees it.
struct Candidate {
    up: bool,
    in_service: bool,
    lost: bool,
    labels: BTreeMap<String, String>,
    capacity: Resources,
    reserved: Resources,
    used: Resources,
    distrust: u32,
    /// Of the app in question.
    replicas: u32,
}

type Candidates = BTreeMap<NodeId, Candidate>;

fn candidates(core: &Core, app: AppId) -> Candidates {
    let state = core.state().expect("it leads");
    let now = core.now();
    let candidate = |id: NodeId, node: &bellows_core::state::node::NodeStatus| {
        let declared = core.model().nodes.get(&id).map(|declared| declared.state);
        let distrusted = state.apps.get(&app).and_then(|status| status.backoff.distrusted.get(&id));
        let crashes = distrusted.filter(|(_, until)| now < *until).map_or(0, |(level, _)| *level);
        let here = || state.replicas.iter().filter(|replica| replica.node == id);
        Candidate {
            up: node.liveness == Liveness::Up,
            in_service: declared == Some(NodeState::Active) && node.liveness == Liveness::Up,
            lost: node.liveness == Liveness::Lost,
            labels: node.facts.labels.clone(),
            capacity: node.facts.capacity,
            reserved: here().fold(Resources::default(), |sum, replica| sum + replica.resources),
            used: node.measured.used + node.unmeasured,
            distrust: node.recent_losses.0.saturating_sub(2) + u32::from(node.late) + crashes,
            replicas: here().filter(|replica| replica.app == app).count() as u32,
        }
    };
    state.nodes().map(|(id, node)| (id, candidate(id, node))).collect()
}

/// Excess of the spread, distrust, overload, load step with the penalty for sharing, replicas of the app. Smaller is better; equals are drawn.
type Rank = (u32, u32, bool, u64, u32);

/// Returns every node that can take a replica, with its rank.
fn ranks(nodes: &Candidates, spec: &AppSpec) -> BTreeMap<NodeId, Rank> {
    let excess = spec.spread.as_ref().map(|spread| excess_per_node(nodes, spec, spread)).unwrap_or_default();
    let refusing = spec.spread.as_ref().is_some_and(|spread| spread.when_full == WhenFull::Refuse);
    let able = nodes.iter().filter(|(_, node)| is_eligible(node, spec) && fits(node, spec));
    let ranked = able.map(|(id, node)| (*id, rank(node, excess.get(id).copied().unwrap_or(0))));
    ranked.filter(|(_, (excess, ..))| *excess == 0 || !refusing).collect()
}

fn is_eligible(node: &Candidate, spec: &AppSpec) -> bool {
    let is_met = |one: &Constraint| node.labels.get(&one.label).is_some_and(|value| one.values.contains(value));
    node.in_service && spec.constraints.iter().all(is_met)
}

fn fits(node: &Candidate, spec: &AppSpec) -> bool {
    spec.resources().cpu.0 + node.reserved.cpu.0 <= node.capacity.cpu.0
        && spec.resources().memory.0 + node.reserved.memory.0 <= node.capacity.memory.0
        && spec.max_per_node.is_none_or(|most| node.replicas < most)
}

fn rank(node: &Candidate, excess: u32) -> Rank {
    let share = |used: u64, of: u64| (used * 1_000).checked_div(of).unwrap_or(1_000);
    let load = share(node.used.cpu.0, node.capacity.cpu.0).max(share(node.used.memory.0, node.capacity.memory.0));
    let penalty = match node.replicas {
        0 => 0,
        1 => 250,
        2..4 => 310,
        4..8 => 370,
        8..16 => 430,
        16..32 => 490,
        _ => 500,
    };
    (excess, node.distrust, load >= 850, (load + penalty) / 50, node.replicas)
}

/// Returns by how much one more replica on each node would exceed the allowed skew.
fn excess_per_node(nodes: &Candidates, spec: &AppSpec, spread: &Spread) -> BTreeMap<NodeId, u32> {
    let zone = |id: &NodeId, node: &Candidate| match spread.by.as_str() {
        "node" => Some(id.to_string()),
        label => node.labels.get(label).cloned(),
    };
    let zones: BTreeMap<NodeId, Option<String>> = nodes.iter().map(|(id, node)| (*id, zone(id, node))).collect();
    let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
    for (id, node) in nodes {
        let Some(zone) = &zones[id] else { continue };
        *counts.entry(zone).or_default() += if node.lost { 0 } else { node.replicas };
    }
    let open = nodes.iter().filter(|(_, node)| is_eligible(node, spec)).filter_map(|(id, _)| zones[id].as_deref());
    let lowest = open.map(|zone| counts[zone]).min().unwrap_or(0);
    let excess = |zone: &str| (counts[zone] + 1).saturating_sub(lowest + spread.max_skew);
    zones.iter().map(|(id, zone)| (*id, zone.as_deref().map_or(u32::MAX, excess))).collect()
}

#[derive(Clone, Debug)]
enum Op {
    Scale { app: u32, more: u32 },
    Heartbeat { node: u32, cpu: u64 },
    SetCordoned { node: u32, cordoned: bool },
    Disconnect { node: u32 },
    News { node: u32 },
    Wait { tenths: u64 },
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        6 => (1..=6u32, 1..5u32).prop_map(|(app, more)| Op::Scale { app, more }),
        2 => (1..=6u32, 60..160u32).prop_map(|(app, more)| Op::Scale { app, more }),
        6 => (1..=40u32, 0..4_000u64).prop_map(|(node, cpu)| Op::Heartbeat { node, cpu }),
        1 => (1..=40u32, any::<bool>()).prop_map(|(node, cordoned)| Op::SetCordoned { node, cordoned }),
        1 => (1..=40u32).prop_map(|node| Op::Disconnect { node }),
        1 => (1..=40u32).prop_map(|node| Op::News { node }),
        1 => (1..30u64).prop_map(|tenths| Op::Wait { tenths }),
    ]
}

struct Comparison {
    core: Core,
    now: Timestamp,
    index: u64,
    counts: BTreeMap<u32, u32>,
    /// Placements compared so far.
    compared: usize,
}

impl Comparison {
    fn commit(&mut self, change: Change) -> Vec<Effect> {
        self.index += 1;
        let command = Command { at: self.now, by: "test".to_owned(), key: String::new(), change };
        self.core.step(self.now, Input::Committed { index: LogIndex(self.index), token: None, command })
    }

    fn new(nodes: u32, seed: u64) -> Self {
        let core = Core::new(Config { seed, ..Config::default() });
        let mut new = Self { core, now: Timestamp(1_000_000), index: 0, counts: BTreeMap::new(), compared: 0 };
        new.commit(Change::FoundCluster { cluster: "test".to_owned(), incarnation: 1, rebalances: false });
        new.core.step(new.now, Input::BecameLeader { term: 1 });
        (1..=nodes).for_each(|node| new.join(node));
        for app in 1..=6 {
            let (spec, digest) = (Box::new(spec(app)), SpecDigest::default());
            new.commit(Change::ApplyApp { spec, digest, expected: None });
        }
        new
    }

    fn join(&mut self, number: u32) {
        let (labels, machine) = (labels(number), format!("m{number}"));
        self.commit(Change::JoinNode { name: format!("n{number}"), machine: machine.clone(), labels: labels.clone() });
        let (node, session) = (NodeId(number), SessionId(u64::from(number)));
        let agent = AgentIdentity { machine, ..Default::default() };
        self.core.step(self.now, Input::Connecting { node, session, agent, obeyed: Default::default() });
        let cpu = CpuMilli(2_000 + u64::from(number % 4) * 2_000);
        let facts = NodeFacts { capacity: Resources { cpu, memory: Bytes(4 << 30) }, labels, ..Default::default() };
        let (inventory, remembered) = (Vec::new(), Vec::new());
        self.core.step(self.now, Input::Hello { node, session, facts: Box::new(facts), inventory, remembered });
    }

    fn perform(&mut self, op: &Op, nodes: u32) {
        let existing = |node: u32| NodeId(node % nodes + 1);
        match *op {
            Op::Scale { app, more } => self.scale(app, more),
            Op::Wait { tenths } => {
                self.now = self.now + Millis(tenths * 100);
                self.core.step(self.now, Input::Tick);
            }
            Op::SetCordoned { node, cordoned } => self.set_cordoned(existing(node), cordoned),
            Op::Heartbeat { node, cpu } => {
                let used = Resources { cpu: CpuMilli(cpu), memory: Bytes(0) };
                self.report(existing(node), Some(NodeUsage { used, ..NodeUsage::default() }));
            }
            Op::News { node } => self.report(existing(node), None),
            Op::Disconnect { node } => {
                let (node, session) = (existing(node), SessionId(u64::from(existing(node).0)));
                self.core.step(self.now, Input::Disconnected { node, session });
            }
        }
        let violations = check(&self.core);
        assert!(violations.is_empty(), "after {op:?}: {}", violations[0]);
    }

    /// Acknowledges nothing, so that every reservation stays.
    fn report(&mut self, node: NodeId, usage: Option<NodeUsage>) {
        let report = AgentReport { acknowledged: OrderSequence(0), usage, ..AgentReport::default() };
        self.core.step(self.now, Input::Report { node, session: SessionId(u64::from(node.0)), report });
    }

    fn scale(&mut self, app: u32, more: u32) {
        let id = AppId(app);
        let mut before = self.candidates_by_app();
        let count = self.counts.entry(app).or_default();
        *count += more;
        let (tenant, name, replicas) = ("default".to_owned(), spec(app).name, *count);
        let effects = self.commit(Change::ScaleApp { tenant, name, replicas, expected: None });
        self.compare(&mut before, &starts(&effects));
        let state = self.core.state().expect("it leads");
        let running = state.replicas.iter().filter(|replica| replica.app == id).count();
        let able = ranks(&before[&id], &spec(app)).into_keys().next();
        assert!(running >= replicas as usize || able.is_none(), "app{app} lacks replicas, and {able:?} has room");
    }

    /// A cordon frees no room, but it may raise the lowest zone of a refusing spread: the emptiest zone does not count any more.
    fn set_cordoned(&mut self, node: NodeId, cordoned: bool) {
        let mut before = self.candidates_by_app();
        for nodes in before.values_mut() {
            let candidate = nodes.get_mut(&node).expect("nodes never leave");
            candidate.in_service = candidate.up && !cordoned;
        }
        let state = if cordoned { NodeState::Cordoned } else { NodeState::Active };
        let effects = self.commit(Change::SetNodeState { node, state });
        let starts = starts(&effects);
        for (app, _) in starts.values().filter(|_| cordoned) {
            let refusing = spec(app.0).spread.is_some_and(|spread| spread.when_full == WhenFull::Refuse);
            assert!(refusing, "a cordon freed room for {app}");
        }
        self.compare(&mut before, &starts);
    }

    fn candidates_by_app(&self) -> BTreeMap<AppId, Candidates> {
        (1..=6).map(|app| (AppId(app), candidates(&self.core, AppId(app)))).collect()
    }

    /// One step may start replicas of several apps. Each start, in the order of the ids, takes room from the later ones.
    fn compare(&mut self, nodes: &mut BTreeMap<AppId, Candidates>, starts: &BTreeMap<ReplicaId, Start>) {
        for (app, node) in starts.values() {
            let spec = spec(app.0);
            let ranks = ranks(&nodes[app], &spec);
            let chosen = ranks.get(node);
            assert!(chosen.is_some(), "{app} was placed on {node}, which cannot take it");
            assert_eq!(chosen, ranks.values().min(), "{app} was placed on {node}, which is not among the best");
            self.compared += 1;
            for (other, nodes) in nodes.iter_mut() {
                let candidate = nodes.get_mut(node).expect("orders go to known nodes");
                candidate.replicas += u32::from(other == app);
                candidate.reserved += spec.resources();
                candidate.used += spec.resources();
            }
        }
    }
}

type Start = (AppId, NodeId);

fn starts(effects: &[Effect]) -> BTreeMap<ReplicaId, Start> {
    let mut found = BTreeMap::new();
    for effect in effects {
        let Effect::Orders { node, orders, .. } = effect else {
            continue;
        };
        for order in orders {
            if let OrderAction::Start { app, .. } = order.action {
                found.insert(order.replica, (app, *node));
            }
        }
    }
    found
}

fn labels(node: u32) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::new();
    if !node.is_multiple_of(7) {
        labels.insert("zone".to_owned(), format!("z{}", node % 3));
    }
    if node.is_multiple_of(2) {
        labels.insert("disk".to_owned(), "ssd".to_owned());
    }
    labels
}

/// 1 plain, 2 refusing zones, 3 relaxed zones, 4 at most 3 per node, 5 constrained and large, 6 refusing nodes.
fn spec(number: u32) -> AppSpec {
    let plain = app(&format!("app{number}"), 0).with_resources(resources(100, 64));
    let ssd = Constraint { label: "disk".to_owned(), operator: ConstraintOperator::In, values: vec!["ssd".to_owned()] };
    match number {
        2 => AppSpec { spread: spread("zone", 1, WhenFull::Refuse), ..plain },
        3 => AppSpec { spread: spread("zone", 1, WhenFull::Relax), ..plain },
        4 => AppSpec { max_per_node: Some(3), ..plain },
        5 => AppSpec { constraints: vec![ssd], ..plain }.with_resources(resources(700, 64)),
        6 => AppSpec { spread: spread("node", 1, WhenFull::Refuse), ..plain },
        _ => plain,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]
    #[test]
    fn every_choice_is_among_the_best(nodes in 1..41u32, seed in any::<u64>(), ops in proptest::collection::vec(op(), 1..40)) {
        let mut comparison = Comparison::new(nodes, seed);
        ops.iter().for_each(|op| comparison.perform(op, nodes));
    }
}

#[test]
fn every_placement_is_compared() {
    let mut comparison = Comparison::new(10, 1);
    comparison.perform(&Op::Scale { app: 1, more: 100 }, 10);
    comparison.perform(&Op::Scale { app: 2, more: 9 }, 10);
    assert_eq!(comparison.compared, 109);
}

/// Replicas of a spread over nodes wait because node 4 is full and the emptiest. Its cordon raises the lowest count, and others take
/// them.
#[test]
fn a_cordon_raises_the_lowest_count_of_a_spread() {
    let mut comparison = Comparison::new(7, 0);
    // Only node 4 gets the other app, which leaves room for two replicas on it.
    let others = [0, 1, 2, 4, 5, 6];
    let cordon = |cordoned| others.map(|node| Op::SetCordoned { node, cordoned });
    let fill = cordon(true).into_iter().chain([Op::Scale { app: 1, more: 18 }]).chain(cordon(false));
    fill.chain([Op::Scale { app: 6, more: 63 }]).for_each(|op| comparison.perform(&op, 7));
    let before = comparison.compared;
    comparison.perform(&Op::SetCordoned { node: 24, cordoned: true }, 7);
    assert!(comparison.compared > before, "the cordon of node 4 let nothing start elsewhere");
}
