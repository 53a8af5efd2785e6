//! Takes room back for apps that have none: from idle replicas, and then from working ones of less important apps.
//! This is the one part of the plan that looks across apps.
//!
//! It runs only while replicas are unplaced. Allowances need no taking back, because they reserve nothing. `candidates` finds the
//! replicas that an app can give up, `room` chooses among them for a claim, and `promises` records who gets their room.

mod candidates;
mod preemption;
mod promises;
mod room;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bellows_types::app::AppSpec;
use bellows_types::reason::{ROOM, Reason};
use bellows_types::time::Timestamp;
use bellows_types::units::Resources;

use super::retire::{drain_deadline, retire};
use super::trial;
use crate::autoscale::evaluate::{lower_wanted, lower_wanted_to_running};
use crate::context::{ClusterView, LeaderContext};
use crate::ids::AppId;
use crate::input::Activity;
use crate::placement::classes::take_class;
use crate::placement::filters::{PlacementRequest, has_reached_max_per_node, lacks_only_room};
use crate::placement::measured::placed_spec;
use crate::placement::promises::{
    claims_known_at, has_apps_ahead, may_join_promises, may_share_promise, nodes_with_kept_room,
};
use crate::placement::spread::SpreadState;
use crate::placement::succession::beside_predecessor;
use crate::state::app::AppStatus;
use crate::state::promises::RoomPromise;
use crate::state::replica::{Replica, RetirementCause};
use candidates::{Victim, VictimKind};
pub use candidates::{is_start_hopeless, is_yielding};
use room::Reclaimable;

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
    priority: Reverse<i32>,
    is_wake: Reverse<bool>,
    is_below_min: Reverse<bool>,
    urgency: Urgency,
    /// Set for the claims that a new leader has found, whose order it does not know. Room is most likely kept for the largest.
    inherited_size: Reverse<Option<Resources>>,
    since: Timestamp,
    pub app: AppId,
    count: u32,
    trial: bool,
    /// For this many replicas it preempts apps of a lower priority.
    lacking: u32,
    /// For this many it also preempts apps of the same priority that have more than their minimum. The first
    /// replica of an app with demand counts too.
    below_min: u32,
    /// Whether the work of those apps is cut at their `drain_deadline`. That takes a declared minimum.
    cuts_equals: bool,
}

impl RoomClaim {
    /// Returns a claim that may take whatever one of the two may take.
    fn or(self, other: Self) -> Self {
        Self {
            priority: self.priority.min(other.priority),
            urgency: self.urgency.min(other.urgency),
            lacking: self.lacking.max(other.lacking),
            below_min: self.below_min.max(other.below_min),
            cuts_equals: self.cuts_equals || other.cuts_equals,
            ..self
        }
    }

    /// Returns whether it may cut the work of a replica with this priority.
    fn may_cut(self, priority: i32) -> bool {
        priority < self.priority.0 || (priority == self.priority.0 && self.cuts_equals)
    }
}

/// Returns the apps that get free room before the other marked ones: by priority, those for which replicas are ending, those with
/// a volume and no replica that stays, and then the other claims. Further apps are listed only if they outrank a marked one.
pub fn planning_order(view: &ClusterView<'_>) -> Vec<AppId> {
    let is_down = |status: &AppStatus| {
        !status.volumes.is_empty() && status.counts.current + status.counts.outdated + status.counts.standby == 0
    };
    let with_volumes = view.state.to_plan.iter().copied().filter(|app| view.state.apps.get(app).is_some_and(is_down));
    let mut apps: Vec<AppId> = with_volumes.chain(claims(view).into_iter().map(|claim| claim.app)).collect();
    let lowest = view.state.to_plan.iter().map(|app| view.priority(*app)).min();
    apps.extend(view.state.to_plan.iter().filter(|app| Some(view.priority(**app)) > lowest));
    apps.sort_by_cached_key(|app| (Reverse(view.priority(*app)), !view.state.awaiting_room.contains(app)));
    apps
}

/// Returns the claims, the most urgent first.
fn claims(view: &ClusterView<'_>) -> Vec<RoomClaim> {
    let mut claims: Vec<RoomClaim> = view.state.unplaced.iter().filter_map(|app| claim_of(view, *app)).collect();
    claims.sort_unstable();
    claims
}

