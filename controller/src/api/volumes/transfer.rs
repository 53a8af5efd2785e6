//! Backs up, restores and moves volumes. The data passes through the leader. The old data stays until the log names the new.

use bellows_core::Core;
use bellows_core::model::volumes::VolumeRecord;
use bellows_proto::node::VolumeOperation;
use bellows_proto::operator::VolumeList;
use bellows_proto::types::{End, Input, input::Part};
use bellows_types::{AppId, AppSpec, Fence, NodeId};
use tokio_stream::StreamExt;
use tonic::Status;

use super::{Volumes, record, result_of, unknown};
use crate::api::Services;
use crate::calls::ReplyBody;
use crate::status::ResponseStream;

type Backup = ResponseStream<Vec<u8>>;

struct Transfer {
    fence: Fence,
    app: Option<AppId>,
    before: Volumes,
    to: NodeId,
    description: String,
}

impl Services {
    pub(in crate::api) async fn export_volume(&self, key: &str) -> Result<Backup, Status> {
        let wanted = key.to_owned();
        let volume = self
            .driver
            .read(move |core| core.model().volumes.get(&wanted).copied())
            .await?
            .ok_or_else(|| unknown(key))?;
        let replies = self.open_volume(volume.node, key, VolumeOperation::Export, 0)?;
        Ok(Box::pin(
            replies.map(|reply| Ok(if let Some(ReplyBody::Data(data)) = reply?.body { data } else { Vec::new() })),
        ))
    }

    /// Restores a backup, or without one moves the volume. It runs in a task, so that the app starts again even if the client goes away.
    pub(in crate::api) async fn transfer_volume(
        self,
        by: String,
        key: String,
        node: String,
        backup: Option<Backup>,
    ) -> Result<VolumeList, Status> {
        let run = async move {
            self.group.use_feature_level_2().await?;
            let (_alone, wanted, is_restore) = (self.lock_volumes().await?, key.clone(), backup.is_some());
            let plan = self.driver.read(move |core| Transfer::plan(core, &wanted, &node, is_restore)).await??;
            let paused = plan
                .before
                .iter()
                .map(|(key, volume)| (key.clone(), VolumeRecord { paused_by: Some(plan.fence), ..*volume }));
            self.set_volumes(&by, paused.collect(), "locked for a transfer").await?;
            match self.copy_all(&plan, &key, backup).await {
                Ok(after) => self.set_volumes(&by, after, &plan.description).await?,
                Err(status) => {
                    return self
                        .set_volumes(&by, plan.before, "unlocked after a failed transfer")
                        .await
                        .and(Err(status));
                }
            }
            for (key, old) in plan.before.iter().filter(|(_, old)| old.node != plan.to) {
                if let Err(status) = self.call_volume(old.node, key, VolumeOperation::Remove, 0).await {
                    tracing::warn!(key, node = %old.node, error = status.message(), "the old copy of a volume stays in that agent's state folder");
                }
            }
            self.list_volumes(move |listed| listed == key || plan.before.contains_key(listed)).await
        };
        tokio::spawn(run).await.map_err(|panic| Status::internal(panic.to_string()))?
    }

    async fn copy_all(&self, plan: &Transfer, key: &str, backup: Option<Backup>) -> Result<Volumes, Status> {
        let mut changes = self.driver.changes();
        while !plan.before.is_empty() && self.has_replicas(plan).await? && changes.changed().await.is_ok() {}
        let mut after = Volumes::new();
        if let Some(backup) = backup {
            after.insert(key.to_owned(), self.import(plan, key, backup).await?);
        } else {
            for key in plan.before.keys() {
                after.insert(key.clone(), self.import(plan, key, self.export_volume(key).await?).await?);
            }
        }
        self.has_replicas(plan).await.map(|_| after)
    }

    /// Fails if another leader may have started the app again.
    async fn has_replicas(&self, &Transfer { fence, app, .. }: &Transfer) -> Result<bool, Status> {
        let read = move |core: &Core| {
            let state = core.state().filter(|state| state.fence == fence)?;
            Some(
                app.and_then(|app| state.apps.get(&app))
                    .is_some_and(|status| status.counts.alive() > 0 || status.assumed > 0 && !state.is_accounted()),
            )
        };
        self.driver.read(read).await?.ok_or_else(|| Status::aborted("the leader changed during the transfer; retry"))
    }

    async fn import(&self, plan: &Transfer, key: &str, mut backup: Backup) -> Result<VolumeRecord, Status> {
        let call = self.open_volume(
            plan.to,
            key,
            VolumeOperation::Import,
            plan.before.get(key).map_or(0, |volume| volume.size.0),
        )?;
        let input = call.input();
        // When the agent takes no more, its result says why.
        while let Some(data) = backup.try_next().await?
            && input.send(Input { part: Some(Part::Data(data)) }).await
        {}
        input.send(Input { part: Some(Part::End(End {})) }).await;
        Ok(record(plan.to, result_of(call).await?))
    }
}

impl Transfer {
    fn plan(core: &Core, key: &str, node: &str, is_restore: bool) -> Result<Self, Status> {
        let (model, view, none) = (core.model(), core.view(), AppSpec::default());
        let state = core.state().ok_or_else(|| Status::unavailable("this controller no longer leads; retry"))?;
        let (own, app) = (model.volumes.get_key_value(key), model.volume_user(key));
        if own.is_none() && !is_restore {
            return Err(unknown(key));
        }
        let all: Vec<_> = own
            .into_iter()
            .chain(app.into_iter().flat_map(|app| app.active_specs()).flat_map(|spec| model.volumes_of(spec)))
            .collect();
        // A restore goes to the node of the app's volumes, unless that is gone.
        let home = all
            .iter()
            .map(|(_, volume)| volume.node)
            .find(|node| state.node(*node).is_some_and(|status| status.live_session().is_some()));
        let able = view.nodes_for_volumes(app.map_or(&none, |app| &app.current.spec));
        let candidates = match (is_restore, home) {
            (true, Some(home)) => vec![home],
            _ => able.into_iter().filter(|node| Some(*node) != home).chain(home.filter(|_| !node.is_empty())).collect(),
        };
        let Some(to) =
            candidates.iter().copied().find(|candidate| node.is_empty() || view.node_name(*candidate) == node)
        else {
            let possible: Vec<_> = candidates.iter().take(10).map(|node| view.node_name(*node)).collect();
            return Err(Status::failed_precondition(format!(
                "volume {key} needs an active node with room for its app; possible nodes: [{}]",
                possible.join(", ")
            )));
        };
        let affected =
            all.into_iter().filter(|(other, volume)| if is_restore { *other == key } else { volume.node != to });
        let before = affected.map(|(key, volume)| (key.clone(), VolumeRecord { paused_by: None, ..*volume })).collect();
        let description = format!("{} to {}", if is_restore { "restored" } else { "moved" }, view.node_name(to));
        Ok(Self { fence: state.fence, app: app.map(|app| app.id), before, to, description })
    }
}
