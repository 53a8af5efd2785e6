//! Explains who gets scarce capacity: the rank that a replica waits with, its bookings, and what would help.

use bellows_types::capacity::{LATE_AFTER, Rank, Tier};
use bellows_types::reason::count;
use bellows_types::{AppId, NodeId, Resources};

use crate::capacity::ledger::NodeLedger;
use crate::context::ClusterView;
use crate::placement::filters::out_of_service;
use crate::placement::measured::placed_spec;
use crate::plan::claims::{AppClaims, Claim, Obstacles};
use crate::plan::workers::{is_worker, may_cut};
use crate::state::bookings::Booking;
use crate::state::replica::Replica;

/// Bookings that are named for one app.
const MAX_NAMED: usize = 3;

/// Returns facts about the unplaced replicas of an app.
pub(super) fn claim_facts(view: &ClusterView<'_>, app: AppId) -> Vec<String> {
    let Some(claim) = AppClaims::for_free_capacity(view, app).next(view) else { return Vec::new() };
    let mut facts = vec![format!("its next replica ranks as {}", claim.rank)];
    let booked = view.state.bookings.of_app(app).filter(|(_, booking)| !booking.sources.is_empty());
    facts.extend(booked.take(MAX_NAMED).map(|(id, booking)| booking_fact(view, id.node, booking)));
    if facts.len() == 1 {
        facts.extend(obstacle_fact(view, claim));
    }
    facts
}

fn booking_fact(view: &ClusterView<'_>, node: NodeId, booking: &Booking) -> String {
    let sources = || booking.sources.iter().filter_map(|id| view.state.replicas.get(*id));
    let leaving = count(sources().count() as u64, "replica is", "replicas are");
    let fact =
        format!("capacity is reserved for it on {}, where {leaving} being stopped to free it", view.node_name(node));
    let waited = view.now - booking.since;
    if waited < LATE_AFTER {
        return fact;
    }

    let is_working = |replica: &Replica| !replica.is_stopping() || is_worker(view, replica);
    let remedy = match sources().any(|replica| is_working(replica) && !may_cut(view, booking.app, replica.app)) {
        true => "Their work is aborted only for a higher `priority` or for `min`. Raise one of those, or add a node",
        false => "Lower `stop_grace` and `drain_deadline` of those apps, or add a node",
    };
    format!("{fact}; that has taken {} s, and no other replica can free it sooner. {remedy}", waited.0 / 1_000)
}

/// Says why no lower rank can give the replica its capacity.
fn obstacle_fact(view: &ClusterView<'_>, claim: Claim) -> Option<String> {
    let Claim { app, rank, is_trial, .. } = claim;
    let spec = placed_spec(view, app, view.model.apps.get(&app)?.revision_to_start(is_trial));
    let nodes = view.state.nodes().filter(|(node, status)| {
        out_of_service(view, *node, &spec).is_none() && spec.resources().fits(&status.facts.capacity)
    });
    let obstacles = Obstacles::on(view, nodes.map(|(node, _)| node), claim, spec.resources());
    let holder = match obstacles.lowest_kept {
        _ if obstacles.fits => return None,
        _ if obstacles.fits_without_marks => {
            "lower ranks that keep /dev/bellows/busy open. Raise `min` or `priority`, or add a node".to_owned()
        }
        Some(lowest) if lowest < rank => {
            "the only replica of an app that it calls. Add a node, or lower `resources`".to_owned()
        }
        Some(lowest) => {
            let remedy = rollout_remedy(view, app).unwrap_or_else(|| remedy(claim, lowest));
            format!("replicas of the same or a higher rank; the lowest of them ranks as {lowest}. {remedy}")
        }
        None if obstacles.has_own_replicas => {
            format!(
                "the app's own replicas. {}",
                rollout_remedy(view, app).unwrap_or("Add a node, or lower `resources`")
            )
        }
        None => return None,
    };
    Some(match spec.resources().fits(&obstacles.obtainable) {
        true => format!("the capacity that it may take is scattered over several nodes; the rest is held by {holder}"),
        false => format!("the capacity that it needs is held by {holder}"),
    })
}

/// Returns what helps a rollout without evicting another app.
fn rollout_remedy(view: &ClusterView<'_>, app: AppId) -> Option<&'static str> {
    let is_trial = view.state.apps.get(&app)?.unplaced.as_ref()?.trial;
    let released = view.model.app_in_rollout(app, is_trial)?;
    let status = view.state.apps.get(&released.id)?;
    if status.trial.failure.is_some() {
        return Some("Its test replica has failed, so correct the revision, or run `bellows rollback`");
    }
    let keeps_only_replica = status.counts.staying() == 1 && !released.has_no_trial();
    keeps_only_replica.then_some("Add a node, or set `strategy: recreate`, which stops its only replica first")
}

fn remedy(claim: Claim, lowest_kept: Rank) -> &'static str {
    match (claim.rank, lowest_kept) {
        (Rank::Surplus, _) => "It takes only free capacity",
        (_, Rank::Needed { tier: Tier::Resting, .. }) => "Such a replica is surplus 30 s after its last use",
        (Rank::Needed { priority, .. }, lowest) if lowest < (Rank::Needed { priority, tier: Tier::Base }) => {
            "Add a node, or raise `min` or `priority`"
        }
        _ => "Add a node, lower `resources`, or raise `priority`",
    }
}

/// Returns one fact for each booking on a node, and one if CPU is borrowed there.
pub(super) fn node_facts(view: &ClusterView<'_>, node: NodeId) -> Vec<String> {
    let ledger = NodeLedger::of(view, node);
    let fact = |(id, booking): (_, &Booking)| {
        let spec = &view.model.apps.get(&booking.app)?.current.spec;
        let Resources { cpu, memory } = booking.size;
        let state = match ledger.shares[&id].pledged == Resources::default() {
            true => "whose replicas do not use this capacity now",
            false => "for which other replicas are being stopped",
        };
        Some(format!("{cpu} CPU and {memory} memory are reserved for app {}/{}, {state}", spec.tenant, spec.name))
    };
    let borrowed = view.state.node(node).map(|status| status.reserved.cpu - status.facts.capacity.cpu);
    let borrowed = borrowed.filter(|cpu| cpu.0 > 0);
    let borrowed =
        borrowed.map(|cpu| format!("{cpu} CPU more is reserved than it has, because apps have borrowed CPU"));
    view.state.bookings.on(node).filter_map(fact).chain(borrowed).collect()
}
