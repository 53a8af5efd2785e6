//! Replicas that this agent starts without asking the leader.
//!
//! An allowance permits one replica, with an id that the leader has issued. It reserves no room. It is used when this node has room, its
//! ingress holds a request that no replica takes, and no replica of the app is starting here. Allowances outlive the session,
//! so that a first request is served without a leader. They do not outlive the process, because an id that may have been used must
//! never be used again.

use bellows_types::Allowance;
use bellows_types::app::DisconnectPolicy;
use bellows_types::capacity::AppBooking;
use std::collections::BTreeSet;

use crate::borrowed_cpu::without_cpu;
use crate::core::AgentCore;
use crate::ids::{AppId, Fence, LastOrder, OrderSequence, ReplicaId, SessionId, SpecDigest};
use crate::images::ImageState;
use crate::input::RunSpec;
use crate::replica::{AcceptedStart, ManagedReplica};
use crate::report::Reason;
use crate::units::{Resources, Timestamp};

impl AgentCore {
    /// Replaces all earlier allowances, and pulls their images.
    pub(crate) fn take_allowances(
        &mut self,
        now: Timestamp,
        (fence, session, version): (Fence, SessionId, u64),
        specs: Vec<(SpecDigest, RunSpec)>,
        allowances: Vec<Allowance>,
        bookings: Vec<AppBooking>,
    ) {
        let Some(live) = self.session.as_mut().filter(|live| (live.fence, live.id) == (fence, session)) else { return };
        live.allowances_version = version;
        self.acknowledge = true; // the leader reuses withdrawn reservations once it knows
        self.learn_specs(specs);
        self.replace_bookings(bookings);
        let is_used = |id: &ReplicaId| self.replicas.contains_key(id) || self.remembered.iter().any(|r| r.id == *id);
        let unused = allowances.into_iter().filter(|allowance| !is_used(&allowance.id));
        self.demand.allowances = unused.map(|allowance| (allowance.id, allowance)).collect();
        self.pull_allowed_images();
        let holding = self.demand.apps.iter().filter(|(_, demand)| demand.held > 0);
        let holding: Vec<AppId> = holding.map(|(app, _)| *app).collect();
        holding.into_iter().for_each(|app| self.start_by_allowance(now, app));
    }

    fn pull_allowed_images(&mut self) {
        let digests: BTreeSet<SpecDigest> = self.demand.allowances.values().map(|allowance| allowance.digest).collect();
        let images = digests.iter().filter_map(|digest| self.specs.get(digest)).flat_map(RunSpec::images).cloned();
        for image in images.collect::<Vec<_>>() {
            if !matches!(self.images.get(&image), Some(ImageState::Pulling | ImageState::Ready)) {
                self.begin_pull(image);
            }
        }
    }

    /// Tries again after an image has become ready.
    pub(crate) fn retry_allowances(&mut self, now: Timestamp) {
        let apps: BTreeSet<AppId> = self.demand.allowances.values().map(|allowance| allowance.app).collect();
        apps.into_iter().for_each(|app| self.start_by_allowance(now, app));
    }

    pub(crate) fn start_by_allowance(&mut self, now: Timestamp, app: AppId) {
        let held = self.demand.apps.get(&app).map_or(0, |demand| demand.held);
        let is_starting = |r: &ManagedReplica| r.app == app && r.is_live() && r.desired.stop.is_none() && !r.is_ready();
        if held == 0 || self.replicas.values().any(is_starting) {
            return;
        }
        let usable = |allowance: &&Allowance| allowance.app == app && self.may_start(now, allowance);
        let Some(allowance) = self.demand.allowances.values().find(usable).cloned() else { return };
        self.demand.allowances.remove(&allowance.id);
        let Some(spec) = self.specs.get(&allowance.digest).cloned() else { return };
        let Allowance { id: replica, app, revision, digest, measured_memory } = allowance;
        let text = format!("{held} requests were queued on this node without a replica to take them");
        let reason = Reason::new("allowance", text);
        let order = LastOrder { fence: replica.fence, session: SessionId(0), sequence: OrderSequence(0) };
        let borrows_cpu = self.check_capacity(spec.resources, &self.reserved()).is_err();
        let start = AcceptedStart { replica, app, revision, digest, reason, order, predecessor: None };
        self.create_replica(now, start, spec);
        self.replicas.entry(replica).and_modify(|created| {
            created.observed.borrows_cpu = borrows_cpu;
            created.desired.measured_memory = measured_memory;
        });
    }

    fn may_start(&self, now: Timestamp, allowance: &Allowance) -> bool {
        let Some(spec) = self.specs.get(&allowance.digest) else { return false };
        let disconnected = match (self.disconnected_since, spec.on_disconnect) {
            (Some(since), DisconnectPolicy::StopAfter(delay)) => since + delay <= now,
            _ => false,
        };
        let image_ready = self.missing_image(spec).is_none();

        // The leader counts measured memory when it orders a replica. Here it is not asked, so the agent must.
        let mut reserved = self.reserved();
        reserved.resources += self.sum(ManagedReplica::needed_beyond_claim);
        let size = spec.resources.with_memory_of_at_least(allowance.measured_memory);
        let needed = if self.may_borrow_without_leader(allowance.app) { without_cpu(size) } else { size };
        image_ready
            && !disconnected
            && self.check_capacity(needed, &reserved).is_ok()
            && self.shortage_for(allowance.app, reserved.resources, needed) == Resources::default()
    }
}
