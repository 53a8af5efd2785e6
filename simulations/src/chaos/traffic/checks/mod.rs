//! The rules of scaling, judged by what clients and programs see. Only the reason of a retirement is taken from the leader.
//!
//! Each file checks at one kind of moment: a refused request, a start, a stop, or twice a second.

mod bookings;
mod capacity;
mod periodic;
mod refusals;
mod standby;
mod starts;
mod stops;

use bellows_core::model::command::NodeState;
use bellows_types::units::Resources;

use super::AppIndex;
use crate::chaos::event::ServerIndex;
use crate::chaos::simulation::Simulation;

/// What the checks remember of an app.
#[derive(Clone, Debug, Default)]
pub(super) struct AppRecord {
    /// A release, a drain or a lost server has replaced replicas since the app was last settled.
    pub(super) was_changed: bool,
    pub(super) released_at: Option<u64>,
    /// A replica has become ready under the current leader.
    pub(super) has_started_once: bool,
    /// The latest arrivals, oldest first.
    arrivals: std::collections::VecDeque<u64>,
    /// Arrivals since the app last had no replica and no request.
    arrivals_since_zero: u64,
    /// The most requests that were open at once in that time.
    most_open: u64,
    /// Replicas that were not retired at the last observation.
    serving: usize,
    last_start: u64,
    last_wake: Option<u64>,
    had_idle_replica_at: u64,
    /// The last start that did not replace a replica.
    last_growth: u64,
    capacity: capacity::CapacityRecord,
    /// It has answered a request that waited neither for a stall nor for a start.
    pub(super) has_answered: bool,
    /// Since when it has had much more work than its replicas can do.
    overloaded_since: Option<u64>,
    /// That has lasted for long.
    was_slow: bool,
    /// Since when its replicas have been spread unevenly although there is room.
    skewed_since: Option<u64>,
    /// Since when a server could not have reached it without a leader.
    cut_off_since: Option<u64>,
    /// Since when requests have been held beside a standby replica that could be woken.
    unwoken_since: Option<u64>,
    /// Since when it has had no replica in service, and a wake that waits for slow stops.
    awaits_stops_since: Option<u64>,
}

const REMEMBERED_ARRIVALS: usize = 32;

impl Simulation {
    pub(super) fn note_arrival(&mut self, app: AppIndex) {
        // No invariant is checked in a replay, whose queues can be long.
        if self.traffic.is_replay() {
            return;
        }
        let open = 1 + self.traffic.requests.values().filter(|request| request.app == app).count() as u64;
        let record = &mut self.traffic.apps[app].record;
        record.most_open = record.most_open.max(open);
        record.arrivals_since_zero += 1;
        record.arrivals.push_back(self.now);
        if record.arrivals.len() > REMEMBERED_ARRIVALS {
            record.arrivals.pop_front();
        }
    }

    /// Returns whether no failure has affected the time from `since` on.
    pub(super) fn is_undisturbed(&self, since: u64) -> bool {
        // Only the capacity workload has faults that the operator does not cause.
        since >= self.traffic.disturbed_until && (!self.has_capacity_workload() || self.is_calm_since(since))
    }

    fn require_of_app(&mut self, holds: bool, invariant: u32, app: AppIndex, text: impl FnOnce() -> String) {
        if !holds && !self.traffic.is_replay() {
            let app = &self.traffic.apps[app];
            let (name, program, scale, limit) = (&app.spec.name, app.program, &app.spec.scale, app.spec.traffic.limit);
            let facts = format!("{program:?}, {:?}, {scale:?}, limit {limit:?}", app.load);
            self.invariants.violate(invariant, format!("{name}: {} ({facts})", text()));
        }
    }

    /// Returns the servers that take new replicas.
    fn open_servers(&self) -> impl Iterator<Item = ServerIndex> {
        let model = self.leader().map(|leader| self.controllers[leader].core.model());
        // A pool drains its servers without the operator.
        let is_closed = move |server: ServerIndex| {
            let declared = model.zip(self.servers[server].node).map(|(model, node)| model.nodes.get(&node));
            declared.is_some_and(|declared| declared.is_none_or(|node| node.state != NodeState::Active))
        };
        (0..self.servers.len()).filter(move |server| {
            self.servers[*server].on && self.traffic.drained != Some(*server) && !is_closed(*server)
        })
    }

    fn is_past_drain_deadline(&self, server: ServerIndex) -> bool {
        self.controllers.iter().any(|controller| {
            let node = self.servers[server].node.and_then(|node| controller.core.model().nodes.get(&node));
            let now = self.now + controller.clock_offset;
            node.is_some_and(|node| matches!(node.state, NodeState::Draining { deadline } if deadline.0 <= now))
        })
    }

    fn free_room(&self, server: ServerIndex) -> Resources {
        self.servers[server].capacity - self.servers[server].runtime.reserved()
    }

    fn has_room_for(&self, server: ServerIndex, app: AppIndex) -> bool {
        self.traffic.apps[app].spec.resources().fits(&self.free_room(server))
    }
}
