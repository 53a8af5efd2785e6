//! Maps a node's port, a host name and a path prefix to an app.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::eligibility::VolumeRoute;
use super::update::FallbackRoute;
use crate::ids::AppId;
use crate::names::{AppDirectory, CallerScope};
use crate::units::{Bytes, Millis};
use bellows_types::app::{AppNames, RequestMatch};

pub use bellows_types::app::{Port, Protocol, RouteTimeouts};

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct IngressRoute {
    /// The node's port.
    pub listen: u16,
    /// Lower case; empty for any host.
    pub host: String,
    /// Prefix in whole segments, without a trailing slash; empty for any path.
    pub path: String,
    /// The replica's port.
    pub port: u16,
    pub protocol: Protocol,
    pub tls: bool,
    /// Only for clients on the node itself. No other route has its port.
    pub loopback: bool,
    pub https: HttpsPolicy,
    /// It names a shared port, but has another protocol. It is served only while no other route needs that port.
    pub yields_port: bool,
    /// Its `listen` is a shared port of this node. That may not have been known when the route was admitted.
    pub names_shared_port: bool,
    /// Largest request body; unlimited if absent.
    pub max_body: Option<Bytes>,
    pub timeouts: RouteTimeouts,
    /// Requests that neither wake the app nor keep it awake.
    pub no_wake: Vec<RequestMatch>,
}

/// Which requests of a route the ingress answers itself, because the cluster provides its certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum HttpsPolicy {
    /// None.
    #[default]
    Optional,
    /// Those without TLS are redirected, except for ACME challenges.
    Redirect,
    /// The same, and the ingress answers the challenges.
    Acme,
}

/// An app with its routes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutedApp {
    pub app: AppId,
    pub name: String,
    pub routes: Vec<IngressRoute>,
    /// Demand may start replicas.
    pub elastic: bool,
    /// No replica is wanted. The leader says so only for an app with `no_wake`.
    pub asleep: bool,
    /// How long open requests may continue when the ingress shuts down.
    pub drain_deadline: Millis,
    pub tenant: String,
    /// Number of its virtual address; zero for none.
    pub address: u32,
    pub ports: Vec<Port>,
    /// Apps of other tenants that may call it.
    pub allow: Vec<String>,
    pub names: AppNames,
    /// A ready replica need not listen on the declared ports.
    pub is_like_docker: bool,
    /// Ports that are known to be closed. See [`ALL_PORTS`](bellows_types::app::docker::ALL_PORTS).
    pub refused_ports: Vec<u16>,
    pub has_access_log: bool,
    pub sticky: Option<bellows_types::app::Sticky>,
    pub volumes: VolumeRoute,
    /// `None` if the leader has sent none. The route table then keeps the earlier one.
    pub fallback: Option<FallbackRoute>,
}

impl RoutedApp {
    /// Returns `None` for a port that this caller does not reach.
    pub fn protocol_for(&self, port: u16, caller: CallerScope<'_>) -> Option<Protocol> {
        let declared = self.ports.iter().find(|declared| declared.port == port).map(|declared| declared.protocol);
        declared.or_else(|| {
            let is_in_project = self.names.project.as_deref().is_none_or(|own| caller.project == Some(own));
            (self.names.all_ports && self.tenant == caller.tenant && is_in_project).then_some(Protocol::Tcp)
        })
    }

    pub fn allows(&self, tenant: &str, app: &str) -> bool {
        self.tenant == tenant
            || self
                .allow
                .iter()
                .filter_map(|caller| caller.split_once('/'))
                .any(|caller| caller == (tenant, app) || caller == (tenant, "*"))
    }
}

/// The routes of all apps, indexed by port, host and path. An update costs only what it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouteTable {
    apps: BTreeMap<AppId, Arc<RoutedApp>>,
    ports: BTreeMap<u16, PortRoutes>,
    /// The routes with `yields_port`.
    yielding_ports: BTreeMap<u16, PortRoutes>,
    addresses: BTreeMap<u32, AppId>,
    names: AppDirectory,
}

