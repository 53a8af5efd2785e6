//! Sends the orders of a step, one batch per node.

use crate::context::{ClusterView, LeaderContext};
use crate::effect::{Effect, Order, OrderAction};
use crate::placement::measured::memory_by_peak;
use crate::placement::reason::placement_reason;
use crate::state::outbox::PendingOrder;

pub fn send(ctx: &mut LeaderContext<'_>) {
    let outbox = std::mem::take(&mut ctx.state.outbox);
    let view = ctx.view();
    let fence = view.state.fence;
    let batches = outbox.into_batches(|order| complete(&view, order));
    let sessions = |node| view.state.node(node).and_then(|status| status.session.as_ref()).map(|session| session.id);
    let orders: Vec<Effect> = batches
        .into_iter()
        .filter_map(|(node, orders)| Some(Effect::Orders { node, session: sessions(node)?, fence, orders }))
        .collect();
    ctx.effects.extend(orders);
}

fn complete(view: &ClusterView<'_>, order: PendingOrder) -> Order {
    match order {
        PendingOrder::Complete(order) => *order,
        PendingOrder::Start { slot, sequence } => {
            let replica = view.state.replicas.at(slot);
            let (app, revision, digest) = (replica.app, replica.revision, replica.digest);
            let predecessor = super::docker::predecessor(view, replica);
            let declared = view.model.apps.get(&app).and_then(|declared| declared.newest_like(revision));
            let measured_memory = declared.map(|revision| memory_by_peak(view, app, revision)).unwrap_or_default();
            // After an earlier start has run, the last good revision does not return.
            let is_first_start =
                view.state.apps.get(&app).and_then(|one| one.release.starts).is_none_or(|count| count <= 1);
            let is_untried =
                is_first_start && view.model.apps.get(&app).is_some_and(|one| one.has_untried_source(revision));
            let action = OrderAction::Start { app, revision, digest, predecessor, measured_memory, is_untried };
            Order { sequence, replica: replica.id, action, reason: placement_reason(view, replica) }
        }
    }
}
