//! Draws faults and injects them. Each kind is counted, so that the tests notice one that never occurs.

use super::event::{ControllerIndex, ServerIndex, SimulationEvent};
use super::network::{EndpointSet, Partition, StreamEnd};
use super::simulation::Simulation;
use crate::random::RandomStream;
use bellows_agent_core::ExitStatus;

pub(crate) struct FaultInjector {
    random: RandomStream,
    last_partition: u64,
}

impl FaultInjector {
    pub(crate) fn new(seed: u64) -> Self {
        Self { random: RandomStream::new(seed, "weather"), last_partition: 0 }
    }
}

impl Simulation {
    pub(crate) fn inject_fault(&mut self) {
        if !self.faults_active() {
            return;
        }
        match self.fault_injector.random.below(105) {
            0..7 => self.isolate_leader_from_members(),
            7..12 => self.isolate_controller(),
            12..17 => self.partition_randomly(),
            17..25 => self.isolate_servers(),
            25..28 => self.block_inbound(),
            28..36 => self.fail_controller(),
            36..38 => self.stall_controller(),
            38 => self.overload_leader(),
            39..42 => self.stall_isolated_leader(),
            42..45 => self.slow_disk(),
            45..55 => self.fail_agent(),
            55..62 => self.fail_servers(),
            62..66 => self.start_message_faults("periods with late messages", |simulation, until| {
                simulation.network.delays_until = until
            }),
            66..70 => self.start_message_faults("periods with lost messages", |simulation, until| {
                simulation.network.losses_until = until
            }),
            70..74 => self.start_message_faults("periods with duplicated messages", |simulation, until| {
                simulation.network.duplicates_until = until
            }),
            74..79 => self.make_loads_stale(),
            79..85 => self.slow_launches(),
            85..90 => self.fail_launches(),
            90..95 => {
                let controller = self.random_controller();
                self.replace_controller(controller);
            }
            _ => self.crash_replica(),
        }
        let mut pause = self.fault_injector.random.between(200, 3_000);
        if self.has_traffic() {
            self.note_injected_fault();
            // Most rules of capacity are judged between faults.
            pause *= if self.fault_injector.random.permille(500) { 1 } else { 20 };
        }
        self.schedule_in(pause, SimulationEvent::InjectFault);
    }

    fn random_duration(&mut self, least: u64, most: u64) -> u64 {
        self.fault_injector.random.between(least, most)
    }

    fn random_controller(&mut self) -> ControllerIndex {
        self.fault_injector.random.below(self.controllers.len() as u64) as usize
    }

    pub(crate) fn leader(&self) -> Option<ControllerIndex> {
        (0..self.controllers.len())
            .filter(|controller| self.controllers[*controller].leading_term.is_some())
            .max_by_key(|controller| self.controllers[*controller].leading_term)
    }

    fn all_controllers(&self) -> EndpointSet {
        (1 << self.controllers.len()) - 1
    }

    fn all_endpoints(&self) -> EndpointSet {
        (1 << (self.client_endpoint() + 1)) - 1
    }

    fn partition(&mut self, what: &'static str, left: EndpointSet, right: EndpointSet, one_way: bool, length: u64) {
        self.counts.count(what);
        self.event_log.note(self.now, what, left as u64, length);
        self.fault_injector.last_partition += 1;
        let id = self.fault_injector.last_partition;
        self.network.partitions.push(Partition { id, left, right, one_way });
        self.schedule_in(length, SimulationEvent::HealPartition { partition: id });
    }

    pub(crate) fn heal_partition(&mut self, partition: u64) {
        self.network.partitions.retain(|known| known.id != partition);
    }

    /// The old leader keeps its agents while the others elect a new one, so that two leaders send orders. Some agents
    /// restart meanwhile and connect to the old leader first.
    fn isolate_leader_from_members(&mut self) {
        let Some(leader) = self.leader() else { return };
        let (left, length) = (1 << leader, self.random_duration(1_000, 8_000));
        let right = self.all_controllers() & !left;
        self.partition("partitions between the leader and the other controllers", left, right, false, length);
        for _ in 0..6 {
            self.fail_agent_soon(0, 1_500);
        }
    }

    fn isolate_controller(&mut self) {
        let (left, length) = (1 << self.random_controller(), self.random_duration(500, 12_000));
        self.partition("partitions around a controller", left, self.all_endpoints() & !left, false, length);
    }

