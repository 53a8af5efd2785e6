//! Refuses routes whose `listen` collides with a port that the agents' flags set. Of two routes that exclude each other, the earlier stays.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::traffic::fits_shared_port;
use bellows_types::app::{CertificateSource, Protocol, Route};
use bellows_types::{AppId, AppSpec};

use crate::context::ClusterView;
use crate::input::NodePorts;

/// A route with its app.
type AppRoute<'a> = (&'a AppSpec, &'a Route);

/// Returns the routes of an app's earlier spec that are still free, and those that another app or an agent has taken since.
pub fn split_taken_routes(view: &ClusterView<'_>, spec: &AppSpec) -> (Vec<Route>, Vec<Route>) {
    let mut with_one = spec.clone();
    spec.traffic.routes.iter().cloned().partition(|route| {
        with_one.traffic.routes = vec![route.clone()];
        view.model.find_route_conflict(&with_one).is_none()
            && PortCheck::new(*view, &[&with_one], &BTreeSet::new()).problem(&with_one).is_none()
    })
}

/// Returns the position and the port of a route that takes a shared port for another protocol, unless the app has done so before.
pub(super) fn newly_blocking(view: &ClusterView<'_>, spec: &AppSpec) -> Option<(usize, u16)> {
    let before = view.model.app_named(spec).map(|app| &*app.current.spec);
    let blocks = |one: AppRoute<'_>| view.state.node_ports.settings.iter().any(|ports| has_other_protocol(ports, one));
    let was_blocking =
        |port| before.into_iter().flat_map(routes_of).any(|old| old.1.listen == Some(port) && blocks(old));
    routes_of(spec)
        .enumerate()
        .find_map(|(index, one)| Some((index, one.1.listen.filter(|port| blocks(one) && !was_blocking(*port))?)))
}

/// Warns an admin who applies a route for a tenant, because the other tenants cannot see what blocks them.
pub(super) fn blocking_notice(view: &ClusterView<'_>, spec: &AppSpec) -> Option<String> {
    let (index, port) = newly_blocking(view, spec).filter(|_| !view.model.access.isolated_tenants.is_empty())?;
    Some(format!(
        "routes[{index}] takes the shared port {port}, so no tenant can add a route without `listen` until you choose another port"
    ))
}

