//! Finds the node where a claim costs least, and the offers that it takes there.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::capacity::{Rank, choose};
use bellows_types::report::StandbyState;
use bellows_types::{AppId, CpuMilli, NodeId, Permille, Resources};

use super::claim::Claim;
use super::offers::{Cost, Harm, Holder, Offer, OfferCache, is_slow_to_leave};
use crate::capacity::ledger::NodeLedger;
use crate::context::ClusterView;
use crate::placement::measured::has_outgrown_node;
use crate::state::bookings::BookingPurpose;
use crate::state::replica::{Replica, ReplicaRole};

/// A claim takes the best of this many nodes that could take it. They are tried in the order of their cheapest offers.
const MAX_COMPARED: usize = 32;
/// Skipping so many apps or nodes costs as much as visiting one.
const SKIPS_PER_VISIT: u64 = 16;

/// What a claim needs from a node.
pub struct Need<'a> {
    pub claim: Claim,
    pub size: Resources,
    /// The replica will borrow its CPU, so only memory counts.
    pub borrows_cpu: bool,
    /// The node of its volumes.
    pub home: Option<NodeId>,
    /// See [`Claim::chain`].
    pub chain: &'a BTreeSet<AppId>,
    /// Returns whether a node would take the replica if it had capacity.
    pub suits: &'a dyn Fn(NodeId) -> bool,
}

/// A way to meet a claim.
pub struct Choice {
    /// The lowest is the best.
    order: ChoiceOrder,
    pub node: NodeId,
    /// What to book. A wake needs less than a start.
    pub size: Resources,
    pub taken: Vec<Offer>,
}

/// Compared field by field: their order is the policy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ChoiceOrder {
    has_slow_app: bool,
    harm: Option<Harm>,
    is_cold_start: bool,
    highest_cost: Option<Cost>,
    offers: usize,
    load: Permille,
}

/// The searches of one pass. Claims must come in falling order of their ranks.
#[derive(Default)]
pub struct Search {
    pub cache: OfferCache,
    /// The nodes where a claim may get capacity, by their cheapest offer. Each has an upper bound of what it can free.
    nodes: BTreeMap<(Option<Cost>, NodeId), Resources>,
    /// An upper bound for all nodes.
    largest: Resources,
    /// Apps with a replica that is slow to leave.
    slow_apps: BTreeSet<AppId>,
    has_all_nodes: bool,
    /// Counts the apps and replicas that were visited.
    pub work: u64,
}

impl Search {
    /// Lists the nodes that have a booking, a leaving replica, or a replica below `highest`.
    pub fn new(view: &ClusterView<'_>, highest: Rank) -> Self {
        let mut search = Self { work: view.state.apps.len() as u64 / SKIPS_PER_VISIT, ..Self::default() };
        let mut nodes: BTreeSet<NodeId> = view.state.bookings.iter().map(|(id, _)| id.node).collect();
        for (app, status) in view.state.apps.iter().filter(|(_, status)| !status.per_node.is_empty()) {
            search.work += 1;
            let staying = status.counts.staying();
            if status.counts.alive() > staying || search.cache.ranks(view, *app).at(staying) < highest {
                nodes.extend(status.per_node.keys());
            }
            let mut retiring = status.retiring.iter().filter_map(|id| view.state.replicas.get(*id));
            if retiring.any(|replica| is_slow_to_leave(view, replica)) {
                search.slow_apps.insert(*app);
            }
        }
        nodes.into_iter().for_each(|node| search.add(view, node, highest));
        search
    }

    /// Lists the other nodes too, because a claim that borrows CPU may need no offer.
    pub fn add_all_nodes(&mut self, view: &ClusterView<'_>) {
        if std::mem::replace(&mut self.has_all_nodes, true) {
            return;
        }
        let listed: BTreeSet<NodeId> = self.nodes.keys().map(|(_, node)| *node).collect();
        for (node, status) in view.state.nodes().filter(|(node, _)| !listed.contains(node)) {
            self.nodes.insert((None, node), status.free());
            self.largest = self.largest.max(status.free());
        }
        self.work += view.state.node_count() as u64;
    }

