//! Creates, lists and removes volumes. A volume is on its node's disk before the log names it.

mod transfer;

use std::collections::BTreeMap;
use std::time::Duration;

use bellows_core::Core;
use bellows_core::model::command::Change;
use bellows_core::model::volumes::VolumeRecord;
use bellows_core::model::{object_key, split_key};
use bellows_proto::node::{VolumeCall, VolumeOperation, VolumeSize};
use bellows_proto::operator::{Volume, VolumeList};
use bellows_types::{AppSpec, Bytes, NodeId};
use futures_util::StreamExt;
use tokio::sync::MutexGuard;
use tokio::time::timeout;
use tonic::Status;

use super::Services;
use crate::calls::{CallBody, OpenCall, ReplyBody};

const MAX_TRIED_NODES: usize = 8;
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);

type Volumes = BTreeMap<String, VolumeRecord>;

impl Services {
    pub(super) async fn lock_volumes(&self) -> Result<MutexGuard<'_, ()>, Status> {
        timeout(LOCK_TIMEOUT, self.locks.volumes.lock())
            .await
            .map_err(|_| Status::aborted("a volume is being moved or restored; retry when that has ended"))
    }

    /// Creates and enlarges an app's volumes.
    pub(super) async fn provide_volumes(&self, by: &str, spec: &AppSpec) -> Result<(), Status> {
        let app = spec.clone();
        let read = move |core: &Core| {
            let nodes =
                core.model().volume_node(&app).map_or_else(|| core.view().nodes_for_volumes(&app), |node| vec![node]);
            let nodes: Vec<_> =
                nodes.into_iter().take(MAX_TRIED_NODES).map(|node| (node, core.view().node_name(node))).collect();
            (nodes, core.model().volumes_of(&app).map(|(key, volume)| (key.clone(), *volume)).collect::<Volumes>())
        };
        let (nodes, known) = self.driver.read(read).await?;
        let mut problem =
            "volumes: no node can run this app now; add or upgrade a node, or change `resources` or `constraints`"
                .to_owned();
        'nodes: for (node, name) in nodes {
            let mut changed = Volumes::new();
            // The largest first: it is the most likely not to fit.
            let mut mounts: Vec<_> = spec.mounts.volumes.iter().enumerate().collect();
            mounts.sort_by_key(|(_, mount)| std::cmp::Reverse(mount.size_bytes));
            for (index, mount) in mounts {
                let key = object_key(&spec.tenant, &mount.name);
                if known.get(&key).is_some_and(|volume| volume.size.0 >= mount.size_bytes) {
                    continue;
                }
                match self.call_volume(node, &key, VolumeOperation::Ensure, mount.size_bytes).await {
                    Ok(size) => drop(changed.insert(key, record(node, size))),
                    Err(status) => {
                        problem = format!(
                            "volumes[{index}].size: {name} cannot provide volume {}: {}; lower the size, or make room",
                            mount.name,
                            status.message()
                        );
                        if changed.is_empty() {
                            continue 'nodes;
                        }
                        // What exists is listed, so that it can be used or removed.
                        self.set_volumes(by, changed, &format!("provided on {name}")).await?;
                        break 'nodes;
                    }
                }
            }
            return self.set_volumes(by, changed, &format!("provided on {name}")).await;
        }
        Err(Status::failed_precondition(problem))
    }

    pub(super) async fn list_volumes(
        &self,
        selected: impl Fn(&str) -> bool + Send + 'static,
    ) -> Result<VolumeList, Status> {
        let read = move |core: &Core| {
            let row = |(key, volume): (&String, &VolumeRecord)| {
                let ((tenant, name), app) = (
                    split_key(key),
                    core.model().volume_user(key).map(|app| app.current.spec.name.clone()).unwrap_or_default(),
                );
                (
                    volume.node,
                    Volume {
                        tenant: tenant.to_owned(),
                        name: name.to_owned(),
                        node: core.view().node_name(volume.node),
                        size_bytes: volume.size.0,
                        used_bytes: None,
                        app,
                    },
                )
            };
            core.model().volumes.iter().filter(|(key, _)| selected(key)).map(row).collect::<Vec<_>>()
        };
        let measure = |(node, volume): (NodeId, Volume)| async move {
            let size = timeout(
                MEASURE_TIMEOUT,
                self.call_volume(node, &object_key(&volume.tenant, &volume.name), VolumeOperation::Unspecified, 0),
            )
            .await;
            Volume { used_bytes: size.ok().and_then(Result::ok).map(|size| size.used_bytes), ..volume }
        };
        Ok(VolumeList {
            volumes: futures_util::stream::iter(self.driver.read(read).await?)
                .map(measure)
                .buffered(64)
                .collect()
                .await,
        })
    }

    pub(super) async fn remove_volume(&self, by: &str, key: String) -> Result<(), Status> {
        let (_alone, wanted) = (self.lock_volumes().await?, key.clone());
        let read = move |core: &Core| match (core.model().volumes.get(&wanted), core.model().volume_user(&wanted)) {
            (None, _) => Err(unknown(&wanted)),
            (_, Some(app)) => Err(Status::failed_precondition(format!(
                "app {} uses volume {wanted}; change or remove the app first",
                app.current.spec.name
            ))),
            (Some(volume), None) => Ok(core.model().nodes.get(&volume.node).map(|node| node.id)),
        };
        if let Some(node) = self.driver.read(read).await?? {
            self.call_volume(node, &key, VolumeOperation::Remove, 0).await?;
        }
        self.commit(
            by,
            Change::SetVolumes { description: format!("volume {key} removed"), volumes: [(key, None)].into() },
        )
        .await
    }

    async fn set_volumes(&self, by: &str, volumes: Volumes, what: &str) -> Result<(), Status> {
        if volumes.is_empty() {
            return Ok(());
        }
        let description = format!("volume {} {what}", volumes.keys().cloned().collect::<Vec<_>>().join(" and "));
        self.commit(
            by,
            Change::SetVolumes {
                volumes: volumes.into_iter().map(|(key, volume)| (key, Some(volume))).collect(),
                description,
            },
        )
        .await
    }

    fn open_volume(
        &self,
        node: NodeId,
        key: &str,
        operation: VolumeOperation,
        size_bytes: u64,
    ) -> Result<OpenCall, Status> {
        let (tenant, name) = split_key(key);
        let call =
            VolumeCall { tenant: tenant.to_owned(), name: name.to_owned(), operation: operation.into(), size_bytes };
        // Another controller would not reach the node either.
        self.calls.open(node, CallBody::Volume(call)).map_err(|status| Status::failed_precondition(status.message()))
    }

    async fn call_volume(
        &self,
        node: NodeId,
        key: &str,
        operation: VolumeOperation,
        size_bytes: u64,
    ) -> Result<VolumeSize, Status> {
        result_of(self.open_volume(node, key, operation, size_bytes)?).await
    }
}

async fn result_of(mut call: OpenCall) -> Result<VolumeSize, Status> {
    match call.next().await.transpose()?.and_then(|reply| reply.body) {
        Some(ReplyBody::Volume(size)) => Ok(size),
        _ => Ok(VolumeSize::default()),
    }
}

fn record(node: NodeId, size: VolumeSize) -> VolumeRecord {
    VolumeRecord { node, size: Bytes(size.size_bytes), paused_by: None }
}

fn unknown(key: &str) -> Status {
    Status::not_found(format!("there is no volume {key}; `bellows volume ls` lists them"))
}
