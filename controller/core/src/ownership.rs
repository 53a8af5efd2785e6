//! Decides whom a replica belongs to and what it is for.
//!
//! A replica of this incarnation was ordered from this log, so its ids are enough. One of an earlier incarnation may come from changes
//! that a restored backup lacks: it counts only if its digest, or else its tenant and name, match the app.

use bellows_types::reason::count;
use bellows_types::{AppId, AppSpec};

use crate::context::ClusterView;
use crate::model::command::NodeState;
use crate::model::grant::AccessTarget;
use crate::model::volumes::{mounts_volume, volume_keys};
use crate::model::{App, Revision};
use crate::state::replica::{OwnershipStatus, ReplicaOrigin, ReplicaRole};

impl<'a> ClusterView<'a> {
    /// Returns `None` for a revision that is no longer kept, unless the agent has sent its spec.
    pub fn spec_of(&self, origin: &ReplicaOrigin) -> Option<&'a AppSpec> {
        let kept = self.model.apps.get(&origin.app).and_then(|app| app.revision(origin.revision));
        let kept = kept.filter(|revision| revision.digest == origin.digest).map(|revision| &*revision.spec);
        kept.or_else(|| self.state.reported_specs.get(&origin.digest))
    }

    /// Returns the tenant and the name of an app or a run, also after its removal. An unknown one concerns the whole cluster.
    pub fn target_of(&self, app: AppId) -> AccessTarget<'a> {
        let declared = self.model.apps.get(&app).map(|app| (&app.current.spec.tenant, &app.current.spec.name));
        let names = declared.or_else(|| self.state.apps.get(&app).map(|status| (&status.tenant, &status.name)));
        names
            .filter(|(_, name)| !name.is_empty())
            .map_or(AccessTarget::Cluster, |(tenant, name)| AccessTarget::App(tenant, name))
    }

    pub fn classify(&self, origin: &ReplicaOrigin) -> (OwnershipStatus, ReplicaRole) {
        if self.outdated_volume(origin).is_some() {
            return (OwnershipStatus::Discarded, ReplicaRole::Outdated);
        }
        let Some(declared) = self.model.apps.get(&origin.app) else {
            return (self.without_app(origin), ReplicaRole::Outdated);
        };
        let Some(role) = self.role_in(declared, origin) else {
            return (OwnershipStatus::Orphan, ReplicaRole::Outdated);
        };
        let state = self.model.nodes.get(&origin.node).map(|node| node.state);
        let is_drained = matches!(state, Some(NodeState::Draining { .. })) && !declared.has_volumes();
        let is_replaced =
            self.state.apps.get(&origin.app).is_some_and(|status| status.to_replace.contains_key(&origin.id));
        let role = match role {
            ReplicaRole::Current | ReplicaRole::Trial if !is_drained && !is_replaced => role,
            ReplicaRole::Trial | ReplicaRole::Outdated if origin.for_trial && !self.has_worked(declared, origin) => {
                ReplicaRole::AbandonedTrial
            }
            _ => ReplicaRole::Outdated,
        };
        (OwnershipStatus::Declared, role)
    }

    /// Returns whether the replica runs the program of a kept revision that has worked.
    fn has_worked(&self, app: &App, origin: &ReplicaOrigin) -> bool {
        // After a restore, a number that is not kept may lie in a range of revisions that it never belonged to.
        let unrecorded = self.spec_of(origin).filter(|_| app.revision(origin.revision).is_none());
        // With a volume, a release that the backup lacks has been serving since the restore.
        if unrecorded.is_some_and(|spec| !spec.volumes().is_empty())
            && origin.id.fence.incarnation != self.state.fence.incarnation
        {
            return true;
        }
        let runs_it =
            |kept: &Revision| unrecorded.map_or(kept.runs_like(origin.revision), |spec| kept.spec.runs_same(spec));
        app.history().into_iter().filter(|kept| kept.proven).any(runs_it)
    }

    fn without_app(&self, origin: &ReplicaOrigin) -> OwnershipStatus {
        let name = self.state.apps.get(&origin.app).map(|status| &status.name).filter(|name| !name.is_empty());
        let is_other = name.zip(self.spec_of(origin)).is_some_and(|(name, spec)| *name != spec.name);
        match self.model.has_given_out(origin.app) && !is_other {
            true => OwnershipStatus::AppRemoved,
            false => OwnershipStatus::Orphan,
        }
    }

    /// Returns what to tell an operator about replicas with the app's id that a restored state does not know.
    pub fn orphan_notice(&self, app: AppId) -> Option<String> {
        let status = self.state.apps.get(&app).filter(|_| self.model.incarnation > 1)?;
        let replicas = status.replicas.values().map(|slot| self.state.replicas.at(*slot));
        let orphans = replicas.filter(|replica| replica.ownership == OwnershipStatus::Orphan).count() as u64;
        (orphans > 0).then(|| {
            format!(
                "{} not recorded and still running; see `bellows orphan ls`",
                count(orphans, "replica is", "replicas are")
            )
        })
    }

    /// Returns `None` if the replica does not count for the app.
    fn role_in(&self, app: &App, origin: &ReplicaOrigin) -> Option<ReplicaRole> {
        let is_from_this_log = origin.id.fence.incarnation == self.state.fence.incarnation
            || !self.rules.distrust_restored_ids
            || app.revision(origin.revision).is_some_and(|kept| kept.digest == origin.digest);
        if is_from_this_log {
            return role_by_number(app, origin);
        }
        let Some(spec) = self.state.reported_specs.get(&origin.digest) else {
            // An agent that sends no specs leaves no way to check a revision that is no longer kept.
            let is_forgotten = app.history().last().is_some_and(|oldest| origin.revision < oldest.number);
            return role_by_number(app, origin).filter(|_| is_forgotten);
        };
        let own = &app.current.spec;
        match spec {
            _ if (&spec.tenant, &spec.name) != (&own.tenant, &own.name) => None,
            _ if spec.runs_same(&app.serving().spec) => Some(ReplicaRole::Current),
            // The backup's release could not start beside it, and might not understand the data. It serves until an operator decides.
            _ if origin.revision > app.current.number => {
                volume_keys(spec).any(|key| mounts_volume(own, &key)).then_some(ReplicaRole::Current)
            }
            _ if spec.runs_same(own) => Some(ReplicaRole::Trial),
            _ => Some(ReplicaRole::Outdated),
        }
    }

    /// Returns the key of a volume of which the replica uses other data than the newest.
    pub fn outdated_volume(&self, origin: &ReplicaOrigin) -> Option<String> {
        if self.model.volumes.is_empty() && self.state.reported_specs.is_empty() {
            return None;
        }
        let is_outdated = |key: &String| self.is_outdated_on(key, origin.node);
        if let Some(spec) = self.spec_of(origin) {
            return volume_keys(spec).find(is_outdated);
        }
        let app = self.model.apps.get(&origin.app)?;
        if app.serving().runs_like(origin.revision) {
            return volume_keys(&app.serving().spec).find(is_outdated);
        }
        // Its revision is no longer kept, and it would serve until it is replaced. It may have mounted any of the app's files on its node.
        self.role_in(app, origin)?;
        app.volume_keys().filter(|key| self.state.volumes.active_on(key, origin.node).is_some()).find(is_outdated)
    }
}

fn role_by_number(app: &App, origin: &ReplicaOrigin) -> Option<ReplicaRole> {
    match origin.revision {
        number if number > app.current.number => None,
        number if app.serving().runs_like(number) => Some(ReplicaRole::Current),
        number if app.current.runs_like(number) => Some(ReplicaRole::Trial),
        _ => Some(ReplicaRole::Outdated),
    }
}
