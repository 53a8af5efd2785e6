//! The cluster as it will be after the moves of one round, and the rules that every move obeys.

use std::collections::{BTreeMap, BTreeSet};

use crate::placement::succession::room_of_predecessor;
use bellows_types::app::DisruptionBudget;
use bellows_types::{Activity, AppId, NodeId, Permille, Reason, Resources};

use crate::capacity::ledger::unbooked;
use crate::context::ClusterView;
use crate::model::App;
use crate::placement::filters::out_of_service;
use crate::placement::measured::placed_resources;
use crate::plan::retire::may_retire;
use crate::plan::victims::{SpreadDomain, spread_domain, spread_of};
use crate::state::app::AppStatus;
use crate::state::node::{Liveness, NodeStatus};
use crate::state::replica::{Replica, ReplicaRole, ReplicaSlot};

/// Each move is a start that requests did not ask for.
const MAX_MOVES_PER_ROUND: usize = 200;
const MAX_LISTED_MOVES: usize = 1_000;
/// Bounds a round to some milliseconds.
const MAX_CHECKS_PER_ROUND: u32 = 200_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RebalanceScope {
    /// The moves that may start now.
    Due,
    /// Also those that wait for a disruption budget, or for a node's state to last.
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveCause {
    /// Makes room for this app on the node of its volumes.
    Volume(AppId),
    BorrowedCpu,
    Spread,
    Overloaded,
    Underused,
}

#[derive(Clone, Debug)]
pub struct PlannedMove {
    pub slot: ReplicaSlot,
    pub to: NodeId,
    pub cause: MoveCause,
    pub reason: Reason,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ProjectedNode {
    pub capacity: Resources,
    /// Without the replicas that are leaving.
    pub reserved: Resources,
    /// The room of leaving replicas is not free yet.
    pub free: Resources,
    pub used: Resources,
}

pub(super) struct Projection<'a> {
    pub view: ClusterView<'a>,
    pub scope: RebalanceScope,
    /// Those that are connected and take replicas.
    pub nodes: BTreeMap<NodeId, ProjectedNode>,
    pub moves: Vec<PlannedMove>,
    /// Nodes for which a search has found nothing, in a round that has reached its limit of checks.
    pub unhelped: Vec<NodeId>,
    moved: BTreeSet<ReplicaSlot>,
    /// How many more replicas each app may move.
    budgets: BTreeMap<AppId, u32>,
    arrived: BTreeMap<(AppId, NodeId), u32>,
    left: BTreeMap<(AppId, NodeId), u32>,
    zones: BTreeMap<AppId, BTreeMap<SpreadDomain<'a>, u32>>,
    /// The part of `zones` that is in standby.
    standby_zones: BTreeMap<(AppId, SpreadDomain<'a>), u32>,
    checks: u32,
    awaits_replacement: bool,
}

/// Returns the share of CPU or memory in millionths, whichever is larger. Thousandths would not tell small replicas apart.
pub(super) fn share(part: Resources, whole: Resources) -> u64 {
    let millionths = |part: u64, whole: u64| {
        u64::try_from(u128::from(part) * 1_000_000 / u128::from(whole.max(1))).unwrap_or(u64::MAX)
    };
    millionths(part.cpu.0, whole.cpu.0).max(millionths(part.memory.0, whole.memory.0))
}

impl ProjectedNode {
    pub fn reserved_share(&self) -> u64 {
        share(self.reserved, self.capacity)
    }

    pub fn load_with(&self, more: Resources) -> Permille {
        Permille(u32::try_from(share(self.used + more, self.capacity) / 1_000).unwrap_or(u32::MAX))
    }
}

pub(super) fn is_in_service(view: &ClusterView<'_>, node: NodeId, status: &NodeStatus) -> bool {
    view.is_schedulable(node)
        && status.liveness == Liveness::Up
        && status.measured_at.is_some()
        && status.live_session().is_some()
}

impl<'a> Projection<'a> {
    pub fn new(view: ClusterView<'a>, scope: RebalanceScope) -> Self {
        let project = |node, status: &NodeStatus| ProjectedNode {
            capacity: status.facts.capacity,
            reserved: status.reserved,
            free: unbooked(&view, node),
            used: status.measured.used,
        };
        let serving = view.state.nodes().filter(|(node, status)| is_in_service(&view, *node, status));
        let mut nodes: BTreeMap<_, _> = serving.map(|(node, status)| (node, project(node, status))).collect();
        let changing = view.state.apps.iter().filter(|(_, status)| status.counts.leaving() > 0);
        let changing = changing.filter(|(app, _)| room_of_predecessor(&view, **app) == Resources::default());
        for (_, replica) in
            changing.flat_map(|(app, _)| view.replicas_of(*app)).filter(|(_, one)| one.counts().leaving() > 0)
        {
            nodes.entry(replica.node).and_modify(|node| node.reserved = node.reserved - replica.resources);
        }
        Self {
            view,
            scope,
            awaits_replacement: view.state.pools.awaits_replacement(),
            nodes,
            moves: Vec::new(),
            unhelped: Vec::new(),
            moved: BTreeSet::new(),
            budgets: BTreeMap::new(),
            arrived: BTreeMap::new(),
            left: BTreeMap::new(),
            zones: BTreeMap::new(),
            standby_zones: BTreeMap::new(),
            checks: 0,
        }
    }

    pub fn is_full(&self) -> bool {
        let most = if self.scope == RebalanceScope::Due { MAX_MOVES_PER_ROUND } else { MAX_LISTED_MOVES };
        self.moves.len() >= most || self.has_no_checks_left()
    }

    pub fn has_no_checks_left(&self) -> bool {
        self.checks >= MAX_CHECKS_PER_ROUND
    }

    /// Counts a look at all nodes, and returns whether the round had checks left for it.
    pub fn count_search(&mut self) -> bool {
        let is_allowed = !self.has_no_checks_left();
        if is_allowed {
            self.checks += u32::try_from(self.nodes.len()).unwrap_or(MAX_CHECKS_PER_ROUND);
        }
        is_allowed
    }

    pub fn replica(&self, slot: ReplicaSlot) -> &'a Replica {
        self.view.state.replicas.at(slot)
    }

    /// Returns the replicas of a node that may move now.
    pub fn movable_on(&mut self, node: NodeId) -> Vec<ReplicaSlot> {
        self.view.state.replicas_on(node).into_iter().filter(|slot| self.is_movable(*slot)).collect()
    }

    pub fn is_movable(&mut self, slot: ReplicaSlot) -> bool {
        self.checks += 1;
        let replica = self.replica(slot);
        self.has_budget(replica.app)
            && self.nodes.contains_key(&replica.node)
            && !self.moved.contains(&slot)
            && becomes_idle(&self.view, replica)
    }

    pub fn has_budget(&mut self, app: AppId) -> bool {
        *self.budgets.entry(app).or_insert_with(|| budget(&self.view, app, self.scope)) > 0
    }

    /// Returns the app's replicas that stay on a node.
    pub fn count_on(&self, app: AppId, node: NodeId) -> u32 {
        let planned = |moves: &BTreeMap<_, u32>| moves.get(&(app, node)).copied().unwrap_or(0);
        (self.view.staying_on(app, node) + planned(&self.arrived)).saturating_sub(planned(&self.left))
    }

    /// Returns the app's replicas that stay in each zone that has some. Empty for an app without a spread.
    pub fn zones_of(&mut self, app: AppId) -> &mut BTreeMap<SpreadDomain<'a>, u32> {
        let view = self.view;
        self.zones.entry(app).or_insert_with(|| {
            let mut zones = BTreeMap::new();
            let Some(spread) = spread_of(&view, app) else { return zones };
            // Placement counts standby replicas too.
            for (_, replica) in view.replicas_of(app).filter(|(_, one)| one.counts().current + one.counts().standby > 0)
            {
                let zone = spread_domain(&view, spread, replica.node);
                *zones.entry(zone).or_default() += 1;
                if replica.counts().standby > 0 {
                    *self.standby_zones.entry((app, zone)).or_default() += 1;
                }
            }
            zones
        })
    }

    /// Returns whether a node can take a replacement, and its load then stays below `most`. A replica that works is not given up for one
    /// on a node that is unreliable.
    pub fn accepts(&mut self, to: NodeId, replica: &Replica, most: Option<Permille>) -> bool {
        self.checks += 1;
        let (view, app) = (&self.view, replica.app);
        let found = (self.nodes.get(&to), view.state.node(to), view.model.apps.get(&app), view.state.apps.get(&app));
        let (Some(node), Some(status), Some(declared), Some(AppStatus { backoff, .. })) = found else { return false };
        let spec = &declared.serving().spec;
        let arrived = self.arrived.get(&(app, to)).copied().unwrap_or(0);
        let load = node.load_with(replica.observed.used);
        let size = placed_resources(view, app, declared.serving());
        // A server that has just joined may be meant for the replicas of a more expensive one.
        let is_promised = self.awaits_replacement && status.replicas.is_empty() && view.pool_of(to).is_some();
        to != replica.node
            && !is_promised
            && size.fits(&node.free)
            && most.is_none_or(|most| load < most && !status.is_overloaded(load))
            && spec.max_per_node.is_none_or(|limit| view.replicas_on(app, to) + arrived < limit)
            && status.distrust() + backoff.distrust(to, view.now) == 0
            && !backoff.is_full(to, view.now)
            && out_of_service(view, to, spec).is_none()
            && self.keeps_spread(replica, to)
    }

    fn keeps_spread(&mut self, replica: &Replica, to: NodeId) -> bool {
        let Some(spread) = spread_of(&self.view, replica.app) else { return true };
        let (from, to) = (spread_domain(&self.view, spread, replica.node), spread_domain(&self.view, spread, to));
        let zones = self.zones_of(replica.app);
        let [in_source, in_target] = [from, to].map(|zone| zones.get(&zone).copied().unwrap_or(0));
        // Standby replicas do not move. Those that serve must not gather in one zone to make up for that.
        let serving =
            |all: u32, zone| all.saturating_sub(self.standby_zones.get(&(replica.app, zone)).copied().unwrap_or(0));
        let is_emptier = in_target < in_source && serving(in_target, to) < serving(in_source, from);
        to != SpreadDomain::Label(None) && (from == to || is_emptier)
    }

    pub fn add(&mut self, planned: PlannedMove) {
        let (view, replica, to) = (self.view, self.replica(planned.slot), planned.to);
        let (app, from) = (replica.app, replica.node);
        let needed = view
            .model
            .apps
            .get(&app)
            .map_or(replica.resources, |declared| placed_resources(&view, app, declared.serving()));
        self.nodes.entry(from).and_modify(|node| {
            node.reserved = node.reserved - replica.resources;
            node.used = node.used - replica.observed.used;
        });
        self.nodes.entry(to).and_modify(|node| {
            node.reserved += needed;
            node.free = node.free - needed;
            node.used += replica.observed.used;
        });
        if let Some(spread) = spread_of(&view, app) {
            let zones = self.zones_of(app);
            zones.entry(spread_domain(&view, spread, from)).and_modify(|count| *count = count.saturating_sub(1));
            *zones.entry(spread_domain(&view, spread, to)).or_default() += 1;
        }
        *self.left.entry((app, from)).or_default() += 1;
        *self.arrived.entry((app, to)).or_default() += 1;
        self.budgets.entry(app).and_modify(|left| *left = left.saturating_sub(1));
        self.moved.insert(planned.slot);
        self.moves.push(planned);
    }
}

