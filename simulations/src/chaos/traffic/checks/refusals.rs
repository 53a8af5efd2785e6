//! Checks of a request that got status 503.

use std::collections::BTreeMap;

use bellows_agent_core::traffic::Unavailable;
use bellows_types::units::Resources;

use crate::chaos::event::ServerIndex;
use crate::chaos::simulation::Simulation;
use crate::chaos::traffic::AppIndex;

/// The leader learns within this time that a replica is idle, and has stopped it.
const RECLAIM_MS: u64 = 5_000;

impl Simulation {
    pub(in crate::chaos::traffic) fn check_refused(&mut self, app: AppIndex, arrived: u64, reason: &Unavailable) {
        if !matches!(reason, Unavailable::HeldTooLong { .. }) || !self.is_undisturbed(arrived) {
            return;
        }
        let id = self.app_id(app);
        let mut processes = self.servers.iter().flat_map(|server| server.runtime.processes.values());
        if !processes.any(|process| Some(process.app) == id) {
            let server = self.open_servers().find(|server| self.could_make_room(*server, app));
            return self.require_of_app(server.is_none(), 30, app, || {
                format!("a request was refused, and server {server:?} has free room or idle replicas: {reason:?}")
            });
        }
        let record = &self.traffic.apps[app].record;
        let is_starting = self.traffic.programs_of(app).all(|(_, running)| !running.was_ready);
        let started_in_time = self.traffic.programs_of(app).any(|(_, running)| running.started_at <= arrived + 1_000);
        let is_early = record.has_started_once && !record.was_changed && is_starting && started_in_time;
        self.require_of_app(!is_early, 31, app, || format!("a request was refused during a start: {reason}"));
    }

    fn could_make_room(&self, server: ServerIndex, app: AppIndex) -> bool {
        let mut room: Resources = self.free_room(server);
        let mut taken: BTreeMap<AppIndex, usize> = BTreeMap::new();
        for running in self.traffic.programs.values().filter(|running| running.server == server) {
            let other = &self.traffic.apps[running.app];
            let is_idle = !running.is_busy() && running.busy_at + RECLAIM_MS <= self.now;
            let Some(bounds) = other.bounds().filter(|_| is_idle && !other.record.was_changed) else { continue };
            let taken = taken.entry(running.app).or_default();
            let ready = self.traffic.programs_of(running.app).filter(|(_, running)| running.was_ready);
            if ready.count() - *taken > bounds.min.max(bounds.spare) as usize {
                *taken += 1;
                room += other.spec.resources;
            }
        }
        self.traffic.apps[app].spec.resources.fits(&room)
    }
}
