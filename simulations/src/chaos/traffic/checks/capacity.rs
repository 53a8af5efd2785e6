//! Checks that a first replica gets the capacity that it may take, and that a cluster with constant demand comes to
//! rest.
//!
//! They rank replicas by what clients and programs do. Where the leader may see that differently, the replica stays.

use std::collections::BTreeMap;

use bellows_types::Bytes;

use super::bookings::DEMAND_MS;
use crate::chaos::event::ServerIndex;
use crate::chaos::simulation::Simulation;
use crate::chaos::traffic::AppIndex;
use crate::chaos::traffic::apps::WorkKind;
use crate::chaos::traffic::capacity::{LONGEST_UNREST_MS, QUOTA_TENANT, REST_MS, has_quota, quota};
use crate::chaos::traffic::programs::RunningProgram;
use crate::chaos::traffic::requests::{OpenRequest, RequestSender};

const BOOKED_WITHIN_MS: u64 = 5_000;
/// An app is in use for at least a second after its last request, and a rate of requests is measured over two.
const IN_USE_MS: u64 = 4_000;
pub(super) const RESTING_MS: u64 = 30_000;
const LONGEST_DELAY_MS: u64 = 2_100;
/// The longest back-off of the simulated leader.
const BACK_OFF_MS: u64 = 8_000;
/// A new leader waits this long for silent nodes, and counts all replicas as required meanwhile.
const UNKNOWN_GRACE_MS: u64 = 10_000;

/// What these checks remember of an app.
#[derive(Clone, Debug, Default)]
pub(in crate::chaos::traffic) struct CapacityRecord {
    /// Since when its oldest open request has been open, and its oldest held one.
    pub(super) requested_since: Option<u64>,
    pub(super) held_since: Option<u64>,
    /// When it last had a request or a job, or its first replica was starting.
    used_at: u64,
    /// Since when it has waited for a first replica that could have capacity.
    denied_since: Option<u64>,
    /// Since when its booking has been free while it waits, and how long that may last.
    pub(super) booking_ready: Option<(u64, u64)>,
    pub(super) wake_ordered_at: Option<u64>,
    /// When the servers or its quota last lacked room for another replica.
    pub(super) lacked_room_at: u64,
}

impl Simulation {
    /// Call it twice a second, before the checks.
    pub(super) fn note_use(&mut self) {
        if !self.is_calm() {
            self.traffic.calm_since = self.now;
        }
        for index in 0..self.traffic.apps.len() {
            let open = || self.traffic.requests.values().filter(|request| request.app == index);
            let requested_since = open().map(|request| request.arrived).min();
            let held = open().filter(|request| request.was_held && request.reached.is_none());
            let held_since = held.map(|request| request.arrived).min();
            let app = &self.traffic.apps[index];
            let is_worker = matches!(app.program.work, WorkKind::Jobs { .. });
            let is_working = self.traffic.programs_of(index).any(|(_, one)| one.is_busy() || !one.was_ready);
            let is_used = requested_since.is_some() || is_working || is_worker;
            let lacks_room =
                self.is_at_quota(index) || !self.open_servers().any(|server| self.has_unbooked_room_for(server, index));

            let record = &mut self.traffic.apps[index].record;
            let last_arrival = record.arrivals.back().copied().unwrap_or(0);
            let record = &mut record.capacity;
            (record.requested_since, record.held_since) = (requested_since, held_since);
            record.used_at = if is_used { self.now } else { record.used_at.max(last_arrival) };
            if lacks_room {
                record.lacked_room_at = self.now;
            }
        }
    }

    pub(super) fn has_unbooked_room_for(&self, server: ServerIndex, app: AppIndex) -> bool {
        self.has_room_for(server, app) && self.servers[server].bookings.is_empty()
    }

    /// Returns whether no fault lasts: all servers are connected to one leader, and messages arrive in time.
    fn is_calm(&self) -> bool {
        let (now, network) = (self.now, &self.network);
        let storms_until = network.delays_until.max(network.losses_until).max(network.duplicates_until);
        let has_message_faults = storms_until > 0 && now < storms_until + LONGEST_DELAY_MS;
        let Some(leader) = self.leader().filter(|_| network.partitions.is_empty() && !has_message_faults) else {
            return false;
        };
        let is_connected = |stream: usize| self.streams[stream].controller == leader && self.streams[stream].greeted;
        let is_sound = |server: &crate::chaos::server::SimulatedServer| {
            server.stream.is_some_and(is_connected)
                && server.runtime.slow_until.max(server.runtime.failing_until + BACK_OFF_MS) <= now
        };
        let controller = &self.controllers[leader];
        controller.quorum
            && controller.paused_until <= now
            && self.servers.iter().filter(|server| !server.removed).all(is_sound)
    }

