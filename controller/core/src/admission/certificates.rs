//! Admits the certificates of routes. The caller has parsed the secrets, so the core never sees a key.

use std::collections::BTreeMap;

use bellows_types::AppSpec;
use bellows_types::app::Route;

use super::{AdmittedAction, AdmittedRequest};
use crate::context::ClusterView;
use crate::model::acme::{AcmeChange, AcmeSettings};
use crate::model::command::{Change, Outcome, Refusal};
use crate::model::secrets::{CertificateReading, set_certificate_command, unfit_new_certificate};
use crate::model::{object_key, split_key};

/// Checks the secrets that are new to a host of the app. A certificate that has expired since must not block other changes.
pub(super) fn check_routes(
    view: &ClusterView<'_>,
    spec: &AppSpec,
    readings: &BTreeMap<u32, CertificateReading>,
) -> Result<(), Refusal> {
    let before = view.model.app_named(spec).map_or(&[][..], |app| &app.current.spec.traffic.routes);
    let is_new =
        |route: &Route| !before.iter().any(|old| (&old.host, &old.certificate) == (&route.host, &route.certificate));
    for (index, route) in spec.traffic.routes.iter().enumerate() {
        let Some(name) = route.certificate_secret().filter(|_| is_new(route)) else { continue };
        let key = object_key(&spec.tenant, name);
        let reading = view.model.newest_secret(&key).and_then(|newest| readings.get(&newest.version));
        if let Some(problem) = reading.and_then(|reading| unfit_new_certificate(reading, &route.host, view.now)) {
            let command = set_certificate_command(&key);
            return Err(Refusal::BadSpec(format!("spec.routes[{index}].tls: secret {key} {problem}; run {command}")));
        }
    }
    Ok(())
}

/// Checks a new value against the routes that serve the secret.
pub(super) fn check_secret(view: &ClusterView<'_>, key: &str, reading: &CertificateReading) -> Result<(), Refusal> {
    view.model.secret_users(key).try_for_each(|app| {
        let spec = &app.current.spec;
        check_served(view, key, reading, &spec.name, spec.traffic.routes.iter().chain(app.published_routes()))
    })
}

/// Checks a new value against those routes of an app that serve the secret.
pub(super) fn check_served<'r>(
    view: &ClusterView<'_>,
    key: &str,
    reading: &CertificateReading,
    app: &str,
    routes: impl Iterator<Item = &'r Route>,
) -> Result<(), Refusal> {
    let name = split_key(key).1;
    let mut served = routes.filter(|route| route.certificate_secret() == Some(name));
    let Some(problem) = served.find_map(|route| unfit_new_certificate(reading, &route.host, view.now)) else {
        return Ok(());
    };
    Err(Refusal::BadSpec(format!(
        "value: app {app} serves secret {name} as its certificate, but the new value {problem}; pass the chain and its key in one PEM file"
    )))
}

pub(super) fn update_settings(
    view: &ClusterView<'_>,
    add: AcmeSettings,
    remove: &AcmeSettings,
) -> Result<AdmittedRequest, Refusal> {
    let settings = view.model.acme.settings.updated(add, remove);
    if settings == view.model.acme.settings {
        return Ok(AdmittedAction::Answer(Outcome::Done).into());
    }
    Ok(Change::Acme(AcmeChange::Settings(settings)).into())
}