/// The routes that exist once a request is applied.
pub(super) struct PortCheck<'a> {
    view: ClusterView<'a>,
    specs: &'a [&'a AppSpec],
    replaced: BTreeSet<AppId>,
    /// One of the request's routes for each `listen`. All routes of a port have the same protocol.
    listening: BTreeMap<u16, AppRoute<'a>>,
    /// One route that needs the shared ports, and one that needs the TLS port that is opened on demand.
    sharing: OnceCell<[Option<AppRoute<'a>>; 2]>,
    /// The same before the request.
    sharing_before: OnceCell<[Option<AppRoute<'a>>; 2]>,
}

impl<'a> PortCheck<'a> {
    pub(super) fn new(view: ClusterView<'a>, specs: &'a [&'a AppSpec], removed: &BTreeSet<AppId>) -> Self {
        let replaced = specs
            .iter()
            .filter_map(|spec| view.model.app_named(spec))
            .map(|app| app.id)
            .chain(removed.iter().copied())
            .collect();
        let listening = specs.iter().copied().flat_map(routes_of).filter_map(|one| Some((one.1.listen?, one)));
        Self {
            view,
            specs,
            replaced,
            listening: listening.collect(),
            sharing: OnceCell::new(),
            sharing_before: OnceCell::new(),
        }
    }

    /// Checks the routes that are new to the app, so that an earlier collision does not block other changes.
    pub(super) fn problem(&self, spec: &'a AppSpec) -> Option<String> {
        let before = self.view.model.app_named(spec).map(|app| &*app.current.spec);
        let is_known = |route: &Route| {
            let has_protocol = |before: &AppSpec| route.protocol(before.ports()) == route.protocol(spec.ports());
            before.is_some_and(|before| before.traffic.routes.contains(route) && has_protocol(before))
        };
        let mut new = spec.traffic.routes.iter().enumerate().filter(|(_, route)| !is_known(route));
        new.find_map(|(index, route)| {
            let on_node =
                |ports| self.as_listener(ports, (spec, route)).or_else(|| self.as_shared(ports, (spec, route)));
            let problem = self.view.state.node_ports.settings.iter().find_map(on_node)?;
            Some(format!("spec.routes[{index}]: {problem}"))
        })
    }

    fn as_listener(&self, ports: &NodePorts, own @ (_, route): AppRoute<'a>) -> Option<String> {
        let port = route.listen?;
        if ports.reserved.contains(&port) {
            return Some(format!(
                "the agents use port {port} for --links, --health or --metrics; choose another `listen`"
            ));
        }
        let is_shared = ports.http.contains(&port) || ports.tls.contains(&port);
        if is_shared && route.host.is_empty() && route.certificate.is_some() {
            return Some(format!(
                "port {port} is shared by all apps, so it has no certificate of its own; add `host`, or choose another `listen`"
            ));
        }
        if !has_other_protocol(ports, own) && ports.on_demand_tls != Some(port) {
            return None;
        }
        let sharing =
            self.sharing.get_or_init(|| [needs_shared_ports, needs_tls_port].map(|needs| self.find_route(needs)));
        let (other, _) = sharing.iter().flatten().find(|(_, shared)| excludes(ports, own, shared))?;
        Some(format!(
            "port {port} is shared by all apps, and {} needs it; choose another `listen`",
            self.view.model.access.name_other_app(own.0, other)
        ))
    }

    fn find_route(&self, matches: fn(&Route) -> bool) -> Option<AppRoute<'a>> {
        let others = self.view.model.apps.values().filter(|app| !self.replaced.contains(&app.id));
        let all = others.map(|app| &*app.current.spec).chain(self.specs.iter().copied());
        all.flat_map(routes_of).find(|(_, route)| matches(route))
    }

    /// A change of the agents' ports can cause that. A further route changes nothing for the listener, so it is not refused.
    fn collides_already(&self, ports: &NodePorts, listener: AppRoute<'a>) -> bool {
        let all = || self.view.model.apps.values().flat_map(|app| routes_of(&app.current.spec));
        let find = || [needs_shared_ports, needs_tls_port].map(|needs| all().find(|(_, route)| needs(route)));
        self.sharing_before.get_or_init(find).iter().flatten().any(|(_, shared)| excludes(ports, listener, shared))
    }

    fn as_shared(&self, ports: &NodePorts, (spec, route): AppRoute<'a>) -> Option<String> {
        ports.shared().find_map(|port| {
            let existing = || {
                let spec = self.view.model.listener_on(*port, &self.replaced)?;
                routes_of(spec).find(|(_, route)| route.listen == Some(*port))
            };
            let listener = self.listening.get(port).copied().or_else(existing);
            let (other, _) = listener.filter(|one| excludes(ports, *one, route) && !self.collides_already(ports, *one))?;
            Some(format!(
                "it needs the shared port {port}, which {} has as `listen`; change that route, or give the agents other ports (--ingress-port, --ingress-tls-port)",
                self.view.model.access.name_other_app(spec, other)
            ))
        })
    }
}

fn routes_of(spec: &AppSpec) -> impl Iterator<Item = AppRoute<'_>> {
    spec.traffic.routes.iter().map(move |route| (spec, route))
}

/// Tells whether a route names a shared port for TCP or loopback, or a plain one for TLS.
fn has_other_protocol(ports: &NodePorts, (spec, route): AppRoute<'_>) -> bool {
    let is_on = |shared: &[u16]| route.listen.is_some_and(|port| shared.contains(&port));
    let is_tcp = route.protocol(spec.ports()) == Some(Protocol::Tcp);
    (is_on(&ports.http) || is_on(&ports.tls))
        && !fits_shared_port(is_tcp || route.loopback, route.tls, is_on(&ports.tls))
}

/// Tells whether a route with `listen` and another one cannot both be served.
fn excludes(ports: &NodePorts, listener: AppRoute<'_>, other: &Route) -> bool {
    let has_tls_port = listener.1.listen.is_some() && listener.1.listen == ports.on_demand_tls;
    has_other_protocol(ports, listener) && needs_shared_ports(other) || has_tls_port && needs_tls_port(other)
}

/// ACME challenges always arrive on a shared port.
fn needs_shared_ports(route: &Route) -> bool {
    route.listen.is_none() || route.certificate == Some(CertificateSource::Auto)
}

fn needs_tls_port(route: &Route) -> bool {
    route.listen.is_none() && route.certificate.is_some()
}
