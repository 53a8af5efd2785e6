//! Checks of what the leader books: that bookings fit, take only what they may, and end in a start.
//!
//! They read processes, requests, and the lists that agents get. They call no code of the planner.

use std::collections::BTreeSet;

use bellows_types::capacity::AppBooking;
use bellows_types::reason::{ROOM, SCALE_DOWN};
use bellows_types::report::StandbyState;
use bellows_types::{AppId, Bytes, NodeId, ReplicaId};

use super::capacity::RESTING_MS;
use crate::chaos::event::{Attempt, ControllerIndex, ServerIndex};
use crate::chaos::simulation::Simulation;
use crate::chaos::traffic::AppIndex;
use crate::chaos::traffic::programs::RunningProgram;

/// From the end of the last source: a report, an order, an image pull and a launch. A wake may ask again after a
/// second.
const START_MS: u64 = 3_000;
/// After this, a wake that waits for stops is late.
const LATE_MS: u64 = 5_000;
/// The leader knows of a request within this time.
pub(super) const DEMAND_MS: u64 = 500;

impl Simulation {
    pub(super) fn app_index(&self, id: AppId) -> Option<AppIndex> {
        (0..self.traffic.apps.len()).find(|index| self.app_id(*index) == Some(id))
    }

    fn memory_on(&self, server: ServerIndex, is_counted: impl Fn(ReplicaId, AppId) -> bool) -> Bytes {
        let processes = self.servers[server].runtime.processes.iter();
        let counted = processes.filter(|((replica, _), process)| is_counted(*replica, process.app));
        counted.fold(Bytes(0), |sum, (_, process)| sum + process.reservation().memory)
    }

    /// Returns the memory that the bookings of other apps need beyond the processes that they have.
    pub(super) fn booked_for_others(&self, server: ServerIndex, app: Option<AppId>) -> Bytes {
        let bookings = &self.servers[server].bookings;
        let is_source = |replica| bookings.iter().any(|booking| booking.sources.contains(&replica));
        let lacking = |booking: &AppBooking| {
            booking.total.memory - self.memory_on(server, |replica, of| of == booking.app && !is_source(replica))
        };
        bookings.iter().filter(|booking| Some(booking.app) != app).fold(Bytes(0), |sum, one| sum + lacking(one))
    }

    /// Call it when an agent has woken or started a replica by itself. Each source counts once.
    pub(crate) fn check_beside_bookings(&mut self, server: ServerIndex, app: AppId, added: Bytes) {
        let known = &self.servers[server];
        let others = known.bookings.iter().filter(|booking| booking.app != app);
        let sources: BTreeSet<ReplicaId> = others.flat_map(|booking| booking.sources.iter().copied()).collect();
        let booked =
            self.booked_for_others(server, Some(app)) - self.memory_on(server, |replica, _| sources.contains(&replica));
        let (used, capacity) = (known.runtime.reserved().memory + added, known.capacity.memory);
        self.invariants.require(used + booked <= capacity, 64, || {
            format!(
                "{app} takes server {server} to {used} of {capacity}, and {booked} are booked: {:?}",
                known.bookings
            )
        });
    }

    /// Call it when an agent uses an allowance.
    pub(crate) fn note_own_start(&mut self, server: ServerIndex, replica: ReplicaId, app: AppId) {
        self.note_borrower_without_leader(server, replica);
        let size = self.invariants.start_terms(replica).map(|(_, size)| size).unwrap_or_default();
        self.check_beside_bookings(server, app, size.memory);
    }

    /// It does not wait for victims that free only CPU, so no list names those.
    pub(crate) fn note_borrower(&mut self, controller: ControllerIndex, node: NodeId, replica: ReplicaId) {
        self.counts.count("replicas that borrowed CPU");
        for server in self.servers.iter_mut().filter(|server| server.node == Some(node)) {
            server.runtime.borrowers.insert(replica);
        }
        let Some(app) =
            self.controllers[controller].core.state().and_then(|state| Some(state.replicas.get(replica)?.app))
        else {
            return;
        };
        let is_victim = |one: &RunningProgram| {
            self.servers[one.server].node == Some(node) && one.retired == Some((self.now, ROOM.to_owned()))
        };
        let victims: Vec<ReplicaId> =
            self.traffic.programs.iter().filter(|(_, one)| is_victim(one)).map(|(attempt, _)| attempt.0).collect();
        victims.into_iter().for_each(|victim| self.note_claimant(app, victim, true));
    }

    pub(crate) fn note_borrower_without_leader(&mut self, server: ServerIndex, replica: ReplicaId) {
        let known = &mut self.servers[server];
        if known.agent.as_ref().is_some_and(|agent| agent.session().is_none()) {
            known.runtime.borrowers.insert(replica);
        }
    }