    pub(super) fn is_calm_since(&self, time: u64) -> bool {
        self.traffic.calm_since < time && self.is_calm()
    }

    /// Includes the app itself.
    pub(super) fn callers_of(&self, callee: AppIndex) -> Vec<AppIndex> {
        // A caller always has a higher index than its callee.
        let mut chain = vec![callee];
        for (index, app) in self.traffic.apps.iter().enumerate() {
            if matches!(app.program.work, WorkKind::Calls(other) if chain.contains(&other)) {
                chain.push(index);
            }
        }
        chain
    }

    fn priority_at(&self, app: AppIndex, position: u32) -> i32 {
        if position > 1 { self.traffic.apps[app].spec.priority } else { self.highest_priority_of_callers(app) }
    }

    /// Includes the app's own.
    pub(super) fn highest_priority_of_callers(&self, app: AppIndex) -> i32 {
        self.callers_of(app).into_iter().map(|caller| self.traffic.apps[caller].spec.priority).max().unwrap_or(0)
    }

    /// Returns whether requests are held for an app that has no process in service, and may start one.
    pub(super) fn waits_for_first_replica(&self, index: AppIndex) -> bool {
        let (app, id) = (&self.traffic.apps[index], self.app_id(index));
        let processes = self.servers.iter().flat_map(|server| server.runtime.processes.values());
        let is_in_service = |one: &RunningProgram| !one.standby.is_out_of_service() || one.has_stop_signal;
        let is_launching = processes.filter(|process| Some(process.app) == id).count()
            > self.traffic.programs.values().filter(|one| one.app == index).count();
        app.record.capacity.held_since.is_some()
            && !self.traffic.programs.values().any(|one| one.app == index && is_in_service(one))
            && !is_launching
            && !self.is_at_quota(index)
            && self.is_calm_since(self.now)
    }

    /// A quota caps the wanted counts before any rank. So base replicas that wait for capacity count too.
    pub(super) fn is_at_quota(&self, index: AppIndex) -> bool {
        let counted = |other: AppIndex| {
            let app = &self.traffic.apps[other];
            let base = app.min().max(app.record.capacity.requested_since.is_some().into());
            let running = self.traffic.programs.values().filter(|one| one.app == other).count() as u64;
            if other == index { running } else { running.max(base.into()) }
        };
        let has_tenant = |app: &AppIndex| self.traffic.apps[*app].spec.tenant == QUOTA_TENANT;
        let used = || (0..self.traffic.apps.len()).filter(has_tenant).map(counted).sum::<u64>();
        self.has_capacity_workload()
            && has_tenant(&index)
            && has_quota(self.seed)
            && quota().replicas.is_some_and(|most| used() >= most)
    }

    pub(super) fn check_first_replica(&mut self, index: AppIndex) {
        let id = self.app_id(index);
        let is_booked = self.servers.iter().flat_map(|server| &server.bookings).any(|booking| Some(booking.app) == id);
        let waits = self.waits_for_first_replica(index) && !is_booked && !self.is_being_woken(index);
        let way = self.open_servers().find(|server| waits && self.could_get_capacity(*server, index));
        let since = &mut self.traffic.apps[index].record.capacity.denied_since;
        *since = way.map(|_| since.unwrap_or(self.now));
        let holds = since.is_none_or(|since| self.now < since + BOOKED_WITHIN_MS + DEMAND_MS);
        let view = if holds { String::new() } else { self.leader_view_of(index) };
        self.require_of_app(holds, 30, index, || format!("it could have capacity on server {way:?}: {view}"));
    }

    /// The agent's booking for a wake is in no list.
    fn is_being_woken(&self, index: AppIndex) -> bool {
        let mut own = self.traffic.programs.iter().filter(|(_, one)| one.app == index);
        own.any(|(attempt, one)| self.waits_for_room(one.server, attempt.0))
    }

    /// Returns whether borrowing CPU on a server would take what a higher priority has booked.
    pub(super) fn awaits_cpu_for_higher_priority(&self, server: ServerIndex, index: AppIndex) -> bool {
        let mut others = self.servers[server].bookings.iter().filter_map(|booking| self.app_index(booking.app));
        others.any(|other| self.highest_priority_of_callers(other) > self.traffic.apps[index].spec.priority)
    }

