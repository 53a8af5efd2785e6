//! Text scripts with the outcome inline: `> ` starts a command, the lines below it are the result.
//!
//! `BELLOWS_UPDATE=1 cargo test -p bellows-core --test scenarios` rewrites the results. Review the difference before you commit it.

#![expect(clippy::disallowed_methods, reason = "reads its cases from files")]

use std::collections::BTreeMap;
use std::path::Path;

use bellows_core::Config;
use bellows_core::effect::Event;
use bellows_core::ids::{AppId, Fence, NodeId, ReplicaId, RevisionNumber, SessionId};
use bellows_core::input::{AgentIdentity, ExitStatus, Input, Lifecycle, RejectionCause, ReplicaReport, Request};
use bellows_core::model::command::NodeState;
use bellows_core::view::settled::Settled;
use bellows_types::app::{
    AppSpec, Autoscaling, Constraint, ConstraintOperator, DisconnectPolicy, Scale, ScalingPolicy, ScalingRate, WhenFull,
};
use bellows_types::time::Timestamp;
use bellows_types::units::{Bytes, CpuMilli, Millis, Permille, Resources};

use crate::support::TestCluster;
use crate::support::agent::{FakeAgent, FakeReplica};
use crate::support::app::{app, elastic, remove, resources, route, scale, spread};

#[test]
fn scenarios() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios");
    let entries = std::fs::read_dir(&folder).expect("the folder exists");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("readable").path()).collect();
    paths.sort();
    assert!(paths.len() >= 12, "scenarios are missing");
    let update = std::env::var_os("BELLOWS_UPDATE").is_some();
    let mut wrong = Vec::new();
    for path in paths {
        let script = std::fs::read_to_string(&path).expect("a scenario is text");
        let result = run(&script);
        if update {
            std::fs::write(&path, &result).expect("the source tree is writable");
        } else if result != script {
            wrong.push(format!("{}:\n{}", path.display(), difference(&script, &result)));
        }
    }
    assert!(wrong.is_empty(), "unexpected results:\n{}", wrong.join("\n"));
}

fn difference(expected: &str, actual: &str) -> String {
    let (left, right): (Vec<&str>, Vec<&str>) = (expected.lines().collect(), actual.lines().collect());
    let same = left.iter().zip(&right).take_while(|(one, other)| one == other).count();
    let shown =
        |lines: &[&str]| lines.iter().skip(same).take(8).map(|line| format!("    {line}\n")).collect::<String>();
    format!("  line {}\n  expected:\n{}  actual:\n{}", same + 1, shown(&left), shown(&right))
}

struct Scenario {
    cluster: TestCluster,
    start: Timestamp,
    out: String,
}

fn run(script: &str) -> String {
    let cluster = TestCluster::new(Config { cluster: "story".to_owned(), seed: 7, ..Config::default() });
    let start = cluster.now;
    let mut scenario = Scenario { cluster, start, out: String::new() };
    scenario.cluster.events.clear();
    for line in script.lines().filter(|line| line.starts_with(['#', '>']) || line.is_empty()) {
        scenario.out.push_str(line);
        scenario.out.push('\n');
        if let Some(command) = line.strip_prefix("> ") {
            scenario.command(command);
            scenario.print_news();
        }
    }
    scenario.cluster.assert_replay();
    scenario.out
}

impl Scenario {
    fn print(&mut self, line: impl AsRef<str>) {
        self.out.push_str("  ");
        self.out.push_str(line.as_ref());
        self.out.push('\n');
    }

    fn print_news(&mut self) {
        for note in std::mem::take(&mut self.cluster.notes) {
            self.print(note);
        }
        for event in std::mem::take(&mut self.cluster.events) {
            let line = self.event(&event);
            self.print(line);
        }
    }

