//! Takes room back from idle replicas for apps that have none. This is the one part of the plan that looks across apps.
//!
//! It runs only while replicas are unplaced. Allowances need no taking back, because they reserve nothing.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bellows_types::app::{AppSpec, Scale};
use bellows_types::reason::Reason;
use bellows_types::time::Timestamp;
use bellows_types::units::{Millis, Resources};

use super::retire::{may_retire, replicas_of, retire};
use super::trial;
use crate::autoscale::evaluate::lower_wanted;
use crate::context::{ClusterView, LeaderContext};
use crate::ids::{AppId, NodeId};
use crate::input::Activity;
use crate::placement::classes::take_class;
use crate::placement::filters::{PlacementRequest, lacks_only_room};
use crate::placement::spread::SpreadState;
use crate::state::replica::{Reachability, Replica, ReplicaSlot, RetirementCause, RetirementStage};

/// Reason code of a replica that makes room for another app.
const ROOM: &str = "room";
/// A replica must be idle for this long before it yields to held requests. Between two requests of a busy app it is not unused.
const IDLE_FOR_REQUESTS: Millis = Millis(1_000);
/// The same before it yields to an app whose clients do not wait.
const IDLE_FOR_OTHERS: Millis = Millis(5_000);

/// Why an app needs room. The first is the most urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// Requests are held, and it has no replica.
    Wake,
    Held,
    /// It has less than its file declares, or a release waits.
    Declared,
    /// Its policy requires more. It gets no app's last replica.
    Growth,
}

/// Unplaced replicas that are needed now. Compared field by field: their order is the policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoomClaim {
    urgency: Urgency,
    since: Timestamp,
    pub app: AppId,
    count: u32,
    trial: bool,
}

#[derive(Clone, Copy, Debug)]
struct IdleReplica {
    idle_for: Millis,
    slot: ReplicaSlot,
    app: AppId,
    node: NodeId,
    resources: Resources,
}

/// How many replicas an app may give up.
#[derive(Clone, Copy, Debug)]
struct Spare {
    above_min: u32,
    ready: u32,
}

/// The room that can be had in this pass.
struct Reclaimable {
    /// The longest idle first.
    idle: Vec<IdleReplica>,
    spare: BTreeMap<AppId, Spare>,
    /// Room on the nodes where replicas are about to end, less what was given to claims.
    coming: BTreeMap<NodeId, Resources>,
}

/// Returns the claims, the most urgent first.
pub fn claims(view: &ClusterView<'_>) -> Vec<RoomClaim> {
    let mut claims: Vec<RoomClaim> = view.state.unplaced.iter().filter_map(|app| claim_of(view, *app)).collect();
    claims.sort_unstable();
    claims
}

fn claim_of(view: &ClusterView<'_>, app: AppId) -> Option<RoomClaim> {
    let (declared, status) = (view.model.apps.get(&app)?, view.state.apps.get(&app)?);
    let unplaced = status.unplaced.as_ref().filter(|unplaced| unplaced.rejected_nodes > 0)?;
    let counts = status.counts;
    let least = match &declared.current.spec.scale {
        Scale::Fixed { .. } => view.wanted(app),
        Scale::Auto(bounds) => bounds.min,
    };
    let urgency = match status.requests.held > 0 && !unplaced.trial {
        true if counts.current + counts.outdated == 0 => Urgency::Wake,
        true => Urgency::Held,
        false if unplaced.trial || counts.current < least || counts.outdated > 0 => Urgency::Declared,
        false => Urgency::Growth,
    };
    let count = if unplaced.trial { 1 } else { unplaced.count.min(needed(view, app).saturating_sub(counts.current)) };
    (count > 0).then_some(RoomClaim { urgency, since: unplaced.since, app, count, trial: unplaced.trial })
}

/// Returns the wanted count without the replicas that are only kept for the idle grace.
fn needed(view: &ClusterView<'_>, app: AppId) -> u32 {
    let scaling = view.state.apps.get(&app).and_then(|status| status.scaling.as_ref());
    let lately = scaling.map_or(u32::MAX, |scaling| scaling.required_lately(view.now, view.limits.min_observation));
    view.wanted(app).min(lately)
}

