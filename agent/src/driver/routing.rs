//! The driver's part in request routing: passes the leader's updates to the data plane, and the data plane's counts to the core.

use std::collections::BTreeMap;

use bellows_agent_core::input::ReplicaSample;
use bellows_agent_core::traffic::{LocalOrigin, LocalReplica};
use bellows_agent_core::{Fence, Input, ReplicaEndpoint, ReplicaId, SessionId};
use bellows_ingress::CallerIdentity;
use bellows_types::error_chain;

use super::Driver;
use crate::replicas::containers::container_id;
use crate::replicas::launch::egress_targets;
use crate::wire::traffic::{AllowancePush, EntrancePush, RoutePush};

impl Driver {
    pub(super) fn update_entrances(&self, push: EntrancePush) {
        if self.is_live(push.fence, push.session) {
            self.app_logs.set_options(push.whole, &push.changed, &push.gone);
            self.data_plane.update_routes(push);
        }
    }

    pub(super) fn update_routes(&self, push: RoutePush) {
        if self.is_live(push.fence, push.session) {
            push.apps.into_iter().for_each(|routes| self.data_plane.update_backends(routes));
        }
    }

    pub(super) fn take_allowances(&mut self, push: AllowancePush) -> Input {
        let AllowancePush { fence, session, version, specs, allowances, bookings } = push;
        let specs = self.store_specs(specs);
        // These replicas must be able to start without a leader.
        allowances
            .iter()
            .filter_map(|allowance| self.specs.find(&allowance.digest))
            .for_each(|spec| self.mounts.secrets.watch(spec));
        Input::Allowances { fence, session, version, specs, allowances, bookings }
    }

    /// Tells the ingress and the mounts when a container starts or ends.
    pub(super) fn track_container(&self, input: &Input) {
        match *input {
            Input::Launched { replica, attempt, .. } => self.container_started(replica, attempt),
            Input::Exited { replica, .. } | Input::LaunchFailed { replica, .. } => {
                self.data_plane.remove_container(replica);
                self.mounts.ended(replica);
            }
            _ => {}
        }
    }

    /// Gives adopted replicas the egress of their apps, because another program may have removed or replaced the firewall rules while no agent ran.
    pub(super) fn restore_egress(&self) {
        let mut by_spec = BTreeMap::<_, Vec<_>>::new();
        for (replica, attempt) in self.core.running_attempts() {
            by_spec.entry(self.core.spec_of(replica)).or_default().push(container_id(replica, attempt));
        }
        for (digest, ids) in by_spec {
            let Some(spec) = digest.and_then(|digest| self.specs.find(&digest)) else { continue };
            if let Err(error) = self.containers.restore_egress(&ids, spec.egress, &egress_targets(&spec.egress_to)) {
                tracing::error!(
                    app = spec.name,
                    error = error_chain(&error),
                    "cannot set the egress of adopted replicas"
                );
            }
        }
    }

    pub(super) fn container_started(&self, replica: ReplicaId, attempt: u32) {
        let Some((app, spec)) = self.core.app_of(replica).zip(self.spec_of(replica)) else { return };
        let (name, tenant, egress) =
            (spec.name.clone(), spec.tenant.clone(), spec.egress || !spec.egress_to.is_empty());
        let project = Some(spec.project.clone()).filter(|name| !name.is_empty());
        self.data_plane.add_container(CallerIdentity { replica, attempt, app, name, tenant, egress, project });
        self.mounts.started(replica, attempt, spec);
    }

    pub(super) fn publish_endpoint(&self, endpoint: ReplicaEndpoint) {
        let ReplicaEndpoint { id: replica, app, attempt, address, ready, parked, standby, ended } = endpoint;
        if ended {
            return self.data_plane.remove_local_replica(replica);
        }
        let trial = self.core.was_started_for_trial(replica);
        let origin = self.origin_of(replica).unwrap_or_default();
        let local = LocalReplica { replica, attempt, address, ready, parked, standby, trial, origin };
        self.data_plane.update_local_replica(app, local);
    }

    fn origin_of(&self, replica: ReplicaId) -> Option<LocalOrigin> {
        let (spec, generations) = (self.spec_of(replica)?, self.mounts.volumes.mounted_by(replica));
        Some(LocalOrigin { tenant: spec.tenant.clone(), name: spec.name.clone(), generations })
    }

    /// Adds the samples, each with the replica's current requests, so that a replica is never stopped as idle while it serves one.
    /// The data plane's own connections are not reported.
    pub(super) fn add_samples(&self, mut samples: Vec<ReplicaSample>, inputs: &mut Vec<Input>) {
        let attempts: Vec<_> = samples.iter().map(|sample| (sample.replica, sample.attempt)).collect();
        let counts = self.data_plane.count(&attempts);
        if counts.is_none() {
            // A replica that cannot be measured is not idle.
            samples.iter_mut().for_each(|sample| sample.counters = None);
        }
        for (sample, counts) in samples.iter_mut().zip(counts.unwrap_or_default()) {
            if let Some(counters) = &mut sample.counters {
                counters.connections = counters.connections.saturating_sub(counts.connections);
            }
            inputs.push(Input::Requests { replica: sample.replica, requests: counts.in_flight });
            if counts.has_answered {
                inputs.push(Input::Answered { replica: sample.replica, attempt: sample.attempt });
            }
        }
        inputs.push(Input::Sampled { samples });
    }

    fn is_live(&self, fence: Fence, session: SessionId) -> bool {
        self.live_session() == Some((session, fence))
    }
}
