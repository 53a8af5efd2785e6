//! Detects routes of different apps that would match the same requests.

use std::collections::BTreeSet;

use super::certificate_claims::CertificateClaims;
use super::route_index::RouteOwners;
use super::{App, Model};
use crate::ids::AppId;
use bellows_types::app::traffic::conflict;
use bellows_types::app::{AppSpec, Route};

impl Model {
    /// Returns why the spec's routes cannot be used: another app has one of them.
    pub fn find_route_conflict(&self, spec: &AppSpec) -> Option<String> {
        self.route_conflict(spec, &self.app_named(spec).map(|app| app.id).into_iter().collect())
    }

    /// Returns the first of these specs whose routes cannot be used, and why.
    pub fn find_route_conflict_among(&self, specs: &[&AppSpec], removed: &BTreeSet<AppId>) -> Option<(usize, String)> {
        let id = |spec: &&AppSpec| self.app_named(spec).map(|app| app.id);
        let mut replaced: BTreeSet<AppId> = specs.iter().filter_map(id).collect();
        replaced.extend(removed);
        let mut earlier = RouteOwners::default();
        let mut earlier_claims = CertificateClaims::<usize>::default();
        specs.iter().enumerate().find_map(|(index, spec)| {
            let among =
                earlier.find_conflict(spec, |_| false).and_then(|(at, other)| self.taken(spec, at, specs[other]));
            let among = among.or_else(|| {
                earlier_claims
                    .find_conflict(spec, |_| false)
                    .map(|conflict| conflict.describe(self, spec, specs[conflict.owner]))
            });
            let among = among.or_else(|| self.host_conflict(spec, &earlier_claims, |_| false));
            let among =
                among.or_else(|| self.port_conflict(spec, |port| earlier.listening_on(port).map(|other| specs[other])));
            earlier.add(index, spec);
            earlier_claims.add(index, spec);
            Some((index, among.or_else(|| self.route_conflict(spec, &replaced))?))
        })
    }

    fn route_conflict(&self, spec: &AppSpec, replaced: &BTreeSet<AppId>) -> Option<String> {
        if spec.traffic.routes.is_empty() {
            return None;
        }
        self.host_conflict(spec, self.claims(), |app| replaced.contains(&app))
            .or_else(|| self.match_conflict(spec, replaced))
            .or_else(|| self.certificate_conflict(spec, replaced))
            .or_else(|| {
                let listeners = |port| self.listeners_on(port).filter(|app| !replaced.contains(&app.id));
                self.port_conflict(spec, |port| listeners(port).map(|app| &*app.current.spec))
            })
    }

