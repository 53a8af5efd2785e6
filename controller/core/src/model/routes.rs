//! Detects routes of different apps that would match the same requests.

use super::Model;
use bellows_types::app::traffic::conflict;
use bellows_types::app::{AppSpec, Route};

impl Model {
    /// Returns why the spec's routes cannot be used: another app has one of them.
    pub fn find_route_conflict(&self, spec: &AppSpec) -> Option<String> {
        if spec.traffic.routes.is_empty() {
            return None;
        }
        let own = self.app_names.get(&(spec.tenant.clone(), spec.name.clone())).copied();
        let (at, other) = self.route_index.find_conflict(&self.apps, own, spec)?;
        let (ours, theirs) = (&spec.traffic.routes[at], self.apps.get(&other)?.current.spec.as_ref());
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
}
