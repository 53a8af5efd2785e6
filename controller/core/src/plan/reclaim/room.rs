//! Chooses the replicas whose end makes room for a claim.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};

use bellows_types::report::StandbyState;
use bellows_types::units::{Millis, Resources};

use super::candidates::{
    IDLE_FOR_OTHERS, Spare, Victim, VictimKind, candidates, is_about_to_end, is_in_long_job, is_slow_to_stop,
    replicas_without_stall,
};
use super::preemption::working_replicas;
use super::{RoomClaim, Urgency};
use crate::context::ClusterView;
use crate::ids::{AppId, NodeId};
use crate::placement::own_room::leaves_room_to_own_app;
use crate::state::replica::{Reachability, Replica, RetirementCause};

/// A replica must be idle for this long before it yields to held requests. Between two requests of a busy app it is not unused.
const IDLE_FOR_REQUESTS: Millis = Millis(1_000);
/// A claim waits this long for idle replicas before it ends replicas that are swapped out, or that work.
const WAIT_BEFORE_STANDBY: Millis = Millis(1_500);
/// The same on a node with awake replicas that return to standby when they are idle. One of them frees as much as several that are
/// swapped out, and each of those would need room for a start later.
const WAIT_FOR_RETURNS: Millis = Millis(5_000);

/// The room that can be had in this pass.
pub(super) struct Reclaimable {
    /// The longest idle first, then standby replicas from the largest on, then working replicas.
    victims: Vec<Victim>,
    spare: BTreeMap<AppId, Spare>,
    /// Room on the nodes where replicas are about to end, less what was given to claims.
    coming: BTreeMap<NodeId, Resources>,
    /// Room of replicas that are slow to stop. A claim waits for it unless unused replicas make room sooner.
    coming_late: BTreeMap<NodeId, Resources>,
    /// An upper bound of the room on each node with victims. With it, a claim that cannot be met does not search all victims.
    most_room: BTreeMap<NodeId, Resources>,
    /// See `WAIT_FOR_RETURNS`.
    with_returns: BTreeSet<NodeId>,
    /// The apps whose preempted replicas are about to end on each node.
    preempted: BTreeMap<NodeId, BTreeSet<AppId>>,
    /// Stands for the current claim and all later ones.
    remaining: RoomClaim,
    /// Where the current claim gets room, and for how many replicas.
    used: BTreeMap<NodeId, u32>,
}

impl Reclaimable {
    pub(super) fn collect(view: &ClusterView<'_>, strongest: RoomClaim) -> Self {
        let mut found = Self {
            victims: Vec::new(),
            spare: BTreeMap::new(),
            coming: BTreeMap::new(),
            coming_late: BTreeMap::new(),
            most_room: BTreeMap::new(),
            with_returns: BTreeSet::new(),
            preempted: BTreeMap::new(),
            remaining: strongest,
            used: BTreeMap::new(),
        };
        found.coming.extend(view.state.awaiting_claims.keys().map(|node| (*node, view.free_on(*node))));
        let mut working = Vec::new();
        for (app, status) in &view.state.apps {
            let has_volumes = !status.volumes.is_empty();
            let retiring = status.retiring.iter().filter_map(|id| view.state.replicas.get(*id));
            for replica in retiring.filter(|replica| {
                let is_slow = status.is_worker && is_in_long_job(view, replica);
                let is_kept = has_volumes && leaves_room_to_own_app(view, replica);
                is_about_to_end(view, replica) && !is_slow && !is_kept
            }) {
                if replica.retirement.as_ref().is_some_and(|one| one.cause == RetirementCause::Preempted) {
                    found.preempted.entry(replica.node).or_default().insert(*app);
                }
                match is_slow_to_stop(view, replica) {
                    true => *found.coming_late.entry(replica.node).or_default() += replica.resources,
                    false => *found.room_on(view, replica.node) += replica.resources,
                }
            }
            // If a swap-out frees less than this, a later pass finds the rest.
            let standby = status.standby.replicas.iter().filter_map(|id| view.state.replicas.get(*id));
            let may_return =
                |one: &&Replica| !one.is_standby() && one.standby.as_ref().is_some_and(|it| it.report.terms.may_yield);
            found.with_returns.extend(standby.clone().filter(may_return).map(|replica| replica.node));
            for replica in standby.filter(|one| {
                one.standby_state() == Some(StandbyState::SwappingOut)
                    && one.retirement.is_none()
                    && one.reachability == Reachability::Reachable
            }) {
                *found.room_on(view, replica.node) += replica.resources;
            }
            if let Some((victims, spare)) = candidates(view, *app, status) {
                found.victims.extend(victims);
                found.spare.insert(*app, spare);
            }
            working.extend(working_replicas(view, *app, status, strongest));
        }
        found.victims.sort_by_key(|one| {
            (Reverse(one.rank), (one.kind == VictimKind::Standby).then_some(Reverse(one.resources.memory)))
        });
        working.sort_unstable_by_key(|(rank, _)| *rank);
        for (_, victim) in working {
            found.spare.entry(victim.app).or_default();
            found.victims.push(victim);
        }
        found.keep_usable(view);
        found
    }

