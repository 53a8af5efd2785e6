//! The wire format of the leader's routes and allowances, and of the demand that it gets.

use bellows_agent_core::{Allowance, AppDemand, AppId, Fence, ReplicaId, SessionId, SpecDigest};
use bellows_proto::{node as wire, types};
use bellows_types::wire::{convert_all, convert_required};

use super::convert;
use super::convert::InvalidMessage;

/// An update of the apps' entry points.
pub(crate) struct EntrancePush {
    pub(crate) fence: Fence,
    pub(crate) session: SessionId,
    pub(crate) whole: bool,
    pub(crate) changed: Vec<wire::Entrance>,
    pub(crate) gone: Vec<AppId>,
    /// Nodes that were removed from the cluster.
    pub(crate) removed: Vec<u32>,
}

/// An update of replicas, by app.
pub(crate) struct RoutePush {
    pub(crate) fence: Fence,
    pub(crate) session: SessionId,
    pub(crate) apps: Vec<wire::AppRoutes>,
}

/// Replicas that this agent may start without asking.
pub(crate) struct AllowancePush {
    pub(crate) fence: Fence,
    pub(crate) session: SessionId,
    pub(crate) version: u64,
    pub(crate) specs: Vec<(SpecDigest, types::AppSpec)>,
    pub(crate) allowances: Vec<Allowance>,
    pub(crate) bookings: Vec<bellows_types::capacity::AppBooking>,
}

pub(crate) fn entrance_push(push: wire::Entrances) -> Result<EntrancePush, InvalidMessage> {
    Ok(EntrancePush {
        fence: convert_required("fence", push.fence)?,
        session: SessionId(push.session),
        whole: push.whole,
        changed: push.apps,
        gone: push.gone.into_iter().map(AppId).collect(),
        removed: push.removed_nodes,
    })
}

pub(crate) fn route_push(push: wire::Routes) -> Result<RoutePush, InvalidMessage> {
    Ok(RoutePush { fence: convert_required("fence", push.fence)?, session: SessionId(push.session), apps: push.apps })
}

pub(crate) fn allowance_push(push: wire::Allowances) -> Result<AllowancePush, InvalidMessage> {
    Ok(AllowancePush {
        fence: convert_required("fence", push.fence)?,
        session: SessionId(push.session),
        version: push.version,
        specs: convert::specs(push.specs)?,
        allowances: convert_all("allowances", push.allowances)?,
        bookings: convert_all("kept", push.kept)?,
    })
}

pub(crate) fn wire_traffic(
    session: SessionId,
    apps: Vec<(AppId, AppDemand)>,
    replicas: Vec<(ReplicaId, u32)>,
) -> wire::Traffic {
    let app = |(app, demand): (AppId, AppDemand)| wire::AppTraffic {
        app: app.0,
        held: demand.held,
        forwarded: Some(demand.forwarded),
        arrivals: demand.arrivals,
        oldest_held_ms: demand.oldest_held.0,
        refused: demand.refused,
        metered: Some(demand.metered.into()),
        callers: demand.callers.iter().map(|caller| caller.0).collect(),
        outcomes: demand.outcomes.into_iter().map(Into::into).collect(),
        last_refused: demand.last_refusal.map(|(why, ago)| wire::RefusedRequest { why, ago_ms: ago.0 }),
    };
    let replica = |(id, in_flight): (ReplicaId, u32)| wire::ReplicaTraffic { id: Some(id.into()), in_flight };
    wire::Traffic {
        session: session.0,
        apps: apps.into_iter().map(app).collect(),
        replicas: replicas.into_iter().map(replica).collect(),
    }
}
