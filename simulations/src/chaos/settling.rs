//! The end of a run: after the faults, the cluster must become what was declared.

use std::collections::BTreeMap;

use bellows_agent_core as agent;

use super::event::ControllerIndex;
use super::simulation::Simulation;

/// Requests of minutes may wait behind each other in one replica, and an idle grace follows them.
const TRAFFIC_SETTLE_SECONDS: u64 = 7_200;

impl Simulation {
    /// Ends the faults, then checks twice a second until the cluster has been as declared for 3 s.
    pub(crate) fn check_settled(&mut self) {
        if !std::mem::replace(&mut self.invariants.faults_ended, true) {
            self.end_all_faults();
            self.stop_work();
        }
        self.schedule_in(500, super::event::SimulationEvent::CheckSettled);
        if self.has_capacity_workload() {
            return self.check_rest();
        }
        self.apply_last_jobs();
        match self.unsettled() {
            None => {
                let since = *self.invariants.settled_since.get_or_insert(self.now);
                if self.now >= since + 3_000 {
                    self.finish();
                }
            }
            Some((invariant, why)) => {
                self.invariants.settled_since = None;
                let extra = if self.has_traffic() { TRAFFIC_SETTLE_SECONDS } else { 0 };
                let extra = extra + if self.has_jobs() { super::jobs::JOB_SETTLE_SECONDS } else { 0 };
                let extra = extra + if self.standby.is_drawn { super::standby::QUIET_MS / 1_000 } else { 0 };
                if self.now > (self.options.fault_seconds + self.options.settle_seconds + extra) * 1_000 {
                    self.invariants.violate(invariant, why);
                }
            }
        }
    }

    /// A cluster that is too small never gets all that was declared.
    fn check_rest(&mut self) {
        match self.unrest() {
            None => self.finish(),
            Some(why) if self.is_unrest_too_long() => self.invariants.violate(67, why),
            Some(_) => {}
        }
    }

    fn finish(&mut self) {
        self.check_models_agree();
        self.done = true;
        let begun = self.options.fault_seconds * 1_000;
        let took = self.now - begun;
        self.counts.count(match took {
            0..10_000 => "settled within 10 s",
            10_000..30_000 => "settled within 30 s",
            30_000..60_000 => "settled within 60 s",
            _ => "settled later",
        });
    }

    fn check_models_agree(&mut self) {
        for left in 0..self.controllers.len() {
            for right in 0..left {
                let (one, other) = (&self.controllers[left].core, &self.controllers[right].core);
                let same = one.applied() != other.applied() || one.model() == other.model();
                self.invariants.require(same, 19, || format!("the states of controllers {left} and {right} differ"));
            }
        }
    }

    /// Returns why the cluster is not as declared yet.
    fn unsettled(&self) -> Option<(u32, String)> {
        if let Some((subject, request)) = self.clients.open.first_key_value() {
            return Some((18, format!("request {request} about {subject:?} has no response")));
        }
        let Some(leader) =
            (0..self.controllers.len()).find(|controller| self.controllers[*controller].leading_term.is_some())
        else {
            return Some((17, "no controller leads".to_owned()));
        };
        if let Some(why) = self.unrecorded_ports(leader) {
            return Some((63, why));
        }
        if self.has_jobs() {
            return self.unsettled_jobs(leader);
        }
        if self.has_data() {
            return self.unsettled_data(leader).or_else(|| self.unsettled_server().map(|why| (17, why)));
        }
        self.unsettled_server()
            .or_else(|| self.unsettled_app(leader))
            .or_else(|| self.unsettled_traffic())
            .map(|why| (17, why))
            .or_else(|| self.unsettled_standby(leader).map(|why| (55, why)))
    }

    pub(crate) fn unsettled_server(&self) -> Option<String> {
        let present = |server: &&super::server::SimulatedServer| !server.removed;
        let silent = self
            .servers
            .iter()
            .filter(present)
            .find(|server| server.agent.as_ref().is_none_or(|agent_core| agent_core.session().is_none()));
        silent.map(|server| format!("{} has no session", server.name))
    }

    fn unsettled_app(&self, leader: ControllerIndex) -> Option<String> {
        let core = &self.controllers[leader].core;
        let mut truth: BTreeMap<agent::AppId, u32> = BTreeMap::new();
        for process in self.servers.iter().flat_map(|server| server.runtime.processes.values()) {
            *truth.entry(process.app).or_default() += 1;
        }
        for declared in self.clients.declared.iter().flatten() {
            let settled = core.view().settled(declared.app, declared.generation);
            if settled != bellows_core::view::settled::Settled::Yes {
                return Some(format!("{}: {settled:?}", declared.app));
            }
            let running = truth.remove(&declared.app).unwrap_or(0);
            if !declared.replicas.allow(running) {
                return Some(format!("{} is declared with {:?}, and {running} run", declared.app, declared.replicas));
            }
        }
        (!truth.is_empty()).then(|| format!("replicas of removed apps run: {truth:?}"))
    }
}