    /// Counts the work of finding the chain of a claim.
    pub fn count_chain(&mut self, view: &ClusterView<'_>, chain: &BTreeSet<AppId>) {
        if !chain.is_empty() {
            self.work += view.state.in_calls.len() as u64;
        }
    }

    fn add(&mut self, view: &ClusterView<'_>, node: NodeId, highest: Rank) {
        let ledger = NodeLedger::of(view, node);
        let mut offers = self.cache.offers(view, node, &ledger);
        self.work += 1 + offers.len() as u64;
        offers.retain(|offer| offer.cost.rank < highest);
        let most = offers.iter().fold(ledger.rest.free(), |sum, offer| sum + offer.amount);
        self.nodes.insert((offers.first().map(|offer| offer.cost), node), most);
        self.largest = self.largest.max(most);
    }

    pub fn find(&mut self, view: &ClusterView<'_>, need: &Need<'_>) -> Option<Choice> {
        let own = own_nodes(view, need);
        let mut choices: Vec<Choice> = own.iter().filter_map(|node| self.evaluate(view, need, *node)).collect();
        let size = need.counted(need.size);
        if need.home.is_some() || !size.fits(&self.largest) {
            return choices.into_iter().min_by_key(|choice| choice.order);
        }

        let nodes = std::mem::take(&mut self.nodes);
        let mut visited = Vec::new();
        for (key, _) in nodes.iter().filter(|((_, node), most)| size.fits(most) && (need.suits)(*node)) {
            if choices.len() >= MAX_COMPARED {
                break;
            }
            choices.extend(self.evaluate(view, need, key.1));
            visited.push(*key);
        }
        self.nodes = nodes;

        // Later claims rank no higher, so they need not visit these nodes again for what this one could not get.
        for key in visited {
            self.nodes.remove(&key);
            self.add(view, key.1, need.claim.rank);
        }
        if choices.is_empty() {
            self.largest = self.nodes.values().fold(Resources::default(), |largest, most| largest.max(*most));
            self.work += self.nodes.len() as u64 / SKIPS_PER_VISIT;
        }
        choices.into_iter().min_by_key(|choice| choice.order)
    }

    fn evaluate(&mut self, view: &ClusterView<'_>, need: &Need<'_>, node: NodeId) -> Option<Choice> {
        let claim = &need.claim;
        let status = view.state.node(node).filter(|_| (need.suits)(node))?;
        self.work += 1 + status.replicas.len() as u64;
        // The claim's own capacity counts as free.
        let ledger = NodeLedger::without(view, node, |id| claim.replaces(view, id));
        let standby = replica_to_wake(view, need, node);
        let size = need.counted(standby.map_or(Some(need.size), |replica| size_of_wake(replica, &ledger))?);

        let is_late = claim.overdue.is_some_and(|overdue| overdue.is_late);
        let mut offers = self.cache.offers(view, node, &ledger);
        let is_slow = |offer: &Offer| is_late && self.slow_apps.contains(&offer.app);
        // An agent that is short of memory stops standby replicas one at a time.
        let is_no_sooner = |offer: &Offer| match offer.cost.harm {
            Harm::LeavingSlowly => is_late,
            harm => harm == Harm::Standby && is_slow(offer),
        };
        offers.retain(|offer| may_take(view, need, offer, standby) && !is_no_sooner(offer));
        offers.sort_by_key(is_slow);
        let taken = choose(ledger.rest.shortage(size), offers, |offer| offer.amount)?;

        let highest_cost = taken.iter().map(|offer| offer.cost).max();
        let order = ChoiceOrder {
            has_slow_app: taken.iter().any(is_slow),
            harm: highest_cost.map(|cost| cost.harm),
            is_cold_start: standby.is_none(),
            highest_cost,
            offers: taken.len(),
            load: status.load(),
        };
        Some(Choice { order, node, size, taken })
    }
}

impl Need<'_> {
    fn counted(&self, size: Resources) -> Resources {
        if self.borrows_cpu { Resources { cpu: CpuMilli(0), ..size } } else { size }
    }
}