pub fn take_room_back(ctx: &mut LeaderContext<'_>) {
    ctx.state.awaiting_room.clear();
    let claims = claims(&ctx.view());
    if claims.is_empty() {
        return;
    }
    drop_unneeded(ctx);
    let mut reclaimable = Reclaimable::collect(&ctx.view());
    for claim in claims {
        if reclaimable.idle.is_empty() && reclaimable.coming.is_empty() {
            return;
        }
        if let Some(victims) = find_victims(ctx, claim, &mut reclaimable) {
            ctx.state.awaiting_room.insert(claim.app);
            victims.into_iter().for_each(|victim| give_up(ctx, victim, claim.app));
        }
    }
}

/// Lowers the count of apps whose unplaced replicas are not needed any more. They would take the room that is freed for others.
fn drop_unneeded(ctx: &mut LeaderContext<'_>) {
    for app in ctx.state.unplaced.clone() {
        let running = ctx.state.apps.get(&app).map_or(0, |status| status.counts.current + status.counts.outdated);
        let most = needed(&ctx.view(), app).max(running);
        lower_wanted(ctx, app, most, "the cluster is full, and the unplaced replicas are not required now");
    }
}

fn find_victims(
    ctx: &mut LeaderContext<'_>,
    claim: RoomClaim,
    reclaimable: &mut Reclaimable,
) -> Option<Vec<IdleReplica>> {
    let declared = ctx.model.apps.get(&claim.app)?;
    let spec: &AppSpec = if claim.trial { &declared.current.spec } else { &declared.serving().spec };
    let mut classes = std::mem::take(&mut ctx.state.classes);
    let view = ctx.view();
    let class = take_class(&mut classes, &view, (claim.app, spec), false);
    let spread = SpreadState::of(&view, claim.app, spec, &class.class, false);
    let request = PlacementRequest { app: claim.app, spec, spread, trial: claim.trial };
    // These rules depend on where the previous replica is placed.
    let count = if spec.spread.is_some() || spec.max_per_node.is_some() { 1 } else { claim.count };
    let suits = |node| lacks_only_room(&view, node, &request, &class.class);
    let victims = reclaimable.take(&view, RoomClaim { count, ..claim }, spec.resources, suits);
    class.put_back(&mut classes);
    ctx.state.classes = classes;
    victims
}

fn give_up(ctx: &mut LeaderContext<'_>, victim: IdleReplica, claimant: AppId) {
    // The name would tell one tenant about the apps of another.
    let spec = |app: AppId| ctx.model.apps.get(&app).map(|declared| &declared.current.spec);
    let other = match spec(claimant).zip(spec(victim.app)) {
        Some((other, own)) if other.tenant == own.tenant => format!("app {}", other.name),
        _ => "another app".to_owned(),
    };
    let text = format!("{other} needs its room, and it has been idle for {} s", victim.idle_for.0 / 1_000);
    trial::accept_first_revision(ctx, victim.app, victim.slot);
    retire(ctx, victim.slot, RetirementCause::Surplus, Reason::new(ROOM, text), None);
    let left = ctx.state.apps.get(&victim.app).map_or(0, |status| status.counts.current + status.counts.outdated);
    lower_wanted(ctx, victim.app, left, &format!("{other} needs the room of an idle replica"));
}

fn idle_for(replica: &Replica) -> Option<Millis> {
    match replica.observed.activity {
        Activity::Idle { duration } => Some(duration),
        Activity::Busy { .. } => None,
    }
}

fn is_about_to_end(replica: &Replica) -> bool {
    let Some(retirement) = replica.retirement.as_deref() else { return false };
    let was_confirmed_idle = retirement.stage == RetirementStage::StoppingIfIdle;
    replica.reachability == Reachability::Reachable && (was_confirmed_idle || idle_for(replica).is_some())
}

