//! Secrets of apps. They are sealed before they enter the log, and opened only for nodes that run their app.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bellows_core::Core;
use bellows_core::input::{AppRequest, Request, SecretRequest};
use bellows_core::model::command::Outcome;
use bellows_core::model::operations::OperationPhase;
use bellows_core::model::secrets::{SecretVersion, secret_purpose};
use bellows_core::model::{Model, object_key, split_key};
use bellows_proto::operator::{Secret, SetSecretRequest};
use bellows_types::app::mounts::MAX_SECRET_BYTES;
use bellows_types::wire::{InvalidField, check_count};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::auth::ApiCall;
use crate::certificates::read_certificate;
use crate::services::Services;

const MAX_VARIABLE_BYTES: usize = 32 << 10;
/// Admission compares each with all apps of its tenant.
const MAX_PROJECT_SECRETS: usize = 1_000;
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

impl Services {
    /// Returns when all apps have a revision with the new version. Setting the same value again completes a cancelled rollout.
    pub(crate) async fn set_secret(&self, by: &ApiCall, key: String, value: Vec<u8>) -> Result<Secret, Status> {
        let SecretRequest { value, fits_variable, certificate, .. } = self.seal_if_new(key.clone(), &value).await?;
        let request = Request::SetSecret { key: key.clone(), value, fits_variable, certificate };
        let outcome = {
            let _in_turn = self.secret_lock.lock().await;
            self.request(by, "", request).await?
        };
        match outcome {
            Outcome::Operation { id } => drop(self.await_operation(id, OperationPhase::has_ended).await?),
            _ => self.await_release(&key).await?,
        }
        self.driver.read(move |core| describe(core.model(), &key)).await
    }

    /// Prepares the secrets that a project stores together with its apps.
    pub(crate) async fn project_secrets(
        &self,
        by: &ApiCall,
        secrets: Vec<SetSecretRequest>,
    ) -> Result<Vec<SecretRequest>, Status> {
        check_count("secrets", secrets.len(), MAX_PROJECT_SECRETS)?;
        let mut requests: Vec<SecretRequest> = Vec::new();
        for SetSecretRequest { tenant, name, value, .. } in secrets {
            let key = by.key("secret", tenant, &name)?;
            if requests.iter().any(|earlier| earlier.key == key) {
                return Err(InvalidField::new("secrets", format!("has secret {key} twice; remove one")).into());
            }
            requests.push(self.seal_if_new(key, &value).await?);
        }
        Ok(requests)
    }

    /// Returns a request without a value if the newest version has this one.
    async fn seal_if_new(&self, key: String, value: &[u8]) -> Result<SecretRequest, Status> {
        if value.len() > MAX_SECRET_BYTES {
            let problem = "is larger than 512 KiB; keep the data in a volume or an image, and only its key in a secret";
            return Err(InvalidField::new("value", problem).into());
        }
        let wanted = key.clone();
        let newest = self.driver.read(move |core| core.model().newest_secret(&wanted).cloned()).await?;
        let is_same = newest.is_some_and(|newest| self.unseal(&key, &newest).is_ok_and(|old| old == value));
        let sealed = (!is_same).then(|| self.identity.cluster_key.seal(&secret_purpose(&key), value));
        let (fits_variable, certificate) = (fits_a_variable(value), read_certificate(value));
        Ok(SecretRequest { key, value: sealed, fits_variable, certificate })
    }

    /// Without an operation, only the leader that has committed the version releases it.
    async fn await_release(&self, key: &str) -> Result<(), Status> {
        let (mut changes, deadline) = (self.driver.changes(), Instant::now() + RELEASE_TIMEOUT);
        loop {
            let wanted = key.to_owned();
            let behind = move |core: &Core| {
                core.model().apps_behind_secret(&wanted).next().map(|app| app.current.spec.name.clone())
            };
            let Some(app) = self.driver.read(behind).await? else { return Ok(()) };
            if Instant::now() >= deadline || timeout_at(deadline, changes.changed()).await.is_err() {
                return Err(Status::aborted(format!(
                    "the secret is stored, but app {app} does not use it yet. Set it again"
                )));
            }
        }
    }

    /// Returns the versions that the apps would get as variables, and that cannot be one.
    pub(crate) async fn unfit_secrets(
        &self,
        apps: &[AppRequest],
        set: &[SecretRequest],
    ) -> Result<BTreeSet<u32>, Status> {
        // A new value also replaces one that cannot be unsealed.
        let replaced: BTreeSet<&String> = set.iter().filter(|one| one.value.is_some()).map(|one| &one.key).collect();
        let mut variables = Vec::new();
        for AppRequest { spec, .. } in apps {
            let names = spec.secrets().filter(|(mount, _)| !mount.env.is_empty()).map(|(mount, _)| &mount.name);
            let keys = names.map(|name| object_key(&spec.tenant, name)).filter(|key| !replaced.contains(key));
            variables.extend(keys.map(|key| (spec.name.clone(), key)));
        }
        let find = move |core: &Core| {
            let found = variables.iter().filter_map(|(app, key)| Some((key, core.model().secret_to_apply(app, key)?)));
            let distinct: BTreeMap<_, _> = found.map(|(key, one)| (one.version, (key, one))).collect();
            distinct.into_values().map(|(key, one)| (key.clone(), one.clone())).collect::<Vec<_>>()
        };
        let mut unfit = BTreeSet::new();
        for (key, one) in self.driver.read(find).await? {
            unfit.extend((!fits_a_variable(&self.unseal(&key, &one)?)).then_some(one.version));
        }
        Ok(unfit)
    }

    pub(crate) fn unseal(&self, key: &str, version: &SecretVersion) -> Result<Vec<u8>, Status> {
        let value = self.identity.cluster_key.unseal(&secret_purpose(key), &version.value);
        value.ok_or_else(|| {
            Status::failed_precondition(format!(
                "secret {key} was sealed with another cluster.key; restore that file, or set the secret again"
            ))
        })
    }
}

pub(crate) fn describe(model: &Model, key: &str) -> Secret {
    let (version, at_unix_ms) = model.newest_secret(key).map_or((0, 0), |newest| (newest.version, newest.at.0));
    let ((tenant, name), apps) =
        (split_key(key), model.secret_users(key).map(|app| app.current.spec.name.clone()).collect());
    let apps_in_rollout = model.apps_with_secret_in_rollout(key).map(|app| app.current.spec.name.clone()).collect();
    Secret { tenant: tenant.to_owned(), name: name.to_owned(), version, at_unix_ms, apps, apps_in_rollout }
}

fn fits_a_variable(value: &[u8]) -> bool {
    value.len() <= MAX_VARIABLE_BYTES && str::from_utf8(value).is_ok_and(|text| !text.contains('\0'))
}
