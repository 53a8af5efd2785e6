//! Sealed secrets in the model.

use std::collections::BTreeSet;

use bellows_types::app::MetricPolicy;
use bellows_types::app::mounts::SecretMount;
use bellows_types::{AppSpec, Timestamp};
use serde::{Deserialize, Serialize};

use super::operations::Work;
use super::{App, Model, object_key, split_key, with_tenant_flag};

/// Older versions are kept only while a revision names them.
const KEPT_VERSIONS: usize = 2;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretVersion {
    pub version: u32,
    pub value: SealedSecret,
    pub at: Timestamp,
}

/// A version of a secret that is stored together with apps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSecret {
    pub key: String,
    /// The specs of the apps name it, so the proposer chooses it.
    pub version: u32,
    pub value: SealedSecret,
}

/// A secret that is encrypted with the cluster key. The log and snapshots hold secrets only in this form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedSecret(pub Vec<u8>);

/// What a secret with a certificate chain and its key says in public.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateFacts {
    /// DNS names in lower case. The first label may be `*`.
    pub names: Vec<String>,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

/// The error says why the secret is no certificate, for example "has no private key".
pub type CertificateReading = Result<CertificateFacts, String>;

/// Returns why a secret cannot be served for a route with this host, which may be empty.
pub fn unfit_certificate(reading: &CertificateReading, host: &str, now: Timestamp) -> Option<String> {
    let facts = match reading {
        Ok(facts) => facts,
        Err(problem) => return Some(problem.clone()),
    };
    let parent = host.split_once('.').map(|(_, parent)| parent);
    let covers = |name: &String| name == host || name.strip_prefix("*.").is_some_and(|rest| Some(rest) == parent);
    if !host.is_empty() && !facts.names.iter().any(covers) {
        let names = if facts.names.is_empty() { "no DNS name".to_owned() } else { facts.names.join(", ") };
        return Some(format!("has a certificate for {names:.200}, not for {host}"));
    }
    (facts.not_after <= now).then(|| format!("has a certificate that expired at {}", facts.not_after.utc()))
}

/// The same for a certificate that would begin to serve now. Clients refuse one whose time has not come.
pub fn unfit_new_certificate(reading: &CertificateReading, host: &str, now: Timestamp) -> Option<String> {
    /// For a controller whose clock is behind that of the issuer.
    const CLOCK_MARGIN: bellows_types::Millis = bellows_types::Millis(300_000);
    unfit_certificate(reading, host, now).or_else(|| {
        let early = reading.as_ref().ok().filter(|facts| facts.not_before > now + CLOCK_MARGIN)?;
        Some(format!("has a certificate that is not valid before {}", early.not_before.utc()))
    })
}

/// Returns the command that stores a certificate in the secret with this key.
pub fn set_certificate_command(key: &str) -> String {
    let (tenant, name) = split_key(key);
    format!(
        "`bellows secret set {} --file FILE` with the chain and its key in one PEM file",
        with_tenant_flag(tenant, name)
    )
}

/// Returns the purpose with which a registry's password is sealed.
pub fn registry_purpose(host: &str) -> String {
    format!("registry/{host}")
}

pub fn secret_purpose(key: &str) -> String {
    format!("secret/{key}")
}

impl Model {
    pub fn secret_users(&self, key: &str) -> impl Iterator<Item = &App> {
        let (tenant, name) = split_key(key);
        let uses = move |spec: &AppSpec| {
            spec.template.main.mounts.secrets.iter().any(|mount| mount.name == name)
                || spec.traffic.routes.iter().any(|route| route.certificate_secret() == Some(name))
                || spec.metrics().iter().flat_map(MetricPolicy::secrets).any(|used| used == name)
        };
        self.apps_of(tenant).filter(move |app| app.active_specs().any(uses))
    }

    pub fn newest_secret(&self, key: &str) -> Option<&SecretVersion> {
        self.secrets.get(key)?.last()
    }

    pub fn secret_version(&self, key: &str, version: u32) -> Option<&SecretVersion> {
        self.secrets.get(key)?.iter().rfind(|one| one.version == version)
    }

