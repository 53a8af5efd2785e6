//! Reads the `VOLUME`s of stored apps for the core, which gives these apps what `apply` gives them today.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bellows_core::Core;
use bellows_core::input::{Request, Requester};
use bellows_types::{AppId, Generation, ManifestDigests};
use tonic::Status;

use crate::services::Services;
use crate::status::accepted;

const INTERVAL: Duration = Duration::from_millis(250);
/// Between passes: for apps that have failed, such as for lack of disk space, and until the upgrade is complete.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

struct StoredService {
    id: AppId,
    generation: Generation,
    name: String,
    images: Vec<ManifestDigests>,
    /// The `VOLUME`s that the core knows of.
    noted: Vec<String>,
}

/// Returns when all apps are complete. At the latest feature level, admission completes each further one.
pub(crate) async fn complete_stored_apps(services: Services) {
    let mut complete = BTreeSet::new();
    let mut reported = BTreeSet::new();
    let mut folders = BTreeMap::new();
    let mut last_pass: Option<(Instant, bool)> = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        if !services.driver.leads() {
            continue;
        }
        // These fail if this controller has just lost its leadership.
        let Ok(Some(may_complete)) = services.driver.read(may_complete).await else { continue };
        if last_pass.is_some_and(|(at, did)| did == may_complete && at.elapsed() < RETRY_INTERVAL) {
            continue;
        }
        let Ok(stored) = services.driver.read(stored_services).await else { continue };
        folders.retain(|_, read: &mut Option<Vec<String>>| read.is_some());
        // The core keeps the folders of an app that `bellows scale` has enlarged, until it has one replica again.
        let open: Vec<_> = stored.iter().filter(|app| !complete.contains(&app.id) || !app.noted.is_empty()).collect();
        if may_complete && open.is_empty() {
            return;
        }
        for app in open {
            match complete_app(&services, app, &mut folders, may_complete).await {
                Ok(()) => complete.extend(may_complete.then_some(app.id)),
                Err(status) if reported.insert((app.id, status.message().to_owned())) => {
                    tracing::warn!(app = app.name, cause = status.message(), "cannot add volumes for its image yet");
                }
                Err(_) => {}
            }
        }
        last_pass = Some((Instant::now(), may_complete));
    }
}

/// Lets a new leader know the folders of all stored apps before it admits a request, which may stop one.
pub(crate) async fn note_folders(services: &Services) -> Result<(), Status> {
    if services.peers.group().stores_new_data() {
        return Ok(());
    }
    let mut noted_under = services.folders_noted_under.lock().await;
    let fence = services.driver.read(|core| core.state().map(|state| state.fence)).await?;
    if *noted_under != fence {
        let mut folders = BTreeMap::new();
        for app in services.driver.read(stored_services).await? {
            if let Err(status) = complete_app(services, &app, &mut folders, false).await {
                tracing::debug!(app = app.name, cause = status.message(), "its folders are left to a later pass");
            }
        }
        *noted_under = fence;
    }
    Ok(())
}

/// Until a volume can be stored and has a node to go to, the core only notes the folders. `None` while it takes no requests.
fn may_complete(core: &Core) -> Option<bool> {
    core.is_ready().then(|| core.model().group.stores_new_data() && !core.model().nodes.is_empty())
}

fn stored_services(core: &Core) -> Vec<StoredService> {
    let services = core.model().apps.values().filter(|app| app.run.is_none() && app.current.spec.job().is_none());
    let stored = services.map(|app| StoredService {
        id: app.id,
        generation: app.generation,
        name: format!("{}/{}", app.current.spec.tenant, app.current.spec.name),
        images: app
            .active_specs()
            .map(|spec| spec.template.main.image_manifests.to_digests(&spec.template.main.image_digest))
            .collect(),
        noted: core
            .state()
            .and_then(|state| state.apps.get(&app.id))
            .map(|status| status.image_folders.clone())
            .unwrap_or_default(),
    });
    stored.collect()
}

/// `known` has the folders of the images that were read, or `None` if that has failed.
async fn complete_app(
    services: &Services,
    app: &StoredService,
    known: &mut BTreeMap<ManifestDigests, Option<Vec<String>>>,
    may_complete: bool,
) -> Result<(), Status> {
    let mut folders = BTreeSet::new();
    for image in &app.images {
        if !known.contains_key(image) {
            known.insert(image.clone(), services.images.facts(image).await.map(|facts| facts.folders));
        }
        folders.extend(known[image].clone().ok_or_else(|| Status::not_found("no controller has the image's config"))?);
    }
    if folders.iter().eq(&app.noted) && (folders.is_empty() || !may_complete) {
        return Ok(());
    }
    let request =
        Request::CompleteStoredApp { app: app.id, generation: app.generation, folders: folders.into_iter().collect() };
    accepted(services.driver.request(Requester::Controller("the leader".to_owned()), "", request).await?).map(drop)
}
