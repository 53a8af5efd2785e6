//! Invariants that are checked after every event. Each check is independent of the decision code and uses the state of
//! the whole simulation, which no part of Bellows can see.

use super::client_workload::ExpectedReplicas;
use super::event::{Attempt, ControllerIndex, ServerIndex};
use super::simulation::Simulation;
use super::specs::find_spec;
use bellows_agent_core as agent;
use bellows_core::effect::{Order, OrderAction};
use bellows_core::ids::{AppId, Fence, Generation, NodeId, SessionId};
use bellows_core::input::{Activity, Lifecycle};
use bellows_core::model::command::Refusal;
use bellows_core::state::replica::{OwnershipStatus, Reachability, Replica, ReplicaRole, Retirement, RetirementCause};
use bellows_types::app::{AppSpec, DisconnectPolicy};
use bellows_types::report::StandbyState;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvariantViolation {
    /// Number in [`super::INVARIANTS`].
    pub invariant: u32,
    /// What was observed.
    pub text: String,
}

/// What a start order contained.
#[derive(Clone, Copy, Debug)]
struct StartTerms {
    app: AppId,
    resources: agent::Resources,
}

/// Placement rules of an app. In this workload they do not change with a revision.
#[derive(Clone, Debug)]
struct PlacementRules {
    max_per_node: Option<u32>,
    zones: Option<Vec<String>>,
    may_end_cut_off: bool,
}

/// An order that an agent is processing.
#[derive(Clone, Copy, Debug)]
struct OrderDelivery {
    fence: agent::Fence,
    session: agent::SessionId,
    /// The agent's fence and session before it processed the order.
    own: (agent::Fence, Option<agent::SessionId>),
}

/// The history that the checks need.
#[derive(Default)]
pub(crate) struct InvariantChecker {
    pub(crate) broken: Option<InvariantViolation>,
    leaders: BTreeMap<u64, ControllerIndex>,
    committed: BTreeMap<u64, usize>,
    issued: BTreeMap<agent::ReplicaId, StartTerms>,
    allowed: BTreeMap<agent::ReplicaId, StartTerms>,
    stops: BTreeSet<agent::ReplicaId>,
    rules: BTreeMap<AppId, PlacementRules>,
    sequences: BTreeMap<(Fence, NodeId, SessionId), u64>,
    highest: BTreeMap<ServerIndex, agent::Fence>,
    delivery: Option<OrderDelivery>,
    reported: BTreeMap<(ServerIndex, agent::ReplicaId), (u32, agent::Lifecycle)>,
    stopped: BTreeSet<agent::ReplicaId>,
    ended: BTreeSet<(ServerIndex, agent::ReplicaId)>,
    to_compare: BTreeSet<ControllerIndex>,
    routine_steps: u64,
    pub(crate) faults_ended: bool,
    pub(crate) settled_since: Option<u64>,
}

impl InvariantChecker {
    pub(crate) fn violate(&mut self, invariant: u32, text: String) {
        self.broken.get_or_insert(InvariantViolation { invariant, text });
    }

    pub(crate) fn require(&mut self, holds: bool, invariant: u32, text: impl FnOnce() -> String) {
        if !holds {
            self.violate(invariant, text());
        }
    }

    /// A server has lost its unsynced records, so reports may repeat earlier states.
    pub(crate) fn rebooted(&mut self, server: ServerIndex) {
        self.ended.retain(|(at, _)| *at != server);
        self.restarted(server);
    }

    /// An agent has restarted, so reports may repeat earlier states.
    pub(crate) fn restarted(&mut self, server: ServerIndex) {
        self.reported.retain(|(at, _), _| *at != server);
    }

    /// All controllers were restored from an older copy of the log, so its terms and indexes are used again.
    pub(crate) fn log_replaced(&mut self) {
        self.leaders.clear();
        self.committed.clear();
        self.to_compare.clear();
    }

    pub(crate) fn delivered(&mut self) {
        self.delivery = None;
    }

    pub(crate) fn start_terms(&self, replica: agent::ReplicaId) -> Option<(agent::AppId, agent::Resources)> {
        self.issued.get(&replica).or(self.allowed.get(&replica)).map(|terms| (terms.app, terms.resources))
    }

