//! The interface between the driver and the ingress (the data plane), and the wire format of routes and demand.

use std::pin::Pin;
use std::time::Duration;

use bellows_agent_core::traffic::route_table::{IngressRoute, Protocol};
use bellows_agent_core::traffic::{
    BackendUpdate, Demand, LocalReplica, Owner, RoutedApp, RoutedReplica, StartingReplicas, TrafficPolicy, VolumeRoute,
};
use bellows_agent_core::{Allowance, AppDemand, AppId, Bytes, Fence, Millis, ReplicaId, SessionId, SpecDigest};
use bellows_ingress::CallerIdentity;
use bellows_proto::{node as wire, types};
use bellows_runtime::CallSockets;
use bellows_types::app::HoldLimits;
use bellows_types::wire::{convert_all, convert_each, convert_required, port_number};
use bellows_types::{NodeId, VolumeGeneration};

use crate::convert::{self, InvalidMessage};

/// Resolves to the apps whose demand has changed.
pub(crate) type DemandChanges<'a> = Pin<Box<dyn Future<Output = Vec<(AppId, Demand)>> + Send + 'a>>;

/// The ingress as the driver sees it. Only `demand_changes`, `drain` and `shut_down` wait. `Ingress` documents the methods.
pub(crate) trait DataPlane: Send + Sync {
    fn add_caller(&self, identity: CallerIdentity, sockets: Option<CallSockets>);
    fn remove_caller(&self, replica: ReplicaId);
    fn take_statistics(&self) -> Vec<wire::AppStatistics>;
    fn first_certificate_to_end(&self) -> Option<wire::IngressCertificate>;
    fn update_routes(&self, full: bool, changed: Vec<RoutedApp>, removed: &[AppId]);
    fn revoke_nodes(&self, nodes: &[u32]);
    fn update_backends(&self, app: AppId, update: BackendUpdate);
    fn forget_remote_replicas(&self, app: AppId);
    /// Once it returns, no new request reaches a parked replica.
    fn update_local_replica(&self, app: AppId, replica: LocalReplica);
    fn remove_local_replica(&self, replica: ReplicaId);
    fn in_flight(&self, replica: ReplicaId) -> u32;
    /// Returns the number of the ingress's own connections to a replica of this node.
    fn connections(&self, replica: ReplicaId) -> u32;
    /// Blocks until all requests have ended, at most for `within` or the drain deadline of their app.
    fn drain(&self, within: Duration);
    /// Blocks until all requests have ended, at most for `within`.
    fn shut_down(&self, within: Duration);
    fn demand_changes(&self) -> DemandChanges<'_>;
}

/// For nodes without an ingress.
pub(crate) struct NoIngress;

impl DataPlane for NoIngress {
    fn add_caller(&self, _: CallerIdentity, _: Option<CallSockets>) {}
    fn remove_caller(&self, _: ReplicaId) {}
    fn take_statistics(&self) -> Vec<wire::AppStatistics> {
        Vec::new()
    }
    fn first_certificate_to_end(&self) -> Option<wire::IngressCertificate> {
        None
    }
    fn update_routes(&self, _: bool, _: Vec<RoutedApp>, _: &[AppId]) {}
    fn revoke_nodes(&self, _: &[u32]) {}
    fn update_backends(&self, _: AppId, _: BackendUpdate) {}
    fn forget_remote_replicas(&self, _: AppId) {}
    fn update_local_replica(&self, _: AppId, _: LocalReplica) {}
    fn remove_local_replica(&self, _: ReplicaId) {}
    fn in_flight(&self, _: ReplicaId) -> u32 {
        0
    }
    fn connections(&self, _: ReplicaId) -> u32 {
        0
    }
    fn drain(&self, _: Duration) {}
    fn shut_down(&self, _: Duration) {}
    fn demand_changes(&self) -> DemandChanges<'_> {
        Box::pin(std::future::pending())
    }
}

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
    })
}

/// Converts an app's entry points. A route without a port listens on all `shared` ports.
pub(crate) fn entrance(entrance: wire::Entrance, fence: Fence, shared: &[u16]) -> Result<RoutedApp, InvalidMessage> {
    let mut routes = Vec::new();
    for route in entrance.routes {
        let declared = entrance.ports.iter().find(|port| port.port == route.port).map(types::Port::protocol);
        let protocol = match declared {
            Some(types::port::Protocol::Tcp) => Protocol::Tcp,
            Some(types::port::Protocol::Http2) => Protocol::Http2,
            _ => Protocol::Http,
        };
        let ports = match port_number("listen", route.listen)? {
            0 => shared.to_vec(),
            port => vec![port],
        };
        let (host, path, to) =
            (route.host, route.path.trim_end_matches('/').to_owned(), port_number("port", route.port)?);
        let max_body = Some(Bytes(route.max_body)).filter(|limit| limit.0 > 0);
        let timeouts = route.timeouts.unwrap_or_default().into();
        let route_on = |listen| IngressRoute {
            listen,
            host: host.clone(),
            path: path.clone(),
            port: to,
            protocol,
            tls: route.tls,
            max_body,
            timeouts,
        };
        routes.extend(ports.into_iter().map(route_on));
    }
    let drain_deadline = Millis(entrance.drain_deadline_ms);
    let generations = entrance.volume_generations.into_iter().map(|(name, number)| (name, VolumeGeneration(number)));
    let volumes = VolumeRoute {
        incarnation: fence.incarnation,
        generations: generations.collect(),
        node: (entrance.volume_node != 0).then_some(NodeId(entrance.volume_node)),
        is_unconfirmed: entrance.volumes_unconfirmed,
    };
    Ok(RoutedApp {
        app: AppId(entrance.app),
        name: entrance.name,
        routes,
        elastic: entrance.elastic,
        drain_deadline,
        tenant: entrance.tenant,
        address: entrance.address,
        ports: convert_all("ports", entrance.ports)?,
        allow: entrance.allow,
        volumes,
    })
}

