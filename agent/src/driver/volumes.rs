//! The driver's part in volumes: reports them to the leader, and tells the core whose volumes are frozen.

use std::collections::BTreeSet;

use bellows_agent_core::{Input, ReplicaId};
use bellows_proto::node::{NodeVolumes, from_agent};
use bellows_types::volume::VolumeReport;
use tokio::sync::watch;

use super::Driver;

pub(crate) struct VolumeWatch {
    pub(super) reports: watch::Receiver<VolumeReport>,
    /// The report has changed since it was last sent.
    pub(super) is_unsent: bool,
    frozen_keys: BTreeSet<String>,
    /// Replicas that the core was told about.
    frozen_users: BTreeSet<ReplicaId>,
}

impl VolumeWatch {
    pub(crate) fn new(reports: watch::Receiver<VolumeReport>) -> Self {
        Self { reports, is_unsent: false, frozen_keys: BTreeSet::new(), frozen_users: BTreeSet::new() }
    }

    pub(super) fn take_report(&mut self) -> NodeVolumes {
        self.is_unsent = false;
        NodeVolumes::from(&*self.reports.borrow_and_update())
    }
}

impl Driver {
    /// Sends a changed report. This runs after the step that answers a greeting, so a report never precedes the hello.
    pub(super) fn report_volumes(&mut self) {
        if let Some((session, fence)) =
            self.live_session().filter(|(session, _)| self.volumes.is_unsent && self.core.session() == Some(*session))
        {
            let report = self.volumes.take_report();
            self.send(fence, session, from_agent::Body::Volumes(report));
        }
    }

    pub(super) fn set_volume_frozen(&mut self, key: String, frozen: bool) -> Vec<Input> {
        if frozen {
            self.volumes.frozen_keys.insert(key);
        } else {
            self.volumes.frozen_keys.remove(&key);
        }
        self.volume_freezes()
    }

    /// Names all replicas with a frozen volume, because a new attempt does not know of it, and those whose volumes were thawed.
    pub(super) fn volume_freezes(&mut self) -> Vec<Input> {
        let users = self.mounts.volumes.users_of(&self.volumes.frozen_keys);
        let input = |replica: &ReplicaId| Input::VolumeFrozen { replica: *replica, frozen: users.contains(replica) };
        let inputs = users.union(&self.volumes.frozen_users).map(input).collect();
        self.volumes.frozen_users = users;
        inputs
    }
}