fn claim_of(view: &ClusterView<'_>, app: AppId) -> Option<RoomClaim> {
    let (declared, status) = (view.model.apps.get(&app)?, view.state.apps.get(&app)?);
    let unplaced = status.unplaced.as_ref().filter(|unplaced| unplaced.rejected_nodes > 0)?;
    let counts = status.counts;
    let least = view.bounds(declared).map_or(view.wanted(app), |bounds| bounds.min);
    let urgency = match status.requests.held > 0 && !unplaced.trial {
        true if counts.current + counts.outdated == 0 => Urgency::Wake,
        true => Urgency::Held,
        false if unplaced.trial || counts.current < least || counts.outdated > 0 => Urgency::Declared,
        false => Urgency::Growth,
    };
    let count = if unplaced.trial { 1 } else { unplaced.count.min(view.needed(app).saturating_sub(counts.current)) };
    let staying = if declared.stops_first() { counts.current } else { counts.current + counts.outdated };
    let running = staying.saturating_sub(on_drained_nodes(view, app));
    // A release of several replicas can use the room of its own. A trial that has failed is not worth another replica's end.
    let lacking = if unplaced.trial {
        u32::from(running < 2 && status.trial.backoff.delay.level == 0)
    } else {
        view.needed(app).saturating_sub(running).max(u32::from(running == 1 && counts.outdated == 1))
    };
    let below_declared = if unplaced.trial { lacking } else { least.saturating_sub(running) };
    let below_min = below_declared.max(u32::from(!unplaced.trial && running == 0));
    let is_inherited = unplaced.since < claims_known_at(view);
    (count > 0).then_some(RoomClaim {
        priority: Reverse(view.priority(app)),
        is_wake: Reverse(urgency == Urgency::Wake),
        is_below_min: Reverse(below_min > 0),
        urgency,
        inherited_size: Reverse(is_inherited.then(|| declared.revision_to_start(unplaced.trial).spec.resources)),
        since: unplaced.since,
        app,
        count,
        trial: unplaced.trial,
        lacking,
        below_min,
        cuts_equals: below_declared > 0,
    })
}

/// Returns whether an app waits for a preempted replica and may cut its work.
pub fn may_be_cut(view: &ClusterView<'_>, replica: &Replica) -> bool {
    let priority = view.priority(replica.app);
    // The first condition spares `claim_of`, which visits all replicas of the app.
    view.state.promised.on(replica.node).any(|RoomPromise { app, .. }| {
        view.priority(*app) > priority || claim_of(view, *app).is_some_and(|claim| claim.may_cut(priority))
    })
}

/// Counts the replicas that an operator's drain will end. A pool ends its own drain when room is missing.
fn on_drained_nodes(view: &ClusterView<'_>, app: AppId) -> u32 {
    let is_drained = |node| drain_deadline(view, node).is_some() && !view.model.is_drained_by_pool(node);
    view.replicas_of(app).filter(|(_, one)| is_drained(one.node)).map(|(_, one)| one.counts().outdated).sum()
}

pub fn take_room_back(ctx: &mut LeaderContext<'_>) {
    let claims = claims(&ctx.view());
    // For each claim, what it or a later one may take.
    let mut remaining: Vec<RoomClaim> = claims
        .iter()
        .rev()
        .scan(None, |all: &mut Option<RoomClaim>, claim| Some(*all.insert(all.map_or(*claim, |later| claim.or(later)))))
        .collect();
    remaining.reverse();
    let Some(strongest) = remaining.first() else {
        ctx.state.promised.clear();
        return ctx.state.awaiting_room.clear();
    };
    drop_unneeded(ctx);
    let mut reclaimable = Reclaimable::collect(&ctx.view(), *strongest);
    let mut promised = promises::unchanged(&ctx.view(), &claims);
    ctx.state.awaiting_room = promised.iter().map(|(_, promise)| promise.app).collect();
    let waiting = ctx.state.awaiting_room.clone();
    let mut is_room_coming = false;
    let mut behind_stalls = BTreeSet::new();
    for (claim, remaining) in claims.iter().zip(&remaining).filter(|(claim, _)| !waiting.contains(&claim.app)) {
        reclaimable.begin_claim(*remaining);
        let victims = if reclaimable.is_empty() { None } else { find_victims(ctx, *claim, &mut reclaimable) };
        if let Some(victims) = victims {
            ctx.state.awaiting_room.insert(claim.app);
            promises::add(&ctx.view(), &mut promised, *claim, &reclaimable, &victims);
            // A stalled replica may only end once the claim's requests are refused.
            let is_prompt = victims.iter().all(|victim| victim.kind != VictimKind::Stalled)
                && !reclaimable.waits_for_stalled(&ctx.view(), *claim);
            is_room_coming |= claim.urgency == Urgency::Wake && is_prompt;
            behind_stalls.extend((!is_prompt).then_some(claim.app));
            victims.iter().for_each(|victim| give_up(ctx, *victim, *claim));
        } else if ctx.state.promised.has_app(claim.app) {
            promises::keep_unmet(&ctx.view(), &mut promised, *claim);
        }
    }
    promises::replace(ctx, promised);
    // While room changes hands, the turn of each app at zero will come. A longer hold would only prolong a stall.
    for claim in claims.iter().filter(|claim| claim.urgency == Urgency::Wake) {
        let waits_for_stall = behind_stalls.contains(&claim.app);
        if is_room_coming || waits_for_stall {
            ctx.state.set_holds_longer(claim.app, !waits_for_stall);
        }
    }
}

