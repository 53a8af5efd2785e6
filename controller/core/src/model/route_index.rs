//! Finds the app that takes the requests of a route. Comparing with every app took most of the time with 10,000 apps.

use std::collections::BTreeMap;

use super::derived::Derived;
use crate::ids::AppId;
use bellows_types::app::{AppSpec, Protocol, Route};

/// Routes that share a port of the nodes must all be of one kind. Raw TCP and loopback routes cannot share it at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Http,
    Tls,
    Exclusive,
}

/// Port of the nodes, kind, host and path.
type Key = (Option<u16>, Kind, String, String);

pub type RouteIndex = Derived<RouteOwners<AppId>>;

/// The owner of each route.
#[derive(Clone, Debug, Default)]
pub struct RouteOwners<T>(BTreeMap<Key, T>);

fn key(spec: &AppSpec, route: &Route) -> Key {
    let kind = match route.protocol(spec.ports()) {
        Some(Protocol::Tcp) => Kind::Exclusive,
        _ if route.loopback => Kind::Exclusive,
        _ if route.listen.is_some() && route.tls => Kind::Tls,
        _ => Kind::Http,
    };
    (route.listen, kind, route.host.clone(), route.path_prefix().to_owned())
}

impl<T: Copy + PartialEq> RouteOwners<T> {
    pub fn add(&mut self, owner: T, spec: &AppSpec) {
        self.0.extend(spec.traffic.routes.iter().map(|route| (key(spec, route), owner)));
    }

    /// Keeps the routes that another app of the same command has taken over.
    pub fn remove(&mut self, owner: T, spec: &AppSpec) {
        for key in spec.traffic.routes.iter().map(|route| key(spec, route)) {
            if self.0.get(&key) == Some(&owner) {
                self.0.remove(&key);
            }
        }
    }

    /// Returns the index of a route of the spec that conflicts with those of an owner, and that owner.
    pub fn find_conflict(&self, spec: &AppSpec, is_ignored: impl Fn(T) -> bool) -> Option<(usize, T)> {
        spec.traffic.routes.iter().enumerate().find_map(|(at, route)| {
            let key = key(spec, route);
            let same = if key.1 == Kind::Exclusive { None } else { self.0.get(&key).copied() };
            let other = same.into_iter().chain(self.of_other_kinds(&key)).find(|owner| !is_ignored(*owner));
            other.map(|owner| (at, owner))
        })
    }

    pub fn listening_on(&self, port: u16) -> impl Iterator<Item = T> {
        let from = (Some(port), Kind::Http, String::new(), String::new());
        self.0.range(from..).take_while(move |((at, ..), _)| *at == Some(port)).map(|(_, owner)| *owner)
    }

    /// Returns the owners that use the port in a way that excludes this route.
    fn of_other_kinds(&self, &(port, kind, ..): &Key) -> impl Iterator<Item = T> {
        let excluded = move |other: &Kind| port.is_some() && (*other != kind || kind == Kind::Exclusive);
        [Kind::Http, Kind::Tls, Kind::Exclusive].into_iter().filter(excluded).flat_map(move |other| {
            let from = (port, other, String::new(), String::new());
            let on_port = self.0.range(from..).take_while(move |((at, kind, ..), _)| (*at, *kind) == (port, other));
            on_port.map(|(_, owner)| *owner)
        })
    }
}
