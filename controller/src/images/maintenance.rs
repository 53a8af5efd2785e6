//! Completes, prunes and verifies the controller's store, and asks the nodes to do the same with theirs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bellows_core::Core;
use bellows_core::input::Request;
use bellows_image::{Digest, GcPolicy, GcReport};
use bellows_proto::node::{PruneCall, VerifyCall};
use bellows_proto::operator::StoreReports;
use bellows_proto::types::StoreReport;
use bellows_types::image_name::{is_packed_files_name, short_name};
use bellows_types::{Architecture, Millis, NodeId, Timestamp};
use futures_util::StreamExt;
use futures_util::future::join_all;
use tonic::Status;

use super::ImageService;
use crate::auth::ApiCall;
use crate::calls::{CallBody, CallHub, ReplyBody};

const INTERVAL: Duration = Duration::from_secs(60);
const COPY_INTERVAL: Duration = Duration::from_millis(500);
/// Complete images are checked again after ten minutes.
const RECHECK_ROUNDS: u64 = 1_200;
/// Replicas wait for the nodes' downloads, so these go first.
const HEAD_START_OF_NODES: Duration = Duration::from_secs(3);
/// Pulled images that no app uses are removed this long after their pull: seven days.
const MAX_AGE: Millis = Millis(7 * 24 * 3_600_000);
/// The same under disk pressure: ten minutes, to apply an app after `image pull`.
const MIN_AGE: Millis = Millis(600_000);
/// An upload sends blobs first and the name last. The largest blob (16 GiB) takes one hour at 40 Mbit/s.
pub(super) const UPLOAD_GRACE: Duration = Duration::from_secs(3_600);
/// Verifying reads a node's whole store.
const NODE_TIMEOUT: Duration = Duration::from_secs(30 * 60);

impl ImageService {
    pub(crate) async fn maintain(self: Arc<Self>) {
        tokio::select! {
            () = self.copy_regularly() => {}
            () = self.complete_regularly() => {}
            () = self.collect_regularly() => {}
        }
    }

    /// Fetches images from other members. Only the leader asks registries.
    async fn copy_regularly(&self) {
        let mut complete = BTreeSet::new();
        for round in (0..RECHECK_ROUNDS).cycle() {
            tokio::time::sleep(COPY_INTERVAL).await;
            if round == 0 {
                complete.clear();
            }
            let reported = self.reported_architectures();
            let read = move |core: &Core| {
                let own = used_architectures(core);
                let needed = images_to_store(core, if own.is_empty() { &reported } else { &own });
                (needed, own, core.model().images.clone(), core.model().group.version)
            };
            if self.peers.group().members.len() > 1
                && let Ok((needed, architectures, names, version)) = self.driver.read(read).await
            {
                self.peers
                    .update_own(|own| own.architectures = architectures.iter().map(ToString::to_string).collect());
                complete.retain(|image| needed.contains(image));
                for image in &needed - &complete {
                    match self.copy_image(image).await {
                        Ok(()) => drop(complete.insert(image)),
                        Err(status) => {
                            tracing::debug!(%image, cause = status.message(), "cannot copy an image; retrying")
                        }
                    }
                }
                let is_complete =
                    |digest: &str| digest.parse().map_or(true, |digest: Digest| complete.contains(&digest));
                let loaded = names.values().filter(|image| !image.is_pulled());
                let missing = loaded.filter(|image| !image.manifest_digests().all(is_complete)).count() as u32;
                self.peers.update_own(|own| (own.missing_images, own.group_version) = (missing, version));
            }
        }
    }

    /// Returns the architectures that the leader has reported, because only the leader hears the nodes.
    fn reported_architectures(&self) -> BTreeSet<Architecture> {
        let names = self.peers.reachable().into_values().flat_map(|member| member.architectures);
        names.filter_map(|name| name.parse().ok()).collect()
    }

    async fn complete_regularly(&self) {
        loop {
            tokio::time::sleep(HEAD_START_OF_NODES).await;
            // A driver that does not answer is asked again in the next round.
            let needed = self.driver.read(|core| images_to_store(core, &used_architectures(core))).await;
            for image in needed.ok().filter(|_| self.driver.leads()).unwrap_or_default() {
                if let Err(status) = self.complete(image).await {
                    tracing::warn!(%image, error = status.message(), "cannot store an image on the controller; retrying later");
                }
            }
            tokio::select! {
                () = self.incomplete.notified() => {}
                () = tokio::time::sleep(INTERVAL) => {}
            }
        }
    }