/// The routes of a port by host name. The empty name stands for any host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PortRoutes(BTreeMap<String, HostRoutes>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct HostRoutes {
    /// If several apps have the same path, the one with the lowest id gets the requests.
    paths: BTreeMap<String, BTreeSet<RouteKey>>,
    /// How many paths have each length. A search tries only these lengths.
    lengths: BTreeMap<usize, usize>,
}

/// A route by its app and its position in the app's list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RouteKey {
    app: AppId,
    index: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteMatch<'a> {
    pub app: AppId,
    pub route: &'a IngressRoute,
}

/// A change of the routes. With `full`, apps that are not in `changed` are removed.
#[derive(Clone, Debug, Default)]
pub struct RouteChange {
    pub full: bool,
    pub changed: Vec<Arc<RoutedApp>>,
    pub removed: Vec<AppId>,
}

/// What a [`RouteChange`] affected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AffectedRoutes {
    /// Ports of added and removed routes.
    pub ports: BTreeSet<u16>,
    pub removed_apps: Vec<AppId>,
    /// New and changed apps, as the table has them now.
    pub changed_apps: Vec<Arc<RoutedApp>>,
}

impl RouteTable {
    pub fn update(&mut self, change: &RouteChange) -> AffectedRoutes {
        let mut affected = AffectedRoutes::default();
        let mut removed = change.removed.clone();
        if change.full {
            let named: BTreeSet<AppId> = change.changed.iter().map(|app| app.app).collect();
            removed.extend(self.apps.keys().filter(|app| !named.contains(app)));
        }
        for app in removed {
            if let Some(before) = self.apps.remove(&app) {
                self.remove_routes(&before, &mut affected.ports);
                affected.removed_apps.push(app);
            }
        }
        for app in &change.changed {
            let earlier = self.apps.get(&app.app);
            let app = match earlier.filter(|earlier| !earlier.volumes.generations.is_empty() || app.fallback.is_none())
            {
                Some(earlier) => Arc::new(app.after(earlier)),
                None => app.clone(),
            };
            if earlier == Some(&app) {
                continue;
            }
            if let Some(before) = self.apps.insert(app.app, app.clone()) {
                self.remove_routes(&before, &mut affected.ports);
            }
            self.add_routes(&app, &mut affected.ports);
            affected.changed_apps.push(app);
        }
        affected
    }

    fn add_routes(&mut self, app: &RoutedApp, ports: &mut BTreeSet<u16>) {
        if app.address > 0 {
            self.addresses.insert(app.address, app.app);
            self.names.insert(app.app, &app.tenant, &app.name, &app.names);
        }
        for (index, route) in app.routes.iter().enumerate() {
            let hosts = &mut self.index_of(route).entry(route.listen).or_default().0;
            hosts.entry(route.host.clone()).or_default().insert(&route.path, RouteKey { app: app.app, index });
            ports.insert(route.listen);
        }
    }

    fn remove_routes(&mut self, app: &RoutedApp, ports: &mut BTreeSet<u16>) {
        self.addresses.remove(&app.address);
        self.names.remove(app.app, &app.tenant, &app.name, &app.names);
        for (index, route) in app.routes.iter().enumerate() {
            let Some(PortRoutes(hosts)) = self.index_of(route).get_mut(&route.listen) else { continue };
            if let Some(host) = hosts.get_mut(&route.host) {
                host.remove(&route.path, RouteKey { app: app.app, index });
                if host.paths.is_empty() {
                    hosts.remove(&route.host);
                }
            }
            if hosts.is_empty() {
                self.index_of(route).remove(&route.listen);
            }
            ports.insert(route.listen);
        }
    }

    fn index_of(&mut self, route: &IngressRoute) -> &mut BTreeMap<u16, PortRoutes> {
        if route.yields_port { &mut self.yielding_ports } else { &mut self.ports }
    }

