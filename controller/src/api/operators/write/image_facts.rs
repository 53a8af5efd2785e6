//! Gives admission what it needs to complete an app from its image.

use std::time::Duration;

use bellows_core::Core;
use bellows_core::admission::check_unsaved_files;
use bellows_core::input::{AppRequest, ImageFacts, Lifecycle};
use bellows_core::model::object_key;
use bellows_proto::node::CopyCall;
use bellows_proto::types::{Copy, ImageVolumes};
use bellows_types::{NodeId, ReplicaId};
use futures_util::{StreamExt, TryStreamExt, stream};
use tonic::Status;

use crate::auth::ApiCall;
use crate::calls::CallBody;
use crate::images::config::name_volumes;
use crate::services::Services;
use crate::status::status_of_refusal;
use crate::tasks::data_of;

/// For all folders of a request. One that is not examined in time counts as having files.
const EXAMINATION_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_PARALLEL: usize = 4;
/// The archive of an empty folder has one header and two blocks of zeros.
const EMPTY_ARCHIVE_BYTES: usize = 3 * 512;

pub(super) fn add_image_facts(
    app: &mut AppRequest,
    facts: Option<ImageFacts>,
    volumes: Option<ImageVolumes>,
) -> Result<(), Status> {
    // Without the config, the app would lose its health check and its volumes.
    if facts.is_none() && (volumes.is_some() || app.spec.template.like_docker.is_some()) {
        let image = &app.spec.template.main.image;
        return Err(Status::failed_precondition(format!(
            "cannot read the config of image {image}; load it again, or run `bellows apply --pull`. Nothing was changed"
        )));
    }
    app.image = facts.unwrap_or_default();
    if let Some(volumes) = volumes {
        name_volumes(&mut app.image, &volumes);
    }
    Ok(())
}

impl Services {
    /// Returns what an app runs, with the facts of its image.
    pub(super) async fn running_app(&self, app: (String, String)) -> Result<AppRequest, Status> {
        let spec = *self.find_app(app).await?.serving().spec.clone();
        let facts =
            self.images.facts(&spec.template.main.image_manifests.to_digests(&spec.template.main.image_digest)).await;
        Ok(AppRequest { image: facts.unwrap_or_default(), ..spec.into() })
    }

    /// Fails if replacing the app's replica would delete files in its image's `VOLUME`s.
    pub(super) async fn check_unsaved_files(
        &self,
        by: &ApiCall,
        (tenant, name): (String, String),
    ) -> Result<(), Status> {
        let mut apps = [self.running_app((tenant.clone(), name.clone())).await?];
        // Only folders with a new volume are examined, and no volume has such a name.
        name_volumes(&mut apps[0].image, &ImageVolumes::default());
        self.find_empty_folders(by, &mut apps).await?;
        let [AppRequest { image, .. }] = apps;
        let check = move |core: &Core| {
            let app = core.model().find_app(&tenant, &name)?;
            core.view().cluster().map_or(Ok(()), |view| check_unsaved_files(&view, app, &image))
        };
        self.driver.read(check).await?.map_err(|refusal| status_of_refusal(&refusal))
    }

    /// Marks the folders that get a new volume, and in which no running replica has files.
    pub(super) async fn find_empty_folders(&self, by: &ApiCall, apps: &mut [AppRequest]) -> Result<(), Status> {
        let mut wanted = Vec::new();
        for (index, AppRequest { spec, image, .. }) in apps.iter().enumerate() {
            let volumes = image.folders.iter().filter_map(|folder| folder.volume.clone());
            wanted.extend(volumes.map(|volume| (index, spec.tenant.clone(), spec.name.clone(), volume)));
        }
        if wanted.is_empty() {
            return Ok(());
        }
        let locate = move |core: &Core| {
            let is_new = |tenant: &str, name: &str| !core.model().volumes.contains_key(&object_key(tenant, name));
            let new = wanted.into_iter().filter(|(_, tenant, _, (volume, _))| is_new(tenant, &volume.name));
            new.filter_map(|(index, tenant, app, (volume, _))| {
                Some((index, replicas_with_files(core, &tenant, &app, &volume.path)?, volume.path))
            })
            .collect::<Vec<_>>()
        };
        let examine = |(index, replicas, path): (usize, Vec<_>, String)| async move {
            for replica in replicas {
                self.is_empty(by, replica, &path).await.then_some(())?;
            }
            Some((index, path))
        };
        let examined = stream::iter(self.driver.read(locate).await?).map(examine).buffer_unordered(MAX_PARALLEL);
        let results: Vec<_> = examined.take_until(tokio::time::sleep(EXAMINATION_TIMEOUT)).collect().await;
        for (index, path) in results.into_iter().flatten() {
            apps[index].image.folders.iter_mut().for_each(|folder| folder.is_empty |= folder.path == path);
        }
        Ok(())
    }

    /// Returns false if it is unknown.
    async fn is_empty(&self, by: &ApiCall, (replica, node): (ReplicaId, NodeId), path: &str) -> bool {
        let copy = Copy { path: path.to_owned(), ..Copy::default() };
        let call = CallBody::Copy(CopyCall { replica: Some(replica.into()), copy: Some(copy) });
        let Ok(call) = self.calls_of(by).open(node, call) else { return false };
        let mut data = Box::pin(data_of(call));
        let mut archive = Vec::new();
        while archive.len() <= EMPTY_ARCHIVE_BYTES {
            match data.try_next().await {
                Ok(Some(more)) => archive.extend(more),
                Ok(None) => {
                    return archive
                        .get(..512)
                        .is_some_and(|top| tar::Header::from_byte_slice(top).entry_type().is_dir());
                }
                // Agents have no code for this error.
                Err(status) => return status.message().contains(&format!("there is no {path} in the replica")),
            }
        }
        false
    }
}

/// Returns the app's replicas whose program has started: one, or two during a rollout. `None` if the path is a mount.
fn replicas_with_files(core: &Core, tenant: &str, app: &str, path: &str) -> Option<Vec<(ReplicaId, NodeId)>> {
    let view = core.view();
    let app = view.find_app(tenant, app)?;
    let cluster = view.cluster().filter(|cluster| !cluster.may_miss_replicas())?;
    if app.serving().spec.template.main.mounts.covers(path) {
        return None;
    }
    let started = cluster.replicas_of(app.id).map(|(_, replica)| replica).filter(|replica| {
        replica.observed.attempt > 1 || matches!(replica.observed.lifecycle, Lifecycle::Running | Lifecycle::Stopping)
    });
    Some(started.map(|replica| (replica.id, replica.node)).collect())
}