/// Lowers the count of apps whose unplaced replicas are not needed any more. They would take the room that is freed for others.
fn drop_unneeded(ctx: &mut LeaderContext<'_>) {
    for app in ctx.state.unplaced.clone() {
        let running = ctx.state.apps.get(&app).map_or(0, |status| status.counts.current + status.counts.outdated);
        let most = ctx.view().needed(app).max(running);
        lower_wanted(ctx, app, most, "the cluster is full, and the unplaced replicas are not required now");
    }
}

fn find_victims(ctx: &mut LeaderContext<'_>, claim: RoomClaim, reclaimable: &mut Reclaimable) -> Option<Vec<Victim>> {
    let declared = ctx.model.apps.get(&claim.app)?;
    let revision = declared.revision_to_start(claim.trial);
    let spec = &*beside_predecessor(&ctx.view(), claim.app, placed_spec(&ctx.view(), claim.app, revision));
    let mut classes = std::mem::take(&mut ctx.state.classes);
    let view = ctx.view();
    let class = take_class(&mut classes, &view, (claim.app, spec), false);
    let spread = SpreadState::of(&view, claim.app, spec, &class.class, false);
    let mut request = PlacementRequest::new(&view, claim.app, spec, spread, claim.trial);
    // Victims on these nodes must make up for the room that is kept there.
    let with_kept_room = nodes_with_kept_room(&view, claim.app);
    // The cheapest victims may run where replicas are ending for other claims.
    let is_shared = |node| {
        may_join_promises(&view, node, claim.app)
            || (reclaimable.may_have_preempted(&view, claim, node)
                && may_share_promise(&view, node, claim.app, spec.resources))
    };
    request.promised.retain(|node| !with_kept_room.contains_key(node) && !is_shared(*node));
    // These rules depend on where the previous replica is placed.
    let count = if spec.spread.is_some() || spec.max_per_node.is_some() { 1 } else { claim.count };
    let suits = |node| lacks_only_room(&view, node, &request, &class.class);
    // Behind another claim, a wake would also wait for that claim's slowest victim.
    let may_wait_behind = claim.urgency == Urgency::Wake
        && view.state.awaiting_claims.is_empty()
        && view.state.promised.nodes().next().is_some()
        && !view.state.promised.has_app(claim.app);
    // A wake is faster than a start. The rest of the claim waits for a later pass, because the wake may be enough.
    let mut wakes = request.delayed_wakes.iter();
    let victims = wakes
        .find_map(|(node, shortage)| reclaimable.take_for_wake(&view, claim, *node, *shortage))
        .or_else(|| {
            let is_first =
                |node| !with_kept_room.contains_key(&node) && !has_apps_ahead(&view, node, claim.app) && suits(node);
            may_wait_behind
                .then(|| reclaimable.take_unused(&view, RoomClaim { count, ..claim }, spec.resources, is_first))?
        })
        .or_else(|| {
            reclaimable.take(&view, RoomClaim { count, ..claim }, spec.resources, |node| {
                !with_kept_room.contains_key(&node) && suits(node)
            })
        })
        .or_else(|| {
            let mut nodes = with_kept_room.iter().filter(|(node, _)| suits(**node));
            nodes.find_map(|(node, kept)| reclaimable.take_beside(&view, claim, *node, spec.resources, *kept))
        })
        .or_else(|| own_trial_in_the_way(&view, claim, spec).map(|victim| vec![victim]));
    class.put_back(&mut classes);
    ctx.state.classes = classes;
    victims
}

