//! Ends a replica at once for an operator who does not want to wait for its job or its requests.

use bellows_types::reason::Reason;
use bellows_types::units::Millis;

use crate::context::{ClusterView, EventSubject, LeaderContext};
use crate::effect::{EventKind, OrderAction};
use crate::ids::ReplicaId;
use crate::model::command::Refusal;
use crate::state::replica::RetirementStage;

/// Only a replica that is about to end may be killed, so that a wrong id cannot take a serving one.
pub fn check(view: &ClusterView<'_>, id: ReplicaId) -> Result<(), Refusal> {
    let unknown = || Refusal::NotFound(format!("no replica {id} is running; `bellows replicas` lists them"));
    let replica = view.state.replicas.get(id).ok_or_else(unknown)?;
    if !view.is_connected(replica.node) {
        let node = view.node_name(replica.node);
        return Err(Refusal::Conflict(format!(
            "replica {id} runs on {node}, which is not connected; retry when it is"
        )));
    }
    if replica.retirement.is_none() && !replica.is_stopping() {
        return Err(Refusal::Conflict(format!(
            "replica {id} is not being stopped; `bellows restart`, `scale`, `rm` or `orphan rm` begins that"
        )));
    }
    Ok(())
}

/// A retirement keeps its cause, so that the replica's room still goes to the app that waits for it.
pub fn kill(ctx: &mut LeaderContext<'_>, id: ReplicaId, by: &str) {
    let Some(slot) = ctx.state.replicas.find(id) else { return };
    let (replica, now) = (ctx.state.replicas.at(slot), ctx.now);
    let (app, node) = (replica.app, replica.node);
    let reason = Reason::new("killed", format!("{by} ran `bellows kill`"));
    let action = OrderAction::Stop { only_if_idle: false, grace: Millis(0) };
    let Some(order) = ctx.order(node, id, action, reason.clone()) else { return };
    ctx.emit(EventKind::Stopping, EventSubject::replica(app, id, node), reason);
    ctx.state.change(slot, |replica| {
        if let Some(retirement) = &mut replica.retirement {
            (retirement.stage, retirement.order) = (RetirementStage::Stopping, order);
            (retirement.deadline, retirement.after_job) = (now, false);
        }
    });
}
