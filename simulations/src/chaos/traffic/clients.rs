//! Applies the apps, and sends their requests. Clients alternate between being active and quiet.

use bellows_core::input::Request;

use super::apps::{WorkKind, draw_apps};
use super::capacity::draw_competing_apps;
use super::requests::RequestSender;
use super::{AppIndex, TrafficEvent};
use crate::chaos::InjectedBug;
use crate::chaos::client_workload::RequestTarget;
use crate::chaos::event::SimulationEvent;
use crate::chaos::simulation::Simulation;

impl Simulation {
    pub(super) fn begin_traffic(&mut self) {
        if self.unsettled_server().is_some() {
            return self.traffic_at(self.now + 100, TrafficEvent::Begin);
        }
        if !self.traffic.is_replay() {
            let draw = if self.has_capacity_workload() { draw_competing_apps } else { draw_apps };
            self.traffic.apps = draw(&mut self.traffic.random);
            for app in &mut self.traffic.apps {
                self.standby.allow_slow_stops(&mut app.spec);
                self.standby.draw_policy(&mut app.spec);
            }
        }
        self.clients.declared = vec![None; self.traffic.apps.len()];
        (0..self.traffic.apps.len()).for_each(|app| self.apply_app(app));
        if self.traffic.is_replay() {
            return self.traffic_at(self.now + 100, TrafficEvent::ReplayedArrival);
        }
        for app in 0..self.traffic.apps.len() {
            let first = self.now + self.traffic.random.between(1_000, 60_000);
            self.traffic_at(first, TrafficEvent::ChangePhase { app });
        }
        self.traffic_at(self.now + 20_000, TrafficEvent::OperatorAction);
        if self.standby.is_drawn {
            self.traffic_at(self.now + 30_000, TrafficEvent::StandbyAction);
        }
        if self.has_capacity_workload() {
            self.schedule_in(20_000, SimulationEvent::InjectFault);
            self.traffic_at(self.options.fault_seconds * 1_000 + 1, TrafficEvent::BeginSteadyDemand);
        }
        self.traffic_at(self.now, TrafficEvent::Observe);
    }

    pub(super) fn apply_app(&mut self, app: AppIndex) {
        let mut spec = self.traffic.apps[app].spec.clone();
        if self.options.injected_bug == InjectedBug::HidePriorities {
            spec.priority = 0;
        }
        self.request(RequestTarget::App(app), Request::apply([spec]));
    }

    pub(super) fn change_phase(&mut self, index: AppIndex) {
        let has_ended = !self.faults_active();
        let app = &mut self.traffic.apps[index];
        if (has_ended && !app.is_active()) || self.traffic.capacity.steady_since.is_some() {
            return;
        }
        app.phase += 1;
        let longest = if app.is_active() { app.load.max_active_ms } else { app.load.max_quiet_ms };
        let (phase, burst) = (app.phase, app.load.burst);
        let sends_requests = app.is_active() && !matches!(app.program.work, WorkKind::Jobs { .. });
        let next = (self.now + self.traffic.random.between(2_000, longest)).min(self.options.fault_seconds * 1_000);
        self.traffic_at(next, TrafficEvent::ChangePhase { app: index });
        if sends_requests {
            (1..burst).for_each(|_| self.send_from_client(index));
            self.next_arrival(index, phase);
        }
    }

    pub(super) fn next_arrival(&mut self, app: AppIndex, phase: u64) {
        if self.traffic.apps[app].phase != phase {
            return;
        }
        self.send_from_client(app);
        let gap = self.traffic.random.between(0, 2 * self.traffic.apps[app].load.gap_ms);
        self.traffic_at(self.now + gap, TrafficEvent::Arrival { app, phase });
    }

    /// Clients know the first three servers.
    fn send_from_client(&mut self, app: AppIndex) {
        let server = self.traffic.random.below(3) as usize;
        self.send_to_ingress(app, server, RequestSender::Client);
    }
}
