//! Secrets of apps. They are sealed before they enter the log, and opened only for nodes that run their app.

use std::collections::BTreeSet;
use std::time::Duration;

use bellows_core::Core;
use bellows_core::model::command::Change;
use bellows_core::model::secrets::{SecretVersion, secret_purpose};
use bellows_core::model::{App, Model, object_key, split_key, with_tenant_flag};
use bellows_proto::node::{AppSecrets, SecretValue, WatchSecretsRequest};
use bellows_proto::operator::Secret;
use bellows_types::app::mounts::MAX_SECRET_BYTES;
use bellows_types::wire::InvalidField;
use bellows_types::{AppId, AppSpec, NodeId};
use tonic::Status;

use super::Services;
use super::releases::with_wanted;
use crate::status::ResponseStream;

const MAX_VARIABLE_BYTES: usize = 32 << 10;
/// A node forgets an app's secrets at most this long after its last replica.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

impl Services {
    /// Setting the same value again completes an interrupted change.
    pub(super) async fn set_secret(&self, by: &str, key: String, value: Vec<u8>) -> Result<Secret, Status> {
        if value.len() > MAX_SECRET_BYTES {
            return Err(InvalidField::new(
                "value",
                "is larger than 512 KiB; keep the data in a volume or an image, and only its key in a secret",
            )
            .into());
        }
        let ((users, newest), name) = (self.users_and_newest(&key).await?, split_key(&key).1);
        for spec in users.iter().map(|app| &app.current.spec) {
            if !fits_a_variable(&value)
                && spec.mounts.secrets.iter().any(|mount| mount.name == name && !mount.env.is_empty())
            {
                return Err(not_a_variable("value", name, &spec.name));
            }
        }
        self.group.use_feature_level_2().await?;
        if !newest.is_some_and(|newest| self.unseal(&key, &newest).is_ok_and(|old| old == value)) {
            let (_no_release, value) =
                (self.locks.secrets.write().await, Some(self.identity.cluster_key.seal(&secret_purpose(&key), &value)));
            self.commit(by, Change::SetSecret { key: key.clone(), value }).await?;
        }
        for app in self.users_and_newest(&key).await?.0 {
            let mut spec = with_wanted(*app.current.spec.clone(), &app);
            spec.mounts.secrets.iter_mut().filter(|mount| mount.name == name).for_each(|mount| mount.version = 0);
            self.release(by, "", spec, Some(app.generation.0)).await.map_err(|status| {
                let (app, cause) = (&app.current.spec.name, status.message());
                Status::new(
                    status.code(),
                    format!("the secret is stored, but app {app} does not use it yet: {cause}. Set it again"),
                )
            })?;
        }
        self.driver.read(move |core| describe(core.model(), &key)).await
    }

    pub(super) async fn remove_secret(&self, by: &str, key: String) -> Result<(), Status> {
        let _no_release = self.locks.secrets.write().await;
        let (users, newest) = self.users_and_newest(&key).await?;
        newest.ok_or_else(|| Status::not_found(format!("there is no secret {key}; `bellows secret ls` lists them")))?;
        if let Some(app) = users.first() {
            return Err(Status::failed_precondition(format!(
                "app {} uses secret {key}; change or remove the app first",
                app.current.spec.name
            )));
        }
        self.commit(by, Change::SetSecret { key, value: None }).await
    }

    /// Checks an app's secrets, and replaces version 0 by the newest one.
    pub(super) async fn resolve_secrets(&self, spec: &mut AppSpec) -> Result<(), Status> {
        for (index, mount) in spec.mounts.secrets.iter_mut().enumerate() {
            let (key, field, version) =
                (object_key(&spec.tenant, &mount.name), format!("spec.secrets[{index}]"), mount.version);
            let wanted = key.clone();
            let found =
                self.driver.read(move |core| find(core.model(), &wanted, version)).await?.ok_or_else(
                    || match version {
                        0 => InvalidField::new(
                            &*field,
                            format!(
                                "there is no secret {key}; run `bellows secret set {}`",
                                with_tenant_flag(&spec.tenant, &mount.name)
                            ),
                        ),
                        _ => InvalidField::new(
                            &*field,
                            format!("version {version} of secret {key} was removed; apply the app's file instead"),
                        ),
                    },
                )?;
            if !mount.env.is_empty() && !fits_a_variable(&self.unseal(&key, &found)?) {
                return Err(not_a_variable(&field, &mount.name, &spec.name));
            }
            mount.version = found.version;
        }
        Ok(())
    }