/// Returns how many replicas of an app may begin to move. None does while anything else about the app changes.
fn budget(view: &ClusterView<'_>, app: AppId, scope: RebalanceScope) -> u32 {
    let (Some(declared), Some(status)) = (view.model.apps.get(&app), view.state.apps.get(&app)) else { return 0 };
    let (counts, wanted) = (status.counts, view.wanted(app));
    let is_released = declared.is_on_trial() || counts.outdated as usize > status.moves.running.len();
    if keeps_data_on_node(view, declared)
        || view.is_single_server(declared)
        || declared.run.is_some()
        || has_jobs(status)
        || is_released
        || view.now < status.moves.paused_until
    {
        return 0;
    }
    if scope == RebalanceScope::All {
        return u32::MAX;
    }
    let is_steady = counts.current_ready == wanted && counts.current == wanted && status.surplus.is_empty();
    if !is_steady || counts.outdated + counts.trial + counts.held + counts.silent_ready > 0 {
        return 0;
    }
    let budget = declared.current.spec.disruption_budget.unwrap_or(DisruptionBudget::Share(view.limits.surge));
    budget.of(wanted).saturating_sub(counts.retiring + counts.stopping)
}

/// A worker looks idle while its job waits for I/O. Its metrics know better.
fn has_jobs(status: &AppStatus) -> bool {
    let scaling = status.scaling.as_ref().filter(|scaling| status.is_worker && !scaling.metrics.is_empty());
    scaling.is_some_and(|scaling| scaling.reading.required(0) > 0 || scaling.lacks_metric())
}

/// Returns whether a move would leave its data behind.
fn keeps_data_on_node(view: &ClusterView<'_>, declared: &App) -> bool {
    let spec = &declared.serving().spec;
    // Under Docker, a service neither loses its files nor runs twice without a change.
    declared.has_volumes()
        || spec.template.main.mounts.has_writable_host_folder()
        || spec.template.like_docker.is_some()
        || view.folder_awaiting_volume(declared.id).is_some()
}

/// Returns whether a replica is idle, or will be soon after it has been parked. Under load, a server is idle only then.
fn becomes_idle(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let observed = &replica.observed;
    if replica.role != ReplicaRole::Current
        || !may_retire(replica)
        || !replica.is_awake()
        || !observed.ready
        || observed.busy_mark
    {
        return false;
    }
    let serves_short_requests = |status: &AppStatus| {
        let mut metered = status.requests.ingresses.values().filter_map(|ingress| ingress.metered);
        let has_requests = status.requests.arrivals.per_second(view.now, view.limits.request_rate_window) > 0;
        has_requests && (observed.requests == 0 || metered.all(|one| one.streaming == 0))
    };
    matches!(observed.activity, Activity::Idle { .. })
        || view.state.apps.get(&replica.app).is_some_and(serves_short_requests)
}
