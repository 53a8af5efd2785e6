//! Checks what drains do to the jobs of workers.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::ids::{NodeId, ReplicaId};
use bellows_core::model::command::NodeState;
use bellows_types::{Millis, Timestamp};

use super::cluster::ElasticCluster;

/// Covers the workers' `stop_grace`, and several changes of leader.
const LONGEST_STOP: Millis = Millis(30_000);

#[derive(Default)]
pub(super) struct JobChecks {
    /// Workers that have been on a node past the deadline of its drain, and since when.
    overdue: BTreeMap<ReplicaId, Timestamp>,
    /// When each node was last seen past the deadline of a drain.
    due_at: BTreeMap<NodeId, Timestamp>,
    pub finishing: BTreeSet<ReplicaId>,
    pub interrupted: BTreeSet<ReplicaId>,
}

impl JobChecks {
    /// A job is interrupted only by a drain whose deadline has passed, and no job outlasts such a drain.
    pub fn check(&mut self, cluster: &ElasticCluster) -> Option<String> {
        for (node, agent) in &cluster.agents {
            let state = cluster.core.model().nodes.get(node).map(|known| known.state);
            let is_due = matches!(state, Some(NodeState::Draining { deadline }) if cluster.now >= deadline);
            if is_due {
                self.due_at.insert(*node, cluster.now);
            }
            // An agent does not take a stop back when the drain is cancelled.
            let was_due = self.due_at.get(node).is_some_and(|at| cluster.now <= *at + LONGEST_STOP);
            if let Some(id) = agent.interrupted.iter().find(|id| self.interrupted.insert(**id) && !was_due) {
                return Some(format!("the job of {id} was killed, although {} is {state:?}", agent.name));
            }
            for id in agent.last_jobs() {
                self.finishing.insert(id);
                if !is_due {
                    self.overdue.remove(&id);
                } else if cluster.now > *self.overdue.entry(id).or_insert(cluster.now) + LONGEST_STOP {
                    return Some(format!("{id} outlasts the drain of {}", agent.name));
                }
            }
        }
        None
    }
}
