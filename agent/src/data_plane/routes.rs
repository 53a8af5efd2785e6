//! The leader's routes, kept for the next ingress process. The list of apps is also stored, for a start without a leader.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bellows_agent_core::AppId;
use bellows_agent_core::names::CallerScope;
use bellows_agent_core::traffic::{AffectedRoutes, RouteChange, RouteTable, RoutedApp};
use bellows_ingress::IngressConfig;
use bellows_ingress::protocol::{WireRoutes, routed_app};
use bellows_proto::ingress::{AppEntrance, RouteUpdate};
use bellows_types::wire::{InvalidField, convert_each};
use prost::Message;

#[derive(Default)]
pub(super) struct KnownRoutes {
    config: IngressConfig,
    /// Apps with a certificate on a route of the shared ports.
    needing_tls: BTreeSet<AppId>,
    /// The same as the ingress has. It tells the ports, and keeps the generations of volumes from falling.
    table: RouteTable,
    pub(super) wire: WireRoutes,
    is_unstored: bool,
}

impl KnownRoutes {
    /// Reads the stored list. Without a readable one, the node serves requests once it has reached a leader.
    pub(super) fn read(file: &Path, config: &IngressConfig) -> Self {
        let mut routes = Self { config: config.clone(), ..Self::default() };
        let stored = std::fs::read(file).and_then(|bytes| Ok(RouteUpdate::decode(&bytes[..])?));
        match stored.and_then(|mut update| routes.update(&mut update).map_err(std::io::Error::other)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(path = %file.display(), %error, "ignoring the stored routes; the leader sends them again");
            }
            _ => routes.is_unstored = false,
        }
        routes
    }

    /// Applies an update, and raises the generations of volumes in it to those that are known. Returns what it has affected.
    ///
    /// If an app is invalid, the update is reduced to its removed nodes and its drain, and only these are applied.
    pub(super) fn update(&mut self, update: &mut RouteUpdate) -> Result<AffectedRoutes, InvalidField> {
        let changed = convert_each("apps", update.apps.clone(), |app| routed_app(app, &self.config).map(Arc::new));
        if changed.is_err() {
            let removed_nodes = std::mem::take(&mut update.removed_nodes);
            *update = RouteUpdate { removed_nodes, draining: update.draining, ..RouteUpdate::default() };
            self.record(update);
        }
        let changed = changed?;
        let removed = update.gone.iter().copied().map(AppId).collect();
        let was_blocked = self.blocked_tls_port().is_some();
        let displaced_before = self.displaced_routes();
        let affected = self.table.update(&RouteChange { full: update.whole, changed, removed });
        self.note_tls_needs(update, &affected.removed_apps);
        if let Some(port) = self.blocked_tls_port().filter(|_| !was_blocked) {
            tracing::error!(
                port,
                "routes need the shared TLS port, but an app has it as `listen`: change that, or pass --ingress-tls-port"
            );
        }
        for (port, app) in self.displaced_routes().difference(&displaced_before) {
            tracing::error!(
                port,
                app,
                "a route is not served, because its `listen` is a shared HTTP port: choose another one"
            );
        }
        for app in &mut update.apps {
            let Some(id) = self.raise_generations(app) else { continue };
            self.keep_fallback(id, app, self.wire.app(id));
        }
        self.record(update);
        Ok(affected)
    }

    fn record(&mut self, update: &RouteUpdate) {
        self.wire.update(update);
        self.is_unstored = true;
    }

    fn displaced_routes(&self) -> BTreeSet<(u16, String)> {
        self.table.displaced_routes().map(|(port, app)| (port, format!("{}.{}", app.name, app.tenant))).collect()
    }

    fn note_tls_needs(&mut self, update: &RouteUpdate, removed: &[AppId]) {
        self.needing_tls.retain(|app| !removed.contains(app));
        for entrance in update.apps.iter().filter_map(|app| app.entrance.as_ref()) {
            match entrance.routes.iter().any(|route| route.listen == 0 && route.certificate.is_some()) {
                true => self.needing_tls.insert(AppId(entrance.app)),
                false => self.needing_tls.remove(&AppId(entrance.app)),
            };
        }
    }

    fn needed_tls_port(&self) -> Option<u16> {
        self.config.on_demand_tls_port.filter(|_| !self.needing_tls.is_empty())
    }

    fn blocked_tls_port(&self) -> Option<u16> {
        self.needed_tls_port().filter(|port| self.table.has_port(*port))
    }

    fn raise_generations(&self, app: &mut AppEntrance) -> Option<AppId> {
        let entrance = app.entrance.as_mut()?;
        let volumes = &self.table.app(AppId(entrance.app))?.volumes;
        app.incarnation = volumes.incarnation;
        entrance.volume_node = volumes.node.map_or(0, |node| node.0);
        entrance.volume_generations =
            volumes.generations.iter().map(|(name, number)| (name.clone(), number.0)).collect();
        Some(AppId(entrance.app))
    }

    /// A new leader sends no fallback route at first. The table decides whether the earlier one stays.
    fn keep_fallback(&self, id: AppId, app: &mut AppEntrance, earlier: Option<&AppEntrance>) {
        let is_kept = self.table.app(id).is_some_and(|app| app.fallback.is_some());
        if let Some(entrance) = app.entrance.as_mut().filter(|entrance| is_kept && entrance.fallback.is_none()) {
            entrance.fallback = earlier.and_then(|earlier| earlier.entrance.as_ref()?.fallback.clone());
        }
    }

    /// Returns the contents for the file if they have changed since the previous call.
    pub(super) fn take_unstored(&mut self) -> Option<Vec<u8>> {
        std::mem::take(&mut self.is_unstored).then(|| self.wire.whole()).flatten().map(|whole| whole.encode_to_vec())
    }

    pub(super) fn mark_unstored(&mut self) {
        self.is_unstored = true;
    }

    pub(super) fn set_draining(&mut self, is_draining: bool) {
        self.is_unstored |= self.wire.is_draining() != Some(is_draining);
        self.wire.update(&RouteUpdate { draining: Some(is_draining), ..RouteUpdate::default() });
    }

    pub(super) fn find_app(&self, host: &str, caller: CallerScope<'_>) -> Option<Arc<RoutedApp>> {
        self.table.shared_app(self.table.by_host_name(host, caller)?.app)
    }

    pub(super) fn has_port(&self, port: u16) -> bool {
        self.table.has_port(port)
    }

    pub(super) fn apps_on(&self, port: u16) -> impl Iterator<Item = AppId> {
        self.table.apps_on(port)
    }

    /// Returns each port with whether it is for the loopback interface only.
    pub(super) fn ports_with_scope(&self) -> impl Iterator<Item = (u16, bool)> + '_ {
        self.ports().map(|port| (port, self.table.is_loopback(port)))
    }

    fn ports(&self) -> impl Iterator<Item = u16> + '_ {
        self.table.ports().chain(self.needed_tls_port())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bellows_proto::node::{Entrance, FallbackRoute};
    use bellows_proto::types::Route;

    use super::*;

    fn update(whole: bool, apps: &[(u32, u64)]) -> RouteUpdate {
        let app = |(app, generation): &(u32, u64)| {
            let routes = vec![Route { listen: 9_000 + app, port: 80, ..Route::default() }];
            let volume_generations = BTreeMap::from([("data".to_owned(), *generation)]);
            let entrance = Entrance { app: *app, routes, volume_generations, ..Entrance::default() };
            AppEntrance { entrance: Some(entrance), incarnation: 1 }
        };
        RouteUpdate { whole, apps: apps.iter().map(app).collect(), ..RouteUpdate::default() }
    }

    #[test]
    fn stored_routes_return_with_the_highest_generations() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("routes");
        let mut routes = KnownRoutes::read(&file, &IngressConfig::default());
        assert_eq!(routes.wire.whole(), None);
        routes.update(&mut update(true, &[(1, 5), (2, 1), (3, 1)])).expect("valid");
        let affected = routes.update(&mut RouteUpdate { gone: vec![3], ..update(false, &[(1, 4)]) }).expect("valid");
        assert_eq!(affected.removed_apps, [AppId(3)]);
        std::fs::write(&file, routes.take_unstored().expect("it has changed")).expect("written");
        assert_eq!(routes.take_unstored(), None);
        let restored = KnownRoutes::read(&file, &IngressConfig::default());
        assert_eq!(restored.wire.whole(), Some(update(true, &[(1, 5), (2, 1)])));
        assert_eq!(restored.ports().collect::<Vec<_>>(), [9_001, 9_002]);
        std::fs::write(&file, "damaged").expect("written");
        assert_eq!(KnownRoutes::read(&file, &IngressConfig::default()).wire.whole(), None);
    }

    #[test]
    fn an_invalid_app_does_not_keep_a_node_from_being_removed() {
        let mut routes = KnownRoutes::default();
        routes.update(&mut update(true, &[(1, 1)])).expect("valid");
        routes.take_unstored().expect("it has changed");
        let mut invalid = RouteUpdate { removed_nodes: vec![7], ..update(true, &[(70_000, 1)]) };
        routes.update(&mut invalid).expect_err("its port is too high");
        assert_eq!(invalid, RouteUpdate { removed_nodes: vec![7], ..RouteUpdate::default() });
        let expected = RouteUpdate { removed_nodes: vec![7], ..update(true, &[(1, 1)]) };
        assert_eq!(routes.take_unstored(), Some(expected.encode_to_vec()));
    }

    #[test]
    fn a_fallback_route_stays_until_the_leader_sends_another() {
        let with_limit = |limit: Option<u32>| {
            let mut update = update(true, &[(1, 1)]);
            let fallback = limit.map(|limit| FallbackRoute { limit: Some(limit), ..FallbackRoute::default() });
            update.apps[0].entrance.as_mut().expect("it has one").fallback = fallback;
            update
        };
        let mut routes = KnownRoutes::default();
        for (sent, stored) in [(Some(1), 1), (None, 1), (Some(2), 2)] {
            routes.update(&mut with_limit(sent)).expect("valid");
            assert_eq!(routes.wire.whole(), Some(with_limit(Some(stored))));
        }
    }

    #[test]
    fn the_tls_port_is_needed_while_a_shared_route_has_a_certificate() {
        use bellows_proto::types::{CertificateSource, Route, certificate_source::Source};
        let folder = tempfile::tempdir().expect("a directory");
        let config = IngressConfig { on_demand_tls_port: Some(8443), ..IngressConfig::default() };
        let mut routes = KnownRoutes::read(&folder.path().join("routes"), &config);
        let (auto, secret) = (Source::Auto(Default::default()), Source::Secret("own".to_owned()));
        let cases = [
            (0, None, vec![8080]),
            (0, Some(secret.clone()), vec![8080, 8443]),
            (9000, Some(secret), vec![9000]),
            (9000, Some(auto), vec![8080, 9000]),
        ];
        for (listen, source, ports) in cases {
            let certificate = source.map(|source| CertificateSource { source: Some(source) });
            let route = Route { listen, host: "a.example".to_owned(), port: 80, certificate, ..Route::default() };
            let entrance = Some(Entrance { app: 1, routes: vec![route], ..Entrance::default() });
            let mut update =
                RouteUpdate { apps: vec![AppEntrance { entrance, incarnation: 1 }], ..RouteUpdate::default() };
            routes.update(&mut update).expect("it is valid");
            assert_eq!(routes.ports().collect::<Vec<_>>(), ports);
        }
    }
}
