//! Lists what can free capacity on a node, and what each would cost.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bellows_types::capacity::{LATE_AFTER, Rank, Tier};
use bellows_types::report::StandbyState;
use bellows_types::{Activity, AppId, NodeId, ReplicaId, Resources};

use crate::capacity::ledger::{NodeLedger, has_booked, is_leaving};
use crate::capacity::ranks::{AppRanks, is_start_hopeless, waiting_wakes};
use crate::context::ClusterView;
use crate::plan::retire::is_retirable;
use crate::plan::victims::{spread_domain, spread_of};
use crate::plan::workers::may_cut;
use crate::rules::RetirementCost;
use crate::state::app::AppStatus;
use crate::state::bookings::{BookingId, BookingPurpose};
use crate::state::replica::{Reachability, Replica, ReplicaRole, ReplicaSlot};

/// What it means for an app to give up the capacity, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Harm {
    /// The replica is leaving anyway.
    Leaving,
    Unused,
    /// A later request has to wait for a whole start.
    Standby,
    /// The replica has been leaving for a while, so the claim may wait for long.
    LeavingSlowly,
    Working,
}

/// The lowest is taken first. Compared field by field: their order is the policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cost {
    pub harm: Harm,
    /// Only a higher rank may take the capacity.
    pub rank: Rank,
    /// Its app has no other replica.
    pub is_last: bool,
    has_volume: bool,
    /// The replicas of its app in its zone, if the app has a spread. For a standby replica, the memory that it frees.
    benefit: Reverse<u64>,
    /// `None` for a booking.
    work: Option<RetirementCost>,
    /// Of two starts, the older one stays. The other one may be waiting for its migration.
    newest: Reverse<Option<ReplicaId>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    Leaving(ReplicaId),
    Booking(BookingId),
    Replica(ReplicaSlot),
}

#[derive(Clone, Copy, Debug)]
pub struct Offer {
    pub cost: Cost,
    pub app: AppId,
    pub holder: Holder,
    pub amount: Resources,
}

/// Remembers what offers have in common during one pass.
#[derive(Default)]
pub struct OfferCache {
    ranks: BTreeMap<AppId, AppRanks>,
    /// For an app with a spread: its replicas in the zone of each node that it uses.
    in_zone: BTreeMap<AppId, BTreeMap<NodeId, u32>>,
}

impl OfferCache {
    pub fn ranks(&mut self, view: &ClusterView<'_>, app: AppId) -> AppRanks {
        *self.ranks.entry(app).or_insert_with(|| AppRanks::of(view, app))
    }

    /// Call it when an app has lost a replica.
    pub fn forget(&mut self, app: AppId) {
        self.ranks.remove(&app);
        self.in_zone.remove(&app);
    }

    /// Returns the offers of a node, the cheapest first.
    pub fn offers(&mut self, view: &ClusterView<'_>, node: NodeId, ledger: &NodeLedger) -> Vec<Offer> {
        let mut offers = self.of_bookings(view, ledger);
        let slots = view.state.node(node).into_iter().flat_map(|status| status.replicas.values());
        let mut replicas: Vec<_> = slots.map(|slot| (*slot, view.state.replicas.at(*slot))).collect();
        replicas.retain(|(_, replica)| replica.reachability == Reachability::Reachable);
        replicas.sort_by_cached_key(|(_, replica)| ((view.rules.retirement_cost)(replica), Reverse(replica.id)));

        // Any replica of an app can go as its last one. Each further one on this node ranks a position higher.
        let mut offered: BTreeMap<(AppId, bool), u32> = BTreeMap::new();
        for (slot, replica) in replicas {
            let Some(status) = view.state.apps.get(&replica.app) else { continue };
            let (holder, amount) = match is_leaving(replica) {
                true => (Holder::Leaving(replica.id), ledger.rest.unpledged(replica.id)),
                false if is_retirable(replica) => (Holder::Replica(slot), replica.resources),
                false => continue,
            };
            let counts = replica.counts();
            let is_ready = counts.current_ready + counts.outdated_ready > 0;
            let earlier = offered.entry((replica.app, is_ready)).or_default();
            // Replicas that are starting, out of reach or to be replaced do not make up for one that serves. Neither
            // does a wake without capacity for one that starts.
            let beside = match (is_ready, counts.overloaded > 0) {
                _ if counts.current_ready > 0 => status.counts.current_ready,
                (true, _) => counts.outdated_ready,
                (false, true) => (status.counts.ready() + status.counts.overloaded).min(status.counts.staying()),
                (false, false) if !replica.is_awake() => status.counts.staying(),
                (false, false) => status.counts.staying().saturating_sub(waiting_wakes(view, status)),
            };
            let position = beside.saturating_sub(status.counts.silent_ready + *earlier);
            *earlier += counts.staying();
            let cost = self.cost(view, status, replica, position);
            offers.push(Offer { cost, app: replica.app, holder, amount });
        }
        offers.retain(|offer| offer.amount != Resources::default());
        offers.sort_by_key(|offer| offer.cost);
        offers
    }