    fn event(&self, event: &Event) -> String {
        let view = self.cluster.core.view();
        let subject = match (event.replica, event.app, event.node) {
            (Some(replica), Some(app), Some(node)) => {
                format!(" {} {replica} on {}", view.app_name(app), view.node_name(node))
            }
            (None, Some(app), _) => format!(" {}", view.app_name(app)),
            (None, None, Some(node)) => format!(" {}", view.node_name(node)),
            _ => String::new(),
        };
        let since = event.at - self.start;
        format!("{:>3}.{:03} {:?}{subject}: {}", since.0 / 1_000, since.0 % 1_000, event.kind, event.reason)
    }

    fn command(&mut self, command: &str) {
        let words: Vec<&str> = command.split_whitespace().collect();
        match words[..] {
            ["nodes", count, ref rest @ ..] => {
                for _ in 0..number(count) {
                    let name = format!("n{}", self.cluster.agents.len() + 1);
                    self.join(&name, rest);
                }
            }
            ["node", name, ref rest @ ..] => self.join(name, rest),
            ["app", name, ref rest @ ..] => self.apply(name, rest),
            ["scale", name, count] => drop(self.cluster.request(scale(name, number(count) as u32))),
            ["remove", name] => drop(self.cluster.request(remove(name))),
            ["run", length] => self.cluster.run(duration(length)),
            ["quiet-run", length] => {
                self.cluster.run(duration(length));
                self.cluster.events.clear();
            }
            ["leader"] => {
                self.cluster.elect_leader();
                self.cluster.run(Millis(50));
            }
            ["quorum", answer] => self.cluster.step(Input::Quorum { heard: answer == "heard" }),
            ["show", what] => self.show(what),
            ["explain", what] => self.explain(what),
            ["return", name] => self.reconnect_removed(name),
            ["settled", name] => self.settled(name),
            ["routes", node, app] => self.routes(node, app),
            ["in-flight", name, count] => self.set_in_flight(name, number(count) as u32),
            [verb, name, ref rest @ ..] if self.node(name).is_some() => self.node_command(verb, name, rest),
            [verb, name, ref rest @ ..] => self.replica_command(verb, name, rest),
            _ => panic!("unknown command: {command}"),
        }
    }

    fn node(&self, name: &str) -> Option<NodeId> {
        self.cluster.core.view().find_node(name)
    }

    fn join(&mut self, name: &str, words: &[&str]) {
        let (mut capacity, mut labels) = (resources(4_000, 8_192), BTreeMap::new());
        for word in words {
            match word.split_once('=').expect("key=value") {
                ("cpu", value) => capacity.cpu = CpuMilli(number(value)),
                ("memory", value) => capacity.memory = Bytes(number(value) << 20),
                (key, value) => drop(labels.insert(key.to_owned(), value.to_owned())),
            }
        }
        self.cluster.join(name, capacity, labels);
        self.cluster.run(Millis(1_000));
        self.cluster.events.clear();
    }

    /// The agent of a removed node connects with its old identity.
    fn reconnect_removed(&mut self, name: &str) {
        let node = self.cluster.core.view().find_removed_node(name).expect("it was removed");
        let agent = self.agent(node).identity();
        self.cluster.step(Input::Connecting {
            node,
            session: SessionId(9_997),
            agent,
            obeyed: Fence::default().into(),
        });
    }

    fn node_command(&mut self, verb: &str, name: &str, rest: &[&str]) {
        let node = self.node(name).expect("checked by the caller");
        let now = self.cluster.now;
        let set_state = |state| Request::SetNodeState { node: name.to_owned(), state };
        match (verb, rest) {
            ("cordon", []) => drop(self.cluster.request(set_state(NodeState::Cordoned))),
            ("activate", []) => drop(self.cluster.request(set_state(NodeState::Active))),
            ("drain", [length]) => {
                let deadline = now + duration(length);
                drop(self.cluster.request(set_state(NodeState::Draining { deadline })));
            }
            ("remove-node", []) => drop(self.cluster.request(Request::RemoveNode { node: name.to_owned() })),
            ("disconnect", []) => self.cluster.disconnect(node),
            // The same disk in another server.
            ("clone", []) => self.connect_other(node, format!("machine-{name}"), Fence::default()),
            // The same certificate, but another machine identity.
            ("thief", []) => self.connect_other(node, "machine-of-a-thief".to_owned(), Fence::default()),
            ("future", []) => {
                self.connect_other(node, format!("machine-{name}"), Fence { incarnation: 3, term: 1 });
            }
            ("restart", []) => {
                self.agent(node).instance += 1;
                self.cluster.disconnect(node);
                self.cluster.connect(node);
            }
            // The old connection still looks open.
            ("restart-unseen", []) => {
                self.agent(node).instance += 1;
                self.cluster.connect(node);
            }
            ("reboot", []) => {
                self.agent(node).reboot(now);
                self.cluster.disconnect(node);
            }
            ("orphan", []) => self.add_orphan(node),
            _ => self.agent_command(verb, node, rest),
        }
    }