    /// Returns the routes whose port, host and path the app does not have yet, with their positions.
    pub fn new_routes<'s>(&self, spec: &'s AppSpec) -> impl Iterator<Item = (usize, &'s Route)> {
        let known = self.app_named(spec).map_or(&[][..], |app| &app.current.spec.traffic.routes);
        fn key(route: &Route) -> (Option<u16>, &str, &str) {
            (route.listen, &route.host, route.path_prefix())
        }
        let known: BTreeSet<_> = known.iter().map(key).collect();
        spec.traffic.routes.iter().enumerate().filter(move |(_, route)| !known.contains(&key(route)))
    }

    /// A longer path would take requests from the other tenant, and any path would get its cookies.
    fn host_conflict<T: Copy + Ord>(
        &self,
        spec: &AppSpec,
        claims: &CertificateClaims<T>,
        is_ignored: impl Fn(T) -> bool,
    ) -> Option<String> {
        let access = Some(&self.access).filter(|access| !access.isolated_tenants.is_empty())?;
        let excludes = |other: &str| access.keeps_apart(&spec.tenant, other);
        let mut hosts = self.new_routes(spec).map(|(index, route)| (index, &route.host));
        let (index, host) = hosts.find(|(_, host)| {
            !access.settings.shared_hosts.contains(*host) && claims.tenants_on(host, &is_ignored).any(excludes)
        })?;
        Some(format!(
            "routes[{index}]: another tenant has the host name {host}. Choose another one, or ask an admin to run `bellows settings add --shared-host {host}`"
        ))
    }

    /// A route without a host would get the other tenant's unmatched requests, or lose its own to that tenant.
    fn port_conflict<'s, I: Iterator<Item = &'s AppSpec>>(
        &self,
        spec: &AppSpec,
        listeners: impl Fn(u16) -> I,
    ) -> Option<String> {
        let access = Some(&self.access).filter(|access| !access.isolated_tenants.is_empty())?;
        self.new_routes(spec).find_map(|(index, route)| {
            let port = route.listen?;
            let others = listeners(port).filter(|other| access.keeps_apart(&spec.tenant, &other.tenant));
            let mut theirs = others.flat_map(|other| &other.traffic.routes).filter(|other| other.listen == route.listen);
            theirs.any(|other| other.host.is_empty() || route.host.is_empty()).then(|| format!(
                "routes[{index}]: port {port} is used by another tenant, and can be shared only if the routes of both have a `host`. Choose another port"
            ))
        })
    }

    fn claims(&self) -> &CertificateClaims<AppId> {
        self.certificate_claims.get_or_init(|| {
            let mut claims = CertificateClaims::default();
            self.apps.values().for_each(|app| claims.add(app.id, &app.current.spec));
            claims
        })
    }

    fn certificate_conflict(&self, spec: &AppSpec, replaced: &BTreeSet<AppId>) -> Option<String> {
        let conflict = self.claims().find_conflict(spec, |app| replaced.contains(&app))?;
        Some(conflict.describe(self, spec, &self.apps.get(&conflict.owner)?.current.spec))
    }

    /// Returns an app that has this port as `listen`.
    pub fn listener_on(&self, port: u16, ignored: &BTreeSet<AppId>) -> Option<&AppSpec> {
        Some(&self.listeners_on(port).find(|app| !ignored.contains(&app.id))?.current.spec)
    }

    pub fn listeners_on(&self, port: u16) -> impl Iterator<Item = &App> {
        self.route_owners().listening_on(port).filter_map(|app| self.apps.get(&app))
    }

    fn route_owners(&self) -> &RouteOwners<AppId> {
        self.route_index.get_or_init(|| {
            let mut owners = RouteOwners::default();
            self.apps.values().for_each(|app| owners.add(app.id, &app.current.spec));
            owners
        })
    }

    fn match_conflict(&self, spec: &AppSpec, replaced: &BTreeSet<AppId>) -> Option<String> {
        let (at, other) = self.route_owners().find_conflict(spec, |app| replaced.contains(&app))?;
        self.taken(spec, at, &self.apps.get(&other)?.current.spec)
    }

    /// Replaces the routes of an app by those of its new spec.
    pub(super) fn replace_routes(&mut self, app: AppId, before: Option<&AppSpec>, after: Option<&AppSpec>) {
        if let Some(claims) = self.certificate_claims.get_mut() {
            before.into_iter().for_each(|spec| claims.remove(app, spec));
            after.into_iter().for_each(|spec| claims.add(app, spec));
        }
        let Some(owners) = self.route_index.get_mut() else { return };
        before.into_iter().for_each(|spec| owners.remove(app, spec));
        after.into_iter().for_each(|spec| owners.add(app, spec));
    }

    fn taken(&self, spec: &AppSpec, at: usize, theirs: &AppSpec) -> Option<String> {
        let ours = &spec.traffic.routes[at];
        let conflicts =
            |route: &&Route| conflict((ours, ours.protocol(spec.ports())), (route, route.protocol(theirs.ports())));
        let route = theirs.traffic.routes.iter().find(conflicts)?;
        let is_hidden = self.access.isolated(&spec.tenant).is_some_and(|own| own != theirs.tenant);
        if let Some(port) =
            ours.listen.filter(|_| is_hidden && (&route.host, route.path_prefix()) != (&ours.host, ours.path_prefix()))
        {
            return Some(format!(
                "routes[{at}]: another tenant uses port {port} with another `tls`, `loopback` or protocol. Choose another port"
            ));
        }
        Some(format!(
            "routes[{at}]: {} is taken: {} leads to {}. Choose another host, path or port, or remove that route first",
            ours.describe(),
            if is_hidden { "it".to_owned() } else { route.describe() },
            self.access.name_other_app(spec, theirs)
        ))
    }
}