    pub(super) fn begin_claim(&mut self, remaining: RoomClaim) {
        self.remaining = remaining;
        self.used.clear();
    }

    pub(super) fn used_nodes(&self) -> impl Iterator<Item = (NodeId, u32)> {
        self.used.iter().map(|(node, replicas)| (*node, *replicas)).filter(|(_, replicas)| *replicas > 0)
    }

    /// Returns whether this claim could have preempted replicas that are ending on the node. A new leader does not know which one has.
    pub(super) fn may_have_preempted(&self, view: &ClusterView<'_>, claim: RoomClaim, node: NodeId) -> bool {
        let mut others = self.preempted.get(&node).into_iter().flatten().filter(|app| **app != claim.app);
        others.any(|app| match view.priority(*app).cmp(&claim.priority.0) {
            Ordering::Less => claim.lacking > 0,
            Ordering::Equal => claim.below_min > 0,
            Ordering::Greater => false,
        })
    }

    /// Returns whether the current claim waits for a preempted replica whose requests get no answers and are not cut.
    pub(super) fn waits_for_stalled(&self, view: &ClusterView<'_>, claim: RoomClaim) -> bool {
        let preempted = self.used_nodes().filter_map(|(node, _)| self.preempted.get(&node)).flatten();
        let mut uncut =
            preempted.filter(|app| !claim.may_cut(view.priority(**app))).filter_map(|app| view.state.apps.get(app));
        uncut.any(|status| replicas_without_stall(view, status).is_some())
    }