    fn served(&self, port: u16) -> Option<&PortRoutes> {
        self.ports.get(&port).or_else(|| self.yielding_ports.get(&port))
    }

    /// Returns the shared ports on which a route is not served, each with its app.
    pub fn displaced_routes(&self) -> impl Iterator<Item = (u16, &RoutedApp)> {
        let displaced = self.yielding_ports.iter().filter(|(port, _)| self.ports.contains_key(port));
        displaced.flat_map(move |(port, PortRoutes(hosts))| {
            hosts.values().flat_map(HostRoutes::keys).filter_map(move |key| Some((*port, self.app(key.app)?)))
        })
    }

    /// Tells whether a route on this port has a certificate of the cluster for this host, which is in lower case.
    pub fn has_certificate(&self, port: u16, host: &str) -> bool {
        let routes = self.served(port).and_then(|PortRoutes(hosts)| hosts.get(host));
        routes.is_some_and(|routes| self.apps_with_certificate(routes).next().is_some())
    }

    fn apps_with_certificate<'t>(&'t self, routes: &'t HostRoutes) -> impl Iterator<Item = &'t RoutedApp> {
        let provided = routes.keys().filter_map(|key| self.route(key));
        provided.filter(|found| found.route.https != HttpsPolicy::Optional).filter_map(|found| self.app(found.app))
    }

    /// Returns the protocol of a port, and whether it uses TLS.
    pub fn protocol(&self, port: u16) -> Option<(Protocol, bool)> {
        self.any_route_on(port).map(|route| (route.protocol, route.tls))
    }

    pub fn apps_on(&self, port: u16) -> impl Iterator<Item = AppId> {
        self.served(port)
            .into_iter()
            .flat_map(|PortRoutes(hosts)| hosts.values())
            .flat_map(HostRoutes::keys)
            .map(|key| key.app)
    }

    pub fn is_loopback(&self, port: u16) -> bool {
        self.any_route_on(port).is_some_and(|route| route.loopback)
    }

    fn any_route_on(&self, port: u16) -> Option<&IngressRoute> {
        let PortRoutes(hosts) = self.served(port)?;
        let key = hosts.values().next()?.paths.values().next()?.first()?;
        self.route(*key).map(|found| found.route)
    }

