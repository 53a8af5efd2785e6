//! Gives scarce capacity to the replicas that found no node, the highest rank first. This is the one part of the plan
//! that looks across apps, and it runs only while replicas are unplaced.
//!
//! `claim` says what each app asks for, `offers` what each node can free, `search` chooses, and `evict` carries it out.

mod claim;
mod evict;
mod obstacles;
mod offers;
mod search;

use std::collections::{BTreeMap, BinaryHeap};

use bellows_types::capacity::LATE_AFTER;
use bellows_types::{AppId, AppSpec, CpuMilli, Millis, NodeId, Resources, Timestamp};

use super::eviction::replace_own_replica;
use super::start::with_request;
use crate::autoscale::evaluate::lower_wanted;
use crate::capacity::borrowing::{lends_cpu, may_borrow_cpu};
use crate::capacity::ledger::NodeLedger;
use crate::context::{ClusterView, LeaderContext};
use crate::placement::filters::lacks_only_room;
use crate::placement::measured::placed_spec;
use crate::placement::succession::beside_predecessor;
use crate::state::bookings::BookingId;
pub use claim::{AppClaims, Claim};
pub use obstacles::Obstacles;
use search::{Choice, Need, Search};

/// The passes visit this many apps, nodes and replicas in each tick, on average.
const WORK_PER_TICK: u64 = 10_000;
/// Planning an app costs as much as this many visits.
const WORK_PER_PLAN: u64 = 10;

/// Plans the apps with unplaced replicas again, and books capacity for those that still find none.
pub fn retry(ctx: &mut LeaderContext<'_>) {
    let view = ctx.view();
    let first_claims = view.state.unplaced.iter().map(|app| (AppClaims::for_free_capacity(&view, *app), Step::Start));
    Pass::new(&view, first_claims).run(ctx);
}

/// Books capacity for the unplaced replicas.
pub fn book(ctx: &mut LeaderContext<'_>) {
    let view = ctx.view();
    let claims = view.state.unplaced.iter().map(|app| (AppClaims::for_bookings(&view, *app), Step::Book));
    let cost = Pass::new(&view, claims).run(ctx);
    // Without a new claim, only time changes the ranks. Looking for that gets a tenth of the work.
    ctx.state.next_booking_pass = ctx.now + ctx.limits.tick.max(Millis(10 * cost.0));
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// Use capacity that is free, or booked and ready.
    Start,
    Book,
}

#[derive(Default)]
struct Pass {
    /// The next claim of each app.
    queue: BinaryHeap<(Claim, Step)>,
    apps: BTreeMap<AppId, AppClaims>,
    /// Made for the first claim that needs it.
    search: Option<Search>,
    work: u64,
}

impl Pass {
    fn new(view: &ClusterView<'_>, apps: impl Iterator<Item = (AppClaims, Step)>) -> Self {
        let mut pass = Self::default();
        apps.for_each(|(claims, step)| pass.enqueue(view, claims, step));
        pass
    }

    fn enqueue(&mut self, view: &ClusterView<'_>, claims: AppClaims, step: Step) {
        self.work += 1;
        if let Some(claim) = claims.next(view) {
            self.queue.push((claim, step));
            self.apps.insert(claim.app, claims);
        }
    }

    /// Returns the time whose share of work the pass has used.
    fn run(mut self, ctx: &mut LeaderContext<'_>) -> Millis {
        let mut waiting_at_zero = Vec::new();
        while let Some((claim, step)) = self.queue.pop() {
            let Some(mut claims) = self.apps.remove(&claim.app) else { continue };
            if step == Step::Start {
                self.start(ctx, claim, claims);
                continue;
            }
            waiting_at_zero.extend(claim.is_first.then_some(claim.app));
            let mut is_booked = self.book(ctx, claim);
            if !is_booked && claims.is_unserved() && replace_own_replica(ctx, claim.app, claim.is_trial).is_some() {
                is_booked = self.book(ctx, claim);
            }
            // A claim that cannot be met ends its app's turn, because the next ones rank no higher.
            if is_booked || claim.overdue.is_some() {
                claims.advance();
                self.enqueue(&ctx.view(), claims, Step::Book);
            }
        }

        // While capacity changes hands, the turn of each app at zero will come.
        if ctx.state.bookings.iter().any(|(_, booking)| !booking.sources.is_empty()) {
            waiting_at_zero.into_iter().for_each(|app| ctx.state.hold_requests_longer(app));
        }
        let work = self.work + self.search.map_or(0, |search| search.work);
        let cost = Millis(ctx.limits.tick.0 * work / WORK_PER_TICK);
        // What the last tick has left unused may be spent at once.
        let a_tick_ago = Timestamp(ctx.now.0.saturating_sub(ctx.limits.tick.0));
        ctx.state.claims_pause_until = ctx.state.claims_pause_until.max(a_tick_ago) + cost;
        cost
    }

