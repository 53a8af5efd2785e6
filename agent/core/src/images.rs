//! The images that replicas of this node need.

use std::collections::BTreeSet;

use crate::core::AgentCore;
use crate::effect::Effect;
use crate::ids::ReplicaId;
use crate::input::RunSpec;
use crate::replica::{ManagedReplica, Phase};
use crate::report::{ExitStatus, Reason, RejectedOrder, RejectionCause};
use crate::units::Timestamp;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ImageState {
    Pulling,
    Ready,
    /// The last pull failed for a transient reason.
    RetryAt(Timestamp),
}

impl RunSpec {
    pub(crate) fn images(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.image).chain(&self.packed_files)
    }
}

impl AgentCore {
    /// Returns the first image that a launch lacks. A replica's images are pulled one after the other.
    pub(crate) fn missing_image<'s>(&self, spec: &'s RunSpec) -> Option<&'s String> {
        spec.images().find(|image| self.images.get(*image) != Some(&ImageState::Ready))
    }

    /// Returns the images of replicas, allowances and running pulls. Any other image is pulled again before its next use, so it may be deleted.
    pub fn release_unused_images(&mut self) -> BTreeSet<String> {
        let allowed = self.demand.allowances.values().filter_map(|allowance| self.specs.get(&allowance.digest));
        let mut used: BTreeSet<String> = allowed.flat_map(RunSpec::images).cloned().collect();
        // The files of a replica include those of its image.
        let users = self.replicas.values().filter(|replica| replica.is_live() || replica.observed.keeps_files);
        used.extend(users.flat_map(|replica| replica.spec.images()).cloned());
        self.images.retain(|image, state| *state == ImageState::Pulling || used.contains(image));
        used.extend(self.images.keys().cloned());
        used
    }

    pub(crate) fn pull(&mut self, id: ReplicaId, under_way: bool) {
        let Some(replica) = self.replicas.get_mut(&id) else { return };
        if replica.observed.phase == Phase::New {
            replica.observed.phase = Phase::Pulling;
            self.unreported.insert(id);
        }
        if let Some(image) = self.missing_image(&self.replicas[&id].spec).filter(|_| !under_way) {
            self.begin_pull(image.clone());
        }
    }

    pub(crate) fn begin_pull(&mut self, image: String) {
        self.images.insert(image.clone(), ImageState::Pulling);
        self.effects.push(Effect::Pull { image });
    }

    pub(crate) fn image_ready(&mut self, image: String) {
        let waiting = self.waiting_for(&image);
        self.images.insert(image, ImageState::Ready);
        self.touched.extend(waiting);
    }

    pub(crate) fn image_failed(&mut self, now: Timestamp, image: String, retry: bool, message: &str) {
        let waiting = self.waiting_for(&image);
        if retry {
            self.images.insert(image, ImageState::RetryAt(now + self.config.pull_retry_delay));
            self.touched.extend(waiting);
            return;
        }
        self.images.remove(&image);
        for id in waiting {
            let text = format!("cannot get image {image}: {message}");
            self.reject_start(id, &text);
            self.end(now, id, ExitStatus::NotStarted, Reason::new("no_image", text));
        }
    }

    fn waiting_for(&self, image: &str) -> Vec<ReplicaId> {
        let waits = |r: &&ManagedReplica| {
            let not_launched = matches!(r.observed.phase, Phase::New | Phase::Pulling | Phase::BackingOff { .. });
            not_launched && r.spec.images().any(|own| own == image)
        };
        self.replicas.values().filter(waits).map(|r| r.id).collect()
    }

    /// Rejects the start order if its session is still live, so that the leader learns the kind of failure.
    fn reject_start(&mut self, id: ReplicaId, text: &str) {
        let Some(order) = self.replicas.get(&id).map(|replica| replica.desired.last_order) else { return };
        if self.session() == Some(order.session) {
            let (sequence, cause) = (order.sequence, RejectionCause::NoImage);
            self.rejected.push(RejectedOrder { sequence, replica: id, cause, message: text.to_owned() });
        }
    }
}
