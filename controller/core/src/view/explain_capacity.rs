//! Explains who gets scarce capacity: the rank that a replica waits with, its bookings, and what would help.

use bellows_types::capacity::{LATE_AFTER, Rank, Tier};
use bellows_types::reason::count;
use bellows_types::{AppId, NodeId, Resources};

use crate::capacity::ledger::NodeLedger;
use crate::context::ClusterView;
use crate::placement::filters::out_of_service;
use crate::placement::measured::placed_spec;
use crate::plan::claims::{AppClaims, Obstacles};
use crate::state::bookings::Booking;

/// Bookings that are named for one app.
const MAX_NAMED: usize = 3;

/// Returns facts about the unplaced replicas of an app.
pub(super) fn claim_facts(view: &ClusterView<'_>, app: AppId) -> Vec<String> {
    let Some(claim) = AppClaims::for_free_capacity(view, app).next(view) else { return Vec::new() };
    let mut facts = vec![format!("its next replica ranks as {}", claim.rank)];
    let booked = view.state.bookings.of_app(app).filter(|(_, booking)| !booking.sources.is_empty());
    facts.extend(booked.take(MAX_NAMED).map(|(id, booking)| booking_fact(view, id.node, booking)));
    if facts.len() == 1 {
        facts.extend(obstacle_fact(view, app, claim.rank, claim.is_trial));
    }
    facts
}

fn booking_fact(view: &ClusterView<'_>, node: NodeId, booking: &Booking) -> String {
    let leaving = booking.sources.iter().filter(|id| view.state.replicas.get(**id).is_some()).count();
    let (name, leaving) = (view.node_name(node), count(leaving as u64, "replica is", "replicas are"));
    let fact = format!("capacity is reserved for it on {name}, where {leaving} being stopped to free it");
    match view.now - booking.since {
        waited if waited < LATE_AFTER => fact,
        waited => format!(
            "{fact}; that has taken {} s, and no other replica can free it sooner. Lower `stop_grace` and `drain_deadline` of those apps, or add a node",
            waited.0 / 1_000
        ),
    }
}

/// Says why no lower rank can give the replica its capacity.
fn obstacle_fact(view: &ClusterView<'_>, app: AppId, rank: Rank, is_trial: bool) -> Option<String> {
    let spec = placed_spec(view, app, view.model.apps.get(&app)?.revision_to_start(is_trial));
    let nodes = view.state.nodes().filter(|(node, status)| {
        out_of_service(view, *node, &spec).is_none() && spec.resources.fits(&status.facts.capacity)
    });
    let Obstacles { obtainable, most_on_a_node, lowest_kept } =
        Obstacles::on(view, nodes.map(|(node, _)| node), app, rank);
    if spec.resources.fits(&most_on_a_node) {
        return None;
    }
    let lowest = lowest_kept?;
    let scattered = match spec.resources.fits(&obtainable) {
        true => "the capacity that it may take is scattered over several nodes; the rest is held by",
        false => "the capacity that it needs is held by",
    };
    let remedy = match (rank, lowest) {
        (Rank::Surplus, _) if is_trial => "Its test replicas have failed, so it takes only free capacity",
        (Rank::Surplus, _) => "It takes only free capacity",
        (_, Rank::Needed { tier: Tier::Resting, .. }) => "Such a replica is surplus 30 s after its last use",
        (Rank::Needed { priority, .. }, _) if lowest < (Rank::Needed { priority, tier: Tier::Base }) => {
            "Add a node, or raise `min` or `priority`"
        }
        _ => "Add a node, lower `resources`, or raise `priority`",
    };
    Some(format!("{scattered} replicas of the same or a higher rank; the lowest of them ranks as {lowest}. {remedy}"))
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
