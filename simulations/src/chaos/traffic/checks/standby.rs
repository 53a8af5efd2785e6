//! Checks of standby replicas that need requests.

use bellows_types::report::StandbyState;
use bellows_types::units::{Bytes, Resources};

use crate::chaos::event::{Attempt, ServerIndex};
use crate::chaos::simulation::Simulation;
use crate::chaos::standby::ProcessStandby;
use crate::chaos::traffic::AppIndex;
use crate::chaos::traffic::programs::RunningProgram;

/// The orders that follow a release reach an agent within this time.
const RELEASE_MS: u64 = 1_000;
/// An ingress tries a replica again a second after it was not woken.
const WAKE_MS: u64 = 2_000;
/// All nodes know of a standby replica within this time.
const ROUTE_MS: u64 = 3_000;
const LONGER_HOLD_MS: u64 = 60_000;

impl Simulation {
    pub(in crate::chaos::traffic) fn check_entered(&mut self, attempt: Attempt) {
        let Some(running) = self.traffic.programs.get(&attempt) else { return };
        let holds = running.standby.asleep_since.is_none();
        self.require_of_app(holds, 51, running.app, || format!("{} gets a request in standby", attempt.0));
    }

    pub(crate) fn check_swapped_out_program(&mut self, attempt: Attempt) {
        let Some(running) = self.traffic.programs.get(&attempt) else { return };
        let (app, requests) = (running.app, running.requests());
        self.traffic.last_freed.insert(running.server, self.now);
        self.require_of_app(requests == 0, 51, app, || format!("{} is swapped out with requests", attempt.0));
    }

    pub(crate) fn check_woken_program(&mut self, attempt: Attempt, before: ProcessStandby) {
        // Its revision may have passed its trial since the last observation.
        self.note_outdated_programs();
        let Some(running) = self.traffic.programs.get(&attempt) else { return };
        let since = running.outdated_since.map(|since| since.max(before.asleep_since.unwrap_or(0)));
        let is_late = since.is_some_and(|since| since + RELEASE_MS <= self.now && self.is_undisturbed(since));
        let app = running.app;
        self.traffic.apps[app].record.last_start = self.now;
        self.traffic.apps[app].record.last_wake = Some(self.now);
        self.require_of_app(!is_late, 53, app, || format!("{} is woken, outdated since {since:?}", attempt.0));
    }

    pub(super) fn note_outdated_programs(&mut self) {
        let Some(leader) = self.leader().filter(|_| self.standby.is_drawn) else { return };
        let model = self.controllers[leader].core.model();
        let processes = self.servers.iter().flat_map(|server| &server.runtime.processes);
        let found: Vec<_> = processes.map(|(attempt, one)| (*attempt, self.is_outdated(model, one))).collect();
        for (attempt, is_outdated) in found {
            let Some(running) = self.traffic.programs.get_mut(&attempt) else { continue };
            running.outdated_since = is_outdated.then(|| running.outdated_since.unwrap_or(self.now));
        }
    }

    pub(super) fn check_held_beside_standby(&mut self, app: AppIndex) {
        let id = self.app_id(app).filter(|_| self.standby.is_drawn);
        let held = self.servers.iter().flat_map(|server| &server.ingress.held).filter(|((of, _), _)| Some(*of) == id);
        let oldest = held.filter_map(|(_, number)| Some(self.traffic.requests.get(number)?.arrived)).min();
        let is_missed = oldest.is_some() && self.could_wake(app);
        let record = &mut self.traffic.apps[app].record;
        record.unwoken_since = is_missed.then(|| record.unwoken_since.unwrap_or(self.now));
        let holds = record.unwoken_since.max(oldest).is_none_or(|since| !is_missed || self.now < since + WAKE_MS);
        self.require_of_app(holds, 54, app, || format!("a request of {oldest:?} is held beside a standby replica"));
    }

    pub(super) fn note_wait_for_stops(&mut self, app: AppIndex) {
        let all = || self.traffic.programs.iter().filter(|(_, running)| running.app == app);
        let waits = |(attempt, running): (&Attempt, &RunningProgram)| {
            self.standby_state(running.server, attempt.0) == Some(StandbyState::WaitingForStops)
        };
        let is_waiting =
            self.standby.is_crowded && all().all(|(_, one)| one.standby.is_out_of_service()) && all().any(waits);
        let since = &mut self.traffic.apps[app].record.awaits_stops_since;
        if is_waiting && since.is_none() {
            self.counts.count("wakes that waited for slow stops");
        }
        *since = is_waiting.then(|| since.unwrap_or(self.now));
    }

    pub(super) fn check_refused_during_stops(&mut self, app: AppIndex, arrived: u64) {
        let since = self.traffic.apps[app].record.awaits_stops_since.filter(|since| since + ROUTE_MS <= self.now);
        let holds = since.is_none() || arrived + LONGER_HOLD_MS <= self.now;
        self.require_of_app(holds, 57, app, || {
            format!("a request of {arrived} is refused; its wake waits since {since:?}")
        });
    }

    fn could_wake(&self, app: AppIndex) -> bool {
        let all = || self.traffic.programs.values().filter(|running| running.app == app);
        let is_wakeable = |one: &RunningProgram, known_by: u64| {
            let is_kept = one.retired.is_none() && !one.has_stop_signal && one.outdated_since.is_none();
            let is_known = one.standby.asleep_since.is_some_and(|since| since + ROUTE_MS <= known_by);
            is_kept && is_known && self.traffic.drained != Some(one.server) && self.has_room_to_wake(one)
        };
        if self.traffic.leaderless.contains(&self.now) {
            // A node may know only some of the replicas.
            return all().next().is_some() && all().all(|one| is_wakeable(one, self.traffic.leaderless.start));
        }
        self.is_undisturbed(self.now) && all().any(|one| is_wakeable(one, self.now))
    }

    /// Returns the resources of the swapped-out programs that have got their stop signal. They reserve them in full again.
    pub(super) fn shutting_down_in_standby(&self, server: ServerIndex) -> Resources {
        let all = self.traffic.programs.values().filter(|one| one.server == server);
        let stopping = all.filter(|one| one.has_stop_signal && one.standby.swapped.is_some());
        stopping.fold(Resources::default(), |sum, one| sum + self.traffic.apps[one.app].spec.resources())
    }

    /// Another replica with a volume keeps its memory reserved in standby, because it may write all of it when it
    /// stops.
    fn kept_for_volumes_in_standby(&self, beside: &RunningProgram) -> Bytes {
        let others = self.traffic.programs.values().filter(|one| one.server == beside.server && one.app != beside.app);
        let specs = others.filter(|one| one.standby.swapped.is_some()).map(|one| &self.traffic.apps[one.app].spec);
        specs.filter(|spec| !spec.volumes().is_empty()).fold(Bytes(0), |sum, spec| sum + spec.resources().memory)
    }

    /// Counts the growth of the other standby replicas and their shutdowns, as their agent does.
    fn has_room_to_wake(&self, running: &RunningProgram) -> bool {
        let server = &self.servers[running.server];
        let (mut needed, used) = (server.runtime.reserved(), server.runtime.used(self.now));
        needed.memory = needed.memory.max(used.memory);
        needed += self.shutting_down_in_standby(running.server);
        needed.memory += self.kept_for_volumes_in_standby(running);
        (needed + self.traffic.apps[running.app].spec.resources()).fits(&server.capacity)
            && server.bookings.iter().all(|booking| Some(booking.app) == self.app_id(running.app))
    }
}
