//! Derives the certificates that the nodes serve from the routes, the secrets and the issued certificates.

use std::collections::BTreeMap;

use bellows_types::app::{CertificateScope, CertificateSource};

use crate::context::{ClusterView, LeaderContext};
use crate::effect::Effect;
use crate::model::acme::certificate_purpose;
use crate::model::object_key;
use crate::model::secrets::{SecretVersion, secret_purpose, unfit_certificate};
use crate::state::certificates::{NeededCertificate, PublishedCertificates, SealedCertificate};
use crate::task::Task;

pub(super) fn update(ctx: &mut LeaderContext<'_>) {
    ctx.state.certificates.needed = needed(&ctx.view());
    read_secrets(ctx);
    let (view, needed) = (ctx.view(), &ctx.state.certificates.needed);
    let all: PublishedCertificates =
        needed.iter().map(|(scope, one)| (scope.clone(), servable(&view, scope, one))).collect();
    if ctx.state.certificates.published.as_ref() != Some(&all) {
        ctx.state.certificates.published = Some(all.clone());
        ctx.effects.push(Effect::Certificates(all));
    }
}

/// Admission keeps the routes of a scope in agreement, but an automatic rollback can end that. The oldest app then decides.
fn needed(view: &ClusterView<'_>) -> BTreeMap<CertificateScope, NeededCertificate> {
    let mut needed = BTreeMap::new();
    for app in view.state.certificates.apps.iter().filter_map(|app| view.model.apps.get(app)) {
        let (tenant, changed) = (&app.current.spec.tenant, app.current.at);
        for (scope, source) in app.published_routes().iter().filter_map(|route| route.provided_certificate()) {
            let first = || NeededCertificate { tenant: tenant.clone(), source: source.clone(), changed };
            let entry = needed.entry(scope).or_insert_with(first);
            entry.changed = entry.changed.max(changed);
        }
    }
    needed
}

fn secret_of<'a>(view: &ClusterView<'a>, needed: &NeededCertificate) -> Option<(String, &'a SecretVersion)> {
    let CertificateSource::Secret(name) = &needed.source else { return None };
    let key = object_key(&needed.tenant, name);
    view.model.newest_secret(&key).map(|newest| (key, newest))
}

/// Has the secrets parsed that this leader does not know yet.
fn read_secrets(ctx: &mut LeaderContext<'_>) {
    let view = ctx.view();
    let secrets = view.state.certificates.needed.values().filter_map(|needed| secret_of(&view, needed));
    let secrets: BTreeMap<_, _> = secrets.map(|(key, newest)| (newest.version, (key, newest))).collect();
    let versions: Vec<u32> = secrets.keys().copied().collect();
    let is_unread =
        |(_, newest): &(String, &SecretVersion)| !view.state.certificates.readings.contains_key(&newest.version);
    let unread: Vec<_> = secrets.into_values().filter(is_unread).map(|(key, newest)| (key, newest.clone())).collect();
    ctx.state.certificates.readings.retain(|version, _| versions.binary_search(version).is_ok());
    if !unread.is_empty() && ctx.state.certificates.reading_task.is_none() {
        ctx.state.certificates.reading_task = Some(ctx.start_task(Task::ReadCertificates(unread)));
    }
}

/// Leaves out an expired certificate, because after a restore the nodes may have a newer one.
fn servable(view: &ClusterView<'_>, scope: &CertificateScope, needed: &NeededCertificate) -> Option<SealedCertificate> {
    let host = match scope {
        CertificateScope::Host(host) => host.as_str(),
        CertificateScope::Port(_) => "",
    };
    if needed.source == CertificateSource::Auto {
        let issued =
            view.model.acme.hosts.get(host)?.certificate.as_ref().filter(|issued| issued.not_after > view.now)?;
        return Some(SealedCertificate { purpose: certificate_purpose(host), sealed: issued.sealed.clone() });
    }
    let (key, newest) = secret_of(view, needed)?;
    let is_fit = unfit_certificate(view.state.certificates.readings.get(&newest.version)?, host, view.now).is_none();
    is_fit.then(|| SealedCertificate { purpose: secret_purpose(&key), sealed: newest.value.clone() })
}
