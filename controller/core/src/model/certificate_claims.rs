//! Keeps routes from disagreeing about a certificate, and a tenant from choosing the certificate of another tenant's route.
//!
//! A client gets its certificate before it names a path, so all routes of a host share one. The same holds for a port's routes without a host.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::{AppSpec, CertificateScope, CertificateSource, Route};

/// What one tenant's routes say about the certificate of a scope.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CertificateClaim {
    tenant: String,
    source: Option<CertificateSource>,
}

#[derive(Clone, Debug, Default)]
pub struct CertificateClaims<T>(BTreeMap<CertificateScope, BTreeMap<CertificateClaim, BTreeSet<T>>>);

/// A route that disagrees with one of `owner`.
pub struct CertificateConflict<T> {
    pub owner: T,
    route: usize,
    scope: CertificateScope,
    theirs: Option<CertificateSource>,
}

impl CertificateClaim {
    fn excludes(&self, other: &Self) -> bool {
        match (&self.source, &other.source) {
            (Some(own), Some(theirs)) if self.tenant == other.tenant => own != theirs,
            _ if self.tenant == other.tenant => false,
            (None, None) | (Some(CertificateSource::Auto), Some(CertificateSource::Auto)) => false,
            _ => true,
        }
    }
}

/// A route with a host and `listen` claims both, because the port's certificate would be its fallback.
fn claims(spec: &AppSpec, route: &Route) -> impl Iterator<Item = (CertificateScope, CertificateClaim)> {
    let claim = |source| CertificateClaim { tenant: spec.tenant.clone(), source };
    let has_host = !route.host.is_empty();
    let host = has_host.then(|| (CertificateScope::Host(route.host.clone()), claim(route.certificate.clone())));
    let of_port = route.certificate.clone().filter(|_| !has_host);
    host.into_iter().chain(route.listen.map(|port| (CertificateScope::Port(port), claim(of_port))))
}

impl<T: Copy + Ord> CertificateClaims<T> {
    pub fn add(&mut self, owner: T, spec: &AppSpec) {
        for (scope, claim) in spec.traffic.routes.iter().flat_map(|route| claims(spec, route)) {
            self.0.entry(scope).or_default().entry(claim).or_default().insert(owner);
        }
    }

    pub fn remove(&mut self, owner: T, spec: &AppSpec) {
        for (scope, claim) in spec.traffic.routes.iter().flat_map(|route| claims(spec, route)) {
            let Some(of_scope) = self.0.get_mut(&scope) else { continue };
            let Some(owners) = of_scope.get_mut(&claim) else { continue };
            owners.remove(&owner);
            if owners.is_empty() {
                of_scope.remove(&claim);
            }
            if of_scope.is_empty() {
                self.0.remove(&scope);
            }
        }
    }

    /// Returns the tenants that have a route for this host.
    pub fn tenants_on(&self, host: &str, is_ignored: impl Fn(T) -> bool) -> impl Iterator<Item = &str> {
        let claims = self.0.get(&CertificateScope::Host(host.to_owned())).into_iter().flatten();
        claims
            .filter(move |(_, owners)| owners.iter().any(|owner| !is_ignored(*owner)))
            .map(|(claim, _)| &*claim.tenant)
    }

    pub fn find_conflict(&self, spec: &AppSpec, is_ignored: impl Fn(T) -> bool) -> Option<CertificateConflict<T>> {
        let routes = spec.traffic.routes.iter().enumerate();
        let mut all = routes.flat_map(|(index, route)| claims(spec, route).map(move |claim| (index, claim)));
        all.find_map(|(route, (scope, own))| {
            let mut excluding = self.0.get(&scope)?.iter().filter(|(other, _)| own.excludes(other));
            excluding.find_map(|(other, owners)| {
                let owner = owners.iter().copied().find(|owner| !is_ignored(*owner))?;
                Some(CertificateConflict { owner, route, scope: scope.clone(), theirs: other.source.clone() })
            })
        })
    }
}

impl<T> CertificateConflict<T> {
    /// `other` is the owner's spec.
    pub fn describe(&self, model: &super::Model, spec: &AppSpec, other: &AppSpec) -> String {
        let Self { route, scope, theirs, .. } = self;
        let AppSpec { name, tenant, .. } = other;
        let owner = model.access.name_other_app(spec, other);
        match theirs.as_ref().filter(|_| *tenant == spec.tenant) {
            Some(theirs) => format!(
                "routes[{route}]: {scope} has one certificate, and app {name} has {theirs} for it. Use the same, or apply both apps together"
            ),
            None => format!(
                "routes[{route}]: {owner} also has a route for {scope}, and both would get the same certificate. \
                 Tenants can share it only if all their routes have `tls: auto`, or if none has `auto` or a secret"
            ),
        }
    }
}