    /// Starts the app's replicas that rank no lower than the next app's claim, so that equals share what is free.
    fn start(&mut self, ctx: &mut LeaderContext<'_>, claim: Claim, mut claims: AppClaims) {
        let app = claim.app;
        let next_rank = self.queue.peek().map(|(next, _)| next.rank);
        let most = next_rank.map_or(u32::MAX, |rank| claims.count_down_to(&ctx.view(), rank).max(1));
        let staying = |ctx: &LeaderContext<'_>| ctx.state.apps.get(&app).map_or(0, |status| status.counts.staying());
        let before = staying(ctx);
        ctx.state.to_plan.remove(&app);
        super::plan_app(ctx, app, most);
        self.work += WORK_PER_PLAN;

        let view = ctx.view();
        match staying(ctx).saturating_sub(before) >= most {
            true => self.enqueue(&view, AppClaims::for_free_capacity(&view, app), Step::Start),
            false => self.enqueue(&view, AppClaims::for_bookings(&view, app), Step::Book),
        }
    }

    /// Returns whether the claim has got a booking.
    fn book(&mut self, ctx: &mut LeaderContext<'_>, claim: Claim) -> bool {
        if !is_required(ctx, claim) {
            return false;
        }
        // Replicas that wait for the claim's app free nothing until their requests are cut. Others would wait too.
        let stalled = claim.overdue.map(|overdue| evict::stalled_callers(&ctx.view(), overdue)).unwrap_or_default();
        let claim = Claim { may_disturb: claim.may_disturb && stalled.is_empty(), ..claim };
        let search = self.search.get_or_insert_with(|| Search::new(&ctx.view(), claim.rank));
        if let Some(choice) = find(ctx, search, claim) {
            choice.taken.iter().for_each(|offer| search.cache.forget(offer.app));
            evict::book(ctx, claim, choice);
            return true;
        }
        match claim.overdue {
            Some(overdue) if stalled.is_empty() => cancel_if_hopeless(ctx, overdue.id),
            Some(overdue) => evict::cut(ctx, overdue.id, stalled),
            None => {}
        }
        false
    }
}

/// Returns whether a claim may take capacity from others. Lowers a wanted count that only the idle grace keeps up.
fn is_required(ctx: &mut LeaderContext<'_>, claim: Claim) -> bool {
    let Some(status) = ctx.state.apps.get(&claim.app) else { return false };
    let lacks_capacity = status.unplaced.as_ref().is_some_and(|unplaced| unplaced.rejected_nodes > 0);
    let (needed, counts) = (ctx.view().needed(claim.app), status.counts);
    if lacks_capacity {
        let why = "the replicas that found no node are not required now";
        lower_wanted(ctx, claim.app, needed.max(counts.staying() + ctx.state.bookings.replicas_of(claim.app)), why);
    }
    lacks_capacity && !claim.rank.is_unused() && (claim.is_trial || needed > counts.current)
}

/// Borrows CPU only if no lower rank has any to give.
fn find(ctx: &mut LeaderContext<'_>, search: &mut Search, claim: Claim) -> Option<Choice> {
    let (app, view) = (claim.app, ctx.view());
    let revision = ctx.model.apps.get(&app)?.revision_to_start(claim.is_trial);
    let spec = &*beside_predecessor(&view, app, placed_spec(&view, app, revision));
    // A spread depends on where the previous replica starts.
    let has_booking = view.state.bookings.of_app(app).any(|(id, _)| !claim.replaces(&view, id));
    if spec.spread.is_some() && claim.overdue.is_none() && has_booking {
        return None;
    }
    with_request(ctx, app, spec, claim.is_trial, |view, request, class| {
        let suits = |node| lacks_only_room(view, node, request, &class.class) && has_place(view, claim, node, spec);
        let home = view.model.volume_node(spec);
        let chain = &claim.chain(view);
        search.count_chain(view, chain);
        let need = Need { claim, size: spec.resources(), borrows_cpu: false, home, chain, suits: &suits };
        let found = (class.class.eligible() > 0).then(|| search.find(view, &need))?;
        let may_borrow = || (claim.is_first || claim.is_trial) && may_borrow_cpu(view, app, claim.is_trial);
        if found.is_some() || !may_borrow() || spec.resources().cpu == CpuMilli(0) {
            return found;
        }
        let lends = |node| {
            let fits = view.state.node(node).is_some_and(|status| spec.resources().fits(&status.facts.capacity));
            fits && suits(node) && lends_cpu(view, app, node)
        };
        search.add_all_nodes(view);
        search.find(view, &Need { borrows_cpu: true, suits: &lends, ..need })
    })
}

/// Counts the app's other bookings on a node for `max_per_node`.
fn has_place(view: &ClusterView<'_>, claim: Claim, node: NodeId, spec: &AppSpec) -> bool {
    spec.max_per_node.is_none_or(|most| {
        let others =
            view.state.bookings.on(node).filter(|(id, one)| one.app == claim.app && !claim.replaces(view, *id));
        view.replicas_on(claim.app, node) as usize + others.count() < most as usize
    })
}

/// A booking that nothing is being freed for must not block other apps. It gets a moment, in which an app may fall
/// idle.
fn cancel_if_hopeless(ctx: &mut LeaderContext<'_>, id: BookingId) {
    let Some(booking) = ctx.state.bookings.get(id) else { return };
    let share = NodeLedger::of(&ctx.view(), id.node).shares[&id];
    let is_on_its_way = share.pledged != Resources::default() && share.missing == Resources::default();
    if !is_on_its_way && ctx.now >= booking.kept_until.max(booking.since + LATE_AFTER) {
        ctx.state.cancel_booking(id);
    }
}
