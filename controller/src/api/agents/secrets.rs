//! Streams the secrets of an app to a node that runs it.

use crate::services::Services;
use crate::status::ResponseStream;
use bellows_core::Core;
use bellows_core::model::secrets::SecretVersion;
use bellows_core::model::{object_key, split_key};
use bellows_proto::node::{AppSecrets, SecretValue, WatchSecretsRequest};
use bellows_types::{AppId, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;
use tonic::Status;

/// A node forgets an app's secrets at most this long after its last replica.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

impl Services {
    pub(crate) fn watch_secrets(&self, node: NodeId, request: WatchSecretsRequest) -> ResponseStream<AppSecrets> {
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
        revisions.iter().flat_map(|revision| revision.spec.secrets()).filter(|(_, version)| seen.insert(*version));
    let keys = mounts.map(|(mount, version)| (object_key(&request.tenant, &mount.name), version));
    Ok((
        app.id,
        keys.filter_map(|(key, version)| core.model().secret_version(&key, version).cloned().map(|found| (key, found)))
            .collect(),
    ))
}
