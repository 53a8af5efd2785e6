//! Secrets of apps. They are sealed before they enter the log, and opened only for nodes that run their app.

use std::collections::BTreeSet;
use std::time::Duration;

use bellows_core::Core;
use bellows_core::input::{AppRequest, Request};
use bellows_core::model::command::Outcome;
use bellows_core::model::operations::OperationPhase;
use bellows_core::model::secrets::{SecretVersion, secret_purpose};
use bellows_core::model::{Model, object_key, split_key};
use bellows_proto::operator::Secret;
use bellows_types::app::mounts::MAX_SECRET_BYTES;
use bellows_types::wire::InvalidField;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::auth::ApiCall;
use crate::certificates::read_certificate;
use crate::services::Services;

const MAX_VARIABLE_BYTES: usize = 32 << 10;
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

impl Services {
    /// Returns when all apps have a revision with the new version. Setting the same value again completes a cancelled rollout.
    pub(crate) async fn set_secret(&self, by: &ApiCall, key: String, value: Vec<u8>) -> Result<Secret, Status> {
        if value.len() > MAX_SECRET_BYTES {
            let problem = "is larger than 512 KiB; keep the data in a volume or an image, and only its key in a secret";
            return Err(InvalidField::new("value", problem).into());
        }
        let wanted = key.clone();
        let newest = self.driver.read(move |core| core.model().newest_secret(&wanted).cloned()).await?;
        let is_same = newest.is_some_and(|newest| self.unseal(&key, &newest).is_ok_and(|old| old == value));
        let sealed = (!is_same).then(|| self.identity.cluster_key.seal(&secret_purpose(&key), &value));
        let (fits_variable, certificate) = (fits_a_variable(&value), read_certificate(&value));
        let request = Request::SetSecret { key: key.clone(), value: sealed, fits_variable, certificate };
        match self.request(by, "", request).await? {
            Outcome::Operation { id } => drop(self.await_operation(id, OperationPhase::has_ended).await?),
            _ => self.await_release(&key).await?,
        }
        self.driver.read(move |core| describe(core.model(), &key)).await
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

    /// Returns the newest versions of those secrets that the apps want as variables and that cannot be one.
    pub(crate) async fn unfit_secrets(&self, apps: &[AppRequest]) -> Result<BTreeSet<u32>, Status> {
        let mounts = apps
            .iter()
            .flat_map(|app| app.spec.template.main.mounts.secrets.iter().map(move |mount| (&app.spec.tenant, mount)));
        let keys: BTreeSet<String> = mounts
            .filter(|(_, mount)| !mount.env.is_empty())
            .map(|(tenant, mount)| object_key(tenant, &mount.name))
            .collect();
        let newest = move |core: &Core| {
            keys.into_iter()
                .filter_map(|key| core.model().newest_secret(&key).cloned().map(|newest| (key, newest)))
                .collect::<Vec<_>>()
        };
        let mut unfit = BTreeSet::new();
        for (key, newest) in self.driver.read(newest).await? {
            unfit.extend((!fits_a_variable(&self.unseal(&key, &newest)?)).then_some(newest.version));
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
    Secret { tenant: tenant.to_owned(), name: name.to_owned(), version, at_unix_ms, apps }
}

fn fits_a_variable(value: &[u8]) -> bool {
    value.len() <= MAX_VARIABLE_BYTES && str::from_utf8(value).is_ok_and(|text| !text.contains('\0'))
}
