//! Checks of a request that got status 503.

use bellows_agent_core::traffic::Unavailable;

use crate::chaos::simulation::Simulation;
use crate::chaos::traffic::AppIndex;
use crate::chaos::traffic::apps::WorkKind;
use crate::chaos::traffic::programs::RunningProgram;

impl Simulation {
    pub(in crate::chaos::traffic) fn check_refused(&mut self, app: AppIndex, arrived: u64, reason: &Unavailable) {
        if !matches!(reason, Unavailable::HeldTooLong { .. }) || !self.is_undisturbed(arrived) {
            return;
        }
        self.check_refused_during_stops(app, arrived);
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
        let is_judged = app.program.work == WorkKind::Requests;
        let programs = || self.traffic.programs_of(index).map(|(_, running)| running);
        let has_waited_for_them = |one: &RunningProgram| one.started_at + one.program.start_ms <= arrived + 1_000;
        let could_grow =
            (1..bounds.max as usize).contains(&programs().count()) && app.record.capacity.lacked_room_at < arrived;
        let is_wrong =
            is_judged && app.concurrency_target().is_some() && could_grow && programs().all(has_waited_for_them);
        self.require_of_app(!is_wrong, 46, index, || format!("a request was refused: {reason}"));
    }
}
