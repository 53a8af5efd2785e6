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
use super::victims::{spread_of, victims};
use crate::autoscale::evaluate::lower_wanted;
use crate::context::{ClusterView, LeaderContext};
use crate::ids::{AppId, NodeId};
use crate::input::Activity;
use crate::placement::classes::take_class;
use crate::placement::filters::{PlacementRequest, lacks_only_room};
use crate::placement::spread::SpreadState;
use crate::state::app::AppStatus;
use crate::state::replica::{Reachability, Replica, ReplicaRole, ReplicaSlot, RetirementCause, RetirementStage};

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
    /// Its policy requires more. It gets no app's last replica, and none that another policy requires.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VictimKind {
    Idle,
    /// It is not ready, and its app has no demand for it.
    Unready,
    /// Its requests get no answers. They may wait for the app that needs its room.
    Stalled,
    /// It tries a new revision, and has not become ready.
    Trial,
}

#[derive(Clone, Copy, Debug)]
struct Victim {
    kind: VictimKind,
    /// Zero for a stalled one and for a trial.
    unused_for: Millis,
    /// The highest goes first. It is `unused_for`, except that the replicas of an app with a spread swap theirs.
    rank: Millis,
    slot: ReplicaSlot,
    app: AppId,
    node: NodeId,
    resources: Resources,
}

/// How many replicas an app may give up.
#[derive(Clone, Copy, Debug)]
struct Spare {
    idle: u32,
    /// The idle ones that may go for `Urgency::Growth`.
    unneeded: u32,
    unready: u32,
    stalled: u32,
}

/// The room that can be had in this pass.
struct Reclaimable {
    /// The longest idle first.
    victims: Vec<Victim>,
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
    let claims = claims(&ctx.view());
    if claims.is_empty() {
        return ctx.state.awaiting_room.clear();
    }
    drop_unneeded(ctx);
    let mut reclaimable = Reclaimable::collect(&ctx.view());
    ctx.state.awaiting_room.clear();
    for claim in &claims {
        if reclaimable.victims.is_empty() && reclaimable.coming.is_empty() {
            break;
        }
        if let Some(victims) = find_victims(ctx, *claim, &mut reclaimable) {
            ctx.state.awaiting_room.insert(claim.app);
            victims.into_iter().for_each(|victim| give_up(ctx, victim, claim.app));
        }
    }
    // While room changes hands, the turn of each app at zero will come.
    let waking = || claims.iter().filter(|claim| claim.urgency == Urgency::Wake);
    if waking().any(|claim| ctx.state.awaiting_room.contains(&claim.app)) {
        waking().for_each(|claim| hold_longer(ctx, claim.app));
    }
}

