//! Commands that follow a restored backup. Nodes and clients then know ids and objects that the state lacks.

use std::collections::BTreeMap;

use super::Application;
use crate::ids::{AppId, NodeId, OperationId, RevisionNumber};
use crate::limits::{RESTORED_INCARNATIONS, incarnation_step};
use crate::model::command::{AdoptedRevision, Outcome, Refusal, UnknownNode};
use crate::model::operations::OperationPhase;
use crate::model::volumes::VolumeRecord;

/// Ids are skipped in proportion to the rise of the incarnation. Two restores of one backup have different incarnations, and so
/// continue with different ids.
const IDS_PER_INCARNATION: u32 = 1_000;
/// Fewer, because the leader's tables are indexed by node id.
const NODE_IDS_PER_INCARNATION: u32 = 10;
/// Twenty restores. An agent that claims an absurd incarnation cannot use up the ids.
const MAX_INCARNATION_STEP: u64 = 20_000;
/// A restore without nodes skips up to this part of the ids that are left, in addition.
const SHARE_FOR_NEW_SERVERS: u32 = 64;
/// Revisions after an adopted one may have existed.
const REVISIONS_AFTER_ADOPTED: u32 = 50_000;
/// Leaves room for the ids that follow, also after thousands of restores.
const HIGHEST_SKIPPED: u32 = u32::MAX - u32::MAX / 16;

