//! The announced shutdown of a node's server. The node drains meanwhile, whatever state operators have given it.

use bellows_types::Timestamp;
use serde::{Deserialize, Serialize};

use super::Node;
use super::command::NodeState;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeShutdown {
    /// When the server shuts down.
    pub at: Timestamp,
    /// When the leader learned of it.
    pub noticed: Timestamp,
    /// The state that operators have given the node, before or during the shutdown. It applies again afterwards.
    pub declared: NodeState,
}

impl Node {
    /// Returns the state that the node has apart from a shutdown.
    pub fn declared_state(&self) -> NodeState {
        self.shutdown.map_or(self.state, |shutdown| shutdown.declared)
    }

    /// During a shutdown, only an earlier deadline takes effect at once.
    pub(super) fn declare_state(&mut self, declared: NodeState) {
        self.state = declared;
        if let Some(shutdown) = &mut self.shutdown {
            shutdown.declared = declared;
            let deadline = match declared {
                NodeState::Draining { deadline } => deadline.min(shutdown.at),
                NodeState::Active | NodeState::Cordoned => shutdown.at,
            };
            self.state = NodeState::Draining { deadline };
        }
    }
}
