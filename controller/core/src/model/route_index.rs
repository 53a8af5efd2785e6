//! Finds the app that takes the requests of a route. Comparing with every app took most of the time with 10,000 apps.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use super::App;
use crate::ids::AppId;
use bellows_types::app::{AppSpec, Protocol, Route};

/// Routes that share a port of the nodes must all be of one kind. Raw TCP cannot share it at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Http,
    Tls,
    Tcp,
}

/// Port of the nodes, kind, host and path.
type Key = (Option<u16>, Kind, String, String);

/// Derived from the apps: built when it is first used, then kept up to date.
#[derive(Clone, Debug, Default)]
pub struct RouteIndex(OnceLock<BTreeMap<Key, AppId>>);

/// The index says nothing that the apps do not say.
impl PartialEq for RouteIndex {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for RouteIndex {}

fn key(spec: &AppSpec, route: &Route) -> Key {
    let kind = match route.protocol(&spec.ports) {
        Some(Protocol::Tcp) => Kind::Tcp,
        _ if route.listen.is_some() && route.tls => Kind::Tls,
        _ => Kind::Http,
    };
    (route.listen, kind, route.host.clone(), route.path_prefix().to_owned())
}

impl RouteIndex {
    /// Replaces the routes of an app by those of its new spec.
    pub fn replace(&mut self, app: AppId, before: Option<&AppSpec>, after: Option<&AppSpec>) {
        let Some(routes) = self.0.get_mut() else { return };
        let keys = |spec: &AppSpec| spec.traffic.routes.iter().map(|route| key(spec, route)).collect::<Vec<_>>();
        for key in before.map(keys).into_iter().flatten() {
            routes.remove(&key);
        }
        routes.extend(after.map(keys).into_iter().flatten().map(|key| (key, app)));
    }

    /// Returns another app than `own` whose routes conflict with one of the spec's, and the index of that route.
    pub fn find_conflict(
        &self,
        apps: &BTreeMap<AppId, App>,
        own: Option<AppId>,
        spec: &AppSpec,
    ) -> Option<(usize, AppId)> {
        let routes = self.0.get_or_init(|| {
            let all = apps.values().flat_map(|app| {
                let spec = &app.current.spec;
                spec.traffic.routes.iter().map(|route| (key(spec, route), app.id))
            });
            all.collect()
        });
        spec.traffic.routes.iter().enumerate().find_map(|(at, route)| {
            let key = key(spec, route);
            let same = if key.1 == Kind::Tcp { None } else { routes.get(&key).copied() };
            let other = same.filter(|app| Some(*app) != own).or_else(|| other_kind(routes, own, &key));
            other.map(|app| (at, app))
        })
    }
}

/// Returns an app that uses the port in a way that excludes this route.
fn other_kind(routes: &BTreeMap<Key, AppId>, own: Option<AppId>, (port, kind, ..): &Key) -> Option<AppId> {
    port.as_ref()?;
    let excluded = [Kind::Http, Kind::Tls, Kind::Tcp].into_iter().filter(|other| other != kind || *kind == Kind::Tcp);
    excluded.into_iter().find_map(|other| {
        let from = (*port, other, String::new(), String::new());
        let on_port = routes.range(from..).take_while(|((at, kind, ..), _)| (at, *kind) == (port, other));
        on_port.map(|(_, app)| *app).find(|app| Some(*app) != own)
    })
}