    fn of_bookings(&mut self, view: &ClusterView<'_>, ledger: &NodeLedger) -> Vec<Offer> {
        let mut positions: BTreeMap<AppId, u32> = BTreeMap::new();
        let mut offers = Vec::new();
        for (id, share) in ledger.shares.iter().rev() {
            let Some(booking) = view.state.bookings.get(*id) else { continue };
            let (app, ranks) = (booking.app, self.ranks(view, booking.app));
            let Some(status) = view.state.apps.get(&app) else { continue };
            let (rank, is_last) = match booking.purpose {
                BookingPurpose::Volume => (Rank::Needed { priority: ranks.first_priority, tier: Tier::Base }, true),
                BookingPurpose::Trial => (ranks.of_trial(status), false),
                BookingPurpose::Replica => {
                    let last = || status.counts.staying() + view.state.bookings.replicas_of(app);
                    let position = *positions.entry(app).and_modify(|position| *position -= 1).or_insert_with(last);
                    // A booking beyond the wanted count completes another one, or comes from an earlier leader.
                    let position = position.min(view.wanted(app));
                    (ranks.at(position), position <= 1)
                }
            };
            let cost = Cost { is_last, ..Cost::new(if rank.is_unused() { Harm::Unused } else { Harm::Working }, rank) };
            offers.push(Offer { cost, app, holder: Holder::Booking(*id), amount: share.held + share.pledged });
        }
        offers
    }

    fn cost(&mut self, view: &ClusterView<'_>, status: &AppStatus, replica: &Replica, position: u32) -> Cost {
        let ranks = self.ranks(view, replica.app);
        // Capacity that is about to go to the app's next replica has the rank of that one.
        let next_if = |is_needed| if is_needed { ranks.at(status.counts.staying() + 1) } else { Rank::Surplus };
        let is_short = view.needed(replica.app) > status.counts.current;
        if is_leaving(replica) {
            let harm = if is_slow_to_leave(view, replica) { Harm::LeavingSlowly } else { Harm::Leaving };
            let rank = next_if(is_short);
            return Cost { is_last: rank != Rank::Surplus && status.counts.staying() == 0, ..Cost::new(harm, rank) };
        }
        let work = Some((view.rules.retirement_cost)(replica));
        let newest = Reverse(Some(replica.id));
        if replica.is_standby() {
            let is_awaited = replica.has_delayed_wake() || has_booked(view, replica.app, replica.node);
            let is_starting = replica.standby_state() == Some(StandbyState::Starting);
            let harm = if is_starting { Harm::Unused } else { Harm::Standby };
            return Cost {
                benefit: Reverse(replica.resources.memory.0),
                work,
                newest,
                ..Cost::new(harm, next_if(is_awaited))
            };
        }

        let (rank, is_unused) = match replica.role {
            ReplicaRole::Current | ReplicaRole::Outdated => (ranks.at(position), ranks.is_unused(position)),
            ReplicaRole::Trial if replica.observed.ready || !is_start_hopeless(view, status, replica) => {
                let rank = ranks.of_trial(status);
                (rank.max(next_if(status.trial.replaces_one)), rank.is_unused())
            }
            // It may hold the capacity of a working replica, which its app needs back.
            ReplicaRole::Trial | ReplicaRole::AbandonedTrial => (next_if(is_short), true),
        };
        // Parking a replica ends its requests, but not the work that it does by itself.
        let works_by_itself = replica.observed.busy_mark
            || (replica.observed.ready && replica.observed.activity == Activity::Busy { requests: 0 });
        Cost {
            harm: if is_unused && !works_by_itself { Harm::Unused } else { Harm::Working },
            rank,
            is_last: position <= 1,
            has_volume: !status.volumes.is_empty(),
            benefit: Reverse(self.in_zone(view, status, replica).into()),
            work,
            newest,
        }
    }

    fn in_zone(&mut self, view: &ClusterView<'_>, status: &AppStatus, replica: &Replica) -> u32 {
        let Some(spread) = spread_of(view, replica.app) else { return 1 };
        let by_node = self.in_zone.entry(replica.app).or_insert_with(|| {
            let mut by_zone = BTreeMap::new();
            for (node, staying) in status.staying_per_node() {
                *by_zone.entry(spread_domain(view, spread, node)).or_insert(0) += staying;
            }
            status.per_node.keys().map(|node| (*node, by_zone[&spread_domain(view, spread, *node)])).collect()
        });
        by_node.get(&replica.node).copied().unwrap_or(1)
    }
}

pub fn is_slow_to_leave(view: &ClusterView<'_>, replica: &Replica) -> bool {
    replica.retirement.as_ref().is_some_and(|retirement| view.now >= retirement.since + LATE_AFTER)
}

impl Cost {
    fn new(harm: Harm, rank: Rank) -> Self {
        Self { harm, rank, is_last: false, has_volume: false, benefit: Reverse(1), work: None, newest: Reverse(None) }
    }
}

impl Offer {
    /// Returns whether its replica holds the busy mark, and the app may not cut that work.
    pub fn is_marked_against(&self, view: &ClusterView<'_>, app: AppId) -> bool {
        matches!(self.holder, Holder::Replica(slot) if view.state.replicas.at(slot).observed.busy_mark)
            && !may_cut(view, app, self.app)
    }
}