    fn agent(&mut self, node: NodeId) -> &mut FakeAgent {
        self.cluster.agents.get_mut(&node).expect("every node has an agent")
    }

    fn connect_other(&mut self, node: NodeId, machine: String, fence: Fence) {
        let agent = AgentIdentity {
            machine,
            boot: "boot-of-another".to_owned(),
            instance: "another".to_owned(),
            name: String::new(),
        };
        self.cluster.step(Input::Connecting { node, session: SessionId(9_999), agent, obeyed: fence.into() });
    }

    fn agent_command(&mut self, verb: &str, node: NodeId, rest: &[&str]) {
        if let ("hold" | "arrive" | "refuse", [app, count]) = (verb, rest) {
            let (app, count) = (self.cluster.app(app), number(count));
            return match verb {
                "hold" => self.cluster.hold(node, app, count as u32, count),
                "arrive" => self.cluster.hold(node, app, 0, count),
                _ => self.cluster.refuse(node, app, count as u32),
            };
        }
        let agent = self.agent(node);
        match (verb, rest) {
            ("silence", []) => agent.silent = true,
            ("wake", []) => (agent.silent, agent.session) = (false, None),
            ("mute", []) => drop(self.cluster.without_heartbeats.insert(node)),
            ("unmute", []) => drop(self.cluster.without_heartbeats.remove(&node)),
            ("load", [cpu]) => agent.other_load = Resources { cpu: CpuMilli(number(cpu)), ..Resources::default() },
            ("full", []) => agent.rejects = Some(RejectionCause::NoRoom),
            ("broken", []) => agent.rejects = Some(RejectionCause::Failed),
            ("willing", []) => agent.rejects = None,
            ("unready", []) => agent.never_ready = true,
            ("slow", [length]) => agent.start_takes = duration(length),
            ("busy-refusals", [count]) => agent.busy_rejections = number(count) as u32,
            _ => panic!("unknown command: {verb} {rest:?}"),
        }
    }

    /// Adds a replica of an app that the cluster does not know.
    fn add_orphan(&mut self, node: NodeId) {
        let now = self.cluster.now;
        let report = ReplicaReport {
            id: ReplicaId { fence: Fence { incarnation: 1, term: 0 }, counter: 77 },
            app: AppId(900),
            revision: RevisionNumber(1),
            lifecycle: Lifecycle::Running,
            ready: true,
            reserved: resources(500, 128),
            ..Default::default()
        };
        self.agent(node).replicas.insert(report.id, FakeReplica::new(report, now, None));
    }

    /// `busy REPLICA 3`, `idle REPLICA`, `crash REPLICA`, `use APP 400`; an app's name means all its replicas.
    fn replica_command(&mut self, verb: &str, name: &str, rest: &[&str]) {
        let ids = self.replicas_named(name);
        assert!(!ids.is_empty(), "no replicas of {name} for {verb}");
        let now = self.cluster.now;
        for agent in self.cluster.agents.values_mut() {
            for id in ids.iter().copied() {
                let Some(replica) = agent.replicas.get_mut(&id) else { continue };
                match (verb, rest) {
                    ("busy", [requests]) => {
                        replica.set_requests(now, number(requests) as u32);
                        replica.reported = false;
                    }
                    ("idle", []) => {
                        replica.set_requests(now, 0);
                        replica.reported = false;
                    }
                    ("use", [cpu]) => replica.report.used.cpu = CpuMilli(number(cpu)),
                    ("crash", []) => agent.end(now, id, ExitStatus::Code(1), "crash_loop", "5 attempts crashed"),
                    _ => panic!("unknown command: {verb} {name} {rest:?}"),
                }
            }
        }
    }

