//! Messages from agents, and the orders for them.

use bellows_core::input::Input;
use bellows_types::SessionId;

use super::inbox::QueuedMessage;
use super::message::AgentMessage;
use super::run::Driver;

impl Driver {
    pub(super) fn handle_agents(&mut self, messages: Vec<QueuedMessage>) {
        let mut inputs = Vec::with_capacity(messages.len());
        messages.into_iter().for_each(|queued| self.add_inputs(queued.message, &mut inputs));
        self.input_all(inputs);
    }

    fn add_inputs(&mut self, message: AgentMessage, inputs: &mut Vec<Input>) {
        let input = match message {
            AgentMessage::Connecting { node, agent, obeyed, outbox, session: reply } => {
                self.last_session += 1;
                let session = SessionId(self.last_session);
                self.sessions.open(node, session, outbox);
                inputs.push(Input::Connecting { node, session, agent, obeyed });
                // If the stream has ended meanwhile, its handler cannot report that.
                if reply.send(session).is_err() {
                    self.add_inputs(AgentMessage::Disconnected { node, session }, inputs);
                }
                return;
            }
            AgentMessage::Hello { node, session, facts, inventory, remembered } => {
                Input::Hello { node, session, facts, inventory, remembered }
            }
            AgentMessage::Alive { node, session, newcomer } => Input::Alive { node, session, newcomer },
            AgentMessage::Report { node, session, report } => {
                self.sessions.release_apps(session);
                Input::Report { node, session, report }
            }
            AgentMessage::Subscribe { node, session, apps, dropped } => {
                Input::Subscribe { node, session, apps, dropped }
            }
            AgentMessage::Traffic { node, session, report } => Input::Traffic { node, session, report },
            AgentMessage::Images { node, session, report } => Input::Images { node, session, report },
            AgentMessage::Revocations { node, session, version, revocations } => {
                Input::Revocations { node, session, version, revocations }
            }
            AgentMessage::Volumes { node, session, report } => Input::Volumes { node, session, report },
            AgentMessage::Metrics { node, session, readings } => Input::Metrics { node, session, readings },
            AgentMessage::ChallengesServed { node, version } => Input::ChallengesServed { node, version },
            AgentMessage::Refused { node, session, reason, retry } => {
                tracing::warn!(%node, %session, reason, "an agent's message is refused; its session ends");
                self.sessions.close(session, reason, retry, self.core.model());
                Input::Disconnected { node, session }
            }
            AgentMessage::Disconnected { node, session } => {
                self.sessions.remove(session);
                Input::Disconnected { node, session }
            }
        };
        inputs.push(input);
    }

    pub(super) fn send_orders(&mut self) {
        let (sent, slow) = self.sessions.flush(self.core.model());
        self.metrics.orders_sent.inc_by(sent);
        for (node, session) in slow {
            self.close_slow_session(node, session);
            self.input(Input::Disconnected { node, session });
        }
    }

    /// Ends the session of an agent whose outbox is full. The caller must report the disconnect to the core.
    pub(super) fn close_slow_session(&mut self, node: bellows_types::NodeId, session: SessionId) {
        tracing::warn!(%node, %session, "an agent reads its messages too slowly; its session ends");
        let reason = "the agent read its messages too slowly and too many were waiting; it can connect again";
        self.sessions.close(session, reason.to_owned(), true, self.core.model());
    }
}