    /// Forgets the victims that no remaining claim may take.
    fn keep_usable(&mut self, view: &ClusterView<'_>) {
        let claim = self.remaining;
        self.victims.retain(|victim| is_due(victim, claim.urgency) && self.spare[&victim.app].allows(victim, claim));
        self.most_room.clear();
        for victim in &self.victims {
            let room = || self.coming.get(&victim.node).copied().unwrap_or_else(|| view.free_on(victim.node));
            *self.most_room.entry(victim.node).or_insert_with(room) += victim.resources;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.victims.is_empty() && self.coming.is_empty() && self.coming_late.is_empty()
    }

    fn room_on(&mut self, view: &ClusterView<'_>, node: NodeId) -> &mut Resources {
        self.coming.entry(node).or_insert_with(|| view.free_on(node))
    }

    /// Returns the replicas whose end makes room for a claim, beyond the room that is coming anyway. `None` if it gets no room.
    pub(super) fn take(
        &mut self,
        view: &ClusterView<'_>,
        claim: RoomClaim,
        need: Resources,
        suits: impl Fn(NodeId) -> bool,
    ) -> Option<Vec<Victim>> {
        let could_help = |(node, late): (&NodeId, &Resources)| {
            let most =
                self.most_room.get(node).or(self.coming.get(node)).copied().unwrap_or_else(|| view.free_on(*node));
            (need.fits(&(most + *late)) && suits(*node)).then_some((*node, *late))
        };
        let late: Vec<(NodeId, Resources)> = self.coming_late.iter().filter_map(could_help).collect();
        // A further standby replica would stop only after the slow one, and a working one need not end at all.
        let is_sooner = |kind| !matches!(kind, VictimKind::Standby | VictimKind::Working | VictimKind::Stalled);
        if !late.is_empty()
            && let Some(victims) = self.take_of_kinds(view, claim, need, &suits, is_sooner)
        {
            return Some(victims);
        }
        for (node, room) in late {
            self.coming_late.remove(&node);
            *self.room_on(view, node) += room;
            self.most_room.entry(node).and_modify(|most| *most += room);
        }
        self.take_of_kinds(view, claim, need, &suits, |_| true)
    }

    /// As [`Self::take`], without ending standby or working replicas.
    pub(super) fn take_unused(
        &mut self,
        view: &ClusterView<'_>,
        claim: RoomClaim,
        need: Resources,
        suits: impl Fn(NodeId) -> bool,
    ) -> Option<Vec<Victim>> {
        self.take_of_kinds(view, claim, need, suits, |kind| !matches!(kind, VictimKind::Standby | VictimKind::Working))
    }

    fn take_of_kinds(
        &mut self,
        view: &ClusterView<'_>,
        claim: RoomClaim,
        need: Resources,
        suits: impl Fn(NodeId) -> bool,
        may_end: fn(VictimKind) -> bool,
    ) -> Option<Vec<Victim>> {
        let mut missing = claim.count;
        let mut coming: Vec<_> =
            self.coming.iter_mut().filter(|(node, room)| need.fits(room) && suits(**node)).collect();
        // Its own victims count first. A later claim may have no use for their room, and would preempt again.
        coming.sort_by_key(|(node, _)| view.state.promised.get(**node, claim.app).is_none());
        for (node, room) in coming {
            let fitting = use_room(room, need, missing);
            *self.used.entry(*node).or_default() += fitting;
            missing -= fitting;
        }
        let could_help = |(node, most): (&NodeId, &Resources)| (need.fits(most) && suits(*node)).then_some(*node);
        let nodes: BTreeSet<NodeId> = self.most_room.iter().filter(|_| missing > 0).filter_map(could_help).collect();
        if nodes.is_empty() {
            return (missing < claim.count).then(Vec::new);
        }
        let (mut victims, mut taken) = (Vec::new(), BTreeSet::new());
        let mut seen: BTreeMap<NodeId, Vec<Victim>> = BTreeMap::new();
        for index in 0..self.victims.len() {
            let candidate = self.victims[index];
            if missing == 0 {
                break;
            }
            let placed = claim.count - missing;
            let rest = RoomClaim {
                lacking: claim.lacking.saturating_sub(placed),
                below_min: claim.below_min.saturating_sub(placed),
                ..claim
            };
            if !nodes.contains(&candidate.node)
                || !may_end(candidate.kind)
                || taken.contains(&candidate.slot)
                || !self.is_offered(view, &candidate, rest, placed)
            {
                continue;
            }
            let on_node = seen.entry(candidate.node).or_default();
            // A replica is listed again as a working one, for claims that may take it whether or not it is spare.
            if candidate.kind == VictimKind::Working {
                on_node.retain(|other| other.slot != candidate.slot);
            }
            on_node.push(candidate);
            let room = *self.room_on(view, candidate.node);
            for victim in self.enough_of(on_node, rest, need - room) {
                on_node.retain(|other| other.slot != victim.slot);
                *self.room_on(view, victim.node) += victim.resources;
                self.spare.entry(victim.app).and_modify(|spare| *spare = spare.without(victim.kind));
                taken.insert(victim.slot);
                victims.push(victim);
            }
            let fitting = use_room(self.room_on(view, candidate.node), need, missing);
            *self.used.entry(candidate.node).or_default() += fitting;
            missing -= fitting;
        }
        self.victims.retain(|victim| !taken.contains(&victim.slot));
        if missing > 0 {
            self.keep_usable(view);
        }
        (missing < claim.count).then_some(victims)
    }

    /// Returns whether a claim that has room for `placed` replicas considers this candidate now.
    fn is_offered(&self, view: &ClusterView<'_>, candidate: &Victim, claim: RoomClaim, placed: u32) -> bool {
        let wait = if self.with_returns.contains(&candidate.node) { WAIT_FOR_RETURNS } else { WAIT_BEFORE_STANDBY };
        let is_needed = match candidate.kind {
            VictimKind::Idle => !self.spare[&candidate.app].needs_preemption(candidate, claim),
            VictimKind::Unready | VictimKind::StartingStandby => true,
            VictimKind::Standby => view.now >= claim.since + wait,
            VictimKind::Working => {
                view.now >= claim.since + wait && self.spare[&candidate.app].allows(candidate, claim)
            }
            // The other kinds give the claim its first replica, and no more.
            _ => placed == 0,
        };
        let is_own = candidate.app == claim.app
            && match candidate.kind {
                VictimKind::Trial | VictimKind::StartingTrial => false,
                VictimKind::Standby | VictimKind::StartingStandby => !claim.trial,
                _ => true,
            };
        is_due(candidate, claim.urgency) && is_needed && !is_own
    }

    /// As [`Self::take`], for a wake that lacks `shortage`. Its agent has counted the room that is free already.
    pub(super) fn take_for_wake(
        &mut self,
        view: &ClusterView<'_>,
        claim: RoomClaim,
        node: NodeId,
        shortage: Resources,
    ) -> Option<Vec<Victim>> {
        if shortage == Resources::default() {
            return Some(Vec::new());
        }
        self.take_beside(view, claim, node, shortage, view.free_on(node))
    }

    /// As [`Self::take`], for one replica on a node where `unusable` of the room is not for this claim.
    pub(super) fn take_beside(
        &mut self,
        view: &ClusterView<'_>,
        claim: RoomClaim,
        node: NodeId,
        need: Resources,
        unusable: Resources,
    ) -> Option<Vec<Victim>> {
        let victims = self.take(view, RoomClaim { count: 1, ..claim }, unusable + need, |other| other == node)?;
        *self.room_on(view, node) += unusable;
        Some(victims)
    }

    /// Returns those of a node's candidates that free what is lacking. Returns none if they are not enough.
    fn enough_of(&self, candidates: &[Victim], claim: RoomClaim, lacking: Resources) -> Vec<Victim> {
        if !lacking.fits(&total(candidates)) {
            return Vec::new();
        }
        let mut left: BTreeMap<AppId, Spare> = BTreeMap::new();
        let mut may_go = |replica: &Victim| {
            let spare = left.entry(replica.app).or_insert(self.spare[&replica.app]);
            let is_allowed = spare.allows(replica, claim) && !spare.needs_preemption(replica, claim);
            *spare = spare.without(replica.kind);
            is_allowed
        };
        let mut chosen: Vec<Victim> = candidates.iter().copied().filter(|replica| may_go(replica)).collect();
        let mut freed = total(&chosen);
        if !lacking.fits(&freed) {
            return Vec::new();
        }
        // A large replica may be enough without the small ones that have been idle for longer.
        for index in (0..chosen.len()).rev() {
            if lacking.fits(&(freed - chosen[index].resources)) {
                freed = freed - chosen.remove(index).resources;
            }
        }
        chosen
    }
}

fn is_due(victim: &Victim, urgency: Urgency) -> bool {
    match victim.kind {
        VictimKind::Stalled | VictimKind::Overdue | VictimKind::Trial | VictimKind::StartingTrial => {
            urgency == Urgency::Wake
        }
        VictimKind::StartingStandby | VictimKind::Standby | VictimKind::Working => true,
        VictimKind::Idle | VictimKind::Unready => {
            victim.unused_for >= if urgency <= Urgency::Held { IDLE_FOR_REQUESTS } else { IDLE_FOR_OTHERS }
        }
    }
}

fn total(victims: &[Victim]) -> Resources {
    victims.iter().fold(Resources::default(), |sum, victim| sum + victim.resources)
}

/// Takes the room for up to `most` replicas, and returns their number.
fn use_room(room: &mut Resources, need: Resources, most: u32) -> u32 {
    let mut used = 0;
    while used < most && need.fits(room) {
        *room = *room - need;
        used += 1;
    }
    used
}