    fn replicas_named(&self, name: &str) -> Vec<ReplicaId> {
        name.parse().map_or_else(|_| self.cluster.running(self.cluster.app(name)), |id| vec![id])
    }

    fn apply(&mut self, name: &str, words: &[&str]) {
        let mut spec = app(name, 1);
        let mut words = words.iter();
        while let Some(word) = words.next() {
            set_field(&mut spec, word, || words.next().expect("a value follows"));
        }
        self.cluster.request(Request::apply([spec]));
    }

    fn show(&mut self, what: &str) {
        let view = self.cluster.core.view();
        let lines: Vec<String> = match what {
            "apps" => {
                let apps = view.apps();
                let line = |row: &bellows_core::view::rows::AppRow| {
                    format!(
                        "{}: wanted {}, ready {}, starting {}, stopping {}, lost {}",
                        row.name, row.wanted, row.ready, row.starting, row.stopping, row.lost
                    )
                };
                apps.iter().map(line).collect()
            }
            "nodes" => {
                let nodes = view.nodes();
                let line = |row: &bellows_core::view::rows::NodeRow| {
                    let (name, state, load) = (&row.name, &row.state, row.load);
                    format!("{name}: {state}, {:?}, load {load}, {} replicas", row.liveness, row.replicas)
                };
                nodes.iter().map(line).collect()
            }
            "replicas" => view
                .replicas(None, None)
                .iter()
                .map(|row| format!("{} {} r{} on {}: {}", row.app_name, row.id, row.revision, row.node_name, row.state))
                .collect(),
            "running" => self.cluster.agents.values().map(running_on).collect(),
            "model" => self.cluster.core.model().apps.values().map(declared).collect(),
            other => panic!("cannot show {other}"),
        };
        lines.iter().for_each(|line| self.print(line));
    }

    fn explain(&mut self, what: &str) {
        let view = self.cluster.core.view();
        let removed = || view.find_removed_node(what);
        let answers = match (what.parse::<ReplicaId>(), view.find_node(what).or_else(removed)) {
            (Ok(id), _) => view.explain_replica(id),
            (_, Some(node)) => view.explain_node(node),
            _ => view.explain_app(self.cluster.app(what)),
        };
        for answer in answers {
            self.print(&answer.question);
            self.print(format!("  {}", answer.answer));
            answer.facts.iter().for_each(|fact| self.print(format!("    - {fact}")));
        }
    }

    /// Prints what an ingress knows of an app's replicas.
    fn routes(&mut self, node: &str, app: &str) {
        let (node, app) = (self.node(node).expect("a node's name"), self.cluster.app(app));
        let Some((last, replicas)) = self.agent(node).routes.get(&app).cloned() else { return self.print("no routes") };
        for replica in replicas.values() {
            let words = [(replica.ready, "ready"), (replica.parked, "parked")];
            let words: Vec<&str> = words.iter().filter(|(is, _)| *is).map(|(_, word)| *word).collect();
            self.print(format!("{} by {}: {}", replica.id, replica.owner, words.join(", ")));
        }
        if !last.waiting.is_empty() {
            self.print(format!("waiting: {}", last.waiting));
        }
    }

    /// Sets the requests in flight in one replica, or in each of an app.
    fn set_in_flight(&mut self, name: &str, requests: u32) {
        let ids = self.replicas_named(name);
        self.cluster.set_in_flight(requests, |replica| ids.contains(&replica.report.id));
    }