    pub(super) fn watch_secrets(&self, node: NodeId, request: WatchSecretsRequest) -> ResponseStream<AppSecrets> {
        let state = (self.clone(), request, self.telemetry.app_changes.subscribe(), None);
        Box::pin(futures_util::stream::try_unfold(state, move |(services, request, mut changes, sent)| async move {
            loop {
                let asked = request.clone();
                let (app, versions) = services.driver.read(move |core| needed_on(core, node, &asked)).await??;
                let numbers = Some(versions.iter().map(|(_, one)| one.version).collect::<Vec<_>>());
                if numbers != sent {
                    let open = |(key, one): &(String, SecretVersion)| {
                        Ok(SecretValue {
                            name: split_key(key).1.to_owned(),
                            version: one.version,
                            value: services.unseal(key, one)?,
                        })
                    };
                    let values = versions.iter().map(open).collect::<Result<_, Status>>()?;
                    return Ok(Some((AppSecrets { values }, (services, request, changes, numbers))));
                }
                tokio::select! {
                    () = async { while changes.recv().await.is_ok_and(|changed| changed != app) {} } => {}
                    () = tokio::time::sleep(CHECK_INTERVAL) => {}
                    () = services.driver.stopped() => return Ok(None),
                }
            }
        }))
    }

    async fn users_and_newest(&self, key: &str) -> Result<(Vec<App>, Option<SecretVersion>), Status> {
        let key = key.to_owned();
        self.driver
            .read(move |core| (core.model().secret_users(&key).cloned().collect(), find(core.model(), &key, 0)))
            .await
    }

    fn unseal(&self, key: &str, version: &SecretVersion) -> Result<Vec<u8>, Status> {
        let value = self.identity.cluster_key.unseal(&secret_purpose(key), &version.value);
        value.ok_or_else(|| {
            Status::failed_precondition(format!(
                "secret {key} was sealed with another cluster.key; restore that file, or set the secret again"
            ))
        })
    }
}

/// Version 0 is the newest.
fn find(model: &Model, key: &str, version: u32) -> Option<SecretVersion> {
    model.secrets.get(key)?.iter().rfind(|one| version == 0 || one.version == version).cloned()
}

pub(super) fn describe(model: &Model, key: &str) -> Secret {
    let (version, at_unix_ms) = find(model, key, 0).map_or((0, 0), |newest| (newest.version, newest.at.0));
    let ((tenant, name), apps) =
        (split_key(key), model.secret_users(key).map(|app| app.current.spec.name.clone()).collect());
    Secret { tenant: tenant.to_owned(), name: name.to_owned(), version, at_unix_ms, apps }
}

fn needed_on(
    core: &Core,
    node: NodeId,
    request: &WatchSecretsRequest,
) -> Result<(AppId, Vec<(String, SecretVersion)>), Status> {
    let denied = || Status::permission_denied("this node does not run the app");
    core.state()
        .and_then(|state| state.node(node)?.live_session())
        .ok_or_else(|| Status::unavailable("this node has no session with this leader yet"))?;
    let app = core.view().find_app(&request.tenant, &request.app).ok_or_else(denied)?;
    let revisions =
        Some(core.view().revisions_on(node, app)).filter(|revisions| !revisions.is_empty()).ok_or_else(denied)?;
    let mut seen = BTreeSet::new();
    let mounts =
        revisions.iter().flat_map(|revision| &revision.spec.mounts.secrets).filter(|mount| seen.insert(mount.version));
    let keys = mounts.map(|mount| (object_key(&request.tenant, &mount.name), mount.version));
    Ok((
        app.id,
        keys.filter_map(|(key, version)| find(core.model(), &key, version).map(|found| (key, found))).collect(),
    ))
}

fn fits_a_variable(value: &[u8]) -> bool {
    value.len() <= MAX_VARIABLE_BYTES && str::from_utf8(value).is_ok_and(|text| !text.contains('\0'))
}

fn not_a_variable(field: &str, secret: &str, app: &str) -> Status {
    InvalidField::new(field, format!("secret {secret} is binary or larger than 32 KiB, but app {app} wants it as a variable; remove `env` to mount it as a file")).into()
}