    fn record_start(&mut self, fence: Fence, order: &Order, app: AppId, resources: agent::Resources) {
        let id = order.replica;
        self.require(order.replica.fence == fence, 8, || format!("{id} was created under fence {fence}"));
        let again = self.issued.insert(id, StartTerms { app, resources }).is_some();
        self.require(!again, 8, || format!("{id} was ordered to start twice"));
    }
}

fn placement_rules(spec: &AppSpec) -> PlacementRules {
    PlacementRules {
        max_per_node: spec.max_per_node,
        zones: spec.constraints.first().map(|constraint| constraint.values.clone()),
        may_end_cut_off: matches!(spec.template.on_disconnect, DisconnectPolicy::StopAfter(_)),
    }
}

/// Ranks a replica as a victim by its last report: the lowest is retired first. A spread counts more than idleness.
fn retirement_rank(replica: &Replica, has_spread: bool) -> u8 {
    let seen = &replica.observed;
    match seen.activity {
        _ if seen.busy_mark => 4,
        _ if !seen.ever_ready && !seen.ready => 0,
        _ if seen.parked || (!seen.ready && seen.requests == 0) => 1,
        _ if has_spread => 2,
        Activity::Idle { .. } => 2,
        Activity::Busy { .. } => 3,
    }
}

fn in_rotation(replica: &Replica) -> bool {
    replica.role == ReplicaRole::Current
        && replica.retirement.is_none()
        && !replica.is_standby()
        && replica.reachability == Reachability::Reachable
        && replica.ownership == OwnershipStatus::Declared
        && replica.observed.lifecycle < Lifecycle::Stopping
}

impl Simulation {
    pub(crate) fn check_elected(&mut self, controller: ControllerIndex, term: u64) {
        let first = *self.invariants.leaders.entry(term).or_insert(controller);
        self.invariants
            .require(first == controller, 3, || format!("controllers {first} and {controller} both lead term {term}"));
        // A leader that was stalled during the next election still leads its old term for a moment, with its old
        // state.
        if self.invariants.leaders.last_key_value().is_some_and(|(newest, _)| *newest == term) {
            self.invariants.to_compare.insert(controller);
        }
    }

    pub(crate) fn check_committed(&mut self, controller: ControllerIndex, index: u64, place: usize) {
        let first = *self.invariants.committed.entry(index).or_insert(place);
        self.invariants.require(first == place, 4, || {
            format!("controller {controller} committed another command at index {index}")
        });
    }

    /// Runs the leader's own checks after a step. They cost as much as everything else together, so they run after
    /// every eighth routine step only (a tick or a report without effects).
    pub(crate) fn check_leader(&mut self, number: ControllerIndex, routine: bool) {
        if self.controllers[number].leading_term.is_none() || self.controllers[number].core.state().is_none() {
            return;
        }
        if self.traffic.is_replay() {
            return;
        }
        if self.invariants.to_compare.remove(&number) {
            self.check_declared(number);
        }
        self.check_release_routes(number);
        self.invariants.routine_steps += u64::from(routine);
        if routine && !self.invariants.routine_steps.is_multiple_of(8) {
            return;
        }
        if let Some(violation) = bellows_core::invariants::check(&self.controllers[number].core).first() {
            let term = self.controllers[number].leading_term;
            self.invariants.violate(15, format!("controller {number}, leading {term:?}: {violation}"));
        }
    }

    /// Checks that the leader's state contains every acknowledged change.
    fn check_declared(&mut self, number: ControllerIndex) {
        for slot in 0..self.clients.declared.len() {
            let Some(declared) = self.clients.declared[slot].clone() else { continue };
            let open = self.clients.open.contains_key(&super::client_workload::RequestTarget::App(slot));
            let known = self.controllers[number].core.model().apps.get(&declared.app);
            let found = known.map(|app| (app.generation, app.wanted));
            let (app, generation) = (declared.app, declared.generation);
            let holds = match (declared.replicas, found) {
                (ExpectedReplicas::None, found) => found.is_none(),
                (_, None) => open,
                (replicas, Some((actual, wanted))) => {
                    actual > generation && open || actual == generation && replicas.allow(wanted)
                }
            };
            self.invariants.require(holds, 5, || {
                format!(
                    "{app} was acknowledged as {declared:?}, generation {generation}; controller {number} has {found:?}"
                )
            });
        }
    }

