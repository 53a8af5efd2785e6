//! What happens to the cluster while it serves requests. Failures are rare here, because most rules cannot be judged soon after one.

use bellows_core::input::Request;
use bellows_core::model::command::NodeState;
use bellows_types::Timestamp;
use bellows_types::app::Scale;

use super::TrafficEvent;
use crate::chaos::client_workload::RequestTarget;
use crate::chaos::event::{ServerIndex, SimulationEvent};
use crate::chaos::simulation::Simulation;

/// A new leader waits 10 s for nodes, and a lost node is noticed after 5 s.
const RECOVERY_MS: u64 = 15_000;
const LONGEST_FAULT_MS: u64 = 25_000;
const DRAIN_DEADLINE_MS: u64 = 120_000;

impl Simulation {
    pub(super) fn disturb_traffic(&mut self) {
        if !self.faults_active() {
            return;
        }
        let of_pool = if self.has_capacity_workload() { super::POOL_SERVERS as usize } else { 0 };
        let server = self.traffic.random.below((self.servers.len() - of_pool) as u64) as usize;
        let length = self.traffic.random.between(5_000, 40_000);
        match self.traffic.random.below(100) {
            0..25 => self.release_app(),
            25..45 => self.scale_first_app(),
            45..55 => self.begin_drain(server, length),
            55..72 => self.load_from_outside(server, 2 * length),
            72..86 => self.stall_database(length),
            86..94 => self.replace_leader(),
            94..97 => self.restart_agent(server),
            _ => self.cut_power(server, length),
        }
        let next = self.now + self.traffic.random.between(5_000, 25_000);
        self.traffic_at(next, TrafficEvent::OperatorAction);
    }

    /// Every second release is one of the spread app or of the worker.
    fn release_app(&mut self) {
        let among = if self.traffic.random.permille(500) { 2 } else { self.traffic.apps.len() };
        let index = self.traffic.random.below(among as u64) as usize;
        if self.clients.open.contains_key(&RequestTarget::App(index)) {
            return;
        }
        self.counts.count("apps released under load");
        let app = &mut self.traffic.apps[index];
        app.spec.template.main.env.insert("RELEASE".to_owned(), self.now.to_string());
        (app.record.was_changed, app.record.released_at) = (true, Some(self.now));
        self.event_log.note(self.now, "app is released", index as u64, 0);
        // The release takes over the retirements that the autoscaler has begun.
        let retired = self.traffic.programs.values_mut().filter(|running| running.app == index);
        retired.filter_map(|running| running.retired.as_mut()).for_each(|(_, code)| *code = "released".to_owned());
        self.apply_app(index);
    }

    fn scale_first_app(&mut self) {
        if self.clients.open.contains_key(&RequestTarget::App(0)) {
            return;
        }
        let replicas = self.traffic.random.between(2, 7) as u32;
        let spec = &mut self.traffic.apps[0].spec;
        spec.scale = Scale::Fixed { replicas };
        let (tenant, name) = (spec.tenant.clone(), spec.name.clone());
        self.event_log.note(self.now, "app is scaled", 0, u64::from(replicas));
        self.request(RequestTarget::App(0), Request::Scale { tenant, name, replicas, expected: None });
    }

    fn begin_drain(&mut self, server: ServerIndex, length: u64) {
        if self.traffic.drained.is_some() || self.clients.open.contains_key(&RequestTarget::Server(server)) {
            return;
        }
        self.counts.count("nodes drained under load");
        self.event_log.note(self.now, "server is drained", server as u64, length);
        self.traffic.drained = Some(server);
        self.traffic.apps.iter_mut().for_each(|app| app.record.was_changed = true);
        self.set_node_state(server, NodeState::Draining { deadline: Timestamp(self.now + DRAIN_DEADLINE_MS) });
        self.traffic_at(self.now + length, TrafficEvent::Uncordon { server });
    }

    pub(super) fn end_drain(&mut self, server: ServerIndex) {
        if self.clients.open.contains_key(&RequestTarget::Server(server)) {
            return self.traffic_at(self.now + 500, TrafficEvent::Uncordon { server });
        }
        self.traffic.drained = None;
        self.note_failure("drain ends", server, 0);
        self.set_node_state(server, NodeState::Active);
    }

    fn load_from_outside(&mut self, server: ServerIndex, length: u64) {
        self.counts.count("servers loaded from outside");
        self.event_log.note(self.now, "server is loaded from outside", server as u64, length);
        self.traffic.outside_load.insert(server, (self.now, self.now + length));
    }

    fn stall_database(&mut self, length: u64) {
        // Frequent stalls are the app's normal service time.
        if self.traffic.database_stalled_until == 0 {
            self.counts.count("databases stalled");
            self.event_log.note(self.now, "database stalls", 0, length);
            self.traffic.database_stalled_until = self.now + length;
        }
    }

    fn replace_leader(&mut self) {
        let Some(controller) = self.leader() else { return };
        self.counts.count("leaders crashed under load");
        self.note_failure("controller crashes", controller, 0);
        self.crash_controller(controller);
        self.traffic.apps.iter_mut().for_each(|app| app.record.has_started_once = false);
        self.schedule_in(3_000, SimulationEvent::ControllerStart { controller });
    }

    fn restart_agent(&mut self, server: ServerIndex) {
        self.note_failure("agent restarts", server, 1_000);
        self.fail_agent_process(server, 1_000);
    }

    fn cut_power(&mut self, server: ServerIndex, length: u64) {
        if self.servers[server].on {
            self.counts.count("servers lost power under load");
            self.note_failure("server loses power", server, length);
            self.traffic.apps.iter_mut().for_each(|app| app.record.was_changed = true);
            *self.traffic.power_losses.entry(server).or_default() += 1;
            self.crash_server(server);
            self.schedule_in(length, SimulationEvent::Boot { server });
        }
    }

    /// Call it when `fault_injector` has begun a fault. It does not say what that has changed.
    pub(crate) fn note_injected_fault(&mut self) {
        self.note_failure("a fault is injected", 0, LONGEST_FAULT_MS);
        self.traffic.calm_since = self.now;
        for app in &mut self.traffic.apps {
            (app.record.was_changed, app.record.has_started_once) = (true, false);
        }
    }

    pub(super) fn note_failure(&mut self, what: &'static str, place: usize, length: u64) {
        self.event_log.note(self.now, what, place as u64, length);
        self.traffic.leaderless.end = self.traffic.leaderless.end.min(self.now);
        self.traffic.disturbed_until = self.traffic.disturbed_until.max(self.now + length + RECOVERY_MS);
    }
}
