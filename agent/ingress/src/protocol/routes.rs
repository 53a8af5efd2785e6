//! The wire format of routes and replicas.

use bellows_agent_core::traffic::route_table::{HttpsPolicy, IngressRoute, Protocol};
use bellows_agent_core::traffic::{
    BackendUpdate, FallbackReplica, FallbackRoute, LocalOrigin, LocalReplica, Owner, RoutedApp, RoutedReplica,
    StartingReplicas, TrafficPolicy, VolumeRoute,
};
use bellows_agent_core::{AppId, Bytes, Millis};
use bellows_proto::ingress::{AppEntrance, Endpoint};
use bellows_proto::{node as wire, types};
use bellows_types::app::traffic::fits_shared_port;
use bellows_types::app::{AppNames, HoldLimits};
use bellows_types::wire::{InvalidField, convert_all, convert_each, convert_required, port_number, required};
use bellows_types::{NodeId, Permille, VolumeGeneration};

use crate::config::IngressConfig;
use crate::responses::https::CHALLENGE_PATH;

fn https_policy(route: &types::Route) -> HttpsPolicy {
    match route.certificate.as_ref().map(|certificate| &certificate.source) {
        None => HttpsPolicy::Optional,
        Some(Some(types::certificate_source::Source::Auto(_))) => HttpsPolicy::Acme,
        Some(_) => HttpsPolicy::Redirect,
    }
}

fn protocol_of(route: &types::Route, ports: &[types::Port]) -> Protocol {
    match ports.iter().find(|port| port.port == route.port).map(types::Port::protocol) {
        Some(types::port::Protocol::Tcp) => Protocol::Tcp,
        Some(types::port::Protocol::Http2) => Protocol::Http2,
        _ => Protocol::Http,
    }
}

/// Converts an app's entry points. A route without a port listens on all shared ports.
pub fn routed_app(app: AppEntrance, config: &IngressConfig) -> Result<RoutedApp, InvalidField> {
    let shared = config.all_shared_ports();
    let entrance = required("entrance", app.entrance)?;
    let mut routes = Vec::new();
    for route in entrance.routes.into_iter().chain(entrance.loopback_routes) {
        let protocol = protocol_of(&route, &entrance.ports);
        let https = https_policy(&route);
        let ports = match port_number("listen", route.listen)? {
            0 => shared.clone(),
            port => vec![port],
        };
        let to = port_number("port", route.port)?;
        let max_body = Some(Bytes(route.max_body)).filter(|limit| limit.0 > 0);
        let timeouts = route.timeouts.unwrap_or_default().into();
        let route_on = |listen| IngressRoute {
            listen,
            host: route.host.clone(),
            path: route.path.trim_end_matches('/').to_owned(),
            port: to,
            protocol,
            tls: route.tls,
            loopback: route.loopback,
            https,
            yields_port: shared.contains(&listen)
                && !fits_shared_port(
                    protocol == Protocol::Tcp || route.loopback,
                    route.tls,
                    config.tls_ports.contains(&listen),
                ),
            names_shared_port: route.listen != 0 && shared.contains(&listen),
            max_body,
            timeouts,
            no_wake: route.no_wake.iter().cloned().map(Into::into).collect(),
        };
        routes.extend(ports.into_iter().map(route_on));
        // The authority asks on a shared port, whatever port and path the route has.
        let for_challenges = |port: &u16| IngressRoute {
            path: CHALLENGE_PATH.to_owned(),
            tls: false,
            yields_port: false,
            ..route_on(*port)
        };
        routes.extend(shared.iter().filter(|_| https == HttpsPolicy::Acme).map(for_challenges));
    }
    let generations = entrance.volume_generations.into_iter().map(|(name, number)| (name, VolumeGeneration(number)));
    let volumes = VolumeRoute {
        incarnation: app.incarnation,
        generations: generations.collect(),
        node: (entrance.volume_node != 0).then_some(NodeId(entrance.volume_node)),
        is_unconfirmed: entrance.volumes_unconfirmed,
    };
    Ok(RoutedApp {
        app: AppId(entrance.app),
        name: entrance.name,
        has_access_log: entrance.logs.is_some_and(|logs| logs.access),
        sticky: entrance.sticky.map(TryInto::try_into).transpose()?,
        routes,
        elastic: entrance.elastic,
        asleep: entrance.asleep,
        drain_deadline: Millis(entrance.drain_deadline_ms),
        tenant: entrance.tenant,
        address: entrance.address,
        ports: convert_all("ports", entrance.ports)?,
        allow: entrance.allow,
        names: AppNames::from_wire(entrance.project, entrance.aliases, entrance.all_ports),
        is_like_docker: entrance.like_docker,
        refused_ports: entrance.refused_ports.into_iter().flat_map(u16::try_from).collect(),
        volumes,
        fallback: entrance.fallback.map(fallback_route).transpose()?,
    })
}

fn fallback_route(route: wire::FallbackRoute) -> Result<FallbackRoute, InvalidField> {
    let replica = |wire::FallbackReplica { id, node, owner, standby }| {
        Ok(FallbackReplica { id: convert_required("id", id)?, node: NodeId(node), owner, standby })
    };
    let hold = route.hold.map_or_else(HoldLimits::default, Into::into);
    let policy = TrafficPolicy { limit: route.limit, hold, ..TrafficPolicy::default() };
    Ok(FallbackRoute { replicas: convert_each("replicas", route.replicas, replica)?, policy })
}

