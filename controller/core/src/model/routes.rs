//! Detects routes of different apps that would match the same requests.

use std::collections::BTreeSet;

use super::Model;
use super::certificate_claims::CertificateClaims;
use super::route_index::RouteOwners;
use crate::ids::AppId;
use bellows_types::app::traffic::conflict;
use bellows_types::app::{AppSpec, Route};

impl Model {
    /// Returns why the spec's routes cannot be used: another app has one of them.
    pub fn find_route_conflict(&self, spec: &AppSpec) -> Option<String> {
        self.route_conflict(spec, &self.app_named(spec).map(|app| app.id).into_iter().collect())
    }

    /// Returns the routes of an app's earlier spec that are still free, and those that another app has taken since.
    pub fn split_taken_routes(&self, spec: &AppSpec) -> (Vec<Route>, Vec<Route>) {
        let mut with_one = spec.clone();
        spec.traffic.routes.iter().cloned().partition(|route| {
            with_one.traffic.routes = vec![route.clone()];
            self.find_route_conflict(&with_one).is_none()
        })
    }

    /// Returns the first of these specs whose routes cannot be used, and why.
    ///
    /// If they are not applied `together`, a route is free only when an earlier spec has given it up.
    pub fn find_route_conflict_among(
        &self,
        specs: &[&AppSpec],
        removed: &BTreeSet<AppId>,
        together: bool,
    ) -> Option<(usize, String)> {
        let id = |spec: &&AppSpec| self.app_named(spec).map(|app| app.id);
        let mut replaced: BTreeSet<AppId> = specs.iter().filter(|_| together).filter_map(id).collect();
        replaced.extend(removed);
        let mut earlier = RouteOwners::default();
        let mut earlier_claims = CertificateClaims::<usize>::default();
        specs.iter().enumerate().find_map(|(index, spec)| {
            replaced.extend(id(spec));
            let among = earlier.find_conflict(spec, |_| false).and_then(|(at, other)| taken(spec, at, specs[other]));
            let among = among.or_else(|| {
                earlier_claims
                    .find_conflict(spec, |_| false)
                    .map(|conflict| conflict.describe(spec, specs[conflict.owner]))
            });
            earlier.add(index, spec);
            earlier_claims.add(index, spec);
            Some((index, among.or_else(|| self.route_conflict(spec, &replaced))?))
        })
    }

    fn route_conflict(&self, spec: &AppSpec, replaced: &BTreeSet<AppId>) -> Option<String> {
        if spec.traffic.routes.is_empty() {
            return None;
        }
        self.match_conflict(spec, replaced).or_else(|| self.certificate_conflict(spec, replaced))
    }

    fn certificate_conflict(&self, spec: &AppSpec, replaced: &BTreeSet<AppId>) -> Option<String> {
        let claims = self.certificate_claims.get_or_init(|| {
            let mut claims = CertificateClaims::default();
            self.apps.values().for_each(|app| claims.add(app.id, &app.current.spec));
            claims
        });
        let conflict = claims.find_conflict(spec, |app| replaced.contains(&app))?;
        Some(conflict.describe(spec, &self.apps.get(&conflict.owner)?.current.spec))
    }

    /// Returns an app that has this port as `listen`.
    pub fn listener_on(&self, port: u16, ignored: &BTreeSet<AppId>) -> Option<&AppSpec> {
        let app = self.route_owners().listening_on(port).find(|app| !ignored.contains(app))?;
        Some(&self.apps.get(&app)?.current.spec)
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
        taken(spec, at, &self.apps.get(&other)?.current.spec)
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
}

fn taken(spec: &AppSpec, at: usize, theirs: &AppSpec) -> Option<String> {
    let ours = &spec.traffic.routes[at];
    let conflicts =
        |route: &&Route| conflict((ours, ours.protocol(&spec.ports)), (route, route.protocol(&theirs.ports)));
    let route = theirs.traffic.routes.iter().find(conflicts)?;
    Some(format!(
        "routes[{at}]: {} is taken: {} leads to app {} of tenant {}. Choose another host, path or port, or remove that route first",
        ours.describe(),
        route.describe(),
        theirs.name,
        theirs.tenant
    ))
}