    /// Only memory counts, because a first replica borrows CPU.
    fn could_get_capacity(&self, server: ServerIndex, index: AppIndex) -> bool {
        let (known, app) = (&self.servers[server], &self.traffic.apps[index]);
        let is_home = app.spec.volumes().is_empty() || !known.disk.report().files.is_empty();
        let mut obtainable = known.capacity.memory - known.runtime.reserved().memory;
        let mut claimed = self.booked_for_others(server, None) + app.spec.resources().memory;
        let mut taken: BTreeMap<AppIndex, u32> = BTreeMap::new();
        for (attempt, program) in self.traffic.programs.iter().filter(|(_, one)| one.server == server) {
            let other = &self.traffic.apps[program.app];
            if program.standby.is_out_of_service() {
                // A standby replica that is to wake, saves its data or shuts down needs all of its memory.
                let needs_all = self.waits_for_room(server, attempt.0)
                    || program.has_stop_signal
                    || !other.spec.volumes().is_empty();
                let resident =
                    known.runtime.processes.get(attempt).map_or(Bytes(0), |process| process.memory(self.now));
                claimed += if needs_all { other.spec.resources().memory } else { resident };
                continue;
            }
            let taken = taken.entry(program.app).or_default();
            if self.may_take(index, program, *taken) {
                *taken += 1;
                obtainable += other.spec.resources().memory;
            }
        }
        is_home
            && !self.awaits_cpu_for_higher_priority(server, index)
            && app.spec.resources().fits(&known.capacity)
            && claimed <= obtainable
    }

    /// Returns whether the first replica of an app outranks a program, when `taken` others of its app have gone.
    fn may_take(&self, claimant: AppIndex, program: &RunningProgram, taken: u32) -> bool {
        let (app, priority) = (&self.traffic.apps[program.app], self.traffic.apps[claimant].spec.priority);
        if program.retired.is_some() || !program.was_ready || app.record.released_at.is_some() && app.record.was_changed
        {
            return false;
        }
        if self.highest_priority_of_callers(program.app) < priority {
            return true;
        }
        let is_ready = |one: &RunningProgram| {
            one.was_ready
                && one.retired.is_none()
                && one.failed_check_at.is_none()
                && self.open_servers().any(|open| open == one.server)
        };
        let position = (self.traffic.programs_of(program.app).filter(|(_, one)| is_ready(one)).count() as u32)
            .saturating_sub(taken);
        let last_use =
            self.callers_of(program.app).into_iter().map(|one| self.traffic.apps[one].record.capacity.used_at).max();
        // A new leader assumes that every app was in use when it began.
        let last_use = last_use.unwrap_or(0).max(self.traffic.calm_since + UNKNOWN_GRACE_MS);
        let is_unused_for = |length: u64| last_use + IN_USE_MS + length.max(app.program.start_ms) <= self.now;
        let ranks_lower = match self.priority_at(program.app, position) > priority {
            true => is_unused_for(RESTING_MS) && app.bounds().is_some_and(|bounds| bounds.spare == 0),
            false => position > 1 || is_unused_for(0),
        };
        // Only a call that the leader has heard of counts.
        let is_known_caller =
            app.program.work == WorkKind::Calls(claimant) && self.has_held_call(program.app, claimant);
        let yields_to_callee = is_known_caller && position > 1;
        (yields_to_callee || (position > app.min() && ranks_lower)) && !program.program.may_hold_mark()
    }

    fn has_held_call(&self, caller: AppIndex, callee: AppIndex) -> bool {
        let is_from_caller = |request: &OpenRequest| {
            matches!(request.requester, RequestSender::Caller(number)
                if self.traffic.requests.get(&number).is_some_and(|outer| outer.app == caller))
        };
        self.traffic.requests.values().any(|request| request.app == callee && is_from_caller(request))
    }

    /// Returns why the cluster has not come to rest under constant demand.
    pub(crate) fn unrest(&self) -> Option<String> {
        let since = self.traffic.capacity.steady_since.unwrap_or(self.now);
        let last = self.traffic.evicted_at.max(since);
        (self.now < last + REST_MS)
            .then(|| format!("a replica was evicted at {last}; demand is constant since {since}"))
    }

    pub(crate) fn is_unrest_too_long(&self) -> bool {
        self.traffic.capacity.steady_since.is_some_and(|since| since + LONGEST_UNREST_MS < self.now)
    }
}
