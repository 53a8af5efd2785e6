//! Passes the leader's routes to a balancer, as the wire format does for a live ingress.

use bellows_agent_core::traffic::{BackendUpdate, Owner, RoutedReplica, StartingReplicas, TrafficPolicy};
use bellows_core::state::routes::{RouteReplica, RouteUpdate};
use bellows_types::NodeId;

/// `own` is the node whose replicas are local.
pub(crate) fn backend_update(update: RouteUpdate, own: Option<NodeId>) -> BackendUpdate {
    let routed = |replica: RouteReplica| RoutedReplica {
        replica: replica.id,
        owner: if Some(replica.node) == own { Owner::Local } else { Owner::Remote(replica.owner) },
        node: replica.node,
        ready: replica.ready,
        parked: replica.parked,
        surplus: replica.surplus,
        standby: replica.standby,
        is_canary: replica.is_canary,
    };
    let terms = update.terms;
    BackendUpdate {
        version: update.version,
        full: update.whole,
        policy: TrafficPolicy {
            limit: terms.limit,
            hold: terms.hold,
            slow_start: terms.slow_start,
            target: update.target,
            canary_share: update.canary_share,
        },
        replicas: update.replicas.into_iter().map(routed).collect(),
        removed: update.gone,
        wait_reason: update.waiting,
        starting: StartingReplicas { count: update.starting, target: update.target.unwrap_or(1) },
    }
}
