//! Gives inputs to a server's agent, and performs the effects that it returns.

use bellows_agent_core as agent;
use bellows_core as core;
use bellows_types::report::ReportPacker;

use super::InjectedBug;
use super::event::{ServerIndex, SimulationEvent};
use super::network::{StreamEnd, ToController};
use super::simulation::Simulation;

impl Simulation {
    /// Passes inputs to the agent's decision code and performs the effects.
    pub(crate) fn agent(&mut self, index: ServerIndex, inputs: impl IntoIterator<Item = agent::Input>) {
        let now = self.servers[index].clock(self.now);
        let Some(agent_core) = &mut self.servers[index].agent else { return };
        let effects = agent_core.steps(now, inputs);
        self.perform_agent_effects(index, effects);
    }

    pub(super) fn perform_agent_effects(&mut self, index: ServerIndex, effects: Vec<agent::Effect>) {
        for effect in effects {
            self.check_agent_effect(index, &effect);
            self.perform_agent_effect(index, effect);
        }
        self.schedule_wake(index);
    }

    pub(super) fn schedule_wake(&mut self, index: ServerIndex) {
        let server = &mut self.servers[index];
        let Some(at) = server.agent.as_ref().and_then(agent::AgentCore::wake_at) else { return };
        let at = at.0.saturating_sub(server.clock(0).0);
        if at < server.wake_at {
            server.wake_at = at;
            let life = server.life;
            self.at(at, SimulationEvent::Wake { server: index, life });
        }
    }

    fn perform_agent_effect(&mut self, index: ServerIndex, effect: agent::Effect) {
        match effect {
            agent::Effect::Persist(record) => self.journal(index, record),
            agent::Effect::Hello { fence, mut inventory, remembered, allowances, bookings, .. } => {
                self.servers[index].bookings.clone_from(&bookings);
                self.forget_lost_retirements(&inventory);
                let earlier = inventory.iter().filter(|replica| replica.id.fence.incarnation != fence.incarnation);
                let specs =
                    earlier.filter_map(|replica| Some((replica.digest, self.specs.get(&replica.digest)?.clone())));
                let facts = core::input::NodeFacts {
                    specs: specs.collect(),
                    allowances,
                    bookings,
                    ..self.servers[index].facts()
                };
                if let Some(stream) = self.servers[index].stream {
                    // Every fourth agent sends complete heartbeats.
                    self.streams[stream].packer = (index % 4 != 3).then(|| ReportPacker::new(&mut inventory));
                    self.send_up(stream, ToController::Hello { facts: Box::new(facts), inventory, remembered });
                }
            }
            agent::Effect::Report { fence, session, report } => {
                self.send_in_session(index, (fence, session), ToController::Report(report));
            }
            agent::Effect::Subscribe { fence, session, apps, dropped } => {
                dropped.iter().for_each(|app| self.servers[index].ingress.forget_remote(*app));
                self.send_in_session(index, (fence, session), ToController::Subscribe { apps, dropped });
            }
            agent::Effect::Traffic { fence, session, apps, replicas } => {
                let report = core::input::TrafficReport { apps: apps.into_iter().map(app_traffic).collect(), replicas };
                self.send_in_session(index, (fence, session), ToController::Traffic(report));
            }
            agent::Effect::PublishEndpoint(endpoint) if self.has_traffic() => self.publish_endpoint(index, endpoint),
            agent::Effect::CloseSession { session, .. } => {
                let stream = self.servers[index].stream;
                if let Some(stream) = stream.filter(|stream| self.streams[*stream].session == session.0) {
                    self.close_stream(stream, StreamEnd::Agent);
                    self.connect_to_next(index);
                }
            }
            other => self.perform_runtime_effect(index, other),
        }
    }

    fn send_in_session(
        &mut self,
        index: ServerIndex,
        (fence, session): (agent::Fence, agent::SessionId),
        mut message: ToController,
    ) {
        let Some(stream) = self.servers[index].stream else { return };
        let known = &mut self.streams[stream];
        if known.fence == fence && known.session == session.0 {
            if let (ToController::Report(report), Some(packer)) = (&mut message, &mut known.packer) {
                packer.pack(report);
            }
            self.send_up(stream, message);
        }
    }

    fn journal(&mut self, index: ServerIndex, record: agent::Record) {
        if self.options.injected_bug == InjectedBug::LosePersistedFence && matches!(record, agent::Record::Fence(_)) {
            return;
        }
        let server = &mut self.servers[index];
        let durable = record.durable();
        server.journal.push(record);
        if durable {
            server.durable = server.journal.len();
        }
    }
}

fn app_traffic((app, demand): (agent::AppId, agent::AppDemand)) -> core::input::AppTraffic {
    let agent::AppDemand { forwarded, held, arrivals, oldest_held, refused, last_refusal, metered, callers, outcomes } =
        demand;
    let (forwarded, metered) = (Some(forwarded), Some(metered));
    core::input::AppTraffic {
        app,
        forwarded,
        held,
        arrivals,
        oldest_held,
        refused,
        last_refusal,
        metered,
        callers,
        outcomes,
    }
}
