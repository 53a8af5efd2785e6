//! Chooses the replicas to retire: those that clients miss least, such that the rest stays spread.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bellows_types::app::Spread;
use bellows_types::units::Permille;

use super::retire::may_retire;
use crate::context::ClusterView;
use crate::ids::{AppId, NodeId, ReplicaId};
use crate::model::App;
use crate::own_layer;
use crate::rules::RetirementCost;
use crate::state::replica::{Replica, ReplicaRole, ReplicaSlot};

/// Ranks a replica by itself. The smallest is retired first. Compared field by field: their order is the policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RetirementRank {
    cost: RetirementCost,
    /// On the most loaded node first.
    load_step: Reverse<u32>,
    /// The newest first.
    id: Reverse<ReplicaId>,
}

/// Ranks a replica among those of its app, in the same way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct VictimRank {
    /// Replicas that take no requests go first, and those with the busy mark last, wherever they run.
    cost_outside_spread: RetirementCost,
    /// Replicas whose server shuts down have the least time.
    server_stays: bool,
    holds_mark: bool,
    /// Replicas in its zone that would stay, in units of `max_skew`.
    in_zone: Reverse<u32>,
    is_busy: bool,
    /// For an app with sticky sessions, it is `own.cost`: the replica with the oldest sessions goes first, wherever it
    /// runs.
    cost_of_sessions: Option<RetirementCost>,
    /// Replicas on its node that would stay.
    on_node: Reverse<u32>,
    own: RetirementRank,
}

/// A zone or node over which an app is spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpreadDomain<'a> {
    Node(NodeId),
    Label(Option<&'a str>),
}

pub fn spread_domain<'a>(view: &ClusterView<'a>, spread: &Spread, node: NodeId) -> SpreadDomain<'a> {
    if spread.by == "node" { SpreadDomain::Node(node) } else { SpreadDomain::Label(view.label(node, &spread.by)) }
}

pub fn spread_of<'a>(view: &ClusterView<'a>, app: AppId) -> Option<&'a Spread> {
    view.model.apps.get(&app)?.serving().spec.spread.as_ref()
}

pub fn retirement_rank(view: &ClusterView<'_>, replica: &Replica) -> RetirementRank {
    let load = view.state.node(replica.node).map_or(Permille(0), |status| status.load());
    let load_step = Reverse(load.0 / view.limits.load_step.0.max(1));
    RetirementRank { cost: (view.rules.retirement_cost)(replica), load_step, id: Reverse(replica.id) }
}

/// Returns up to `count` replicas with this role, the best victim first.
pub fn victims(view: &ClusterView<'_>, app: AppId, role: ReplicaRole, count: usize) -> Vec<ReplicaSlot> {
    let candidates = view.replicas_of(app).filter(|(_, replica)| replica.role == role && may_retire(replica));
    let keeper = keeper_of_files(view, app);
    let rank = |replica: &Replica| match keeper {
        None => retirement_rank(view, replica),
        Some(keeper) => {
            RetirementRank { cost: RetirementCost::Busy((replica.id == keeper).into()), ..newest_first(replica) }
        }
    };
    first_victims(view, app, candidates.map(|(slot, replica)| (rank(replica), slot)).collect(), count)
}

/// Returns the replica with the files of a service that follows Docker, or of a stored app that has yet to get a volume.
///
/// It stays, however idle it is.
pub fn keeper_of_files(view: &ClusterView<'_>, app: AppId) -> Option<ReplicaId> {
    let has_files = |declared: &&App| {
        declared.serving().spec.template.like_docker.is_some() || view.folder_awaiting_volume(app).is_some()
    };
    let declared = view.model.apps.get(&app).filter(has_files)?;
    own_layer::owner(view, declared).or_else(|| view.replicas_of(app).map(|(_, replica)| replica.id).min())
}

fn newest_first(replica: &Replica) -> RetirementRank {
    RetirementRank { cost: RetirementCost::Busy(0), load_step: Reverse(0), id: Reverse(replica.id) }
}

/// As `victims`, among the ready replicas and regardless of what they do at the moment. The choice then changes only with the replicas.
pub fn future_victims(view: &ClusterView<'_>, app: AppId, count: usize) -> Vec<ReplicaSlot> {
    let is_candidate = |one: &Replica| one.role == ReplicaRole::Current && one.observed.ready && may_retire(one);
    let candidates: Vec<_> = view
        .replicas_of(app)
        .filter(|(_, one)| is_candidate(one))
        .map(|(slot, one)| (newest_first(one), slot))
        .collect();
    // At least one replica keeps its full share.
    let count = count.min(candidates.len().saturating_sub(1));
    first_victims(view, app, candidates, count)
}

fn first_victims(
    view: &ClusterView<'_>,
    app: AppId,
    mut candidates: Vec<(RetirementRank, ReplicaSlot)>,
    count: usize,
) -> Vec<ReplicaSlot> {
    let spread = spread_of(view, app);
    let is_sticky = view.model.apps.get(&app).is_some_and(|declared| declared.current.spec.traffic.sticky.is_some());
    let mut per_zone: BTreeMap<SpreadDomain<'_>, u32> = BTreeMap::new();
    let mut per_node: BTreeMap<NodeId, u32> = BTreeMap::new();
    // The worst victims come first, so that each replica counts those beside it that are retired later.
    candidates.sort_unstable_by_key(|candidate| Reverse(*candidate));
    let rank = |(own, slot): (RetirementRank, ReplicaSlot)| {
        let node = view.state.replicas.at(slot).node;
        let in_zone = spread.map_or(0, |spread| {
            count_one(per_zone.entry(spread_domain(view, spread, node)).or_default()) / spread.max_skew.max(1)
        });
        let rank = VictimRank::new(own, in_zone, count_one(per_node.entry(node).or_default()), is_sticky);
        (VictimRank { server_stays: view.shutdown_of(node).is_none(), ..rank }, slot)
    };
    let mut ranked: Vec<(VictimRank, ReplicaSlot)> = candidates.into_iter().map(rank).collect();
    ranked.sort_unstable();
    ranked.into_iter().take(count).map(|(_, slot)| slot).collect()
}

/// Raises a count and returns what it was.
fn count_one(count: &mut u32) -> u32 {
    std::mem::replace(count, *count + 1)
}

impl VictimRank {
    fn new(own: RetirementRank, in_zone: u32, on_node: u32, is_sticky: bool) -> Self {
        let takes_requests =
            !matches!(own.cost, RetirementCost::NeverReady | RetirementCost::Parked | RetirementCost::Unready);
        Self {
            cost_outside_spread: if takes_requests { RetirementCost::Busy(0) } else { own.cost },
            server_stays: true,
            holds_mark: own.cost == RetirementCost::Marked,
            in_zone: Reverse(in_zone),
            is_busy: matches!(own.cost, RetirementCost::Busy(_)),
            cost_of_sessions: is_sticky.then_some(own.cost),
            on_node: Reverse(on_node),
            own,
        }
    }
}