/// Converts the replicas of an app. `own` is the number of this node.
pub fn backend_update(app: wire::AppRoutes, own: u32) -> Result<BackendUpdate, InvalidField> {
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
            standby: replica.standby,
            surplus: replica.surplus,
            is_canary: replica.canary,
        })
    };
    let target = app.concurrency.and_then(|concurrency| concurrency.target);
    let canary_share = app.canary_permille.map(Permille);
    let policy = TrafficPolicy { limit, target, hold, slow_start: Millis(app.slow_start_ms), canary_share };
    let removed = convert_all("gone", app.gone)?;
    let replicas = convert_each("replicas", app.replicas, replica)?;
    let starting = StartingReplicas { count: app.starting, target: target.unwrap_or(1) };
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

pub fn endpoint_to_wire(app: AppId, local: LocalReplica) -> Endpoint {
    let LocalReplica { replica, attempt, address, ready, parked, standby, trial, origin } = local;
    let LocalOrigin { tenant, name, generations } = origin;
    let volume_generations = generations.into_iter().map(|(name, generation)| (name, generation.0)).collect();
    let replica = Some(replica.into());
    Endpoint { replica, attempt, app: app.0, address, ready, parked, standby, trial, name, tenant, volume_generations }
}

pub fn endpoint_from_wire(endpoint: Endpoint) -> Result<(AppId, LocalReplica), InvalidField> {
    let Endpoint { replica, attempt, app, address, ready, parked, standby, trial, name, tenant, volume_generations } =
        endpoint;
    let generations = volume_generations.into_iter().map(|(name, number)| (name, VolumeGeneration(number))).collect();
    let origin = LocalOrigin { tenant, name, generations };
    let replica = convert_required("replica", replica)?;
    Ok((AppId(app), LocalReplica { replica, attempt, address, ready, parked, standby, trial, origin }))
}

#[cfg(test)]
mod tests {
    use bellows_agent_core::ReplicaId;

    use super::*;

    fn wire_entrance(listen: u32, protocol: types::port::Protocol) -> AppEntrance {
        let route = types::Route {
            listen,
            host: "a.example".to_owned(),
            path: "/api/".to_owned(),
            port: 80,
            ..types::Route::default()
        };
        let port = types::Port { name: String::new(), port: 80, protocol: protocol.into(), proxy_protocol: false };
        let entrance = wire::Entrance { app: 3, routes: vec![route], ports: vec![port], ..wire::Entrance::default() };
        AppEntrance { entrance: Some(entrance), incarnation: 1 }
    }

    fn with_tls() -> IngressConfig {
        IngressConfig { tls_ports: vec![8443], ..IngressConfig::default() }
    }

    #[test]
    fn a_route_yields_a_shared_port_that_has_another_protocol() {
        use types::port::Protocol::{Http, Tcp};
        let cases =
            [(8443, Tcp, true, true), (8080, Http, true, true), (8443, Http, true, false), (9000, Tcp, false, false)];
        for (listen, protocol, tls, yields) in cases {
            let mut app = wire_entrance(listen, protocol);
            app.entrance.as_mut().expect("it has one").routes[0].tls = tls;
            assert_eq!(routed_app(app, &with_tls()).expect("valid").routes[0].yields_port, yields, "{listen}");
        }
    }

    #[test]
    fn a_route_is_marked_if_its_listen_is_a_shared_port() {
        let marked = [0, 8080, 8443, 9000].map(|listen| {
            let app = routed_app(wire_entrance(listen, types::port::Protocol::Http), &with_tls()).expect("valid");
            app.routes.iter().any(|route| route.names_shared_port)
        });
        assert_eq!(marked, [false, true, true, false]);
    }

    #[test]
    fn a_route_without_a_port_listens_on_all_shared_ports() {
        let converted =
            routed_app(wire_entrance(0, types::port::Protocol::Http), &with_tls()).expect("the message is valid");
        let routes: Vec<_> =
            converted.routes.iter().map(|route| (route.listen, route.path.as_str(), route.protocol)).collect();
        assert_eq!(routes, [(8080, "/api", Protocol::Http), (8443, "/api", Protocol::Http)]);
    }

    #[test]
    fn a_route_has_the_protocol_of_its_port() {
        let converted =
            routed_app(wire_entrance(5432, types::port::Protocol::Tcp), &with_tls()).expect("the message is valid");
        assert_eq!((converted.routes[0].listen, converted.routes[0].protocol), (5432, Protocol::Tcp));
        assert!(routed_app(wire_entrance(70_000, types::port::Protocol::Http), &with_tls()).is_err());
    }

    #[test]
    fn a_replica_on_an_unreachable_node_is_not_ready() {
        let backend = |node, owner: &str| {
            let id = wire::RouteReplica::default().id.or(Some(ReplicaId::default().into()));
            wire::RouteReplica { id, node, owner: owner.to_owned(), ready: true, ..wire::RouteReplica::default() }
        };
        let replicas = vec![backend(1, ""), backend(2, ""), backend(3, "n3:7071")];
        let converted = backend_update(wire::AppRoutes { replicas, ..wire::AppRoutes::default() }, 1)
            .expect("the message is valid");
        let ready: Vec<bool> = converted.replicas.iter().map(|backend| backend.ready).collect();
        assert_eq!(ready, [true, false, true]);
        assert_eq!(converted.replicas[0].owner, Owner::Local);
    }
}