    /// Returns the ports to listen on.
    pub fn ports(&self) -> impl Iterator<Item = u16> + '_ {
        self.ports.keys().chain(self.yielding_ports.keys().filter(|port| !self.ports.contains_key(port))).copied()
    }

    pub fn app(&self, app: AppId) -> Option<&RoutedApp> {
        self.apps.get(&app).map(|app| &**app)
    }

    pub fn shared_app(&self, app: AppId) -> Option<Arc<RoutedApp>> {
        self.apps.get(&app).cloned()
    }

    pub fn by_address(&self, address: u32) -> Option<&RoutedApp> {
        self.app(*self.addresses.get(&address)?)
    }

    pub fn by_host_name(&self, host: &str, caller: CallerScope<'_>) -> Option<&RoutedApp> {
        self.app(self.names.find(host, caller)?)
    }

    pub fn has_port(&self, port: u16) -> bool {
        self.served(port).is_some()
    }

    /// Returns a change that recreates this table.
    pub fn snapshot(&self) -> RouteChange {
        RouteChange { full: true, changed: self.apps.values().cloned().collect(), removed: Vec::new() }
    }

    /// Finds the app for a request. A route with a host precedes one without, and a longer path a shorter one. `host` may have any case
    /// and a port.
    ///
    /// A request for a host with one tenant's certificate never matches another tenant's route without a host. If that route
    /// `names_shared_port`, the same holds for hosts without a certificate.
    pub fn find(&self, port: u16, host: &str, path: &str) -> Option<RouteMatch<'_>> {
        let PortRoutes(hosts) = self.served(port)?;
        let host = without_port(host);
        let exact = match host.bytes().any(|byte| byte.is_ascii_uppercase()) {
            true => hosts.get(&host.to_ascii_lowercase()),
            false => hosts.get(host),
        };
        if let Some(key) = exact.and_then(|routes| routes.find(path)) {
            return self.route(key);
        }
        let for_any_host = self.route(hosts.get("")?.find(path)?)?;
        exact.is_none_or(|routes| self.may_take_other_paths(for_any_host, routes)).then_some(for_any_host)
    }

    /// Tells whether a route without a host gets the requests that none of a host's routes matches.
    fn may_take_other_paths(&self, for_any_host: RouteMatch<'_>, routes: &HostRoutes) -> bool {
        let is_own = |owner: &RoutedApp| self.app(for_any_host.app).is_some_and(|app| app.tenant == owner.tenant);
        let has_host = || routes.keys().filter_map(|key| self.app(key.app)).any(is_own);
        self.apps_with_certificate(routes).all(is_own) && (!for_any_host.route.names_shared_port || has_host())
    }

    /// Tells whether a request that has matched `app` arrived under another tenant's certificate. `server_name` is the host of the TLS
    /// handshake, in lower case. Browsers use one connection for all hosts that its certificate names.
    pub fn is_misdirected(&self, port: u16, server_name: &str, host: &str, app: AppId) -> bool {
        if without_port(host).eq_ignore_ascii_case(server_name) {
            return false;
        }
        let routes = self.served(port).and_then(|PortRoutes(hosts)| hosts.get(server_name));
        let mut owners = routes.into_iter().flat_map(|routes| self.apps_with_certificate(routes)).peekable();
        owners.peek().is_some() && !owners.any(|owner| self.app(app).is_some_and(|app| app.tenant == owner.tenant))
    }

    fn route(&self, key: RouteKey) -> Option<RouteMatch<'_>> {
        Some(RouteMatch { app: key.app, route: self.apps.get(&key.app)?.routes.get(key.index)? })
    }
}

impl HostRoutes {
    fn keys(&self) -> impl Iterator<Item = RouteKey> + '_ {
        self.paths.values().flatten().copied()
    }

    fn insert(&mut self, path: &str, key: RouteKey) {
        let keys = self.paths.entry(path.to_owned()).or_insert_with(|| {
            *self.lengths.entry(path.len()).or_default() += 1;
            BTreeSet::new()
        });
        keys.insert(key);
    }

    fn remove(&mut self, path: &str, key: RouteKey) {
        let Some(keys) = self.paths.get_mut(path) else { return };
        keys.remove(&key);
        if !keys.is_empty() {
            return;
        }
        self.paths.remove(path);
        if let Some(count) = self.lengths.get_mut(&path.len()) {
            *count -= 1;
            if *count == 0 {
                self.lengths.remove(&path.len());
            }
        }
    }

    /// Finds the longest prefix of `path` in whole segments: `/api` is a prefix of `/api` and `/api/x`, not of `/apix`.
    fn find(&self, path: &str) -> Option<RouteKey> {
        let lengths = self.lengths.range(..=path.len()).rev().map(|(length, _)| *length);
        lengths.filter(|length| ends_segment(path, *length)).find_map(|length| {
            let prefix = path.get(..length)?;
            self.paths.get(prefix)?.first().copied()
        })
    }
}

fn ends_segment(path: &str, length: usize) -> bool {
    length == 0 || matches!(path.as_bytes().get(length), None | Some(b'/' | b'?'))
}

/// `a.example:8080` -> `a.example`, `[::1]:80` -> `[::1]`. Also removes the trailing dot of a fully qualified name.
pub fn without_port(host: &str) -> &str {
    let end = match host.strip_prefix('[') {
        Some(rest) => rest.find(']').map_or(host.len(), |at| at + 2),
        None => host.find(':').unwrap_or(host.len()),
    };
    host[..end].trim_end_matches('.')
}

#[cfg(test)]
mod tests;