fn hold_longer(ctx: &mut LeaderContext<'_>, app: AppId) {
    let status = ctx.state.apps.get_mut(&app);
    if status.is_some_and(|status| !std::mem::replace(&mut status.requests.holds_longer, true)) {
        ctx.state.route_changes.apps.insert(app);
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

fn find_victims(ctx: &mut LeaderContext<'_>, claim: RoomClaim, reclaimable: &mut Reclaimable) -> Option<Vec<Victim>> {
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

fn give_up(ctx: &mut LeaderContext<'_>, victim: Victim, claimant: AppId) {
    // The name would tell one tenant about the apps of another.
    let spec = |app: AppId| ctx.model.apps.get(&app).map(|declared| &declared.current.spec);
    let other = match spec(claimant).zip(spec(victim.app)) {
        Some((other, own)) if other.tenant == own.tenant => format!("app {}", other.name),
        _ => "another app".to_owned(),
    };
    let (state, why) = match victim.kind {
        VictimKind::Idle => ("an idle", format!("it has been idle for {} s", victim.unused_for.0 / 1_000)),
        VictimKind::Unready => ("an unready", "it is neither ready nor required".to_owned()),
        VictimKind::Trial => {
            let reason =
                Reason::new(ROOM, format!("{other} needs its room for waiting requests; the trial is repeated"));
            return retire(ctx, victim.slot, RetirementCause::Outdated, reason, None);
        }
        VictimKind::Stalled if ctx.state.replicas.at(victim.slot).retirement.is_some() => return,
        VictimKind::Stalled => ("a stalled", "its requests get no answers".to_owned()),
    };
    let text = format!("{other} needs its room, and {why}");
    trial::accept_first_revision(ctx, victim.app, victim.slot);
    retire(ctx, victim.slot, RetirementCause::Surplus, Reason::new(ROOM, text), None);
    let left = ctx.state.apps.get(&victim.app).map_or(0, |status| status.counts.current + status.counts.outdated);
    lower_wanted(ctx, victim.app, left, &format!("{other} needs the room of {state} replica"));
}

/// Returns whether a replica's room is promised to another app. Its own app's count may rise again at once, when the other replicas are busy.
pub fn is_yielding(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let is_for_room = replica.retirement.as_ref().is_some_and(|retirement| retirement.reason.code == ROOM);
    let Some(status) = view.state.apps.get(&replica.app).filter(|_| is_for_room) else { return false };
    let is_stalled = status.requests.is_stalled(view.now) && !view.state.awaiting_room.is_empty();
    is_stalled || (idle_for(replica).is_some() && status.requests.held == 0)
}

fn idle_for(replica: &Replica) -> Option<Millis> {
    match replica.observed.activity {
        Activity::Idle { duration } => Some(duration),
        Activity::Busy { .. } => None,
    }
}

fn is_about_to_end(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let Some(retirement) = replica.retirement.as_deref() else { return false };
    let was_confirmed_idle = retirement.stage == RetirementStage::StoppingIfIdle;
    let is_unused = was_confirmed_idle || retirement.never_ready || idle_for(replica).is_some();
    // A worker that has looked idle may take long to finish its job.
    let is_overdue = view.now > retirement.since + view.stop_times(replica.app).0 + IDLE_FOR_REQUESTS;
    replica.reachability == Reachability::Reachable && is_unused && !(is_overdue && was_confirmed_idle)
}

impl Reclaimable {
    fn collect(view: &ClusterView<'_>) -> Self {
        let mut found = Self { victims: Vec::new(), spare: BTreeMap::new(), coming: BTreeMap::new() };
        for (app, status) in &view.state.apps {
            let retiring = status.retiring.iter().filter_map(|id| view.state.replicas.get(*id));
            for replica in retiring.filter(|replica| is_about_to_end(view, replica)) {
                *found.room_on(view, replica.node) += replica.resources;
            }
            if status.scaling.is_some() {
                found.add_victims(view, *app, status);
            }
        }
        found.victims.sort_by_key(|replica| Reverse(replica.rank));
        found
    }

    fn add_victims(&mut self, view: &ClusterView<'_>, app: AppId, status: &AppStatus) {
        let scale = view.model.apps.get(&app).map(|declared| &declared.current.spec.scale);
        let Some(Scale::Auto(bounds)) = scale else { return };
        let counts = status.counts;
        let (running, ready) = (counts.current + counts.outdated, counts.current_ready + counts.outdated_ready);
        let is_stalled = status.requests.is_stalled(view.now);
        let keeps_all = running + counts.retiring <= bounds.min || (status.requests.held > 0 && !is_stalled);
        if keeps_all && counts.trial == 0 {
            return;
        }
        let victim = |(slot, one): (ReplicaSlot, &Replica)| {
            let (kind, unused_for) = match idle_for(one) {
                _ if one.role == ReplicaRole::Trial && !one.observed.ready => (VictimKind::Trial, Millis(0)),
                _ if keeps_all || !one.role.gets_requests() => return None,
                _ if one.was_never_ready() => (VictimKind::Unready, one.observed.running_for),
                Some(time) if one.observed.ready => (VictimKind::Idle, time),
                Some(time) => (VictimKind::Unready, time),
                None if is_stalled && one.observed.requests > 0 => (VictimKind::Stalled, Millis(0)),
                None => return None,
            };
            Some(Victim { kind, unused_for, rank: unused_for, slot, app, node: one.node, resources: one.resources })
        };
        let may_go = |one: &Replica| may_retire(one) && !one.observed.busy_mark;
        let before = self.victims.len();
        // Those that yield already come first, so that no further ones are parked while their requests end.
        let yielding = replicas_of(view, app).filter(|(_, one)| is_yielding(view, one) && !is_about_to_end(view, one));
        self.victims.extend(yielding.filter_map(victim).filter(|victim| victim.kind == VictimKind::Stalled));
        let parked = u32::try_from(self.victims.len() - before).unwrap_or(u32::MAX);
        self.victims.extend(replicas_of(view, app).filter(|(_, one)| may_go(one)).filter_map(victim));
        if spread_of(view, app).is_some() {
            rank_for_spread(view, app, &mut self.victims[before..]);
        }
        let idle = self.victims[before..].iter().filter(|victim| victim.kind == VictimKind::Idle).count();
        let (idle, needed) = (u32::try_from(idle).unwrap_or(u32::MAX), needed(view, app).max(bounds.min));
        let spare = Spare {
            idle: ready.saturating_sub(bounds.min).min(idle.saturating_sub(bounds.spare)),
            unneeded: ready.saturating_sub(needed.max(1)),
            unready: if status.requests.held > 0 { 0 } else { running.saturating_sub(needed) },
            stalled: parked + ready.saturating_sub(bounds.min.max(1)),
        };
        self.spare.insert(app, spare);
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
            // These two give the claim its first replica, and no more.
            let is_due = match candidate.kind {
                VictimKind::Stalled | VictimKind::Trial => claim.urgency == Urgency::Wake && missing == claim.count,
                VictimKind::Idle | VictimKind::Unready => candidate.unused_for >= least_idle,
            };
            let is_own = candidate.app == claim.app && candidate.kind != VictimKind::Trial;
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

/// Lets the idle replicas of an app go in the order that keeps the rest spread.
fn rank_for_spread(view: &ClusterView<'_>, app: AppId, of_app: &mut [Victim]) {
    let order: BTreeMap<ReplicaSlot, usize> =
        victims(view, app, ReplicaRole::Current, usize::MAX).into_iter().zip(0..).collect();
    of_app.sort_by_key(|victim| order.get(&victim.slot).copied());
    let is_idle = |victim: &Victim| victim.kind == VictimKind::Idle;
    let mut ranks: Vec<Millis> = of_app.iter().filter(|victim| is_idle(victim)).map(|victim| victim.rank).collect();
    ranks.sort_unstable_by_key(|rank| Reverse(*rank));
    of_app.iter_mut().filter(|victim| is_idle(victim)).zip(ranks).for_each(|(victim, rank)| victim.rank = rank);
}

impl Spare {
    fn allows(self, kind: VictimKind, urgency: Urgency) -> bool {
        match kind {
            VictimKind::Idle => self.idle > 0 && (self.unneeded > 0 || urgency < Urgency::Growth),
            VictimKind::Unready => self.unready > 0,
            VictimKind::Stalled => self.stalled > 0,
            VictimKind::Trial => true,
        }
    }

    fn without(self, kind: VictimKind) -> Self {
        let less = |count: u32| count.saturating_sub(1);
        match kind {
            VictimKind::Trial => self,
            VictimKind::Unready => Self { unready: less(self.unready), ..self },
            VictimKind::Idle | VictimKind::Stalled => {
                Self { idle: less(self.idle), unneeded: less(self.unneeded), stalled: less(self.stalled), ..self }
            }
        }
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
