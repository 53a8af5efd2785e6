//! `bellows explain NODE`: its state, and why it takes replicas or not.

use super::View;
use super::explain::Answer;
use crate::ids::NodeId;
use crate::model::apply::state_name;
use crate::plan::rollout::drain_progress;
use crate::state::node::{Liveness, NodeStatus};
use bellows_types::reason::count;

impl View<'_> {
    pub fn explain_node(&self, id: NodeId) -> Vec<Answer> {
        let Some(row) = self.node(id) else {
            return self.explain_removed_node(id).into_iter().collect();
        };
        let answer = format!(
            "{}, {}, load {}, {}; reserved: {} of {} CPU and {} of {} memory",
            row.state,
            liveness_word(row.liveness),
            row.load,
            count(row.replicas, "replica", "replicas"),
            row.reserved.cpu,
            row.capacity.cpu,
            row.reserved.memory,
            row.capacity.memory
        );
        let facts = self.node_status(id).map(|status| self.node_facts(id, status)).unwrap_or_default();
        vec![Answer::new(format!("What is the state of node {}?", row.name), answer, facts)]
    }

    fn node_facts(&self, id: NodeId, status: &NodeStatus) -> Vec<String> {
        let now = self.now();
        let used = status.measured.used;
        let mut facts = vec![match (status.liveness, status.measured_at) {
            (Liveness::Up, Some(at)) => {
                format!("load measured {} ago: {} CPU, {} memory", now - at, used.cpu, used.memory)
            }
            (Liveness::Up, None) => "its load was not measured yet".to_owned(),
            _ => format!("last heard {} ago", now - status.heard),
        }];
        if status.facts.is_disk_full {
            facts.push(
                "the disk of its agent's state folder is full: no replica starts here until it has free space"
                    .to_owned(),
            );
        }
        facts.extend(overload_fact(status));
        facts.extend(self.cluster().map(|view| super::explain_capacity::node_facts(&view, id)).unwrap_or_default());
        facts.extend(self.pool_fact(id));
        facts.extend(self.shutdown_fact(id));
        facts.extend(self.cluster().and_then(|cluster| drain_progress(&cluster, id, status)));
        let (losses, until) = status.recent_losses;
        if now < until {
            let times = count(losses, "time", "times");
            facts.push(format!("lost {times} recently: other nodes are preferred for {}", until - now));
        }
        if status.rival.is_some() {
            facts.push("a second agent with its identity has connected; the first one is being probed".to_owned());
        }
        facts
    }

    fn shutdown_fact(&self, id: NodeId) -> Option<String> {
        let shutdown = self.model().nodes.get(&id)?.shutdown?;
        let when = match shutdown.at > self.now() {
            true => format!("shuts down in {}", shutdown.at - self.now()),
            false => format!("was to shut down {} ago", self.now() - shutdown.at),
        };
        Some(format!(
            "its server {when}, so it drains. It is {} after the next boot, or after `bellows shutdown-notice --cancel` on that server",
            state_name(shutdown.declared)
        ))
    }

    pub fn explain_removed_node(&self, id: NodeId) -> Option<Answer> {
        let removed = self.model().removed_node(id)?;
        let facts =
            vec![format!("its number {id} is never reused; to return, the server has to join again with a token")];
        let answer = format!("removed by {} at {}", removed.by, removed.at.utc());
        Some(Answer::new(format!("What is the state of node {}?", removed.name), answer, facts))
    }
}

fn overload_fact(status: &NodeStatus) -> Option<String> {
    let load = status.load();
    if status.liveness != Liveness::Up || !status.is_overloaded(load) {
        return None;
    }
    let machine = status.measured.machine_cpu.filter(|busy| *busy > load);
    let cause = machine.map(|busy| format!(", because all programs on its machine use {busy} of the CPU"));
    Some(format!(
        "overloaded{}: replicas start here only when no less loaded node has capacity",
        cause.unwrap_or_default()
    ))
}

fn liveness_word(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Up => "up",
        Liveness::Unknown => "not connected at the moment",
        Liveness::Lost => "lost",
    }
}
