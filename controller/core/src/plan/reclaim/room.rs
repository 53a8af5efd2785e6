//! Chooses the replicas whose end makes room for a claim.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bellows_types::units::{Millis, Resources};

use super::candidates::{Spare, Victim, VictimKind, candidates, is_about_to_end};
use super::{RoomClaim, Urgency};
use crate::context::ClusterView;
use crate::ids::{AppId, NodeId};

/// A replica must be idle for this long before it yields to held requests. Between two requests of a busy app it is not unused.
const IDLE_FOR_REQUESTS: Millis = Millis(1_000);
/// The same before it yields to an app whose clients do not wait.
const IDLE_FOR_OTHERS: Millis = Millis(5_000);

/// The room that can be had in this pass.
pub(super) struct Reclaimable {
    /// The longest idle first.
    victims: Vec<Victim>,
    spare: BTreeMap<AppId, Spare>,
    /// Room on the nodes where replicas are about to end, less what was given to claims.
    coming: BTreeMap<NodeId, Resources>,
}

impl Reclaimable {
    pub(super) fn collect(view: &ClusterView<'_>) -> Self {
        let mut found = Self { victims: Vec::new(), spare: BTreeMap::new(), coming: BTreeMap::new() };
        for (app, status) in &view.state.apps {
            let retiring = status.retiring.iter().filter_map(|id| view.state.replicas.get(*id));
            for replica in retiring.filter(|replica| is_about_to_end(replica)) {
                *found.room_on(view, replica.node) += replica.resources;
            }
            if let Some((victims, spare)) = candidates(view, *app, status) {
                found.victims.extend(victims);
                found.spare.insert(*app, spare);
            }
        }
        found.victims.sort_by_key(|replica| Reverse(replica.rank));
        found
    }

    pub(super) fn is_empty(&self) -> bool {
        self.victims.is_empty() && self.coming.is_empty()
    }

    fn room_on(&mut self, view: &ClusterView<'_>, node: NodeId) -> &mut Resources {
        self.coming.entry(node).or_insert_with(|| view.state.node(node).map(|status| status.free()).unwrap_or_default())
    }

    /// Returns the replicas whose end makes room for a claim, beyond the room that is coming anyway. `None` if it gets no room.
    pub(super) fn take(
        &mut self,
        view: &ClusterView<'_>,
        claim: RoomClaim,
        need: Resources,
        suits: impl Fn(NodeId) -> bool,
    ) -> Option<Vec<Victim>> {
        let mut missing = claim.count;
        for (_, room) in self.coming.iter_mut().filter(|(node, room)| need.fits(room) && suits(**node)) {
            missing -= use_room(room, need, missing);
        }
        let least_idle = if claim.urgency <= Urgency::Held { IDLE_FOR_REQUESTS } else { IDLE_FOR_OTHERS };
        let mut victims = Vec::new();
        let mut seen: BTreeMap<NodeId, Vec<Victim>> = BTreeMap::new();
        for index in 0..self.victims.len() {
            let candidate = self.victims[index];
            if missing == 0 {
                break;
            }
            // These give the claim its first replica, and no more.
            let is_due = match candidate.kind {
                VictimKind::Stalled | VictimKind::Overdue | VictimKind::Trial | VictimKind::StartingTrial => {
                    claim.urgency == Urgency::Wake && missing == claim.count
                }
                VictimKind::Idle | VictimKind::Unready => candidate.unused_for >= least_idle,
            };
            let is_own =
                candidate.app == claim.app && !matches!(candidate.kind, VictimKind::Trial | VictimKind::StartingTrial);
            if !is_due || is_own || !suits(candidate.node) {
                continue;
            }
            let on_node = seen.entry(candidate.node).or_default();
            on_node.push(candidate);
            let room = *self.room_on(view, candidate.node);
            for victim in self.enough_of(on_node, claim, need - room) {
                on_node.retain(|other| other.slot != victim.slot);
                *self.room_on(view, victim.node) += victim.resources;
                self.spare.entry(victim.app).and_modify(|spare| *spare = spare.without(victim.kind));
                victims.push(victim);
            }
            missing -= use_room(self.room_on(view, candidate.node), need, missing);
        }
        self.victims.retain(|replica| victims.iter().all(|victim| victim.slot != replica.slot));
        (missing < claim.count).then_some(victims)
    }

    /// Returns those of a node's candidates that free what is lacking. Returns none if they are not enough.
    fn enough_of(&self, candidates: &[Victim], claim: RoomClaim, lacking: Resources) -> Vec<Victim> {
        let mut left: BTreeMap<AppId, Spare> = BTreeMap::new();
        let mut may_go = |replica: &Victim| {
            let spare = left.entry(replica.app).or_insert(self.spare[&replica.app]);
            let is_allowed = spare.allows(replica.kind, claim.urgency);
            *spare = spare.without(replica.kind);
            is_allowed
        };
        let mut chosen: Vec<Victim> = candidates.iter().copied().filter(|replica| may_go(replica)).collect();
        let mut freed = chosen.iter().fold(Resources::default(), |sum, replica| sum + replica.resources);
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

/// Takes the room for up to `most` replicas, and returns their number.
fn use_room(room: &mut Resources, need: Resources, most: u32) -> u32 {
    let mut used = 0;
    while used < most && need.fits(room) {
        *room = *room - need;
        used += 1;
    }
    used
}
