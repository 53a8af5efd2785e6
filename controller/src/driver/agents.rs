//! Messages from agents, and the orders for them.

use bellows_core::input::Input;
use bellows_types::SessionId;

use super::message::AgentMessage;
use super::run::Driver;

impl Driver {
    pub(super) fn handle_agent(&mut self, message: AgentMessage) {
        match message {
            AgentMessage::Connecting { node, agent, obeyed, outbox, session: reply } => {
                self.last_session += 1;
                let session = SessionId(self.last_session);
                self.sessions.open(node, session, outbox);
                // If the stream has ended meanwhile, its handler cannot report that.
                let disconnected = reply.send(session).is_err();
                self.input(Input::Connecting { node, session, agent, obeyed });
                if disconnected {
                    self.handle_agent(AgentMessage::Disconnected { node, session });
                }
            }
            AgentMessage::Hello { node, session, facts, inventory, remembered } => {
                self.input(Input::Hello { node, session, facts, inventory, remembered });
            }
            AgentMessage::Alive { node, session, newcomer } => self.input(Input::Alive { node, session, newcomer }),
            AgentMessage::Report { node, session, report } => {
                self.sessions.release_apps(session);
                self.input(Input::Report { node, session, report });
            }
            AgentMessage::Subscribe { node, session, apps, dropped } => {
                self.input(Input::Subscribe { node, session, apps, dropped });
            }
            AgentMessage::Traffic { node, session, report } => self.input(Input::Traffic { node, session, report }),
            AgentMessage::Images { node, session, report } => self.input(Input::Images { node, session, report }),
            AgentMessage::Volumes { node, session, report } => self.input(Input::Volumes { node, session, report }),
            AgentMessage::Metrics { node, session, readings } => self.input(Input::Metrics { node, session, readings }),
            AgentMessage::ChallengesServed { node, version } => self.input(Input::ChallengesServed { node, version }),
            AgentMessage::Invalid { node, session, reason } => {
                tracing::warn!(%node, %session, reason, "an agent sent an invalid message; its session ends");
                self.sessions.close(session, reason, false, self.core.model());
                self.input(Input::Disconnected { node, session });
            }
            AgentMessage::Disconnected { node, session } => {
                self.sessions.remove(session);
                self.input(Input::Disconnected { node, session });
            }
        }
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