impl Reclaimable {
    fn collect(view: &ClusterView<'_>) -> Self {
        let mut found = Self { idle: Vec::new(), spare: BTreeMap::new(), coming: BTreeMap::new() };
        for (app, status) in &view.state.apps {
            let retiring = status.retiring.iter().filter_map(|id| view.state.replicas.get(*id));
            for replica in retiring.filter(|replica| is_about_to_end(replica)) {
                *found.room_on(view, replica.node) += replica.resources;
            }
            if status.scaling.is_some() && status.requests.held == 0 {
                found.add_idle(view, *app, status.counts.current_ready + status.counts.outdated_ready);
            }
        }
        found.idle.sort_by_key(|replica| Reverse(replica.idle_for));
        found
    }

    fn add_idle(&mut self, view: &ClusterView<'_>, app: AppId, ready: u32) {
        let scale = view.model.apps.get(&app).map(|declared| &declared.current.spec.scale);
        let Some(Scale::Auto(bounds)) = scale else { return };
        if ready <= bounds.min {
            return;
        }
        let serving =
            replicas_of(view, app).filter(|(_, one)| one.role.gets_requests() && one.observed.ready && may_retire(one));
        let before = self.idle.len();
        self.idle.extend(serving.filter_map(|(slot, one)| {
            Some(IdleReplica { idle_for: idle_for(one)?, slot, app, node: one.node, resources: one.resources })
        }));
        let idle = u32::try_from(self.idle.len() - before).unwrap_or(u32::MAX);
        self.spare.insert(app, Spare { above_min: (ready - bounds.min).min(idle.saturating_sub(bounds.spare)), ready });
    }

    fn room_on(&mut self, view: &ClusterView<'_>, node: NodeId) -> &mut Resources {
        self.coming.entry(node).or_insert_with(|| view.state.node(node).map(|status| status.free()).unwrap_or_default())
    }

    /// Returns the replicas whose end makes room for a claim, beyond the room that is coming anyway. `None` if it gets no room.
    fn take(
        &mut self,
        view: &ClusterView<'_>,
        claim: RoomClaim,
        need: Resources,
        suits: impl Fn(NodeId) -> bool,
    ) -> Option<Vec<IdleReplica>> {
        let mut missing = claim.count;
        for (_, room) in self.coming.iter_mut().filter(|(node, room)| need.fits(room) && suits(**node)) {
            missing -= use_room(room, need, missing);
        }
        let least_idle = if claim.urgency <= Urgency::Held { IDLE_FOR_REQUESTS } else { IDLE_FOR_OTHERS };
        let mut victims = Vec::new();
        let mut seen: BTreeMap<NodeId, Vec<IdleReplica>> = BTreeMap::new();
        for index in 0..self.idle.len() {
            let candidate = self.idle[index];
            if missing == 0 || candidate.idle_for < least_idle {
                break;
            }
            if candidate.app == claim.app || !suits(candidate.node) {
                continue;
            }
            let on_node = seen.entry(candidate.node).or_default();
            on_node.push(candidate);
            let room = *self.room_on(view, candidate.node);
            for victim in self.enough_of(on_node, claim, need - room) {
                on_node.retain(|other| other.slot != victim.slot);
                *self.room_on(view, victim.node) += victim.resources;
                self.spare.entry(victim.app).and_modify(|spare| *spare = spare.without_one());
                victims.push(victim);
            }
            missing -= use_room(self.room_on(view, candidate.node), need, missing);
        }
        self.idle.retain(|replica| victims.iter().all(|victim| victim.slot != replica.slot));
        (missing < claim.count).then_some(victims)
    }

    /// Returns those of a node's candidates that free what is lacking. Returns none if they are not enough.
    fn enough_of(&self, candidates: &[IdleReplica], claim: RoomClaim, lacking: Resources) -> Vec<IdleReplica> {
        let mut left: BTreeMap<AppId, Spare> = BTreeMap::new();
        let mut may_go = |replica: &IdleReplica| {
            let spare = left.entry(replica.app).or_insert(self.spare[&replica.app]);
            let is_allowed = spare.above_min > 0 && (spare.ready > 1 || claim.urgency < Urgency::Growth);
            *spare = spare.without_one();
            is_allowed
        };
        let mut chosen: Vec<IdleReplica> = candidates.iter().copied().filter(|replica| may_go(replica)).collect();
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

impl Spare {
    fn without_one(self) -> Self {
        Self { above_min: self.above_min.saturating_sub(1), ready: self.ready.saturating_sub(1) }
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