/// Converts the replicas of an app. `own` is the number of this node.
pub(crate) fn update(app: wire::AppRoutes, own: u32) -> Result<BackendUpdate, InvalidMessage> {
    let limit = app.concurrency.and_then(|concurrency| concurrency.limit);
    let hold = app.hold.map_or_else(HoldLimits::default, Into::into);
    let replica = |replica: wire::RouteReplica| {
        let reachable = replica.node == own || !replica.owner.is_empty();
        let owner = if replica.node == own { Owner::Local } else { Owner::Remote(replica.owner) };
        let (ready, parked) = (replica.ready && reachable, replica.parked);
        Ok(RoutedReplica {
            replica: convert_required("id", replica.id)?,
            owner,
            node: NodeId(replica.node),
            ready,
            parked,
            surplus: replica.surplus,
        })
    };
    let policy = TrafficPolicy { limit, hold, slow_start: Millis(app.slow_start_ms) };
    let removed = convert_all("gone", app.gone)?;
    let replicas = convert_each("replicas", app.replicas, replica)?;
    let target = app.concurrency.and_then(|concurrency| concurrency.target).unwrap_or(1);
    let starting = StartingReplicas { count: app.starting, target };
    Ok(BackendUpdate {
        version: app.version,
        full: app.whole,
        policy,
        replicas,
        removed,
        wait_reason: app.waiting,
        starting,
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
        last_refused: demand.last_refusal.map(|(why, ago)| wire::RefusedRequest { why, ago_ms: ago.0 }),
    };
    let replica = |(id, in_flight): (ReplicaId, u32)| wire::ReplicaTraffic { id: Some(id.into()), in_flight };
    wire::Traffic {
        session: session.0,
        apps: apps.into_iter().map(app).collect(),
        replicas: replicas.into_iter().map(replica).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wire_entrance(listen: u32, protocol: types::port::Protocol) -> wire::Entrance {
        let route = types::Route {
            listen,
            host: "a.example".to_owned(),
            path: "/api/".to_owned(),
            port: 80,
            ..types::Route::default()
        };
        let port = types::Port { name: String::new(), port: 80, protocol: protocol.into(), proxy_protocol: false };
        wire::Entrance { app: 3, routes: vec![route], ports: vec![port], ..wire::Entrance::default() }
    }

    #[test]
    fn a_route_without_a_port_listens_on_all_shared_ports() {
        let converted = entrance(wire_entrance(0, types::port::Protocol::Http), Fence::default(), &[8080, 8443])
            .expect("the message is valid");
        let routes: Vec<_> =
            converted.routes.iter().map(|route| (route.listen, route.path.as_str(), route.protocol)).collect();
        assert_eq!(routes, [(8080, "/api", Protocol::Http), (8443, "/api", Protocol::Http)]);
    }

    #[test]
    fn a_route_has_the_protocol_of_its_port() {
        let converted = entrance(wire_entrance(5432, types::port::Protocol::Tcp), Fence::default(), &[8080])
            .expect("the message is valid");
        assert_eq!((converted.routes[0].listen, converted.routes[0].protocol), (5432, Protocol::Tcp));
        assert!(entrance(wire_entrance(70_000, types::port::Protocol::Http), Fence::default(), &[]).is_err());
    }

    #[test]
    fn a_replica_on_an_unreachable_node_is_not_ready() {
        let backend = |node, owner: &str| {
            let id = wire::RouteReplica::default().id.or(Some(ReplicaId::default().into()));
            wire::RouteReplica { id, node, owner: owner.to_owned(), ready: true, ..wire::RouteReplica::default() }
        };
        let replicas = vec![backend(1, ""), backend(2, ""), backend(3, "n3:7071")];
        let converted =
            update(wire::AppRoutes { replicas, ..wire::AppRoutes::default() }, 1).expect("the message is valid");
        let ready: Vec<bool> = converted.replicas.iter().map(|backend| backend.ready).collect();
        assert_eq!(ready, [true, false, true]);
        assert_eq!(converted.replicas[0].owner, Owner::Local);
    }
}