impl Application<'_> {
    pub(super) fn skip_ids(&mut self, incarnation: u64) {
        let step = incarnation.saturating_sub(self.model.ids_skipped_for.max(1)).min(MAX_INCARNATION_STEP) as u32;
        if step == 0 {
            return;
        }
        let ids = step * IDS_PER_INCARNATION + self.skipped_without_nodes();
        let model = &mut *self.model;
        let skip = |last| skipped(last, ids);
        model.ids_skipped_for = incarnation;
        model.restored_at = self.command.at.max(model.restored_at);
        model.skipped_apps.push((AppId(model.last_app.0 + 1), AppId(skip(model.last_app.0))));
        model.last_app.0 = skip(model.last_app.0);
        model.last_node.0 += step * NODE_IDS_PER_INCARNATION;
        model.last_secret_version = skip(model.last_secret_version);
        // The higher generation wins, so those of a later restore must be higher than those of any earlier one. The clock provides that.
        let (last, now) = (model.last_volume_generation.0, self.command.at.0);
        model.last_volume_generation.0 = if now > last { now } else { last + u64::from(ids) };
        model.last_operation.0 += u64::from(ids);
        for app in model.apps.values_mut() {
            app.generation.0 += u64::from(ids);
            // The times since the backup were probably run.
            if app.current.spec.job_schedule().is_some() {
                app.runs.scheduled_until = app.runs.scheduled_until.max(self.command.at);
            }
            app.skipped_revision.0 = skip(app.current.number.max(app.skipped_revision).0);
        }
        model.awaited_nodes = model.nodes.keys().copied().collect();
        self.drop_outdated_plans();
    }

    /// Returns a second random part of the jump, for a restore in which no agent can show that its incarnation was drawn before.
    ///
    /// It is a multiple of the range of the first part, so that different incarnations still continue with different ids. The
    /// milliseconds of the command's time serve as the random number.
    fn skipped_without_nodes(&self) -> u32 {
        // Version 0.4 would apply the same command without it.
        if !self.model.nodes.is_empty() || !self.model.group.stores_new_data() {
            return 0;
        }
        let range = RESTORED_INCARNATIONS as u32 * IDS_PER_INCARNATION;
        let choices = HIGHEST_SKIPPED.saturating_sub(self.model.last_app.0) / SHARE_FOR_NEW_SERVERS / range;
        (self.command.at.0 % u64::from(choices.max(1))) as u32 * range
    }

    pub(super) fn await_nodes(&mut self, added: &[NodeId], removed: &[NodeId]) {
        self.model.awaited_nodes.extend(added.iter().filter(|node| self.model.nodes.contains_key(node)));
        for node in removed {
            self.model.awaited_nodes.remove(node);
        }
    }

    /// What the state was about to do may have been done long ago. A repetition could replace or delete later data.
    fn drop_outdated_plans(&mut self) {
        let running: Vec<OperationId> = self.model.operations.keys().copied().collect();
        for id in running {
            let cause = "the cluster was restored from a backup; `bellows orphan ls` lists what it has left";
            self.end_operation(id, OperationPhase::Failed, Some(cause.to_owned()));
        }
        // Their staged files may have been committed since, so they must be kept.
        self.model.ended_operations.iter_mut().for_each(|ended| ended.committed |= ended.transfer().is_some());
        self.model.replaced.clear();
        // A replica that still runs has the files of a volume that awaits them.
        self.model.volumes.retain(|key, volume| volume.is_created() || self.model.unsaved_folders.contains_key(key));
    }

    pub(super) fn adopt(
        &mut self,
        revision: Option<&AdoptedRevision>,
        volumes: &BTreeMap<String, VolumeRecord>,
    ) -> Result<Outcome, Refusal> {
        self.model.check_adoption(revision, volumes)?;
        // Without a record, no data could count as newer, so any node may have some.
        if volumes.keys().any(|key| !self.model.volumes.contains_key(key)) {
            self.model.awaited_nodes = self.model.nodes.keys().copied().collect();
        }
        for (key, volume) in volumes {
            self.model.volumes.insert(key.clone(), *volume);
            if volume.generation > self.model.last_volume_generation {
                self.model.last_volume_generation.0 =
                    volume.generation.0.saturating_add(self.gap(IDS_PER_INCARNATION).into());
            }
            let node = self.model.node_name(volume.node);
            self.audit_volume(format!("generation {} of volume {key} on {node} adopted", volume.generation));
        }
        Ok(revision.map_or(Outcome::Done, |revision| self.adopt_revision(revision)))
    }

    fn adopt_revision(&mut self, AdoptedRevision { app: id, number, declaration }: &AdoptedRevision) -> Outcome {
        let (spec, digest) = (&*declaration.spec, declaration.digest);
        let version = spec.secrets().map(|(_, version)| version).max().unwrap_or(0);
        if version > self.model.last_secret_version {
            self.model.last_secret_version = skipped(version, self.gap(IDS_PER_INCARNATION));
        }
        if let Some(known) = self.model.app_named(spec) {
            let is_free = known.id == *id && *number > known.current.number;
            let (id, number) = (known.id, if is_free { *number } else { known.next_revision() });
            let outcome = self.release(id, spec, digest, number, false);
            // It runs already, so it needs no trial.
            self.record_good(id, number);
            let skipped = self.skipped_after_adopted(number);
            if let Some(app) = self.model.apps.get_mut(&id).filter(|app| is_free && number > app.skipped_revision) {
                app.skipped_revision = skipped;
            }
            return outcome;
        }
        self.mark_given_out(*id);
        let first = self.revision(spec, digest, *number);
        let outcome = self.insert_app(*id, first, self.skipped_after_adopted(*number));
        // It runs already, so its conditions were met.
        self.app_mut(*id).runs.waits = false;
        outcome
    }

    /// Continues in this incarnation's range, because an earlier incarnation may have adopted and released the same app.
    fn skipped_after_adopted(&self, adopted: RevisionNumber) -> RevisionNumber {
        let own_range = self.model.ids_skipped_for.saturating_sub(1).saturating_mul(IDS_PER_INCARNATION.into());
        let own_range = u32::try_from(own_range).unwrap_or(u32::MAX).min(HIGHEST_SKIPPED);
        RevisionNumber(own_range.max(adopted.0.saturating_add(REVISIONS_AFTER_ADOPTED)))
    }

    fn mark_given_out(&mut self, app: AppId) {
        let last = AppId(skipped(app.0, self.gap(IDS_PER_INCARNATION)));
        let model = &mut *self.model;
        if app > model.last_app {
            model.skipped_apps.push((AppId(model.last_app.0 + 1), last));
            model.last_app = last;
        }
        let parts = |&(first, last): &(AppId, AppId)| {
            [(first, last.min(AppId(app.0.saturating_sub(1)))), (first.max(AppId(app.0.saturating_add(1))), last)]
        };
        model.skipped_apps = model.skipped_apps.iter().flat_map(parts).filter(|(first, last)| first <= last).collect();
    }

    pub(super) fn adopt_node(&mut self, node: &UnknownNode) -> Result<Outcome, Refusal> {
        self.model.check_node_adoption(node)?;
        self.continue_after_node(node.id);
        self.model.awaited_nodes.insert(node.id);
        Ok(self.insert_node(node.id, &node.name, &node.machine, BTreeMap::new()))
    }

    pub(super) fn reject_node(&mut self, node: &UnknownNode) {
        if self.model.nodes.contains_key(&node.id) {
            return;
        }
        self.continue_after_node(node.id);
        self.record_removal(node.id, node.name.clone());
    }

    fn continue_after_node(&mut self, node: NodeId) {
        if node > self.model.last_node {
            self.model.last_node.0 = skipped(node.0, self.gap(NODE_IDS_PER_INCARNATION));
        }
    }

    /// Returns how many ids are skipped after an adopted one that is above the counter. The incarnation that gave it out may also have
    /// given out the next ones, and so may another incarnation that adopted it.
    fn gap(&self, ids_per_incarnation: u32) -> u32 {
        incarnation_step(self.model.incarnation) as u32 * ids_per_incarnation
    }
}

fn skipped(last: u32, ids: u32) -> u32 {
    last.saturating_add(ids).min(HIGHEST_SKIPPED).max(last)
}
