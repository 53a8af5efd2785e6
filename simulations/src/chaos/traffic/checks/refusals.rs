//! Checks of a request that got status 503.

use std::collections::BTreeMap;

use bellows_agent_core::traffic::Unavailable;
use bellows_types::reason::ROOM;
use bellows_types::units::Resources;

use crate::chaos::event::ServerIndex;
use crate::chaos::simulation::Simulation;
use crate::chaos::traffic::AppIndex;
use crate::chaos::traffic::apps::{LONG_REQUEST_MS, WorkKind};
use crate::chaos::traffic::programs::RunningProgram;

/// The leader knows within this time that a replica is idle.
const IDLE_MS: u64 = 3_500;
/// An idle replica has ended within this time, also if it ignores SIGTERM.
const RECLAIM_MS: u64 = 3_000;

impl Simulation {
    pub(in crate::chaos::traffic) fn check_refused(&mut self, app: AppIndex, arrived: u64, reason: &Unavailable) {
        if !matches!(reason, Unavailable::HeldTooLong { .. }) || !self.is_undisturbed(arrived) {
            return;
        }
        self.check_refused_during_stops(app, arrived);
        if let Some(since) = self.traffic.apps[app].record.denied_since {
            let unused = self.traffic.programs.values().filter(|running| !running.is_busy());
            let idle: Vec<_> = unused.map(|running| (running.app, running.server, running.busy_at)).collect();
            let view = format!("(app, server, idle since): {idle:?}; {}", self.leader_view_of(app));
            return self.require_of_app(self.now < since + RECLAIM_MS, 30, app, || {
                format!("a request was refused, and there has been free room or an idle replica since {since}: {view}")
            });
        }
        let record = &self.traffic.apps[app].record;
        let is_starting = self.traffic.programs_of(app).all(|(_, running)| !running.was_ready);
        let started_in_time = self.traffic.programs_of(app).any(|(_, running)| running.started_at <= arrived + 1_000);
        let is_early = record.has_started_once && !record.was_changed && is_starting && started_in_time;
        self.require_of_app(!is_early, 31, app, || format!("a request was refused during a start: {reason}"));
        self.check_refused_at_limit(app, arrived, reason);
    }

    fn check_refused_at_limit(&mut self, index: AppIndex, arrived: u64, reason: &Unavailable) {
        let app = &self.traffic.apps[index];
        let Some(bounds) = app.bounds().filter(|bounds| bounds.up.is_none() && !app.record.was_changed) else { return };
        // Longer requests outlast the hold time before the first one has ended.
        let is_judged = app.program.work == WorkKind::Requests && app.program.work_ms <= LONG_REQUEST_MS;
        let programs = || self.traffic.programs_of(index).map(|(_, running)| running);
        let has_waited_for_them = |one: &RunningProgram| one.started_at + one.program.start_ms <= arrived + 1_000;
        let could_grow = (1..bounds.max as usize).contains(&programs().count()) && !self.is_cluster_small();
        let is_wrong =
            is_judged && app.concurrency_target().is_some() && could_grow && programs().all(has_waited_for_them);
        self.require_of_app(!is_wrong, 46, index, || format!("a request was refused: {reason}"));
    }

    pub(super) fn note_denial(&mut self, app: AppIndex, requests: usize) {
        let id = self.app_id(app);
        let mut processes = self.servers.iter().flat_map(|server| server.runtime.processes.values());
        let is_unserved = requests > 0 && !processes.any(|process| Some(process.app) == id);
        let record = &mut self.traffic.apps[app].record;
        let unserved_since = record.unserved_since.unwrap_or(self.now);
        record.unserved_since = is_unserved.then_some(unserved_since);
        let is_denied =
            is_unserved && self.open_servers().any(|server| self.could_make_room(server, app, unserved_since));
        let since = &mut self.traffic.apps[app].record.denied_since;
        *since = is_denied.then(|| since.unwrap_or(self.now));
    }

    /// Returns the free room that an app needs whose requests have waited since before `time`, beside that of the
    /// replicas that are ending to make room. If several apps qualify, the one that needs the least counts.
    pub(super) fn kept_for_earlier_app(&self, server: ServerIndex, time: u64) -> Resources {
        let makes_room = |one: &&RunningProgram| one.retired.as_ref().is_some_and(|(_, code)| code == ROOM);
        let ending = self.traffic.programs.values().filter(|one| one.server == server).filter(makes_room);
        let coming = ending.fold(Resources::default(), |sum, one| sum + self.traffic.apps[one.app].spec.resources);
        let free = self.free_room(server);
        let apps = self.traffic.apps.iter();
        let earlier = apps.filter(|other| other.record.unserved_since.is_some_and(|since| since < time));
        let sizes = earlier.map(|other| other.spec.resources);
        let waiting = sizes.filter(|size| !size.fits(&free) && size.fits(&(free + coming)));
        waiting.map(|size| size - coming).min().unwrap_or_default()
    }

    fn could_make_room(&self, server: ServerIndex, app: AppIndex, unserved_since: u64) -> bool {
        let kept = self.awaited_by_wakes(server) + self.kept_for_earlier_app(server, unserved_since);
        let mut room = self.free_room(server) - kept;
        let mut taken: BTreeMap<AppIndex, usize> = BTreeMap::new();
        let is_idle = |one: &RunningProgram| one.was_ready && !one.is_busy() && one.busy_at + IDLE_MS <= self.now;
        let is_serving_here =
            |running: &&RunningProgram| running.server == server && !running.standby.is_out_of_service();
        for running in self.traffic.programs.values().filter(is_serving_here) {
            let other = &self.traffic.apps[running.app];
            let Some(bounds) = other.bounds().filter(|_| is_idle(running) && !other.record.was_changed) else {
                continue;
            };
            let taken = taken.entry(running.app).or_default();
            // A replica that is too busy for its readiness check does not count towards `min`.
            let is_ready =
                |one: &RunningProgram| one.was_ready && one.failed_check_at.is_none_or(|at| at + IDLE_MS <= self.now);
            let ready = self.traffic.programs_of(running.app).filter(|(_, one)| is_ready(one));
            let idle = self.traffic.programs_of(running.app).filter(|(_, one)| is_idle(one));
            if ready.count() > *taken + bounds.min as usize && idle.count() > *taken + bounds.spare as usize {
                *taken += 1;
                room += other.spec.resources;
            }
        }
        self.traffic.apps[app].spec.resources.fits(&room)
    }
}