    fn settled(&mut self, name: &str) {
        let (app, generation) = (self.cluster.app(name), self.cluster.generation(name));
        let line = match self.cluster.core.view().settled(app, generation) {
            Settled::Yes => "settled".to_owned(),
            Settled::NotYet(why) => format!("not yet: {why}"),
            Settled::Failed(why) => format!("failed: {why}"),
            Settled::Superseded(by) => format!("superseded by generation {by}"),
        };
        self.print(line);
    }
}

fn running_on(agent: &FakeAgent) -> String {
    let running = agent.replicas.values().filter(|replica| replica.is_running());
    let ids: Vec<String> = running.map(|replica| replica.report.id.to_string()).collect();
    format!("{} runs [{}]", agent.name, ids.join(", "))
}

fn declared(app: &bellows_core::model::App) -> String {
    let good = app.last_good.as_ref().map_or(0, |good| good.number.0);
    let (name, wanted, revision) = (&app.current.spec.name, app.wanted, app.current.number);
    format!("{name}: recorded {wanted}, revision {revision}, last good {good}")
}

/// Sets what `word` names, with as many values as it takes.
fn set_field<'a>(spec: &mut AppSpec, word: &str, mut next: impl FnMut() -> &'a &'a str) {
    match word {
        "replicas" => spec.scale = Scale::Fixed { replicas: number(next()) as u32 },
        "cpu" => spec.template.main.resources.cpu = CpuMilli(number(next())),
        "memory" => spec.template.main.resources.memory = Bytes(number(next()) << 20),
        "image" => spec.template.main.image = next().to_string(),
        "max-per-node" => spec.max_per_node = Some(number(next()) as u32),
        "drain" => spec.drain_deadline = duration(next()),
        "stop-after" => spec.template.on_disconnect = DisconnectPolicy::StopAfter(duration(next())),
        "host" => spec.traffic.routes.push(route(next())),
        "limit" => spec.traffic.limit = Some(number(next()) as u32),
        // min max target idle_grace
        "demand" | "policy" => {
            let (min, max) = (number(next()) as u32, number(next()) as u32);
            let (target, idle_grace) = (number(next()) as u32, duration(next()));
            let by_cpu = ScalingPolicy::Cpu { target: Permille(target) };
            let policy = if word == "demand" { ScalingPolicy::Concurrency { target } } else { by_cpu };
            spec.scale = Scale::Auto(elastic(min, max, idle_grace, vec![policy]));
        }
        "per-second" => {
            let target = number(next()) as u32;
            policies_of(spec).policies.push(ScalingPolicy::RequestsPerSecond { target });
        }
        "spare" => policies_of(spec).spare = number(next()) as u32,
        "up" => policies_of(spec).up = Some(ScalingRate { replicas: number(next()) as u32, per: duration(next()) }),
        "down" => policies_of(spec).down = Some(ScalingRate { replicas: number(next()) as u32, per: duration(next()) }),
        "needs" => {
            let (label, value) = next().split_once('=').expect("label=value");
            let (label, values) = (label.to_owned(), vec![value.to_owned()]);
            spec.constraints.push(Constraint { label, operator: ConstraintOperator::In, values });
        }
        "spread" => {
            let (by, max_skew) = (next(), number(next()) as u32);
            let when_full = if *next() == "refuse" { WhenFull::Refuse } else { WhenFull::Relax };
            spec.spread = spread(by, max_skew, when_full);
        }
        other => panic!("unknown field: {other}"),
    }
}

/// Only after `demand` or `policy`.
fn policies_of(spec: &mut AppSpec) -> &mut Autoscaling {
    match &mut spec.scale {
        Scale::Auto(elastic) => elastic,
        Scale::Fixed { .. } => panic!("`demand` or `policy` must come first"),
    }
}

fn number(text: &str) -> u64 {
    text.parse().unwrap_or_else(|_| panic!("\"{text}\" is not a number"))
}

fn duration(text: &str) -> Millis {
    match text.strip_suffix("ms") {
        Some(count) => Millis(number(count)),
        None => Millis(number(text.strip_suffix('s').expect("a duration ends in s or ms")) * 1_000),
    }
}