    fn partition_randomly(&mut self) {
        let mut left = 0;
        for end in 0..=self.client_endpoint() {
            if self.fault_injector.random.permille(500) {
                left |= 1 << end;
            }
        }
        let length = self.random_duration(500, 9_000);
        self.partition("random partitions", left, self.all_endpoints() & !left, false, length);
    }

    fn isolate_servers(&mut self) {
        let mut left = 0;
        for _ in 0..self.random_duration(1, 6) {
            let server = self.fault_injector.random.below(self.servers.len() as u64) as usize;
            left |= 1 << self.server_endpoint(server);
        }
        let length = self.random_duration(500, 20_000);
        self.partition("partitions around some nodes", left, self.all_endpoints() & !left, false, length);
    }

    fn block_inbound(&mut self) {
        let (right, length) = (1 << self.random_controller(), self.random_duration(500, 6_000));
        self.partition("one-way partitions", self.all_endpoints() & !right, right, true, length);
    }

    fn fail_controller(&mut self) {
        let leader = self.leader().filter(|_| self.fault_injector.random.permille(600));
        let drawn = leader.unwrap_or_else(|| self.random_controller());
        // A crash would rarely meet an unsynced write by chance.
        let controller = self.controllers.iter().position(|one| one.disk.unsynced() > 0).unwrap_or(drawn);
        if !self.controllers[controller].up() {
            return;
        }
        self.counts.count(if leader == Some(controller) { "leaders crashed" } else { "controllers crashed" });
        self.event_log.note(self.now, "controller crashes", controller as u64, 0);
        self.crash_controller(controller);
        if self.fault_injector.random.permille(500) {
            // It jumps back at the next restart, and for the cluster at the next election.
            self.counts.count("controller clocks jumped");
            self.controllers[controller].clock_offset = self.random_duration(1_000, 7_200_000);
        }
        let length = self.random_duration(200, 10_000);
        self.schedule_in(length, SimulationEvent::ControllerStart { controller });
    }

    fn stall_controller(&mut self) {
        let controller = self.leader().unwrap_or(0);
        let length = self.random_duration(500, 6_000);
        self.counts.count("leaders stalled");
        self.stall(controller, length);
    }

    /// The leader keeps its quorum, and reads the messages of its agents only afterwards.
    fn overload_leader(&mut self) {
        let controller = self.leader().unwrap_or(0);
        let length = self.random_duration(500, 6_000);
        if !self.controllers[controller].behind.contains(&self.now) {
            self.counts.count("leaders overloaded");
            self.event_log.note(self.now, "controller falls behind", controller as u64, length);
            self.controllers[controller].behind = self.now..self.now + length;
        }
    }

    /// Checks invariant 69. The leader learns of its backlog at the first tick after a heartbeat interval.
    pub(crate) fn check_loss(&mut self, controller: ControllerIndex, event: &bellows_core::effect::Event) {
        let behind = self.controllers[controller].behind.clone();
        let is_known = (behind.start + 1_200..behind.end).contains(&self.now);
        if is_known && event.kind == bellows_core::effect::EventKind::NodeLost {
            self.invariants
                .violate(69, format!("{}, while the leader is behind since {}", event.reason.text, behind.start));
        }
    }

    /// When the leader resumes, it still believes that it leads and cannot learn otherwise for a while. This is the
    /// most likely way for an agent to receive orders with an old fence after a newer one.
    fn stall_isolated_leader(&mut self) {
        let Some(controller) = self.leader() else { return };
        let length = self.random_duration(1_500, 4_000);
        self.stall(controller, length);
        let (left, right) = (1 << controller, self.all_controllers() & !(1 << controller));
        self.partition("leaders stalled behind a partition", left, right, false, length + 2_000);
        for _ in 0..15 {
            self.fail_agent_soon(1_500, length);
        }
    }

    /// A stalled process answers no ping, so its agents connect to another controller.
    fn stall(&mut self, controller: ControllerIndex, length: u64) {
        self.event_log.note(self.now, "controller stalls", controller as u64, length);
        // Never shortens a stall: events that wait for its end would be overtaken.
        let until = self.now + length;
        self.controllers[controller].paused_until = self.controllers[controller].paused_until.max(until);
        for stream in self.controllers[controller].streams() {
            let noticed = self.random_duration(700, 2_500);
            if noticed < length {
                self.schedule_in(noticed, SimulationEvent::StreamClosed { stream, end: StreamEnd::Agent });
            }
        }
    }