    /// Call it with each list that the leader sends. It names the victims of this step.
    pub(crate) fn check_victims(&mut self, bookings: &[AppBooking]) {
        let sources: BTreeSet<ReplicaId> = bookings.iter().flat_map(|one| one.sources.iter().copied()).collect();
        for source in sources {
            // The bookings of a node can exchange their sources within a step.
            bookings
                .iter()
                .for_each(|booking| self.note_claimant(booking.app, source, booking.sources.contains(&source)));
            let victim = self.traffic.programs.range((source, 0)..=(source, u32::MAX)).next().map(|(_, one)| one);
            let is_new = |one: &&RunningProgram| one.retired == Some((self.now, ROOM.to_owned()));
            let victim = victim.filter(is_new).filter(|one| one.was_ready && !one.standby.is_out_of_service());
            if let Some(&RunningProgram { app, evicted_for: Some((_, claimant)), .. }) = victim {
                self.counts.count("ready replicas evicted");
                self.check_victim_kept_its_rights(app, claimant);
            }
        }
    }

    fn note_claimant(&mut self, app: AppId, source: ReplicaId, waits_for_it: bool) {
        let Some(index) = self.app_index(app) else { return };
        let priority = self.highest_priority_of_callers(index);
        let claimant = &self.traffic.apps[index];
        for (_, victim) in self.traffic.programs.range_mut((source, 0)..=(source, u32::MAX)) {
            victim.evicted_for = victim.evicted_for.max(Some((priority, index)));
            victim.is_preempted |= waits_for_it
                && (claimant.spec.priority > self.traffic.apps[victim.app].spec.priority || claimant.min() > 0);
        }
    }

    /// Returns whether an app calls one that has no replica in service. That one outranks its further replicas.
    fn calls_app_at_zero(&self, caller: AppIndex) -> bool {
        let is_at_zero = |app| self.traffic.programs_of(app).all(|(_, one)| one.retired.is_some());
        (0..caller).any(|callee| self.callers_of(callee).contains(&caller) && is_at_zero(callee))
    }

    fn check_victim_kept_its_rights(&mut self, index: AppIndex, claimant: AppIndex) {
        let app = &self.traffic.apps[index];
        let (own, other) = (app.spec.priority, self.highest_priority_of_callers(claimant));
        // The operator's last change may not have been committed yet, and the messages about a wake may be on their
        // way.
        if own < other
            || app.record.last_wake.max(app.record.capacity.wake_ordered_at).is_some_and(|at| self.now < at + DEMAND_MS)
            || index == claimant
            || !self.is_calm_since(self.now - DEMAND_MS)
            || !self.clients.open.is_empty()
        {
            return;
        }
        // Its own policy may stop the rest in the same step.
        let is_left =
            |one: &RunningProgram| one.retired.as_ref().is_none_or(|(at, code)| *at == self.now && code == SCALE_DOWN);
        let left = self.traffic.programs_of(index).filter(|(_, one)| is_left(one)).count() as u32;
        let has_lasted = |since: Option<u64>| since.is_some_and(|since| since + DEMAND_MS <= self.now);
        let is_in_use = has_lasted(app.record.capacity.requested_since);
        // Its requests are held, so its policy requires all of its replicas.
        let is_short = has_lasted(app.record.capacity.held_since) && app.concurrency_target().is_some();
        let is_recent = |at: &u64| has_lasted(Some(*at)) && self.now < at + RESTING_MS && self.is_calm_since(*at);
        let was_resting = left == 0 && app.record.arrivals.iter().any(is_recent);
        let base = app.min().max(is_in_use.into());
        let base = if self.calls_app_at_zero(index) { base.min(1) } else { base };
        let holds = left >= base && (own == other || !(is_short || was_resting));
        let name = self.traffic.apps[claimant].spec.name.clone();
        self.require_of_app(holds, 65, index, || {
            format!("with priority {own} it is left with {left} replicas by {name} ({other})")
        });
    }

    /// Checks that an app with held requests does not wait beside capacity that is booked for it and free.
    pub(super) fn check_booking_starts(&mut self, index: AppIndex) {
        let id = self.app_id(index);
        let is_ready = |server: ServerIndex| {
            let known = &self.servers[server];
            let own = known.bookings.iter().find(|booking| Some(booking.app) == id);
            let free = known.capacity.memory - known.runtime.reserved().memory - self.booked_for_others(server, id);
            own.is_some_and(|own| self.memory_on(server, |replica, _| own.sources.contains(&replica)) == Bytes(0))
                && self.traffic.apps[index].spec.resources().memory <= free
                && !self.awaits_cpu_for_higher_priority(server, index)
        };
        let waits = self.waits_for_first_replica(index) && self.open_servers().any(is_ready);
        // A wake is a booking too. The app needs no other one until that is late.
        let is_waking = |(attempt, one): (&Attempt, &RunningProgram)| {
            one.app == index && self.standby_state(one.server, attempt.0) == Some(StandbyState::WaitingForRoom)
        };
        let allowed = if waits && self.traffic.programs.iter().any(is_waking) { LATE_MS + START_MS } else { START_MS };
        let record = &mut self.traffic.apps[index].record.capacity;
        record.booking_ready = waits.then(|| {
            let (since, earlier) = record.booking_ready.unwrap_or((self.now, 0));
            (since, allowed.max(earlier))
        });
        let holds = record.booking_ready.is_none_or(|(since, allowed)| self.now < since + allowed);
        let view = if holds { String::new() } else { self.leader_view_of(index) };
        self.require_of_app(holds, 66, index, || format!("its booking is free, and no replica starts: {view}"));
    }
}