    pub(crate) fn check_answer(&mut self, slot: usize, app: AppId, generation: Generation) {
        let before = self.clients.declared[slot].as_ref();
        let older = before.is_some_and(|before| before.app == app && before.generation > generation);
        self.invariants
            .require(!older, 5, || format!("{app} was answered with generation {generation}, lower than before"));
    }

    /// A repeated removal may find no node with this name, and a pool may have given up a server that joins. All
    /// other requests are valid.
    pub(crate) fn check_refusal(&mut self, request: usize, refusal: &Refusal) {
        let repeated = matches!(refusal, Refusal::UnknownNode { .. });
        let is_too_late = matches!(refusal, Refusal::Conflict(text) if text.starts_with("its pool is deleting"));
        self.invariants.require(repeated || is_too_late, 20, || format!("request {request} was rejected: {refusal}"));
    }

    pub(crate) fn check_orders(
        &mut self,
        number: ControllerIndex,
        node: NodeId,
        session: SessionId,
        fence: Fence,
        orders: &[Order],
    ) {
        let controller = &self.controllers[number];
        let (leads, quorum) = (controller.leading_term, controller.quorum);
        self.invariants.require(leads == Some(fence.term) && quorum, 11, || {
            format!("controller {number} sends orders under {fence} while it leads {leads:?}, quorum: {quorum}")
        });
        for order in orders {
            let last = self.invariants.sequences.entry((fence, node, session)).or_default();
            let expected = *last + 1;
            *last = order.sequence.0;
            self.invariants.require(order.sequence.0 == expected, 12, || {
                format!("{node} received order {} in {session}, expected {expected}", order.sequence)
            });
            self.check_order(number, node, fence, order);
            if self.leader() == Some(number) {
                self.check_retirement(order);
            }
            if order.reason.borrows_cpu() {
                self.note_borrower(number, node, order.replica);
            }
        }
    }

    pub(crate) fn note_allowances(&mut self, number: ControllerIndex, allowances: &[agent::Allowance]) {
        for agent::Allowance { id, app, digest, .. } in allowances.iter().copied() {
            if let Some(spec) = find_spec(self.controllers[number].core.model(), app, digest) {
                self.invariants.allowed.insert(id, StartTerms { app, resources: spec.resources() });
            }
        }
    }

    fn check_order(&mut self, number: ControllerIndex, node: NodeId, fence: Fence, order: &Order) {
        match &order.action {
            OrderAction::Start { app, digest, .. } => {
                let spec = find_spec(self.controllers[number].core.model(), *app, *digest);
                let resources = spec.map(|spec| spec.resources()).unwrap_or_default();
                self.invariants.record_start(fence, order, *app, resources);
                self.check_place(number, node, *app);
                self.check_only_writer(number, node, *digest);
                self.check_return_to_layer(number, node, *app, *digest);
                self.check_release_rules(number, *app, *digest);
            }
            OrderAction::Park => self.check_victim(number, order),
            OrderAction::Unpark | OrderAction::HoldFiles(_) | OrderAction::Standby(_) => {}
            OrderAction::Wake(_) => self.check_wake_order(number, order),
            OrderAction::StopAfterJob { .. } => {
                self.invariants.stops.insert(order.replica);
            }
            OrderAction::Stop { only_if_idle, .. } => {
                self.invariants.stops.insert(order.replica);
                // `bellows kill` has no deadline.
                if !only_if_idle && order.reason.code != "killed" {
                    self.check_stop_outright(number, order);
                }
            }
        }
    }

    fn check_place(&mut self, number: ControllerIndex, node: NodeId, app: AppId) {
        if let Some(known) = self.controllers[number].core.model().apps.get(&app) {
            self.invariants.rules.insert(app, placement_rules(&known.current.spec));
        }
        let zone = self.servers.iter().find(|server| server.node == Some(node)).map(|server| server.zone);
        let zones = self.invariants.rules.get(&app).and_then(|rules| rules.zones.clone());
        let allowed = zones.is_none_or(|zones| zone.is_some_and(|zone| zones.iter().any(|one| one == zone)));
        self.invariants.require(allowed, 16, || format!("a replica of {app} was placed on {node} in zone {zone:?}"));
    }