    fn slow_disk(&mut self) {
        let (controller, length) = (self.random_controller(), self.random_duration(1_000, 10_000));
        self.counts.count("disks slow");
        self.controllers[controller].slow_disk_until = self.now + length;
    }

    fn fail_agent(&mut self) {
        let server = self.fault_injector.random.below(self.servers.len() as u64) as usize;
        let length = self.random_duration(50, 8_000);
        self.fail_agent_process(server, length);
    }

    fn fail_agent_soon(&mut self, least: u64, most: u64) {
        let server = self.fault_injector.random.below(self.servers.len() as u64) as usize;
        let (delay, back_after) = (self.random_duration(least, most), self.random_duration(20, 600));
        self.schedule_in(delay, SimulationEvent::AgentFailure { server, back_after });
    }

    pub(crate) fn fail_agent_process(&mut self, server: ServerIndex, back_after: u64) {
        if self.servers[server].agent.is_none() {
            return;
        }
        self.counts.count("agents crashed");
        self.event_log.note(self.now, "agent crashes", server as u64, back_after);
        self.crash_agent(server);
        self.schedule_in(back_after, SimulationEvent::AgentStart { server });
    }

    fn fail_servers(&mut self) {
        let many = if self.fault_injector.random.permille(150) { 8 } else { 1 };
        for _ in 0..many {
            let server = self.fault_injector.random.below(self.servers.len() as u64) as usize;
            let length = self.random_duration(1_000, 25_000);
            if !self.servers[server].on || self.servers[server].removed {
                continue;
            }
            self.counts.count("servers lost power");
            self.event_log.note(self.now, "server loses power", server as u64, length);
            self.crash_server(server);
            self.schedule_in(length, SimulationEvent::Boot { server });
        }
    }

    fn start_message_faults(&mut self, what: &'static str, begin: impl FnOnce(&mut Self, u64)) {
        let until = self.now + self.random_duration(1_000, 8_000);
        self.counts.count(what);
        self.event_log.note(self.now, what, 0, until);
        begin(self, until);
    }

    fn make_loads_stale(&mut self) {
        for _ in 0..5 {
            let server = self.fault_injector.random.below(self.servers.len() as u64) as usize;
            self.servers[server].stale_until = self.now + self.random_duration(2_000, 15_000);
        }
    }

    fn slow_launches(&mut self) {
        for _ in 0..10 {
            let server = self.fault_injector.random.below(self.servers.len() as u64) as usize;
            self.servers[server].runtime.slow_until = self.now + self.random_duration(2_000, 15_000);
        }
    }

    fn fail_launches(&mut self) {
        for _ in 0..5 {
            let server = self.fault_injector.random.below(self.servers.len() as u64) as usize;
            self.servers[server].runtime.failing_until = self.now + self.random_duration(2_000, 15_000);
        }
    }

    fn crash_replica(&mut self) {
        let server = self.fault_injector.random.below(self.servers.len() as u64) as usize;
        let running = self.servers[server].runtime.running();
        let Some(attempt) = self.fault_injector.random.pick(&running) else { return };
        let exits = [ExitStatus::Code(1), ExitStatus::Signal(11), ExitStatus::OutOfMemory];
        let exit = self.fault_injector.random.pick(&exits).unwrap_or(ExitStatus::Code(1));
        self.counts.count("replicas crashed");
        self.end_process(server, attempt, exit);
    }

    /// Ends all faults. From now on the cluster must settle as declared.
    pub(crate) fn end_all_faults(&mut self) {
        self.event_log.note(self.now, "calm", 0, 0);
        self.network.partitions.clear();
        self.network.calm = true;
        for controller in &mut self.controllers {
            controller.slow_disk_until = 0;
        }
        for controller in 0..self.controllers.len() {
            self.schedule_in(1, SimulationEvent::ControllerStart { controller });
        }
        for server in 0..self.servers.len() {
            let known = &mut self.servers[server];
            known.stale_until = 0;
            known.runtime.slow_until = 0;
            known.runtime.failing_until = 0;
            self.schedule_in(1, SimulationEvent::Boot { server });
            self.schedule_in(1, SimulationEvent::AgentStart { server });
        }
    }
}