    async fn collect_regularly(&self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            // Without a leader, this member's list of images may be old.
            if self.driver.leader().borrow().is_none() {
                continue;
            }
            let collect = async {
                let pressure = self.on_disk(|store| store.has_disk_pressure()).await?;
                self.collect(&ApiCall::internal("garbage collection"), if pressure { MIN_AGE } else { MAX_AGE }).await
            };
            if let Err(status) = collect.await {
                tracing::warn!(
                    error = status.message(),
                    "cannot collect unused images; `bellows image verify` finds damaged ones"
                );
            }
        }
    }

    /// Removes unused pulled images of this age, unused packed files, and all blobs that no image needs.
    /// Loaded images stay: they may exist nowhere else.
    async fn collect(&self, by: &ApiCall, age: Millis) -> Result<GcReport, Status> {
        let _exclusive = self.gc_lock.write().await;
        let now = self.clock.now();
        let unused = self.driver.read(move |core| unused_names(core, now, age));
        for name in unused.await?.into_iter().filter(|_| self.driver.leads()) {
            self.commit(by, Request::RemoveImage { name }).await?;
        }
        self.pin_needed().await?;
        let policy = GcPolicy { trees: None, downloads: UPLOAD_GRACE, blobs: Some(UPLOAD_GRACE) };
        self.on_disk(move |store| store.collect_garbage(policy)).await
    }

    /// Protects the cluster's images from garbage collection, also by agents that share the store.
    pub(crate) async fn pin_needed(&self) -> Result<(), Status> {
        let (needed, pins) = (self.driver.read(needed_images).await?, self.pins.clone());
        self.on_disk(move |_| pins.replace(&needed)).await
    }

    pub(crate) async fn prune(&self, by: &ApiCall, calls: &CallHub) -> Result<StoreReports, Status> {
        let removed = self.collect(by, Millis(0)).await?;
        let own = StoreReport { blobs: removed.blobs, freed_bytes: removed.bytes, ..StoreReport::default() };
        self.with_nodes(own, calls, CallBody::Prune(PruneCall {})).await
    }

    pub(crate) async fn verify(&self, calls: &CallHub) -> Result<StoreReports, Status> {
        let checked = self.on_disk(|store| store.check_integrity()).await?;
        self.incomplete.notify_one();
        let mut problems: Vec<String> = checked
            .damaged_blobs
            .iter()
            .map(|blob| format!("blob {blob} was damaged and is removed; a pulled image gets it again by itself"))
            .collect();
        for (name, image) in self.driver.read(|core| core.model().images.clone()).await? {
            let is_pulled = image.is_pulled();
            let is_complete = move |store: &bellows_image::Store| {
                let has_all =
                    |digest: &str| Ok::<_, bellows_image::Error>(store.missing_blobs(&digest.parse()?)?.is_empty());
                Ok(image.manifest_digests().all(|digest| has_all(digest).unwrap_or(false)))
            };
            if !is_pulled && !self.on_disk(is_complete).await? {
                problems.push(format!("image {name} is incomplete; load it again with `bellows image load`"));
            }
        }
        self.with_nodes(
            StoreReport { blobs: checked.blobs, problems, ..StoreReport::default() },
            calls,
            CallBody::Verify(VerifyCall {}),
        )
        .await
    }

    async fn with_nodes(&self, own: StoreReport, calls: &CallHub, call: CallBody) -> Result<StoreReports, Status> {
        let nodes = self.driver.read(|core| core.model().node_names.clone()).await?;
        let reports = join_all(nodes.into_iter().map(|(name, node)| ask_node(calls, name, node, call.clone()))).await;
        Ok(StoreReports { stores: [own].into_iter().chain(reports).collect() })
    }
}

async fn ask_node(calls: &CallHub, name: String, node: NodeId, call: CallBody) -> StoreReport {
    let answer = async { calls.open(node, call)?.next().await.transpose().map(|reply| reply?.body) };
    let problem = match tokio::time::timeout(NODE_TIMEOUT, answer).await {
        Ok(Ok(Some(ReplyBody::Store(report)))) => return StoreReport { node: name, ..report },
        Ok(Err(status)) => status.message().to_owned(),
        _ => "its agent sent no result; check the agent's log".to_owned(),
    };
    StoreReport { node: name, problems: vec![problem], ..StoreReport::default() }
}

/// A name that a revision has stays even if it means another digest by now, because it records the revision's registry.
fn unused_names(core: &Core, now: Timestamp, age: Millis) -> Vec<String> {
    let model = core.model();
    let digests = model.used_images();
    let names: BTreeSet<&str> = model
        .apps
        .values()
        .flat_map(|app| app.revisions())
        .map(|revision| short_name(&revision.spec.template.main.image))
        .collect();
    let old = model.images.iter().filter(|(key, image)| match is_packed_files_name(model.split_owner(key).1) {
        true => now - image.at >= age.min(MIN_AGE),
        false => image.is_pulled() && now - image.at >= age,
    });
    old.filter(|(name, image)| {
        !image.manifest_digests().any(|digest| digests.contains(digest))
            && !names.contains(short_name(model.split_owner(name).1))
    })
    .map(|(name, _)| name.clone())
    .collect()
}

/// Returns the manifests whose blobs must not be removed, for all architectures.
pub(crate) fn needed_images(core: &Core) -> BTreeSet<Digest> {
    let named = core.model().images.values().flat_map(|image| image.manifest_digests());
    named.chain(core.model().used_images()).filter_map(|digest| digest.parse().ok()).collect()
}

/// Returns the manifests whose missing blobs are fetched.
fn images_to_store(core: &Core, used: &BTreeSet<Architecture>) -> BTreeSet<Digest> {
    core.model().manifests_to_store(used).into_iter().filter_map(|digest| digest.parse().ok()).collect()
}

/// Returns the architectures of the nodes and pools. Empty unless this member leads.
pub(crate) fn used_architectures(core: &Core) -> BTreeSet<Architecture> {
    core.view().cluster().map(|cluster| cluster.architectures()).unwrap_or_default()
}