    fn check_stop_outright(&mut self, number: ControllerIndex, order: &Order) {
        let Some(cluster) = self.controllers[number].core.state() else { return };
        let Some(slot) = cluster.replicas.find(order.replica) else { return };
        let victim = cluster.replicas.at(slot);
        let late =
            victim.retirement.as_ref().is_some_and(|retire| retire.deadline <= self.controllers[number].core.now());
        let answered = victim.observed.ready || victim.observed.ever_ready;
        let id = victim.id;
        self.invariants.require(late || !answered, 21, || format!("{id} is stopped before its deadline"));
    }

    fn check_victim(&mut self, number: ControllerIndex, order: &Order) {
        let Some(cluster) = self.controllers[number].core.state() else { return };
        let Some(slot) = cluster.replicas.find(order.replica) else { return };
        let victim = cluster.replicas.at(slot);
        // Only victims that were chosen in this step: one that was never ready is parked later and may be exchanged.
        let chosen = |retire: &Retirement| {
            retire.cause == RetirementCause::Surplus && retire.since == self.controllers[number].core.now()
        };
        // One that is in standby, or waits for room to wake, is not in rotation.
        let surplus = victim.retirement.as_deref().is_some_and(chosen) && victim.is_awake();
        let Some(seen) = cluster.apps.get(&victim.app).filter(|_| surplus && victim.role == ReplicaRole::Current)
        else {
            return;
        };
        let others = seen.replicas.values().map(|slot| cluster.replicas.at(*slot));
        let declared = self.controllers[number].core.model().apps.get(&victim.app);
        let rank =
            |one: &Replica| retirement_rank(one, declared.is_some_and(|app| app.serving().spec.spread.is_some()));
        // An eviction frees capacity on one node, and a ready replica outranks one that is not.
        let is_alike = |other: &Replica| {
            let was_awake =
                other.standby.as_ref().is_none_or(|one| one.report.state == StandbyState::Awake && one.order.is_none());
            was_awake && other.resources == victim.resources && other.observed.ready <= victim.observed.ready
        };
        let would_help =
            |other: &Replica| order.reason.code != "room" || (other.node == victim.node && is_alike(other));
        // The oldest replica has the files of a service that follows Docker, unless it has gone on with others.
        let view = self.controllers[number].core.view().cluster();
        let owner = view.zip(declared).and_then(|(view, app)| bellows_core::own_layer::owner(&view, app));
        // It also has those of a stored app that has yet to get its volume.
        let has_files = declared.is_some_and(|app| app.serving().spec.template.like_docker.is_some())
            || view.is_some_and(|view| view.folder_awaiting_volume(victim.app).is_some());
        let goes_by_age = has_files && order.reason.code != "room";
        let by_age = |one: &Replica| (Some(one.id) != owner, one.id);
        let is_better =
            |other: &Replica| if goes_by_age { by_age(other) > by_age(victim) } else { rank(other) < rank(victim) };
        let better = others.filter(|other| in_rotation(other) && would_help(other)).find(|other| is_better(other));
        let better = better.map(|other| format!("{} ({:?})", other.id, other.observed));
        let (id, seen, reason) = (victim.id, victim.observed.clone(), order.reason.text.clone());
        self.invariants
            .require(better.is_none(), 14, || format!("{id} ({seen:?}) is retired ({reason}), {better:?} is not"));
    }

    pub(crate) fn check_delivery(&mut self, server: ServerIndex, fence: agent::Fence, session: agent::SessionId) {
        let Some(agent_core) = &self.servers[server].agent else { return };
        self.invariants.delivery =
            Some(OrderDelivery { fence, session, own: (agent_core.fence(), agent_core.session()) });
    }

    /// Checks an effect before it is performed.
    pub(crate) fn check_agent_effect(&mut self, server: ServerIndex, effect: &agent::Effect) {
        match effect {
            agent::Effect::Persist(record) => self.check_record(server, record),
            agent::Effect::Hello { fence, inventory, .. } => {
                self.check_fence(server, *fence);
                self.check_reports(server, inventory);
            }
            agent::Effect::Report { report, .. } => self.check_reports(server, &report.replicas),
            agent::Effect::Launch { replica, attempt, .. } => self.check_launch(server, (*replica, *attempt)),
            agent::Effect::Check { replica, attempt, .. } => self.check_health_check(server, (*replica, *attempt)),
            agent::Effect::Stop { replica, .. } | agent::Effect::Kill { replica, .. } => {
                self.check_stop(server, *replica)
            }
            _ => {}
        }
    }

