//! Chooses the versions of the secrets that applied apps get, and admits the new values that a project brings.
//!
//! The values and the apps are one log entry. An old revision therefore never restarts with a value that is meant for the new one.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::app::mounts::SecretMount;
use bellows_types::{AppId, AppSpec};

use super::{certificates, secrets, upgrade};
use crate::context::ClusterView;
use crate::model::command::Refusal;
use crate::model::secrets::{CertificateReading, NewSecret};
use crate::model::{App, object_key, split_key, with_tenant_flag};
use crate::request::{AppRequest, SecretRequest};

/// The secrets as they will be after a request.
pub(super) struct RequestedSecrets {
    /// In the order of their versions.
    pub new: Vec<NewSecret>,
    /// Versions that cannot be the value of a variable.
    pub unfit: BTreeSet<u32>,
    /// The stored versions that routes name.
    pub readings: BTreeMap<u32, CertificateReading>,
}

impl RequestedSecrets {
    /// Checks each new value against the apps that will use it, and gives it the next version.
    pub fn add(
        &mut self,
        view: &ClusterView<'_>,
        requested: Vec<SecretRequest>,
        apps: &[AppRequest],
        removed: &BTreeSet<AppId>,
    ) -> Result<(), Refusal> {
        let applied = apps.iter().filter_map(|app| view.model.app_named(&app.spec)).map(|app| app.id);
        let replaced: BTreeSet<AppId> = applied.chain(removed.iter().copied()).collect();
        for SecretRequest { key, value, fits_variable, certificate } in requested {
            let Some(value) = value else { continue };
            upgrade::require_latest(view.model, "storing secrets together with apps")?;

            let others: Vec<&App> = view.model.secret_users(&key).filter(|app| !replaced.contains(&app.id)).collect();
            let own = apps.iter().map(|app| &app.spec).filter(|spec| spec.tenant == split_key(&key).0);
            for spec in own.chain(others.iter().map(|app| &*app.current.spec)) {
                certificates::check_served(view, &key, &certificate, &spec.name, spec.traffic.routes.iter())?;
                if !fits_variable {
                    secrets::require_file(&key, spec)?;
                }
            }
            for app in others {
                let name = &app.current.spec.name;
                certificates::check_served(view, &key, &certificate, name, app.published_routes().iter())?;
            }

            // No route will serve the value that this one replaces.
            if let Some(old) = view.model.newest_secret(&key) {
                self.readings.remove(&old.version);
            }
            let version = self.new.last().map_or(view.model.last_secret_version, |last| last.version) + 1;
            self.new.push(NewSecret { key, version, value });
        }
        Ok(())
    }

    /// Returns a notice for each secret of which the app keeps an earlier version than the newest.
    pub fn kept_versions(view: &ClusterView<'_>, spec: &AppSpec) -> Vec<String> {
        let notice = |(mount, version): (&SecretMount, u32)| {
            let newest = view.model.newest_secret(&object_key(&spec.tenant, &mount.name))?.version;
            let name = with_tenant_flag(&spec.tenant, &mount.name);
            let remedy = match spec.template.project {
                Some(_) => format!(
                    "a new value in its `file` or `environment` replaces it, or `bellows secret set {name}` if it is external"
                ),
                None => format!("`bellows secret set {name}` replaces it"),
            };
            (version < newest)
                .then(|| format!("it keeps version {version} of secret {}, as after a rollback; {remedy}", mount.name))
        };
        spec.secrets().filter_map(notice).collect()
    }

    /// Sets the version of each secret that the app mounts.
    pub fn set_versions(&self, view: &ClusterView<'_>, spec: &mut AppSpec) -> Result<(), Refusal> {
        for (index, mount) in spec.template.main.mounts.secrets.clone().into_iter().enumerate() {
            let (key, field) = (object_key(&spec.tenant, &mount.name), format!("spec.secrets[{index}]"));
            let new = self.new.iter().find(|secret| secret.key == key).map(|secret| secret.version);
            let Some(version) = new.or_else(|| Some(view.model.secret_to_apply(&spec.name, &key)?.version)) else {
                let name = with_tenant_flag(&spec.tenant, &mount.name);
                return Err(Refusal::BadSpec(format!(
                    "{field}: there is no secret {key}; run `bellows secret set {name}`"
                )));
            };
            if !mount.env.is_empty() && self.unfit.contains(&version) {
                return Err(secrets::not_a_variable(&field, &mount.name, &spec.name));
            }
            spec.set_secret_version(&mount.name, version);
        }
        Ok(())
    }
}