/// Returns the nodes with capacity that only this claim can get, which the bounds of a search leave out.
fn own_nodes(view: &ClusterView<'_>, need: &Need<'_>) -> BTreeSet<NodeId> {
    let Claim { app, is_first, overdue, .. } = need.claim;
    let Some(status) = view.state.apps.get(&app) else { return BTreeSet::new() };
    let ids = status.standby.replicas.iter().chain(&status.retiring);
    let mut nodes: BTreeSet<NodeId> =
        ids.take(MAX_COMPARED).filter_map(|id| Some(view.state.replicas.get(*id)?.node)).collect();
    nodes.extend(need.home.into_iter().chain(overdue.map(|overdue| overdue.id.node)));
    if status.counts.trial > 0 {
        let trials = view.replicas_of(app).filter(|(_, replica)| replica.role == ReplicaRole::Trial);
        nodes.extend(trials.map(|(_, replica)| replica.node));
    }

    let callers = need.chain.iter().filter(|_| is_first).filter_map(|caller| view.state.apps.get(caller));
    let of_callers = callers.filter(|caller| caller.counts.staying() > 1).flat_map(|caller| caller.per_node.keys());
    nodes.extend(of_callers.filter(|node| (need.suits)(**node)).take(MAX_COMPARED));
    nodes
}

/// Returns the standby replica on a node that can serve the claim, unless the app has booked a wake there already.
fn replica_to_wake<'a>(view: &ClusterView<'a>, need: &Need<'_>, node: NodeId) -> Option<&'a Replica> {
    let claim = &need.claim;
    let status = view.state.apps.get(&claim.app).filter(|status| status.counts.standby > 0 && !claim.is_trial)?;
    let is_other = |id| claim.overdue.is_none_or(|overdue| overdue.id != id);
    let booked = view.state.bookings.on(node).filter(|(id, booking)| {
        booking.app == claim.app && booking.purpose == BookingPurpose::Replica && is_other(*id)
    });
    let replicas = status.standby.replicas.iter().filter_map(|id| view.state.replicas.get(*id));
    let mut wakeable = replicas.filter(|replica| {
        let is_asleep = replica.standby_state() == Some(StandbyState::SwappedOut) || replica.has_delayed_wake();
        replica.node == node && replica.counts().standby > 0 && is_asleep && !has_outgrown_node(replica, need.size)
    });
    wakeable.nth(booked.count())
}

/// Returns `None` if the agent is freeing the capacity itself.
fn size_of_wake(replica: &Replica, ledger: &NodeLedger) -> Option<Resources> {
    let report = &replica.standby.as_ref()?.report;
    match report.state {
        StandbyState::WaitingForStops => None,
        // The agent counts measured memory, so only it knows what is lacking.
        StandbyState::NoRoom => {
            let (shortage, all) = (report.shortage, ledger.rest.free() + report.shortage);
            let rest = report.needed_to_wake.min(ledger.rest.free());
            Some(Resources {
                cpu: if shortage.cpu.0 > 0 { all.cpu } else { rest.cpu },
                memory: if shortage.memory.0 > 0 { all.memory } else { rest.memory },
            })
        }
        _ => Some(report.needed_to_wake),
    }
}

fn may_take(view: &ClusterView<'_>, need: &Need<'_>, offer: &Offer, to_wake: Option<&Replica>) -> bool {
    let claim = &need.claim;
    let is_lower = claim.outranks(offer, need.chain) && (claim.may_disturb || offer.cost.harm != Harm::Working);
    let is_allowed = match offer.holder {
        _ if offer.app != claim.app => is_lower,
        Holder::Leaving(_) => true,
        Holder::Booking(_) => false,
        Holder::Replica(slot) => {
            let replica = view.state.replicas.at(slot);
            match replica.role {
                _ if replica.is_standby() => is_lower && to_wake.is_none_or(|woken| woken.id != replica.id),
                ReplicaRole::Trial => is_lower || offer.cost.harm == Harm::Unused,
                _ => false,
            }
        }
    };
    is_allowed && !offer.is_marked_against(view, claim.app)
}