    /// Returns the version that applying a file gives the app with this name, unless the secret is set at the same time.
    ///
    /// Setting a secret is what rolls a version out. An app therefore keeps its own, which a rollback may have restored.
    pub fn secret_to_apply(&self, app: &str, key: &str) -> Option<&SecretVersion> {
        let (tenant, name) = split_key(key);
        let is_being_set =
            self.operations.values().any(|one| matches!(&one.work, Work::SecretRollout(other) if other == key));
        let id = self.app_names.get(&(tenant.to_owned(), app.to_owned())).filter(|_| !is_being_set);
        let app = id.and_then(|id| self.apps.get(id));
        let own = app.and_then(|app| app.current.spec.secrets().find(|(mount, _)| mount.name == name));
        own.and_then(|(_, version)| self.secret_version(key, version)).or_else(|| self.newest_secret(key))
    }

    /// Describes each secret whose version a spec names and the cluster lacks, as after a restore.
    pub fn lost_secrets(&self, spec: &AppSpec) -> impl Iterator<Item = String> {
        let named = spec.secrets().map(|(mount, version)| (object_key(&spec.tenant, &mount.name), mount, version));
        named.filter(|(key, _, version)| self.secret_version(key, *version).is_none()).map(|(key, mount, _)| {
            let name = with_tenant_flag(&spec.tenant, &mount.name);
            format!("the cluster lacks its version of secret {key}, so no new replica can start; run `bellows secret set {name}`")
        })
    }

    /// Returns the apps whose newest revision names another version of a secret than the newest.
    pub fn apps_behind_secret(&self, key: &str) -> impl Iterator<Item = &App> {
        let (name, newest) = (split_key(key).1, self.newest_secret(key).map(|newest| newest.version));
        let is_behind = move |(mount, version): (&SecretMount, u32)| {
            mount.name == name && newest.is_some_and(|newest| newest != version)
        };
        self.apps_of(split_key(key).0).filter(move |app| app.current.spec.secrets().any(is_behind))
    }

    /// Returns the apps that serve with an older version until the rollout of another change succeeds.
    pub fn apps_with_secret_in_rollout(&self, key: &str) -> impl Iterator<Item = &App> {
        let newest = self.newest_secret(key).map_or(0, |newest| newest.version);
        self.secret_users(key).filter(move |app| {
            app.fallback().is_some_and(|good| {
                let mut with_newest = *good.spec.clone();
                with_newest.set_secret_version(split_key(key).1, newest);
                !with_newest.runs_same(&good.spec) && !with_newest.runs_same(&app.current.spec)
            })
        })
    }

    /// Adds a version, or removes the secret. Returns what happened.
    pub(super) fn set_secret(&mut self, key: &str, value: Option<SealedSecret>, at: Timestamp) -> String {
        let mut versions = self.secrets.remove(key).unwrap_or_default();
        let Some(value) = value else { return format!("secret {key} removed") };
        self.last_secret_version += 1;
        versions.push(SecretVersion { version: self.last_secret_version, value, at });
        let mounts = self.apps_of(split_key(key).0).flat_map(App::history).flat_map(|revision| revision.spec.secrets());
        let newest = versions.iter().rev().take(KEPT_VERSIONS).map(|one| one.version);
        let kept: BTreeSet<u32> = mounts.map(|(_, version)| version).chain(newest).collect();
        versions.retain(|one| kept.contains(&one.version));
        self.secrets.insert(key.to_owned(), versions);
        format!("secret {key} set to version {}", self.last_secret_version)
    }

    /// Returns every secret with its purpose.
    pub fn sealed_secrets(&self) -> Vec<(String, SealedSecret)> {
        let logins = self.registries.iter().filter(|(_, settings)| !settings.username.is_empty());
        let passwords = logins.map(|(host, settings)| (registry_purpose(host), settings.password.clone()));
        let versions = self
            .secrets
            .iter()
            .flat_map(|(key, versions)| versions.iter().map(|one| (secret_purpose(key), one.value.clone())));
        passwords.chain(versions).chain(self.acme.sealed_secrets()).collect()
    }

    pub(super) fn reseal(&mut self, old: &SealedSecret, new: &SealedSecret) {
        let passwords = self.registries.values_mut().map(|settings| &mut settings.password);
        let versions = self.secrets.values_mut().flatten().map(|version| &mut version.value);
        let all = passwords.chain(versions).chain(self.acme.sealed_secrets_mut());
        all.filter(|secret| *secret == old).for_each(|secret| secret.clone_from(new));
    }
}
