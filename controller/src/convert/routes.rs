//! Routes for the nodes' ingresses, and the traffic that these report.

use bellows_core::input::{AppTraffic, TrafficReport};
use bellows_core::state::routes::{NodeNotice, PublishedApp, PublishedFallback, RouteReplica, RouteUpdate};
use bellows_proto::{node as proto, types};
use bellows_types::app::FallbackReplica;
use bellows_types::wire::{check_count, convert_each, convert_required, truncated};
use bellows_types::{AppId, Fence, Millis, SessionId};

use super::Result;

/// Apps in one message.
const MAX_APPS: usize = 100_000;
/// Replicas in one message.
const MAX_REPLICAS: usize = 20_000;

pub(crate) fn entrance_to_wire(entrance: &PublishedApp) -> proto::Entrance {
    proto::Entrance {
        app: entrance.app.0,
        name: entrance.name.clone(),
        tenant: entrance.tenant.clone(),
        routes: entrance.routes.iter().filter(|route| !route.loopback).map(Into::into).collect(),
        loopback_routes: entrance.routes.iter().filter(|route| route.loopback).map(Into::into).collect(),
        elastic: entrance.elastic,
        asleep: entrance.asleep,
        address: entrance.address,
        allow: entrance.allow.clone(),
        logs: entrance.logs.to_wire(),
        sticky: entrance.sticky.as_ref().map(Into::into),
        project: entrance.names.project.clone().unwrap_or_default(),
        aliases: entrance.names.aliases.clone(),
        all_ports: entrance.names.all_ports,
        like_docker: entrance.is_like_docker,
        refused_ports: entrance.refused_ports.iter().copied().map(u32::from).collect(),
        ports: entrance.ports.iter().map(Into::into).collect(),
        drain_deadline_ms: entrance.drain_deadline.0,
        volume_generations: entrance
            .volume_generations
            .iter()
            .map(|(name, generation)| (name.clone(), generation.0))
            .collect(),
        volume_node: entrance.volume_node.map_or(0, |node| node.0),
        volumes_unconfirmed: entrance.volumes_unconfirmed,
        fallback: entrance.fallback.as_ref().map(fallback_to_wire),
    }
}

fn fallback_to_wire(fallback: &PublishedFallback) -> proto::FallbackRoute {
    let replica = |FallbackReplica { id, node, owner, standby }: &FallbackReplica| proto::FallbackReplica {
        id: Some((*id).into()),
        node: node.0,
        owner: owner.clone(),
        standby: *standby,
    };
    let replicas = fallback.replicas.iter().map(replica).collect();
    proto::FallbackRoute { replicas, limit: fallback.limit, hold: Some(fallback.hold.into()) }
}

pub(crate) fn notice_to_wire(notice: NodeNotice) -> proto::NodeNotice {
    let peers = notice.peers.into_iter().map(|peer| proto::LinkPeer { node: peer.node.0, address: peer.address });
    proto::NodeNotice { draining: notice.draining, peers: peers.collect(), shutdown: notice.shutdown.map(Into::into) }
}

pub(crate) fn routes_to_wire(session: SessionId, fence: Fence, updates: &[RouteUpdate]) -> proto::Routes {
    let apps = updates.iter().map(update_to_wire).collect();
    proto::Routes { fence: Some(fence.into()), session: session.0, apps }
}

fn update_to_wire(update: &RouteUpdate) -> proto::AppRoutes {
    let terms = &update.terms;
    proto::AppRoutes {
        app: update.app.0,
        version: update.version,
        whole: update.whole,
        concurrency: Some(types::Concurrency { limit: terms.limit, target: update.target }),
        hold: Some(terms.hold.into()),
        slow_start_ms: terms.slow_start.0,
        replicas: update.replicas.iter().map(replica_to_wire).collect(),
        gone: update.gone.iter().map(|id| (*id).into()).collect(),
        removed: update.removed,
        waiting: update.waiting.clone(),
        starting: update.starting,
        canary_permille: update.canary_share.map(|share| share.0),
    }
}

fn replica_to_wire(replica: &RouteReplica) -> proto::RouteReplica {
    proto::RouteReplica {
        id: Some(replica.id.into()),
        node: replica.node.0,
        owner: replica.owner.clone(),
        ready: replica.ready,
        parked: replica.parked,
        surplus: replica.surplus,
        standby: replica.standby,
        canary: replica.is_canary,
        address: replica.address.clone(),
    }
}

/// Returns the apps that the ingress subscribes to, and those that it no longer needs.
pub(crate) fn subscription_from_wire(message: proto::Subscribe) -> Result<(Vec<AppId>, Vec<AppId>)> {
    check_count("apps", message.apps.len(), MAX_APPS)?;
    check_count("dropped", message.dropped.len(), MAX_APPS)?;
    let ids = |apps: Vec<u32>| apps.into_iter().map(AppId).collect();
    Ok((ids(message.apps), ids(message.dropped)))
}

pub(crate) fn traffic_report_from_wire(message: proto::Traffic) -> Result<TrafficReport> {
    check_count("apps", message.apps.len(), MAX_APPS)?;
    check_count("replicas", message.replicas.len(), MAX_REPLICAS)?;
    let in_flight = |replica: proto::ReplicaTraffic| Ok((convert_required("id", replica.id)?, replica.in_flight));
    Ok(TrafficReport {
        apps: convert_each("apps", message.apps, app_traffic_from_wire)?,
        replicas: convert_each("replicas", message.replicas, in_flight)?,
    })
}

fn app_traffic_from_wire(app: proto::AppTraffic) -> Result<AppTraffic> {
    Ok(AppTraffic {
        outcomes: convert_each("outcomes", app.outcomes, TryInto::try_into)?,
        callers: app.callers.into_iter().map(AppId).collect(),
        forwarded: app.forwarded,
        app: AppId(app.app),
        held: app.held,
        arrivals: app.arrivals,
        oldest_held: Millis(app.oldest_held_ms),
        refused: app.refused,
        metered: app.metered.map(Into::into),
        last_refusal: app.last_refused.map(|last| (truncated(last.why), Millis(last.ago_ms))),
    })
}