    fn check_fence(&mut self, server: ServerIndex, fence: agent::Fence) {
        let highest = self.invariants.highest.entry(server).or_default();
        let before = *highest;
        *highest = before.max(fence);
        self.invariants.require(fence >= before, 1, || {
            format!("the agent on server {server} accepted fence {before}, now it greets {fence}")
        });
    }

    fn check_record(&mut self, server: ServerIndex, record: &agent::Record) {
        match record {
            agent::Record::Stop { replica, .. } => {
                self.invariants.stopped.insert(*replica);
            }
            agent::Record::Ended { replica, .. } => {
                self.invariants.ended.insert((server, *replica));
            }
            agent::Record::Ordered { replica, app, reason, .. }
                if reason.code == "allowance" && self.invariants.delivery.is_none() =>
            {
                self.note_own_start(server, *replica, *app);
            }
            agent::Record::Ordered { .. } | agent::Record::Parked { .. } => {}
            _ => return,
        }
        let Some(delivery) = self.invariants.delivery else { return };
        let highest = self.invariants.highest.get(&server).copied().unwrap_or_default();
        self.invariants.require(delivery.fence >= highest, 1, || {
            format!("the agent on server {server} accepted an order under {} after {highest}", delivery.fence)
        });
        self.invariants.require(delivery.own == (delivery.fence, Some(delivery.session)), 2, || {
            format!(
                "server {server} accepted an order of {:?} in {:?}",
                (delivery.fence, delivery.session),
                delivery.own
            )
        });
    }

    fn check_reports(&mut self, server: ServerIndex, reports: &[agent::ReplicaReport]) {
        for report in reports {
            let now = (report.attempt, report.lifecycle);
            let before = self.invariants.reported.insert((server, report.id), now);
            let id = report.id;
            self.invariants.require(before.is_none_or(|before| before <= now), 13, || {
                format!("{id} on server {server} went from {before:?} to {now:?}")
            });
        }
    }

    fn check_launch(&mut self, server: ServerIndex, attempt: Attempt) {
        let (replica, number) = attempt;
        let stopped = self.invariants.stopped.contains(&replica);
        self.invariants.require(!stopped, 9, || format!("{replica} is launched after its stop order"));
        let ended = self.invariants.ended.contains(&(server, replica));
        self.invariants.require(!ended, 9, || format!("{replica} is launched after its end"));
        let mut processes = self.servers[server].runtime.processes.keys();
        let other = processes.find(|(other, _)| *other == replica).copied();
        self.invariants.require(other.is_none(), 9, || format!("attempt {number} of {replica} runs beside {other:?}"));
    }

    fn check_stop(&mut self, server: ServerIndex, replica: agent::ReplicaId) {
        if self.invariants.stops.contains(&replica) || self.is_standby_for_agent(server, replica) {
            return;
        }
        let app = self.invariants.issued.get(&replica).map(|issued| issued.app);
        let may = app.and_then(|app| self.invariants.rules.get(&app)).is_some_and(|rules| rules.may_end_cut_off);
        self.invariants.require(may, 6, || format!("server {server} stops {replica} without an order for it"));
    }

    /// Checks a server after a process was added.
    pub(crate) fn check_runtime(&mut self, server: ServerIndex, attempt: Attempt) {
        let known = &self.servers[server];
        let (declared, capacity) = (known.runtime.reserved_without_borrowed_cpu(), known.capacity);
        self.invariants
            .require(declared.fits(&capacity), 7, || format!("server {server} has {capacity:?} and runs {declared:?}"));
        let Some(app) = known.runtime.processes.get(&attempt).map(|process| process.app) else { return };
        let replicas = known.runtime.processes.values().filter(|process| process.app == app).count() as u32;
        let most = self.invariants.rules.get(&app).and_then(|rules| rules.max_per_node);
        self.invariants.require(most.is_none_or(|most| replicas <= most), 10, || {
            format!("server {server} runs {replicas} replicas of {app}, allowed are {most:?}")
        });
    }
}