/// Returns the app's unready trial, if that takes the last place that `max_per_node` leaves for the working revision.
fn own_trial_in_the_way(view: &ClusterView<'_>, claim: RoomClaim, spec: &AppSpec) -> Option<Victim> {
    let status =
        view.state.apps.get(&claim.app).filter(|status| status.counts.trial > 0 && claim.urgency == Urgency::Wake)?;
    let (victims, _) = candidates::candidates(view, claim.app, status)?;
    victims.into_iter().find(|victim| {
        matches!(victim.kind, VictimKind::Trial | VictimKind::StartingTrial)
            && has_reached_max_per_node(view, claim.app, victim.node, spec)
    })
}

fn give_up(ctx: &mut LeaderContext<'_>, victim: Victim, claim: RoomClaim) {
    // The name would tell one tenant about the apps of another.
    let spec = |app: AppId| ctx.model.apps.get(&app).map(|declared| &declared.current.spec);
    let other = match spec(claim.app).zip(spec(victim.app)) {
        Some((other, own)) if other.tenant == own.tenant => format!("app {}", other.name),
        _ => "another app".to_owned(),
    };
    let (state, why) = match victim.kind {
        VictimKind::Idle
            if ctx.state.replicas.at(victim.slot).observed.activity == (Activity::Busy { requests: 0 }) =>
        {
            ("a spare", "it shows no sign of a job and its metrics do not require it".to_owned())
        }
        VictimKind::Idle => ("an idle", format!("it has been idle for {} s", victim.unused_for.0 / 1_000)),
        VictimKind::Unready => ("an unready", "it is neither ready nor required".to_owned()),
        VictimKind::Overdue => ("an unready", "its start takes too long".to_owned()),
        VictimKind::Working => return preempt(ctx, victim, claim, &other),
        VictimKind::StartingTrial => return,
        VictimKind::Standby | VictimKind::StartingStandby => {
            let reason = Reason::new(ROOM, format!("{other} needs its capacity, and it is in standby"));
            return retire(ctx, victim.slot, RetirementCause::Surplus, reason, None);
        }
        VictimKind::Trial => {
            let reason = Reason::new(
                ROOM,
                format!("{other} needs its capacity for queued requests; the revision is tested again later"),
            );
            return retire(ctx, victim.slot, RetirementCause::Outdated, reason, None);
        }
        VictimKind::Stalled if ctx.state.replicas.at(victim.slot).retirement.is_some() => return,
        VictimKind::Stalled => ("a stalled", "its requests get no answers".to_owned()),
    };
    let text = format!("{other} needs its capacity, and {why}");
    trial::accept_first_revision(ctx, victim.app, victim.slot);
    retire(ctx, victim.slot, RetirementCause::Surplus, Reason::new(ROOM, text), None);
    lower_count(ctx, victim, &format!("{other} needs the capacity of {state} replica"));
}

fn preempt(ctx: &mut LeaderContext<'_>, victim: Victim, claim: RoomClaim, other: &str) {
    let why = if claim.priority.0 > victim.priority {
        "has a higher priority"
    } else if claim.cuts_equals {
        "has less than its minimum"
    } else {
        "has no replica"
    };
    let text = format!("{other} needs its capacity, and {why}");
    trial::accept_first_revision(ctx, victim.app, victim.slot);
    retire(ctx, victim.slot, RetirementCause::Preempted, Reason::new(ROOM, text), None);
    lower_count(ctx, victim, &format!("{other} {why}, and needs the capacity of a replica"));
}

/// An app whose metric has no value keeps the count of its healthy replicas. Nothing would raise it again when there is room.
fn lower_count(ctx: &mut LeaderContext<'_>, victim: Victim, why: &str) {
    let scaling = ctx.state.apps.get(&victim.app).and_then(|status| status.scaling.as_ref());
    let is_healthy = matches!(victim.kind, VictimKind::Idle | VictimKind::Working);
    if !(is_healthy && scaling.is_some_and(|scaling| scaling.lacks_metric())) {
        lower_wanted_to_running(ctx, victim.app, why);
    }
}
