//! Passes the messages of agents to a simulated controller.

use std::collections::VecDeque;

use bellows_core::input::Input;
use bellows_types::{NodeId, SessionId};

use super::event::ControllerIndex;
use super::network::{StreamIndex, ToController};
use super::simulation::Simulation;

impl Simulation {
    pub(crate) fn receive_from_agent(&mut self, stream: StreamIndex, message: ToController) {
        let (index, server) = (self.streams[stream].controller, self.streams[stream].server);
        let Some(node) = self.servers[server].node else { return };
        let session = match message {
            ToController::Connecting { .. } => self.register_session(stream, index, node),
            _ => SessionId(self.streams[stream].session),
        };
        let input = match message {
            ToController::Connecting { agent, obeyed } => Input::Connecting { node, session, agent, obeyed },
            ToController::Hello { facts, inventory, remembered } => {
                Input::Hello { node, session, facts, inventory, remembered }
            }
            ToController::Alive { newcomer } => Input::Alive { node, session, newcomer },
            ToController::Report(report) => Input::Report { node, session, report },
            ToController::Volumes(report) => Input::Volumes { node, session, report },
            ToController::Subscribe { apps, dropped } => Input::Subscribe { node, session, apps, dropped },
            ToController::Traffic(report) => Input::Traffic { node, session, report },
        };
        self.queue_from_agent(index, input);
    }

    /// A controller that has been overloaded reads the messages of agents only at its ticks, all in one step.
    fn queue_from_agent(&mut self, index: ControllerIndex, input: Input) {
        self.controllers[index].unread.push(input);
        if self.controllers[index].behind.is_empty() {
            self.read_from_agents(index);
        }
    }

    pub(super) fn read_from_agents(&mut self, index: ControllerIndex) {
        let (unread, mut following) = (std::mem::take(&mut self.controllers[index].unread), VecDeque::new());
        if unread.len() > 1 {
            self.counts.count("steps with several messages");
        }
        if !unread.is_empty() {
            self.step_core(index, unread, &mut following);
            self.run_until_idle(index, following);
        }
    }

    fn register_session(&mut self, stream: StreamIndex, index: ControllerIndex, node: NodeId) -> SessionId {
        let controller = &mut self.controllers[index];
        controller.last_session += 1;
        let session = controller.last_session;
        controller.sessions.insert((node, session), stream);
        self.streams[stream].session = session;
        SessionId(session)
    }

    pub(crate) fn controller_lost_stream(&mut self, stream: StreamIndex) {
        let (index, life) = (self.streams[stream].controller, self.streams[stream].controller_life);
        let session = self.streams[stream].session;
        let Some(node) = self.servers[self.streams[stream].server].node else { return };
        let controller = &mut self.controllers[index];
        if controller.life == life && controller.up() && controller.sessions.remove(&(node, session)).is_some() {
            self.queue_from_agent(index, Input::Disconnected { node, session: SessionId(session) });
        }
    }
}
